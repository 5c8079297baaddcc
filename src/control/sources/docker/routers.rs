//! The routers of all containers: which ones count, on which listeners, and what their names stand for.
//!
//! Invariants: equal routers are one; a router that may not do what it says is closed, and still takes its requests, so that the
//! next best route does not get them; no router leads to a service without the logins that another route to it has, unless it
//! is of the service's own container or compose project.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

use super::{
    catalog::{Catalog, Entry, Kind, local},
    known,
    labels::{self, Middleware, Service, Tls},
    names,
    status::Notice,
    surroundings::{Listener, Surroundings},
};

/// Middlewares of one router, chains included.
const STEPS_MAX: usize = 64;

/// A router that gets routes.
#[derive(Debug, Clone)]
pub(super) struct Router<'a> {
    pub(super) entry: &'a Entry,
    pub(super) name: &'a str,
    pub(super) written: &'a labels::Router,
    /// Their names, and whether each has TLS.
    pub(super) listeners: Vec<(&'a str, bool)>,
    /// The higher one is asked first; at least 2.
    pub(super) priority: u64,
    pub(super) action: Action<'a>,
}

#[derive(Debug, Clone)]
pub(super) enum Action<'a> {
    Forward {
        /// Its name in the document.
        service: String,
        /// None: another part declares it, or it is `noop@internal`.
        declared: Option<&'a Service>,
        steps: Vec<Step<'a>>,
    },
    NotFound,
    Closed,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step<'a> {
    Middleware(String, &'a Middleware),
    /// Of another part.
    Policy(String),
}

struct Resolver<'a> {
    catalog: &'a Catalog,
    surroundings: &'a Surroundings,
    /// Each is looked for once: a thousand containers may define one middleware.
    winners: RefCell<BTreeMap<Key, Option<&'a Entry>>>,
}

/// A kind and a name, and whether it is asked for by those who only use it.
type Key = (Kind, String, bool);

/// All routers, the oldest first.
pub(super) fn resolve<'a>(
    catalog: &'a Catalog,
    surroundings: &'a Surroundings,
    notices: &mut BTreeSet<Notice>,
) -> Vec<Router<'a>> {
    let resolver = Resolver { catalog, surroundings, winners: RefCell::default() };
    let mut entries: Vec<&Entry> = catalog.entries().collect();
    entries.sort_by_cached_key(|entry| entry.since_ms());
    let mut routers = Vec::new();
    for entry in entries {
        let mut said: Vec<String> = entry.labels.notices.iter().cloned().collect();
        for (name, written) in &entry.labels.routers {
            let mut say = |text: String| said.push(format!("router `{name}` {text}"));
            routers.extend(resolver.router(entry, name, written, &mut say));
        }
        said.extend(entry.labels.streams.iter().filter_map(|(name, written)| resolver.stream(name, written)));
        notices.extend(said.into_iter().map(|text| Notice::new(entry.container(), text)));
    }
    routers
}

impl Router<'_> {
    pub(super) fn notice(&self, text: &str) -> Notice {
        Notice::new(self.entry.container(), format!("router `{}` {text}", self.name))
    }
}

impl Step<'_> {
    fn name(&self) -> &str {
        match self {
            Self::Middleware(name, _) | Self::Policy(name) => name,
        }
    }
}

// === impl Resolver ===

impl<'a> Resolver<'a> {
    fn winner(&self, kind: Kind, name: &str) -> Option<&'a Entry> {
        self.remembered((kind, name.to_owned(), false), || self.catalog.winner(kind, name))
    }

    fn first_holder(&self, name: &str) -> Option<&'a Entry> {
        self.remembered((Kind::Middleware, name.to_owned(), true), || self.catalog.first_holder(name))
    }

    fn remembered(&self, key: Key, find: impl FnOnce() -> Option<&'a Entry>) -> Option<&'a Entry> {
        *self.winners.borrow_mut().entry(key).or_insert_with(find)
    }

    fn router(
        &self,
        entry: &'a Entry,
        name: &'a str,
        written: &'a labels::Router,
        say: &mut dyn FnMut(String),
    ) -> Option<Router<'a>> {
        let winner = self.winner(Kind::Router, name)?;
        let is_own = winner.digest == entry.digest;
        let is_rival = !winner.is_kin(entry) && winner.labels.routers.get(name) != Some(written);
        if !(is_own || is_rival && entry.is_present()) || self.is_replaced(entry, written) {
            return None;
        }
        let listeners = self.listeners(written, say);
        if listeners.is_empty() {
            return None;
        }
        let action = match is_own {
            true => self.action(entry, written, &listeners, say),
            false => Err(format!("container {} has another router of this name", winner.container())),
        };
        let action = action.unwrap_or_else(|why| {
            say(format!("is closed: {why}"));
            Action::Closed
        });
        let length = i64::try_from(written.rule.len()).unwrap_or(0);
        let priority = if written.priority == 0 { length } else { written.priority };
        let priority = priority.clamp(-(1 << 40), 1 << 40).abs_diff(-(1 << 41));
        // It leaves its requests to the router that it lost to, but not to one of its own container without its middlewares.
        let is_same_rule = winner.labels.routers.get(name).is_some_and(|other| other.rule == written.rule);
        let priority = if is_own || written.may_guard() && !is_same_rule { priority } else { 2 };
        Some(Router { entry, name, written, listeners, priority, action })
    }

    /// Whether its containers are gone, and one that runs has a router for the same requests.
    fn is_replaced(&self, entry: &Entry, written: &labels::Router) -> bool {
        let is_same = |other: &labels::Router| {
            (&other.rule, &other.entry_points, other.tls, other.priority)
                == (&written.rule, &written.entry_points, written.tls, written.priority)
        };
        let mut others = self.catalog.holders(Kind::Rule, &written.rule);
        !entry.is_present()
            && others.any(|other| other.is_present() && other.labels.routers.values().any(is_same))
    }

    fn listeners(&self, written: &labels::Router, say: &mut dyn FnMut(String)) -> Vec<(&'a str, bool)> {
        let all = &self.surroundings.listeners;
        let is_named = |name: &str| written.entry_points.iter().any(|point| point.eq_ignore_ascii_case(name));
        let unknown = written
            .entry_points
            .iter()
            .filter(|point| !all.keys().any(|name| name.eq_ignore_ascii_case(point)));
        let unknown: Vec<&String> = unknown.collect();
        for point in &unknown {
            say(format!("names the entry point `{point}`: the document has no such listener for HTTP"));
        }
        let has_plain = all.values().any(|listener| !listener.is_tls && !listener.redirects);
        let has_acme = all.values().any(|listener| listener.has_acme);
        let names_none = written.entry_points.is_empty();
        // A listener with TLS is an entry point with `http.tls`, or one without: only a router that names it says which.
        let fits = |listener: &Listener| match written.tls {
            Tls::Only => listener.is_tls,
            Tls::Never => !listener.is_tls,
            Tls::Unsaid => !listener.is_tls || !names_none || !has_plain,
            Tls::Either => listener.is_tls || !has_acme,
        };
        let asked = all.iter().filter(|(name, listener)| (names_none || is_named(name)) && fits(listener));
        let asked: Vec<(&'a String, &Listener)> = asked.collect();
        if asked.is_empty() && unknown.is_empty() && written.tls == Tls::Only {
            say("is not served: it needs a listener with `tls`".to_owned());
        }
        if written.tls == Tls::Unsaid
            && names_none
            && has_plain
            && all.values().any(|listener| listener.is_tls)
        {
            say("is served without TLS only: name its `entrypoints`, or add the label `tls`".to_owned());
        }
        let open = asked.into_iter().filter(|(_, listener)| !listener.redirects);
        open.map(|(name, listener)| (name.as_str(), listener.is_tls)).collect()
    }

    /// An error says why it is closed.
    fn action(
        &self,
        entry: &'a Entry,
        written: &'a labels::Router,
        listeners: &[(&str, bool)],
        say: &mut dyn FnMut(String),
    ) -> Result<Action<'a>, String> {
        if written.is_closed {
            // The label has its own notice.
            return Ok(Action::Closed);
        } else if written.service.is_empty() {
            say("responds with 404: it names no service, and the container has several".to_owned());
            return Ok(Action::NotFound);
        }
        let steps = self.steps(entry, written)?;
        if written.service == "noop@internal" {
            return Ok(Action::Forward { service: names::idle_service(), declared: None, steps });
        } else if written.service.ends_with("@internal") {
            say("responds with 404: it is for Traefik's own pages, and gogate's are at `admin.listen`"
                .to_owned());
            return Ok(Action::NotFound);
        }
        let of_labels =
            local(&written.service).and_then(|name| Some((self.winner(Kind::Service, &name)?, name)));
        let (service, declared) = match of_labels {
            // The containers that have its service now do not have this router.
            Some((owner, name))
                if !entry.is_present() && owner.is_present() && entry.labels.services.contains_key(&name) =>
            {
                return Ok(Action::Closed);
            }
            Some((owner, name)) => {
                (names::http_service(&name), Some(self.declared(entry, owner, &name, &steps)?))
            }
            None => {
                let name = written.service.rsplit_once('@').map(|(name, _)| name);
                let name = name.filter(|name| self.surroundings.services.contains(*name));
                let missing = || format!("no container and no part has the service `{}`", written.service);
                (name.ok_or_else(missing)?.to_owned(), None)
            }
        };
        self.check_guards(&service, &steps, listeners)?;
        let declared = declared.filter(|_| !self.surroundings.services.contains(&service));
        Ok(Action::Forward { service, declared, steps })
    }

    /// The service that the labels of `owner` declare, if a router of `entry` may use it.
    fn declared(
        &self,
        entry: &Entry,
        owner: &'a Entry,
        name: &str,
        steps: &[Step<'_>],
    ) -> Result<&'a Service, String> {
        let other = owner.container();
        let service = owner.labels.services.get(name).filter(|service| !service.is_closed);
        let service = service.ok_or_else(|| format!("a label of the service `{name}` is not understood"))?;
        if !owner.is_kin(entry) && entry.labels.services.get(name).is_some_and(|own| own != service) {
            return Err(format!("container {other} has another service `{name}`"));
        }
        let project = |entry: &Entry| entry.labels.compose.as_ref().map(|(project, _)| project.clone());
        if owner.digest == entry.digest || project(owner).is_some() && project(owner) == project(entry) {
            return Ok(service);
        }
        for theirs in
            owner.labels.routers.values().filter(|theirs| local(&theirs.service).as_deref() == Some(name))
        {
            let unknown = || format!("a router of container {other} to the service `{name}` is closed");
            let theirs = self.steps(owner, theirs).ok().filter(|_| !theirs.is_closed).ok_or_else(unknown)?;
            if let Some(guard) = theirs.iter().find(|step| self.is_guard(step) && !steps.contains(step)) {
                return Err(format!("container {other} has the service `{name}` behind `{}`", guard.name()));
            }
        }
        Ok(service)
    }

    fn is_guard(&self, step: &Step<'_>) -> bool {
        match step {
            Step::Middleware(_, own) => own.kinds.keys().any(|kind| known::GUARDS.contains(&kind.as_str())),
            Step::Policy(name) => self.surroundings.policies.get(name) == Some(&true),
        }
    }

    /// Against the routes of other parts.
    fn check_guards(
        &self,
        service: &str,
        steps: &[Step<'_>],
        listeners: &[(&str, bool)],
    ) -> Result<(), String> {
        let Surroundings { reserved, guards, listeners: all, .. } = self.surroundings;
        if reserved.contains(service) {
            return Err(format!("the service `{service}` is for `forward_auth`, or for a listener"));
        }
        let is_inherited = |guard: &String| {
            listeners.iter().all(|(name, _)| all.get(*name).is_some_and(|own| own.policies.contains(guard)))
        };
        let mut guards = guards.get(service).into_iter().flatten();
        match guards.find(|guard| !steps.contains(&Step::Policy((*guard).clone())) && !is_inherited(guard)) {
            Some(guard) => {
                Err(format!("another part has the service `{service}` behind a login: add `{guard}@file`"))
            }
            None => Ok(()),
        }
    }

    /// The middlewares of a router in their order, chains by their contents.
    fn steps(&self, entry: &'a Entry, written: &labels::Router) -> Result<Vec<Step<'a>>, String> {
        let mut waiting: Vec<String> = written.middlewares.iter().rev().cloned().collect();
        let mut steps = Vec::new();
        for _ in 0..=STEPS_MAX {
            let Some(reference) = waiting.pop() else { return Ok(steps) };
            let step = self.step(entry, &reference)?;
            if let Step::Middleware(_, middleware) = &step
                && let Some(inner) = middleware.kinds.get("chain").and_then(|chain| chain.get("middlewares"))
            {
                waiting.extend(labels::list(inner).into_iter().rev());
            }
            steps.push(step);
        }
        Err(format!("it has more than {STEPS_MAX} middlewares, or a chain contains itself"))
    }

    fn step(&self, entry: &'a Entry, reference: &str) -> Result<Step<'a>, String> {
        let name = local(reference);
        let own = name.as_ref().and_then(|name| entry.labels.middlewares.get(name));
        let policy = reference.rsplit_once('@').map(|(policy, _)| policy);
        let is_of_labels =
            name.as_ref().is_some_and(|name| self.catalog.holders(Kind::Middleware, name).next().is_some());
        if let Some(policy) =
            policy.filter(|policy| !is_of_labels && self.surroundings.policies.contains_key(*policy))
        {
            return Ok(Step::Policy(policy.to_owned()));
        }
        let missing =
            || format!("no container has the middleware `{reference}`, and no part a policy for it");
        let name = name.ok_or_else(missing)?;
        let holder = match own {
            Some(_) => self.winner(Kind::Middleware, &name),
            None => self.first_holder(&name),
        };
        let holder = holder.ok_or_else(missing)?;
        let middleware = holder.labels.middlewares.get(&name).ok_or_else(missing)?;
        if own.is_some_and(|own| own != middleware) && !holder.is_kin(entry) {
            return Err(format!("container {} has another middleware `{name}`", holder.container()));
        } else if middleware.is_closed {
            return Err(format!("a label of the middleware `{name}` is not understood"));
        }
        Ok(Step::Middleware(name, middleware))
    }

    /// A listener for TCP says itself where its streams go: a notice, unless it leads to the router's service.
    fn stream(&self, name: &str, written: &labels::Router) -> Option<String> {
        let Some(service) = local(&written.service).filter(|_| !written.service.is_empty()) else {
            return Some(format!("TCP router `{name}` is not served: name one of the container's services"));
        };
        let service = names::tcp_service(&service);
        let is_served = self.surroundings.streams.values().any(|services| services.contains(&service));
        let point = written.entry_points.first().map_or("for it", String::as_str);
        (!is_served).then(|| {
            format!(
                "TCP router `{name}` is not served: declare `{service}: {{}}` under `services`, and name it as `service` \
                 or in `sni` of the listener {point}"
            )
        })
    }
}
