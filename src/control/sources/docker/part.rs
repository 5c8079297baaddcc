//! Routers → the part of the document.
//!
//! gogate selects by the host first, so the routers of each host are translated by themselves, with those that are for many
//! hosts. Invariants: a change translates the hosts that it concerns, and no others; a rule that is understood only in part
//! closes no route of another container.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    labels::Service,
    names::{idle_service, plain},
    routers::{Action, Router},
    status::Notice,
    surroundings::Surroundings,
    translation::{Translated, Translator},
};
use crate::config::{docker::ENDING, parse_duration};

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
    routes: Vec<Value>,
    route_names: BTreeSet<String>,
    /// By section and name.
    entries: BTreeMap<(&'static str, String), Value>,
}

pub(super) fn key(router: &Router<'_>) -> (String, String) {
    (router.entry.digest.clone(), router.name.to_owned())
}

fn host_of(route: &Value) -> Option<&str> {
    route["match"]["host"].as_str()
}

fn exact_host_of(route: &Value) -> Option<&str> {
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
            for route in translated.routes().iter().filter(|route| exact_host_of(route) == host) {
                part.add(route, &translated, &routers);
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
                    let closed = alone
                        .notes
                        .iter()
                        .map(|note| router.notice(&format!("is closed, as this is not understood: {note}")));
                    self.notices.extend(closed);
                    if alone.routes().is_empty() && !alone.notes.is_empty() {
                        router.action = Action::Closed;
                    }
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
        let action = Action::Forward { service: String::new(), declared: None, steps: Vec::new() };
        let bare = Router { listeners: vec![("", false)], priority: LAST, action, ..router.clone() };
        let translated = self.translator.translate(&[&bare]);
        if translated.routes().len() > ROUTES_MAX {
            return Err(too_large());
        }
        let mut reach = Reach::default();
        for route in translated.routes() {
            let is_closed = route["respond"]["status"] == 503;
            reach.is_unsure |= is_closed || !route["policies"].is_null();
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
        if translated.routes().is_empty() {
            return Err(format!("no request fits its rule: {rule}"));
        }
        Ok(reach)
    }

    /// Says what is closed only because routers meet on a host.
    fn note_together(&mut self, together: &Translated, routers: &[&Router<'_>]) {
        let [_, .., newest] = routers else { return };
        let last = routers.iter().filter(|router| router.priority == LAST);
        self.notices.extend(last.map(|router| {
            router
                .notice("comes after the other routers of its host: gogate cannot select by all of its rule")
        }));
        if together.notes.is_empty() {
            return;
        }
        let alone: Vec<_> = routers.iter().map(|router| self.translator.translate(&[*router])).collect();
        for note in together.notes.iter().filter(|note| !alone.iter().any(|one| one.notes.contains(note))) {
            let text =
                format!("and the others of its host are closed where they cannot be told apart: {note}");
            self.notices.insert(newest.notice(&text));
        }
    }
}

// === impl Part ===

impl Part {
    fn add(&mut self, translated_route: &Value, translated: &Translated, routers: &[&Router<'_>]) {
        let mut route = translated_route.clone();
        let router = Translated::router_of(translated_route, routers);
        let host = host_of(translated_route).unwrap_or("any");
        let name = router.map_or("others", |router| router.name);
        route["name"] = names(name, host).find(|name| self.route_names.insert(name.clone())).into();
        route["listeners"] = Translated::listeners_of(translated_route, routers).into();
        let Some(router @ Router { action: Action::Forward { service, declared, .. }, .. }) = router else {
            return self.routes.push(route);
        };
        if !route["service"].is_null() && *service == idle_service() {
            // Not by `import`, which puts no login before a refusal: that of `forwardAuth` may be all the router is for.
            route.as_object_mut().map(|fields| fields.remove("service"));
            route["respond"] = json!({ "status": 418 });
        } else if !route["service"].is_null() {
            if let Some(declared) = declared {
                self.declare(service, translated.entry("services", &route["service"]), Some(declared));
            }
            route["service"] = service.as_str().into();
        }
        for name in route.get_mut("policies").and_then(Value::as_array_mut).into_iter().flatten() {
            let policy = translated.entry("policies", name);
            *name = match Translated::marked(policy, router) {
                Some(theirs) => theirs.into(),
                None => self.policy(name, policy.clone(), translated, router).into(),
            };
        }
        self.routes.push(route);
    }

    /// Its endpoints are the instances of its name.
    fn declare(&mut self, name: &str, translated: &Value, declared: Option<&Service>) {
        let mut service = translated.clone();
        service.as_object_mut().map(|fields| fields.remove("endpoints"));
        let option = |key: &str| declared?.options.get(key).map(String::as_str);
        if let Some(path) = option("healthcheck.path").filter(|_| option("healthcheck.elsewhere").is_none()) {
            // As in Traefik, the first probe decides.
            let interval = option("healthcheck.interval").and_then(|text| parse_duration(text).ok());
            let interval = interval.map_or(30, |interval| interval.as_secs().clamp(1, 3600));
            let check = &mut service["health_check"];
            *check = json!({ "path": path, "expect": ["200-399"], "unhealthy_after": 1, "healthy_after": 1 });
            check["interval"] = format!("{interval}s").into();
            check["timeout"] = format!("{}s", interval.min(5)).into();
            if let Some(host) = option("healthcheck.hostname") {
                check["host"] = host.into();
            }
        }
        self.entries.insert(("services", name.to_owned()), service);
    }

    /// Adds a policy with what it names; returns its name.
    fn policy(
        &mut self,
        name: &Value,
        mut policy: Value,
        translated: &Translated,
        router: &Router<'_>,
    ) -> String {
        if let Some(budget) = policy.pointer_mut("/rate_limit/budget") {
            *budget =
                self.named("budgets", budget, translated.entry("budgets", budget).clone(), router).into();
        }
        if let Some(login) = policy.pointer_mut("/forward_auth/service") {
            let service = translated.entry("services", login);
            let name = service["endpoints"][0].as_str().unwrap_or_default().trim_end_matches(":1");
            self.declare(name, service, None);
            *login = name.into();
        }
        self.named("policies", name, policy, router)
    }

    fn named(&mut self, section: &'static str, hint: &Value, value: Value, router: &Router<'_>) -> String {
        let fits =
            |name: &String| self.entries.get(&(section, name.clone())).is_none_or(|known| *known == value);
        let name = names(hint.as_str().unwrap_or_default(), router.name).find(fits).unwrap_or_default();
        self.entries.insert((section, name.clone()), value);
        name
    }

    fn text(self, surroundings: &Surroundings) -> String {
        let mut part = json!({});
        for ((section, name), value) in surroundings.used.clone().into_iter().chain(self.entries) {
            part[section][name] = value;
        }
        if !self.routes.is_empty() {
            part["routes"] = self.routes.into();
        }
        format!("{part:#}")
    }
}
