//! Builds the generated `docker` section of the gateway configuration from the Traefik routers in container
//! labels.
//!
//! gogate matches the host first, so each host's routers are translated separately, together with the routers
//! for wildcard hosts or any host. A change therefore retranslates only the affected hosts. A rule with an
//! unsupported condition normally gets the lowest priority, because it would otherwise make overlapping
//! routes of other containers deny their requests.

use std::collections::{BTreeMap, BTreeSet};

use gogate_config::spec::{DocumentSpec, RouteSpec};

use super::{
    assembly::{Assembler, host_of},
    routers::{Action, Router, ServiceTarget},
    status::Notice,
    surroundings::OtherDocumentParts,
    translation::{Translation, Translator, fail_closed_reasons},
};

/// The maximum number of matchers, such as `Host(...)`, in a Traefik rule. It bounds the translation time,
/// because every combination of `||` alternatives is expanded.
const MATCHERS_PER_RULE_MAX: usize = 64;
const ALTERNATIONS_PER_RULE_MAX: usize = 6;
/// The maximum number of routes that one rule may expand to.
const ROUTES_PER_RULE_MAX: usize = 128;
/// The maximum number of wildcard or hostless routers per container.
const WILDCARD_ROUTERS_MAX: usize = 32;
/// The lowest priority, for routers that receive only the requests that no other router matches.
const LOWEST_PRIORITY: u64 = 1;

/// The treatment of a router that would make the document invalid, with the reason.
#[derive(Debug, Clone)]
pub(super) enum InvalidRouterAction {
    Closed(String),
    LeftOut(String),
}

/// The handling of each invalid router, keyed by label digest and router name.
pub(super) type InvalidRouterActions = BTreeMap<(String, String), InvalidRouterAction>;

/// The hosts that a router's rule matches.
#[derive(Debug, Default)]
struct HostCoverage {
    hosts: BTreeSet<String>,
    /// Whether the rule also matches a wildcard host or any host.
    has_wildcard: bool,
    /// Whether the Traefik rule has a condition that gogate cannot evaluate. Overlapping routes with a lower
    /// priority must then deny requests, because those requests might be meant for this router.
    is_partly_unsupported: bool,
}

pub(super) struct Builder<'b> {
    pub(super) translator: &'b mut Translator,
    pub(super) surroundings: &'b OtherDocumentParts,
    pub(super) verdicts: &'b InvalidRouterActions,
    pub(super) notices: &'b mut BTreeSet<Notice>,
    /// Whether the routes are added to the parsed document instead of being stored. Only then can they share a
    /// host with the routes of other parts.
    pub(super) derives_routes: bool,
}

/// The generated entries for one exact host, or for all wildcards and routers without a host.
pub(super) struct HostGroup {
    pub(super) host: Option<String>,
    pub(super) spec: DocumentSpec,
    /// The digests of the labels whose routers compete for the host.
    pub(super) digests: BTreeSet<String>,
}

pub(super) fn router_key(router: &Router<'_>) -> (String, String) {
    (router.entry.digest.clone(), router.name.to_owned())
}

fn exact_host_of(route: &RouteSpec) -> Option<&str> {
    host_of(route).filter(|host| !host.starts_with('*'))
}

/// Returns whether two different routers belong to the same container, so that one could bypass the other's
/// middlewares.
fn belong_to_same_container(one: &Router<'_>, other: &Router<'_>) -> bool {
    one.entry.digest == other.entry.digest && one.name != other.name
}

impl Builder<'_> {
    /// Translates the containers' routers into gateway configuration.
    pub(super) fn build(&mut self, routers: &[Router<'_>]) -> Vec<HostGroup> {
        let routers = self.validate_each_router(routers);
        let mut by_host: BTreeMap<Option<&str>, BTreeSet<usize>> = BTreeMap::new();
        let wide: Vec<usize> = (0..routers.len()).filter(|index| routers[*index].1.has_wildcard).collect();
        for (index, (router, coverage)) in routers.iter().enumerate() {
            for host in coverage
                .hosts
                .iter()
                .map(|host| Some(host.as_str()))
                .chain(coverage.has_wildcard.then_some(None))
            {
                if host.is_none_or(|host| self.may_use_host(host, router)) {
                    by_host.entry(host).or_insert_with(|| wide.iter().copied().collect()).insert(index);
                }
            }
        }
        let (mut assembler, mut groups) = (Assembler::default(), Vec::with_capacity(by_host.len()));
        for (host, indexes) in by_host {
            let routers: Vec<&Router<'_>> = indexes.into_iter().map(|index| &routers[index].0).collect();
            let translated = self.translator.translate(&routers, &self.surroundings.document);
            self.report_conflicts(&translated, &routers);
            let routes = translated.document.routes.iter().zip(&translated.origins);
            let mut spec = DocumentSpec::default();
            for (route, origin) in routes.filter(|(route, _)| exact_host_of(route) == host) {
                let mut route = route.clone();
                route.listeners.retain(|listener| {
                    host.is_none_or(|host| self.part_taking_host(host, listener).is_none())
                });
                if !route.listeners.is_empty() {
                    let router = origin.router.map(|index| routers[index]);
                    assembler.add_route(&mut spec, route, origin, router, &translated.document);
                }
            }
            let digests = routers.iter().map(|router| router.entry.digest.clone()).collect();
            groups.push(HostGroup { host: host.map(str::to_owned), spec, digests });
        }
        groups
    }

    fn part_taking_host(&self, host: &str, listener: &str) -> Option<&str> {
        match self.derives_routes {
            true => self.surroundings.part_taking_whole_host(host, listener),
            false => self.surroundings.part_owning_host(host, false),
        }
    }

    fn may_use_host(&mut self, host: &str, router: &Router<'_>) -> bool {
        let owners: Option<Vec<&str>> =
            router.listeners.iter().map(|(listener, _)| self.part_taking_host(host, listener)).collect();
        let (is_allowed, text) = match (
            owners.as_ref().and_then(|all| all.first()),
            self.surroundings.part_naming_host(host),
        ) {
            (Some(part), _) => (false, format!("is not served for {host}: the part `{part}` has this host")),
            (None, Some(part)) => (
                true,
                format!(
                    "receives only the remaining requests for {host}: the part `{part}` has this host, too"
                ),
            ),
            (None, None) => return true,
        };
        self.notices.insert(router.notice(&text));
        is_allowed
    }

    /// Validates each router on its own. A router with a problem is dropped, made to deny its requests, or
    /// given a lower priority.
    fn validate_each_router<'a>(&mut self, routers: &[Router<'a>]) -> Vec<(Router<'a>, HostCoverage)> {
        let (mut screened, mut left_out) = (Vec::<(Router<'a>, HostCoverage)>::new(), Vec::new());
        for router in routers {
            let verdict = self.verdicts.get(&router_key(router));
            // Limit the number of routers that match a wildcard host or any host, because each of them is
            // translated again for every exact host.
            let wide =
                screened.iter().rev().take_while(|(other, _)| other.entry.digest == router.entry.digest);
            let is_full = wide.filter(|(_, coverage)| coverage.has_wildcard).count() >= WILDCARD_ROUTERS_MAX;
            let coverage = match verdict {
                Some(InvalidRouterAction::LeftOut(why)) => Err(why.clone()),
                Some(InvalidRouterAction::Closed(_)) | None => self.matched_hosts(router),
            };
            let mut router = router.clone();
            match coverage {
                Ok(coverage) if coverage.has_wildcard && is_full => {
                    self.notices.insert(router.notice(&format!(
                        "is left out: a container has at most {WILDCARD_ROUTERS_MAX} without a host"
                    )));
                    left_out.extend(router.definition.may_restrict_access().then_some(router));
                }
                Ok(coverage) => {
                    if let Some(InvalidRouterAction::Closed(why)) = verdict {
                        self.notices.insert(router.notice(&format!("is closed: {why}")));
                        router.action = Action::Closed;
                    }
                    let alone = self.translator.translate(&[&router], &self.surroundings.document);
                    let closed = fail_closed_reasons(&alone)
                        .map(|note| router.notice(&format!("is closed, as this is not understood: {note}")));
                    self.notices.extend(closed);
                    screened.push((router, coverage));
                }
                Err(why) => {
                    self.notices.insert(router.notice(&format!("is left out: {why}")));
                    left_out.extend(router.definition.may_restrict_access().then_some(router));
                }
            }
        }
        for (router, coverage) in &mut screened {
            if let Some(guarded) = left_out.iter().find(|other| belong_to_same_container(other, router)) {
                let text = format!(
                    "is closed: it would get the requests of `{}`, without its middlewares",
                    guarded.name
                );
                self.notices.insert(router.notice(&text));
                router.action = Action::Closed;
            } else if coverage.is_partly_unsupported
                && !(router.definition.may_restrict_access()
                    && routers.iter().any(|other| belong_to_same_container(other, router)))
            {
                router.priority = LOWEST_PRIORITY;
            }
        }
        screened
    }

    /// Determines the hosts that a router's rule matches, or returns the reason why the rule cannot become
    /// routes.
    fn matched_hosts(&mut self, router: &Router<'_>) -> Result<HostCoverage, String> {
        let rule = &router.definition.rule;
        let count = |text: &str| rule.matches(text).count();
        // With `match.not`, only a negated group produces alternatives.
        let negations = count(if self.derives_routes { "!(" } else { "!" });
        let alternatives = count("||") + negations + count(",");
        let too_large = || "its rule has too many alternatives: divide it among several routers".to_owned();
        if count("(") + count(",") > MATCHERS_PER_RULE_MAX
            || alternatives.min(count("&&")) > ALTERNATIONS_PER_RULE_MAX
        {
            return Err(too_large());
        }
        let action = Action::Forward { service: ServiceTarget::noop(), steps: Vec::new() };
        let bare =
            Router { listeners: vec![("", false)], priority: LOWEST_PRIORITY, action, ..router.clone() };
        let translated = self.translator.translate(&[&bare], &self.surroundings.document);
        if translated.document.routes.len() > ROUTES_PER_RULE_MAX {
            return Err(too_large());
        }
        let mut coverage = HostCoverage::default();
        for route in &translated.document.routes {
            let is_closed = route.respond.as_ref().is_some_and(|respond| respond.status == Some(503));
            coverage.is_partly_unsupported |= is_closed || !route.policies.is_empty();
            match exact_host_of(route) {
                Some(host) => coverage.hosts.extend([host.to_owned()]),
                // Reject a router whose rule is unsupported and names no exact host. Its route would respond
                // with 503 to requests meant for other containers.
                None if is_closed => return Err(format!("its rule is not understood: {rule}")),
                None => coverage.has_wildcard = true,
            }
            // Reject the router if its wildcard host overlaps a host that is configured outside of container
            // labels. Omitting only this route is not enough, because the router would still hide
            // lower-priority routers during translation.
            if let Some(wildcard) = host_of(route).filter(|host| host.starts_with('*'))
                && let Some(part) = self.surroundings.part_owning_host(wildcard, self.derives_routes)
            {
                return Err(format!("the part `{part}` has this host: {wildcard}, or one below it"));
            }
        }
        if translated.document.routes.is_empty() {
            return Err(format!("no request fits its rule: {rule}"));
        }
        Ok(coverage)
    }

    /// Warns about routers that lose priority or deny their requests only because they share a host with
    /// other routers.
    fn report_conflicts(&mut self, together: &Translation, routers: &[&Router<'_>]) {
        let [_, .., newest] = routers else { return };
        let last = routers.iter().filter(|router| router.priority == LOWEST_PRIORITY);
        self.notices.extend(last.map(|router| {
            router
                .notice("comes after the other routers of its host: gogate cannot select by all of its rule")
        }));
        if fail_closed_reasons(together).next().is_none() {
            return;
        }
        let alone: Vec<_> = routers
            .iter()
            .map(|router| self.translator.translate(&[*router], &self.surroundings.document))
            .collect();
        let reported: BTreeSet<String> = alone.iter().flat_map(|one| fail_closed_reasons(one)).collect();
        for note in fail_closed_reasons(together).filter(|note| !reported.contains(note)) {
            let text =
                format!("and the others of its host are closed where they cannot be told apart: {note}");
            self.notices.insert(newest.notice(&text));
        }
    }
}
