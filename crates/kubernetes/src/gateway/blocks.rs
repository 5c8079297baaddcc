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
    rules::{has_policies, is_block, redirect_of},
};
use crate::{
    part::{PartBuilder, values::is_valid_match},
    resources::{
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

/// A match of a forwarding rule that has a literal path and no other condition.
struct Rival<'a> {
    route: &'a Object<Route>,
    path: LiteralPath,
    /// The specificity of the name by which the route selects the host, or `None` if it competes by its paths alone.
    name: Option<u64>,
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

    /// Returns whether some of the paths may be among those of `conditions`.
    pub fn may_overlap(&self, conditions: &MatchSpec) -> bool {
        let Some(other) = LiteralPath::of(conditions) else { return true };
        self.paths.iter().any(|path| match path {
            BlockedPath::Literal(own, exceptions) => {
                other.contains(own)
                    || own.contains(&other) && !exceptions.iter().any(|own| own.contains(&other))
            }
            BlockedPath::Regex(_) => true,
        })
    }

    /// Returns the paths that `owner` receives at `host`, if the listener for `hostname` serves it beside the other `members`. Only literal
    /// paths without conditions are considered, so the result may have more paths, but never fewer.
    pub fn received_by<'a>(
        &self,
        builder: &PartBuilder<'_>,
        owner: &Object<Route>,
        members: impl Iterator<Item = &'a Object<Route>>,
        (hostname, host): (&str, &str),
    ) -> Option<Self> {
        let name_of = |route: &Object<Route>| match &route.spec.hostnames[..] {
            [] => (hostname != host).then(|| specificity(hostname)),
            names => names.iter().filter(|name| covers(name, host)).map(|name| specificity(name)).max(),
        };
        let members = members.filter(|route| route.spec.hostnames.is_empty() || name_of(route).is_some());
        let rivals = members.flat_map(|route| {
            forwarded_paths(builder, route).map(move |path| Rival { route, path, name: name_of(route) })
        });
        let own_name = name_of(owner);
        let rivals = Vec::from_iter(rivals.filter(|rival| rival.name.is_none() || rival.name >= own_name));
        let has_better_name = |rival: &Rival<'_>| own_name.is_some() && rival.name > own_name;
        let wins_tie = |rival: &Rival<'_>| {
            // Of two matches for `/`, the one whose route names the host wins.
            let names_host = |name| rival.path.accepts_all() && name == Some(specificity(host));
            let is_older = rival.route.seniority() < owner.seniority();
            specificity_of(&self.conditions) == [0; 3]
                && (names_host(rival.name), is_older) > (names_host(own_name), false)
        };
        let received = |path: &BlockedPath| {
            let BlockedPath::Literal(own, _) = path else {
                let is_hidden = rivals.iter().any(|rival| has_better_name(rival) && rival.path.accepts_all());
                return (!is_hidden).then(|| path.clone());
            };
            let (wider, others): (Vec<_>, Vec<_>) = rivals.iter().partition(|rival| rival.path.contains(own));
            if wider
                .iter()
                .any(|rival| has_better_name(rival) || own.contains(&rival.path) && wins_tie(rival))
            {
                return None;
            }
            let narrower = others.into_iter().filter(|rival| own.contains(&rival.path));
            Some(BlockedPath::Literal(own.clone(), narrower.map(|rival| rival.path.clone()).collect()))
        };
        let paths = Vec::from_iter(self.paths.iter().filter_map(received));
        let narrowed = (!paths.is_empty()).then(|| Self { conditions: self.conditions.clone(), paths })?;
        Some(if narrowed.is_valid() { narrowed } else { self.clone() })
    }
}

/// Returns the literal paths whose requests `route` forwards without any further condition.
fn forwarded_paths(builder: &PartBuilder<'_>, route: &Object<Route>) -> impl Iterator<Item = LiteralPath> {
    let rules = route.spec.rules.iter().filter(|rule| forwards(builder, route, rule));
    rules.flat_map(matches_of_rule).filter_map(|source| {
        let (conditions, _) = translate_match(source).ok()?;
        LiteralPath::of(&conditions).filter(|_| specificity_of(&conditions) == [0; 3])
    })
}

fn denied_conditions(source: &Match) -> Option<MatchSpec> {
    let (conditions, _) = translate_match(source).ok()?;
    if is_valid_match(&conditions) {
        return Some(conditions);
    }
    Some(widen(conditions)).filter(|wider| can_be_widened(source) && is_valid_match(wider))
}
