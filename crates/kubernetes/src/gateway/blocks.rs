//! Finds the requests that a route keeps from its application by not forwarding them.
//!
//! The Gateway API has no filter that blocks requests. People instead write a rule without backends, with the weight 0, with a Service
//! that does not exist, or with a redirect. While such a rule is not served, the requests that it would receive are denied.

use gogate_config::{path_regex, spec::MatchSpec};

use super::{
    backends::{find_backend, weighted_backends},
    hostnames::{covers, specificity},
    matches::{first_segment, is_catch_all, matches_of_rule, specificity_of, translate_match, widen},
    path_sets::LiteralPath,
    rules::{forwards_unchanged, has_policies, is_block, redirect_of},
};
use crate::{
    part::{PartBuilder, values::is_valid_match},
    resources::{
        endpoints::EndpointSource,
        object::Object,
        routes::{Match, Route, Rule},
    },
};

/// The blocking matches of one route that differ only in their paths. They share one expression, because a route can exclude only a few
/// denials.
#[derive(Clone)]
pub(super) struct BlockedPaths {
    /// The conditions other than the path.
    conditions: MatchSpec,
    paths: Vec<BlockedPath>,
}

#[derive(Clone)]
enum BlockedPath {
    /// A path or prefix, and the narrower ones that other rules receive.
    Literal(LiteralPath, Vec<LiteralPath>),
    Regex(String),
}

/// A match of a forwarding rule that may precede a block on their listener. It has a literal path and no other condition.
pub(super) struct Rival<'a> {
    pub route: &'a Object<Route>,
    /// The ports of Services that may receive every request for its path, unchanged and without any policy.
    pub open_ports: Vec<EndpointSource>,
    path: LiteralPath,
    /// Whether its route names the host more specifically, so that it precedes the block whatever the paths.
    has_better_name: bool,
    /// Whether it precedes a block of the same path.
    wins_tie: bool,
    /// Whether its route is an older one of another namespace, with which an expression competes as a prefix.
    is_older_neighbour: bool,
}

/// A forwarding match that may receive requests in place of a [`Rival`], because it has an expression or a further condition, or
/// because its route names the host more specifically.
struct Diversion {
    conditions: MatchSpec,
    has_better_name: bool,
    open_ports: Vec<EndpointSource>,
}

/// Returns whether a rule sends at least some of its requests to a Service.
fn forwards(builder: &PartBuilder<'_>, route: &Object<Route>, rule: &Rule) -> bool {
    redirect_of(rule).is_none()
        && weighted_backends(rule).any(|(own, _)| find_backend(builder, route, &own.reference).is_ok())
}

/// Returns whether `route` keeps the requests of one of a rule's matches from its application.
pub(super) fn blocks(builder: &PartBuilder<'_>, route: &Object<Route>, rule: &Rule, source: &Match) -> bool {
    // A route that does nothing else than redirect or fail is not protecting an application.
    let is_whole_route = route.spec.rules.len() == 1 && is_catch_all(source);
    let leads_to_start_page =
        redirect_of(rule).is_some() && source.path.r#type == "Exact" && source.path.value == "/";
    is_block(rule) || !(is_whole_route || leads_to_start_page || forwards(builder, route, rule))
}

/// Returns the matches that [block](blocks) requests. The rules with policies are left out, because all their requests are denied.
pub(super) fn blocking_matches<'a>(
    builder: &PartBuilder<'_>,
    route: &'a Object<Route>,
) -> impl Iterator<Item = &'a Match> {
    let rules = route.spec.rules.iter().filter(|rule| !has_policies(route, rule));
    rules.flat_map(move |rule| {
        matches_of_rule(rule).iter().filter(move |own| blocks(builder, route, rule, own))
    })
}

/// Returns whether some requests of a route must be denied while the route is not served.
pub(super) fn needs_denials(builder: &PartBuilder<'_>, route: &Object<Route>) -> bool {
    route.spec.rules.iter().any(|rule| has_policies(route, rule))
        || blocking_matches(builder, route).next().is_some()
}

/// Returns whether the requests of an invalid blocking match are denied. Without a known beginning, that would close the whole host.
pub(super) fn can_be_widened(source: &Match) -> bool {
    first_segment(source).is_some()
}

impl BlockedPaths {
    pub fn group<'a>(sources: impl Iterator<Item = &'a Match>) -> Vec<Self> {
        let mut groups: Vec<Self> = Vec::new();
        for mut conditions in sources.filter_map(denied_conditions) {
            let path = match LiteralPath::of(&conditions) {
                Some(literal) => BlockedPath::Literal(literal, Vec::new()),
                None => BlockedPath::Regex(conditions.path_regex.take().unwrap_or_default()),
            };
            (conditions.path, conditions.path_prefix) = (None, None);
            match groups.iter_mut().find(|group| group.conditions == conditions) {
                Some(group) => group.paths.push(path),
                None => groups.push(Self { conditions, paths: vec![path] }),
            }
        }
        // Valid expressions can be too large together, or use the same name for a group.
        let separate = |group: Self| {
            if group.is_valid() {
                return vec![group];
            }
            let single = |path| Self { conditions: group.conditions.clone(), paths: vec![path] };
            group.paths.iter().cloned().map(single).collect()
        };
        groups.into_iter().flat_map(separate).collect()
    }

    pub fn regex(&self) -> String {
        let regex_of = |path: &BlockedPath| match path {
            BlockedPath::Literal(literal, exceptions) => literal.regex_without(exceptions),
            BlockedPath::Regex(regex) => format!("(?:{regex})"),
        };
        format!("(?:{})", Vec::from_iter(self.paths.iter().map(regex_of)).join("|"))
    }

    pub fn to_match(&self) -> MatchSpec {
        MatchSpec { path_regex: Some(self.regex()), ..self.conditions.clone() }
    }

    fn is_valid(&self) -> bool {
        path_regex::check(&self.regex()).is_ok()
    }

    pub fn has_only_prefixes(&self) -> bool {
        self.paths.iter().all(|path| matches!(path, BlockedPath::Literal(own, _) if own.is_prefix))
    }

    /// Returns the matches of the `members` of the listener for `hostname` that compete with these paths of `owner` at `host`.
    pub fn rivals<'a>(
        &self,
        builder: &PartBuilder<'_>,
        owner: &Object<Route>,
        members: impl Iterator<Item = &'a Object<Route>>,
        (hostname, host): (&str, &str),
    ) -> Vec<Rival<'a>> {
        // A route without host names competes by its paths alone, if the host is that of its listener.
        let name_of = |route: &Object<Route>| match &route.spec.hostnames[..] {
            [] => (hostname != host).then(|| specificity(hostname)),
            names => names.iter().filter(|name| covers(name, host)).map(|name| specificity(name)).max(),
        };
        let (own_name, mut rivals, mut diversions) = (name_of(owner), Vec::new(), Vec::new());
        for route in members {
            let name = name_of(route);
            if name.map_or(!route.spec.hostnames.is_empty(), |_| name < own_name) {
                continue;
            }
            let has_better_name = own_name.is_some() && name > own_name;
            for rule in route.spec.rules.iter().filter(|rule| forwards(builder, route, rule)) {
                let is_open = forwards_unchanged(route, rule);
                let open = weighted_backends(rule).filter(|_| is_open);
                let open = open.filter_map(|(own, _)| find_backend(builder, route, &own.reference).ok());
                let open_ports = Vec::from_iter(open.map(|backend| backend.source()));
                let matches =
                    matches_of_rule(rule).iter().filter_map(|own| Some(translate_match(own).ok()?.0));
                // The requests of a rule with policies have a denial of their own.
                let diverting = (matches.clone()).filter(|own| {
                    (has_better_name || plain_path(own).is_none()) && !has_policies(route, rule)
                });
                diversions.extend(diverting.map(|conditions| Diversion {
                    conditions,
                    has_better_name,
                    open_ports: open_ports.clone(),
                }));
                rivals.extend(matches.filter_map(|own| plain_path(&own)).map(|path| {
                    // Of two matches for `/`, the one whose route names the host wins.
                    let names_host = |name| path.accepts_all() && name == Some(specificity(host));
                    let is_older = route.seniority() < owner.seniority();
                    Rival {
                        route,
                        open_ports: open_ports.clone(),
                        has_better_name,
                        wins_tie: specificity_of(&self.conditions) == [0; 3]
                            && (names_host(name), is_older) > (names_host(own_name), false),
                        is_older_neighbour: is_older
                            && route.namespace() != owner.namespace()
                            && !builder.settings.merge_namespaces,
                        path,
                    }
                }));
            }
        }
        diversions.iter().for_each(|diversion| diversion.restrict(&mut rivals));
        retain_common_ports(&mut rivals);
        rivals
    }

    /// Returns the paths that remain beside the `rivals`, or `None` if none of them can be `within` the given ones.
    pub fn without(&self, rivals: &[&Rival<'_>], within: Option<&LiteralPath>) -> Option<Self> {
        let overlaps =
            |path: &LiteralPath| within.is_none_or(|other| other.contains(path) || path.contains(other));
        let remainder = |path: &BlockedPath| {
            let own = match path {
                BlockedPath::Literal(own, _) => own,
                BlockedPath::Regex(regex) => {
                    return (!rivals.iter().any(|rival| rival.hides_expression(regex, within)))
                        .then(|| path.clone());
                }
            };
            let preceding =
                rivals.iter().filter(|rival| match (rival.path.contains(own), own.contains(&rival.path)) {
                    (true, is_equal) => rival.has_better_name || is_equal && rival.wins_tie,
                    (false, is_narrower) => is_narrower,
                });
            let exceptions = Vec::from_iter(preceding.map(|rival| rival.path.clone()).filter(overlaps));
            let is_excepted = |path| exceptions.iter().any(|exception| exception.contains(path));
            let remains = overlaps(own) && !is_excepted(own) && !within.is_some_and(is_excepted);
            remains.then(|| BlockedPath::Literal(own.clone(), exceptions))
        };
        let paths = Vec::from_iter(self.paths.iter().filter_map(remainder));
        let mut narrowed =
            (!paths.is_empty()).then(|| Self { conditions: self.conditions.clone(), paths })?;
        while !narrowed.is_valid() && narrowed.drop_longest_exceptions() {}
        Some(narrowed)
    }

    /// Makes the expression smaller by blocking more. Returns `false` if there was no exception.
    fn drop_longest_exceptions(&mut self) -> bool {
        self.paths.iter_mut().fold(false, |has_dropped, path| {
            let BlockedPath::Literal(_, exceptions) = path else { return has_dropped };
            let count = exceptions.len();
            exceptions.sort_by_key(|exception| exception.text.len());
            exceptions.truncate(count * 3 / 4);
            has_dropped || count > 0
        })
    }
}

impl Rival<'_> {
    /// Returns whether this match receives all requests `within` a path before a blocking expression does.
    fn hides_expression(&self, regex: &str, within: Option<&LiteralPath>) -> bool {
        let has_longer_path = || {
            path_regex::beginnings(regex)
                .iter()
                .all(|own| own.trim_end_matches('/').len() <= self.path.text.len())
        };
        within.map_or(self.path.accepts_all(), |path| self.path.contains(path))
            && (self.has_better_name || !self.path.is_prefix || self.is_older_neighbour && has_longer_path())
    }
}

impl Diversion {
    /// Leaves the rivals whose requests this match may receive only the ports that this match has too.
    fn restrict(&self, rivals: &mut [Rival<'_>]) {
        let literal = LiteralPath::of(&self.conditions);
        let beginnings =
            self.conditions.path_regex.as_deref().map(path_regex::beginnings).unwrap_or_default();
        for Rival { path, open_ports, has_better_name, .. } in rivals {
            let is_ahead = self.has_better_name && !*has_better_name;
            let overlaps = |own: &String| own.starts_with(&path.text) || path.text.starts_with(own);
            let diverts = match &literal {
                Some(own) => path.contains(own) || is_ahead && own.contains(path),
                None => (path.is_prefix || is_ahead) && beginnings.iter().any(overlaps),
            };
            open_ports.retain(|port| !diverts || self.open_ports.contains(port));
        }
    }
}

/// Leaves each rival only the ports that all rivals within its path have, because any of those may receive a request in its place.
fn retain_common_ports(rivals: &mut [Rival<'_>]) {
    rivals.sort_by(|one, other| one.path.text.cmp(&other.path.text));
    for index in 0..rivals.len() {
        let Rival { path, open_ports, .. } = &rivals[index];
        let following = &rivals[rivals.partition_point(|other| other.path.text < path.text)..];
        let mut common = open_ports.clone();
        for other in following.iter().take_while(|other| other.path.text.starts_with(&path.text)) {
            common.retain(|port| !path.contains(&other.path) || other.open_ports.contains(port));
        }
        rivals[index].open_ports = common;
    }
}

/// Returns the literal path of a match that has no further condition.
fn plain_path(conditions: &MatchSpec) -> Option<LiteralPath> {
    LiteralPath::of(conditions).filter(|_| specificity_of(conditions) == [0; 3])
}

fn denied_conditions(source: &Match) -> Option<MatchSpec> {
    let (conditions, _) = translate_match(source).ok()?;
    if is_valid_match(&conditions) {
        return Some(conditions);
    }
    Some(widen(conditions)).filter(|wider| can_be_widened(source) && is_valid_match(wider))
}
