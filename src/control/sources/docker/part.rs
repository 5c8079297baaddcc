//! Routers → the part of the document.
//!
//! gogate selects by the host first, so the routers of each host are translated by themselves, with those that are for many
//! hosts. Invariants: a change translates the hosts that it concerns, and no others; a rule that is understood only in part
//! closes no route of another container.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    labels::Service,
    names::{idle_service, plain},
    routers::{Action, Router},
    status::Notice,
    surroundings::Surroundings,
    translation::{RouteOrigin, Translation, Translator, close_reasons},
};
use crate::config::{
    docker::ENDING,
    parse_duration,
    spec::{DocumentSpec, HealthCheckSpec, Map, RespondSpec, RouteSpec},
};

/// Of one rule: the time of its translation grows with their product.
const MATCHERS_MAX: usize = 64;
const FACTORS_MAX: usize = 6;
/// Of one rule.
const ROUTES_MAX: usize = 128;
/// Routers of one container that are for a wildcard, or for any host.
const WIDE_MAX: usize = 32;
/// The priority of a router that takes only what no other one does.
const LAST: u64 = 1;

/// What becomes of a router that the document cannot have as it is, and why.
#[derive(Debug, Clone)]
pub(super) enum Verdict {
    Closed(String),
    LeftOut(String),
}

/// By the digest of labels and the name of a router.
pub(super) type Verdicts = BTreeMap<(String, String), Verdict>;

/// Which requests a rule is for.
#[derive(Debug, Default)]
struct Reach {
    hosts: BTreeSet<String>,
    /// Whether it is also for a wildcard, or for any host.
    is_wide: bool,
    /// Whether it would close the routes behind it, as gogate cannot tell all of their requests apart.
    is_unsure: bool,
}

pub(super) struct Builder<'b> {
    pub(super) translator: &'b mut Translator,
    pub(super) surroundings: &'b Surroundings,
    pub(super) verdicts: &'b Verdicts,
    pub(super) notices: &'b mut BTreeSet<Notice>,
}

#[derive(Default)]
struct Part {
    document: DocumentSpec,
    route_names: BTreeSet<String>,
}

pub(super) fn key(router: &Router<'_>) -> (String, String) {
    (router.entry.digest.clone(), router.name.to_owned())
}

fn host_of(route: &RouteSpec) -> Option<&str> {
    route.r#match.as_ref()?.host.as_deref()
}

fn exact_host_of(route: &RouteSpec) -> Option<&str> {
    host_of(route).filter(|host| !host.starts_with('*'))
}

/// Whether the requests of one could reach its container through the other.
fn are_siblings(one: &Router<'_>, other: &Router<'_>) -> bool {
    one.entry.digest == other.entry.digest && one.name != other.name
}

/// Names for an entry: the first that is free counts.
fn names<'n>(name: &'n str, other: &'n str) -> impl Iterator<Item = String> + 'n {
    let longer = (1..).map(move |number| match number {
        1 => format!("{}-{}{ENDING}", plain(name), plain(other)),
        _ => format!("{}-{}-{number}{ENDING}", plain(name), plain(other)),
    });
    [format!("{}{ENDING}", plain(name))].into_iter().chain(longer)
}

// === impl Builder ===

impl Builder<'_> {
    /// The text of the part.
    pub(super) fn build(&mut self, routers: &[Router<'_>]) -> String {
        let routers = self.screen(routers);
        let mut by_host: BTreeMap<Option<&str>, BTreeSet<usize>> = BTreeMap::new();
        let wide: Vec<usize> = (0..routers.len()).filter(|place| routers[*place].1.is_wide).collect();
        for (place, (router, reach)) in routers.iter().enumerate() {
            for host in
                reach.hosts.iter().map(|host| Some(host.as_str())).chain(reach.is_wide.then_some(None))
            {
                if host.is_none_or(|host| self.is_free(host, router)) {
                    by_host.entry(host).or_insert_with(|| wide.iter().copied().collect()).insert(place);
                }
            }
        }
        let mut part = Part::default();
        for (host, places) in by_host {
            let routers: Vec<&Router<'_>> = places.into_iter().map(|place| &routers[place].0).collect();
            let translated = self.translator.translate(&routers);
            self.note_together(&translated, &routers);
            let routes = translated.document.routes.iter().zip(&translated.origins);
            for (route, origin) in routes.filter(|(route, _)| exact_host_of(route) == host) {
                let router = origin.router.map(|index| routers[index]);
                part.add_route(route.clone(), origin, router, &translated.document);
            }
        }
        part.text(self.surroundings)
    }

    fn is_free(&mut self, host: &str, router: &Router<'_>) -> bool {
        let Some(part) = self.surroundings.owner_of(host) else { return true };
        self.notices
            .insert(router.notice(&format!("is not served for {host}: the part `{part}` has this host")));
        false
    }

    /// The routers that get routes, each as it may be by itself.
    fn screen<'a>(&mut self, routers: &[Router<'a>]) -> Vec<(Router<'a>, Reach)> {
        let (mut screened, mut left_out) = (Vec::<(Router<'a>, Reach)>::new(), Vec::new());
        for router in routers {
            let verdict = self.verdicts.get(&key(router));
            // Each of them is translated with every host.
            let wide =
                screened.iter().rev().take_while(|(other, _)| other.entry.digest == router.entry.digest);
            let is_full = wide.filter(|(_, reach)| reach.is_wide).count() >= WIDE_MAX;
            let reach = match verdict {
                Some(Verdict::LeftOut(why)) => Err(why.clone()),
                Some(Verdict::Closed(_)) | None => self.reach(router),
            };
            let mut router = router.clone();
            match reach {
                Ok(reach) if reach.is_wide && is_full => {
                    self.notices.insert(
                        router.notice(&format!(
                            "is left out: a container has at most {WIDE_MAX} without a host"
                        )),
                    );
                    left_out.extend(router.written.may_guard().then_some(router));
                }
                Ok(reach) => {
                    if let Some(Verdict::Closed(why)) = verdict {
                        self.notices.insert(router.notice(&format!("is closed: {why}")));
                        router.action = Action::Closed;
                    }
                    let alone = self.translator.translate(&[&router]);
                    let closed = close_reasons(&alone)
                        .map(|note| router.notice(&format!("is closed, as this is not understood: {note}")));
                    self.notices.extend(closed);
                    screened.push((router, reach));
                }
                Err(why) => {
                    self.notices.insert(router.notice(&format!("is left out: {why}")));
                    left_out.extend(router.written.may_guard().then_some(router));
                }
            }
        }
        for (router, reach) in &mut screened {
            if let Some(guarded) = left_out.iter().find(|other| are_siblings(other, router)) {
                let text = format!(
                    "is closed: it would get the requests of `{}`, without its middlewares",
                    guarded.name
                );
                self.notices.insert(router.notice(&text));
                router.action = Action::Closed;
            } else if reach.is_unsure
                && !(router.written.may_guard() && routers.iter().any(|other| are_siblings(other, router)))
            {
                router.priority = LAST;
            }
        }
        screened
    }

    /// An error says why the rule cannot be a route.
    fn reach(&mut self, router: &Router<'_>) -> Result<Reach, String> {
        let rule = &router.written.rule;
        let count = |text: &str| rule.matches(text).count();
        let alternatives = count("||") + count("!") + count(",");
        let too_large = || "its rule has too many alternatives: divide it among several routers".to_owned();
        if count("(") + count(",") > MATCHERS_MAX || alternatives.min(count("&&")) > FACTORS_MAX {
            return Err(too_large());
        }
        let action = Action::Forward { service: idle_service(), declared: None, steps: Vec::new() };
        let bare = Router { listeners: vec![("", false)], priority: LAST, action, ..router.clone() };
        let translated = self.translator.translate(&[&bare]);
        if translated.document.routes.len() > ROUTES_MAX {
            return Err(too_large());
        }
        let mut reach = Reach::default();
        for route in &translated.document.routes {
            let is_closed = route.respond.as_ref().is_some_and(|respond| respond.status == Some(503));
            reach.is_unsure |= is_closed || !route.policies.is_empty();
            match exact_host_of(route) {
                Some(host) => reach.hosts.extend([host.to_owned()]),
                // Closed, it would take requests that are not its own.
                None if is_closed => return Err(format!("its rule is not understood: {rule}")),
                None => reach.is_wide = true,
            }
            // Without its own route, it would still keep the routers behind it from getting theirs.
            if let Some(wildcard) = host_of(route).filter(|host| host.starts_with('*'))
                && let Some(part) = self.surroundings.owner_of(wildcard)
            {
                return Err(format!("the part `{part}` has this host: {wildcard}, or one below it"));
            }
        }
        if translated.document.routes.is_empty() {
            return Err(format!("no request fits its rule: {rule}"));
        }
        Ok(reach)
    }

    /// Says what is closed only because routers meet on a host.
    fn note_together(&mut self, together: &Translation, routers: &[&Router<'_>]) {
        let [_, .., newest] = routers else { return };
        let last = routers.iter().filter(|router| router.priority == LAST);
        self.notices.extend(last.map(|router| {
            router
                .notice("comes after the other routers of its host: gogate cannot select by all of its rule")
        }));
        if close_reasons(together).next().is_none() {
            return;
        }
        let alone: Vec<_> = routers.iter().map(|router| self.translator.translate(&[*router])).collect();
        let reported: BTreeSet<String> = alone.iter().flat_map(|one| close_reasons(one)).collect();
        for note in close_reasons(together).filter(|note| !reported.contains(note)) {
            let text =
                format!("and the others of its host are closed where they cannot be told apart: {note}");
            self.notices.insert(newest.notice(&text));
        }
    }
}

// === impl Part ===

impl Part {
    /// Adds a translated route, and copies the services, policies and budgets that it uses from `source`.
    fn add_route(
        &mut self,
        mut route: RouteSpec,
        origin: &RouteOrigin,
        router: Option<&Router<'_>>,
        source: &DocumentSpec,
    ) {
        let router_name = router.map_or("others", |router| router.name);
        let name = names(router_name, host_of(&route).unwrap_or("any"))
            .find(|name| self.route_names.insert(name.clone()));
        route.name = name;
        if route.service.take_if(|service| *service == idle_service()).is_some() {
            // The 418 is set only now because `import` drops the policies of error responses, and the router may exist solely for its
            // `forwardAuth`.
            route.respond = Some(RespondSpec { status: Some(418), ..Default::default() });
        } else if let Some(service) = &route.service
            && let Some(Router { action: Action::Forward { declared: Some(declared), .. }, .. }) = router
        {
            let mut spec = source.services[service].clone();
            spec.health_check = health_check(declared);
            self.document.services.insert(service.clone(), spec);
        }
        for (index, name) in route.policies.iter_mut().enumerate() {
            if !origin.external_policies.contains(&index) {
                *name = self.copy_policy(name, router_name, source);
            }
        }
        self.document.routes.push(route);
    }

    /// Copies a policy with its budget and authentication service from `source`, and returns the policy's name in this part.
    fn copy_policy(&mut self, name: &str, router: &str, source: &DocumentSpec) -> String {
        let mut policy = source.policies[name].clone();
        if let Some(budget) = policy.rate_limit.as_mut().and_then(|limit| limit.budget.as_mut()) {
            *budget =
                insert_entry(&mut self.document.budgets, budget, router, source.budgets[&*budget].clone());
        }
        if let Some(service) = policy.forward_auth.as_ref().and_then(|auth| auth.service.as_ref()) {
            self.document.services.insert(service.clone(), source.services[service].clone());
        }
        insert_entry(&mut self.document.policies, name, router, policy)
    }

    /// Serializes the part for storage, retaining earlier entries that other parts still refer to.
    fn text(self, surroundings: &Surroundings) -> String {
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
fn insert_entry<T: PartialEq>(section: &mut Map<T>, hint: &str, router: &str, value: T) -> String {
    let fits = |name: &String| section.get(name).is_none_or(|existing| *existing == value);
    let name = names(hint, router).find(fits).unwrap_or_default();
    section.insert(name.clone(), value);
    name
}

fn health_check(service: &Service) -> Option<HealthCheckSpec> {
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
