//! Builds the generated `docker` section of the gateway configuration from the Traefik routers in container
//! labels.
//!
//! gogate matches the host first, so each host's routers are translated separately, together with the routers
//! for wildcard hosts or any host. A change therefore retranslates only the affected hosts. A rule with an
//! unsupported condition normally gets the lowest priority, because it would otherwise make overlapping
//! routes of other containers deny their requests.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    labels::Service,
    names::{document_name, noop_service_name},
    routers::{Action, Router},
    status::Notice,
    surroundings::OtherDocumentParts,
    translation::{RouteOrigin, Translation, Translator, fail_closed_reasons},
};
use crate::config::{
    docker::ENDING,
    parse_duration,
    spec::{DocumentSpec, HealthCheckSpec, Map, RespondSpec, RouteSpec},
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
}

#[derive(Default)]
struct GeneratedConfig {
    document: DocumentSpec,
    route_names: BTreeSet<String>,
}

pub(super) fn router_key(router: &Router<'_>) -> (String, String) {
    (router.entry.digest.clone(), router.name.to_owned())
}

fn host_of(route: &RouteSpec) -> Option<&str> {
    route.r#match.as_ref()?.host.as_deref()
}

fn exact_host_of(route: &RouteSpec) -> Option<&str> {
    host_of(route).filter(|host| !host.starts_with('*'))
}

/// Returns whether two different routers belong to the same container, so that one could bypass the other's
/// middlewares.
fn belong_to_same_container(one: &Router<'_>, other: &Router<'_>) -> bool {
    one.entry.digest == other.entry.digest && one.name != other.name
}

/// Returns candidate names for a generated route, policy or rate limit, in order of preference.
fn candidate_names<'n>(name: &'n str, other: &'n str) -> impl Iterator<Item = String> + 'n {
    let longer = (1..).map(move |number| match number {
        1 => format!("{}-{}{ENDING}", document_name(name), document_name(other)),
        _ => format!("{}-{}-{number}{ENDING}", document_name(name), document_name(other)),
    });
    [format!("{}{ENDING}", document_name(name))].into_iter().chain(longer)
}

impl Builder<'_> {
    /// Translates the containers' routers into gateway configuration, and returns it as JSON text.
    pub(super) fn build(&mut self, routers: &[Router<'_>]) -> String {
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
        let mut part = GeneratedConfig::default();
        for (host, indexes) in by_host {
            let routers: Vec<&Router<'_>> = indexes.into_iter().map(|index| &routers[index].0).collect();
            let translated = self.translator.translate(&routers);
            self.report_conflicts(&translated, &routers);
            let routes = translated.document.routes.iter().zip(&translated.origins);
            for (route, origin) in routes.filter(|(route, _)| exact_host_of(route) == host) {
                let router = origin.router.map(|index| routers[index]);
                part.add_route(route.clone(), origin, router, &translated.document);
            }
        }
        part.into_json_text(self.surroundings)
    }

    fn may_use_host(&mut self, host: &str, router: &Router<'_>) -> bool {
        let Some(part) = self.surroundings.part_owning_host(host) else { return true };
        self.notices
            .insert(router.notice(&format!("is not served for {host}: the part `{part}` has this host")));
        false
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
                    let alone = self.translator.translate(&[&router]);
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
        let alternatives = count("||") + count("!") + count(",");
        let too_large = || "its rule has too many alternatives: divide it among several routers".to_owned();
        if count("(") + count(",") > MATCHERS_PER_RULE_MAX
            || alternatives.min(count("&&")) > ALTERNATIONS_PER_RULE_MAX
        {
            return Err(too_large());
        }
        let action = Action::Forward { service: noop_service_name(), declared: None, steps: Vec::new() };
        let bare =
            Router { listeners: vec![("", false)], priority: LOWEST_PRIORITY, action, ..router.clone() };
        let translated = self.translator.translate(&[&bare]);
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
                && let Some(part) = self.surroundings.part_owning_host(wildcard)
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
        let alone: Vec<_> = routers.iter().map(|router| self.translator.translate(&[*router])).collect();
        let reported: BTreeSet<String> = alone.iter().flat_map(|one| fail_closed_reasons(one)).collect();
        for note in fail_closed_reasons(together).filter(|note| !reported.contains(note)) {
            let text =
                format!("and the others of its host are closed where they cannot be told apart: {note}");
            self.notices.insert(newest.notice(&text));
        }
    }
}

impl GeneratedConfig {
    /// Adds a route generated from container labels, and copies the services, policies and rate limits that
    /// it uses from `source`.
    fn add_route(
        &mut self,
        mut route: RouteSpec,
        origin: &RouteOrigin,
        router: Option<&Router<'_>>,
        source: &DocumentSpec,
    ) {
        let router_name = router.map_or("others", |router| router.name);
        let name = candidate_names(router_name, host_of(&route).unwrap_or("any"))
            .find(|name| self.route_names.insert(name.clone()));
        route.name = name;
        if route.service.take_if(|service| *service == noop_service_name()).is_some() {
            // Respond with 418, like Traefik's `noop@internal` service. The status is set only after
            // translation, because the translator would strip the policies, such as `forwardAuth`, from a
            // route that always returns an error.
            route.respond = Some(RespondSpec { status: Some(418), ..Default::default() });
        } else if let Some(service) = &route.service
            && let Some(Router { action: Action::Forward { declared: Some(declared), .. }, .. }) = router
        {
            let mut spec = source.services[service].clone();
            spec.health_check = health_check_from_labels(declared);
            self.document.services.insert(service.clone(), spec);
        }
        for (index, name) in route.policies.iter_mut().enumerate() {
            if !origin.external_policies.contains(&index) {
                *name = self.copy_policy(name, router_name, source);
            }
        }
        self.document.routes.push(route);
    }

    /// Copies a policy, with its rate limit and authentication service, from `source` into the generated
    /// configuration. Returns the name of the copy.
    fn copy_policy(&mut self, name: &str, router: &str, source: &DocumentSpec) -> String {
        let mut policy = source.policies[name].clone();
        if let Some(budget) = policy.rate_limit.as_mut().and_then(|limit| limit.budget.as_mut()) {
            *budget = insert_under_unique_name(
                &mut self.document.budgets,
                budget,
                router,
                source.budgets[&*budget].clone(),
            );
        }
        if let Some(service) = policy.forward_auth.as_ref().and_then(|auth| auth.service.as_ref()) {
            self.document.services.insert(service.clone(), source.services[service].clone());
        }
        insert_under_unique_name(&mut self.document.policies, name, router, policy)
    }

    /// Serializes the generated configuration. Previously generated services, policies and rate limits are
    /// retained if the rest of the gateway configuration still refers to them.
    fn into_json_text(self, surroundings: &OtherDocumentParts) -> String {
        let mut part = self.document.to_json();
        for ((section, name), value) in &surroundings.used {
            if part[section][name].is_null() {
                part[section][name] = value.clone();
            }
        }
        format!("{part:#}")
    }
}

/// Inserts a value under the first candidate name that is unused or already holds an equal value, and returns that name.
fn insert_under_unique_name<T: PartialEq>(
    section: &mut Map<T>,
    hint: &str,
    router: &str,
    value: T,
) -> String {
    let fits = |name: &String| section.get(name).is_none_or(|existing| *existing == value);
    let name = candidate_names(hint, router).find(fits).unwrap_or_default();
    section.insert(name.clone(), value);
    name
}

fn health_check_from_labels(service: &Service) -> Option<HealthCheckSpec> {
    let option = |key: &str| service.options.get(key).cloned();
    let path = option("healthcheck.path").filter(|_| option("healthcheck.elsewhere").is_none())?;
    let interval = option("healthcheck.interval").and_then(|text| parse_duration(&text).ok());
    let seconds = interval.map_or(30, |interval| interval.as_secs().clamp(1, 3600));
    Some(HealthCheckSpec {
        path: Some(path),
        host: option("healthcheck.hostname"),
        expect: vec!["200-399".into()],
        interval: Some(format!("{seconds}s")),
        timeout: Some(format!("{}s", seconds.min(5))),
        // As in Traefik, a single probe changes the health state.
        unhealthy_after: Some(1),
        healthy_after: Some(1),
        ..Default::default()
    })
}
