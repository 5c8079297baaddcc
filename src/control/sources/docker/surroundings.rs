//! What the other parts of the document have, as far as it concerns the routers of containers.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::names::PART;
use crate::config::{
    self, Problem, check,
    docker::ENDING,
    document::{Document, HostPattern, PathPattern, PolicyKind, Route, declared_name, default_listeners},
};

/// The sections with names that a part of labels has, beside its routes.
const SECTIONS: [&str; 3] = ["services", "policies", "budgets"];

#[derive(Debug, Default, PartialEq)]
pub(super) struct Surroundings {
    /// Those for HTTP.
    pub(super) listeners: BTreeMap<String, Listener>,
    /// The others, and their services.
    pub(super) streams: BTreeMap<String, BTreeSet<String>>,
    pub(super) services: BTreeSet<String>,
    /// Each, and whether it keeps somebody out.
    pub(super) policies: BTreeMap<String, bool>,
    /// By service: the policies that keep somebody out on a route to it.
    pub(super) guards: BTreeMap<String, BTreeSet<String>>,
    /// The services that decide about logins, or get streams: no router leads to them.
    pub(super) reserved: BTreeSet<String>,
    /// Whether somebody else has a part of the same name: without labels, it is left alone.
    pub(super) has_foreign_part: bool,
    /// As they are written, `*.example.com` too.
    hosts: BTreeMap<String, Host>,
    /// What they use of the part of labels, by section and name: it stays, or the document would be invalid.
    pub(super) used: BTreeMap<(&'static str, String), Value>,
}

#[derive(Debug, PartialEq)]
pub(super) struct Listener {
    pub(super) is_tls: bool,
    /// Whether it orders certificates, so that gogate redirects to it by itself.
    pub(super) has_acme: bool,
    /// Whether a route sends all its requests to HTTPS, as `redirections` of an entry point does.
    pub(super) redirects: bool,
    pub(super) policies: Vec<String>,
}

#[derive(Debug, PartialEq)]
struct Host {
    part: String,
    /// Whether it leaves no request to a wildcard.
    is_whole: bool,
}

fn is_guard(kind: &PolicyKind) -> bool {
    use PolicyKind::{AnyOf, ApiKey, BasicAuth, ForwardAuth, IpAllow, IpDeny, Jwt};
    matches!(kind, IpAllow(_) | IpDeny(_) | Jwt(_) | ApiKey(_) | BasicAuth(_) | ForwardAuth(_) | AnyOf(_))
}

fn takes_all(route: &Route) -> bool {
    let matches = &route.matches;
    let is_any_path = match &matches.path {
        PathPattern::Any => true,
        PathPattern::Prefix(path) => path == "/",
        PathPattern::Exact(_) | PathPattern::Regex(_) => false,
    };
    is_any_path && matches.methods.is_empty() && matches.headers.is_empty() && matches.query.is_empty()
}

/// Adds the texts in a value that may name an entry of the part of labels.
fn mentions(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::String(text) if text.contains(ENDING) => found.push(text.clone()),
        Value::Array(items) => items.iter().for_each(|item| mentions(item, found)),
        Value::Object(fields) if value["part"] != PART => {
            fields.values().for_each(|one| mentions(one, found));
        }
        _ => {}
    }
}

impl Surroundings {
    /// `whole`: the document; empty before the first.
    pub(super) fn of(whole: &str) -> Result<Self, String> {
        let mut own = Self::default();
        if whole.is_empty() {
            own.add_listeners(&Document { listeners: default_listeners(), ..Document::default() });
            return Ok(own);
        }
        let first = |problems: Vec<Problem>| problems.first().map(Problem::message).unwrap_or_default();
        let (document, _) = check::stored_document(whole).map_err(first)?;
        let json = config::merge(whole, &json!({})).map_err(|problem| problem.message())?;
        let json: Value = serde_json::from_str(&json).map_err(|error| error.to_string())?;
        let is_theirs = |section: &str, name: &str| json[section][name]["part"] != PART;
        own.add_listeners(&document);
        own.services = document
            .services
            .keys()
            .filter(|name| declared_name(name) == *name && is_theirs("services", name))
            .cloned()
            .collect();
        for (name, policy) in document.policies.iter().filter(|(name, _)| is_theirs("policies", name)) {
            own.policies.insert(name.clone(), policy.kinds.iter().any(is_guard));
            for kind in &policy.kinds {
                if let PolicyKind::ForwardAuth(login) = kind {
                    own.reserved.insert(login.service.clone());
                }
            }
        }
        let written = json["routes"].as_array().into_iter().flatten();
        for (route, written) in document.routes.iter().zip(written).filter(|(_, one)| one["part"] != PART) {
            own.add_route(route, written, &document);
        }
        let routes = json["routes"].as_array().into_iter().flatten();
        let routes = routes.map(|route| (route["name"].as_str().unwrap_or_default(), route));
        let sections = json.as_object().into_iter().flatten().filter_map(|(_, section)| section.as_object());
        let mut entries = sections.flatten().map(|(name, entry)| (name.as_str(), entry)).chain(routes);
        own.has_foreign_part = entries.any(|(name, entry)| entry["part"] == PART && !name.contains(ENDING));
        own.add_used(&json);
        Ok(own)
    }

    fn add_listeners(&mut self, document: &Document) {
        for (name, listener) in &document.listeners {
            if listener.is_http() {
                let (is_tls, policies) = (listener.tls.is_some(), listener.policies.clone());
                let has_acme = listener.tls.as_ref().is_some_and(|tls| tls.acme.is_some());
                self.listeners
                    .insert(name.clone(), Listener { is_tls, has_acme, redirects: false, policies });
            } else {
                self.streams.insert(name.clone(), listener.services().cloned().collect());
                self.reserved.extend(listener.services().cloned());
            }
        }
    }

    fn add_route(&mut self, route: &Route, written: &Value, document: &Document) {
        let is_to_https =
            written["redirect"]["to"].as_str().is_some_and(|to| to.starts_with("https://{host}"));
        let has_guard =
            |name: &&String| document.policies.get(*name).is_some_and(|one| one.kinds.iter().any(is_guard));
        for (_, listener) in self.listeners.iter_mut().filter(|(name, _)| route.is_on(name)) {
            listener.redirects |=
                is_to_https && !listener.is_tls && route.matches.host == HostPattern::Any && takes_all(route);
            for service in route.services() {
                let guards = route.policies_with(&listener.policies).filter(has_guard).cloned();
                self.guards.entry(declared_name(service).to_owned()).or_default().extend(guards);
            }
        }
        let host = match &route.matches.host {
            HostPattern::Any => return,
            HostPattern::Exact(host) => host.clone(),
            HostPattern::Wildcard(suffix) => format!("*.{suffix}"),
        };
        let part = written["part"].as_str().unwrap_or("default").to_owned();
        self.hosts.entry(host).or_insert(Host { part, is_whole: false }).is_whole |=
            takes_all(route) && !route.matches.one_level;
    }

    fn add_used(&mut self, json: &Value) {
        let mut names = Vec::new();
        mentions(json, &mut names);
        while let Some(name) = names.pop() {
            for section in SECTIONS.into_iter().filter(|section| json[*section][&name]["part"] == PART) {
                let mut entry = json[section][&name].clone();
                entry.as_object_mut().map(|fields| fields.remove("part"));
                if self.used.insert((section, name.clone()), entry.clone()).is_none() {
                    mentions(&entry, &mut names);
                }
            }
        }
    }

    /// The other part that would lose requests to a route for this host or wildcard.
    pub(super) fn owner_of(&self, host: &str) -> Option<&str> {
        let above = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
        let mut names = [host.to_owned()].into_iter().chain(above);
        let below = || {
            let suffix = host.strip_prefix('*')?;
            self.hosts.iter().find(|(name, own)| name.ends_with(suffix) && !own.is_whole).map(|(_, own)| own)
        };
        names.find_map(|name| self.hosts.get(&name)).or_else(below).map(|own| own.part.as_str())
    }
}
