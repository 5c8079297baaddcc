//! A summary of the listeners, hosts, services and policies that the gateway document defines outside its
//! `docker` part. They restrict which routes container labels may create.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use gogate_config::{
    Problem, check,
    docker::{ENDING, UNASSIGNED_SERVICE},
    document::{Document, HostPattern, PolicyKind, Route, declared_name, default_listeners},
};
use serde_json::{Value, json};

use super::names::DOCUMENT_PART_NAME;

/// The configuration sections, other than `routes`, in which container labels can create entries.
const GENERATED_CONFIG_SECTIONS: [&str; 3] = ["services", "policies", "budgets"];

#[derive(Debug, Default, PartialEq)]
pub(super) struct OtherDocumentParts {
    /// The parsed document without generated entries.
    pub(super) document: Document,
    /// The names of the generated routes that the stored document contains.
    pub(super) generated_routes: BTreeSet<String>,
    /// The TCP listeners that name no service, and whether each terminates TLS.
    pub(super) unassigned_listeners: BTreeMap<String, bool>,
    /// The UDP listeners that name no service.
    pub(super) unassigned_udp_listeners: BTreeSet<String>,
    /// The HTTP listeners, by name.
    pub(super) listeners: BTreeMap<String, Listener>,
    /// The non-HTTP listeners, each with the services that it forwards to.
    pub(super) streams: BTreeMap<String, BTreeSet<String>>,
    pub(super) services: BTreeSet<String>,
    /// The name of each policy, and whether the policy restricts access.
    pub(super) policies: BTreeMap<String, bool>,
    /// For each service, the access control policies on the routes to it.
    pub(super) guards: BTreeMap<String, BTreeSet<String>>,
    /// Services that container routers may not target, because they handle forward authentication or TCP
    /// streams.
    pub(super) reserved: BTreeSet<String>,
    /// Whether an operator has written a configuration part with the name `docker`, which generated routes
    /// also use. It is not overwritten while no container has labels.
    pub(super) has_foreign_part: bool,
    /// The hosts of the routes that do not come from container labels, including wildcards such as
    /// `*.example.com`.
    hosts: BTreeMap<String, Host>,
    /// The generated services, policies and rate limits that the rest of the configuration refers to, by
    /// section and name. Removing them would make the configuration invalid.
    pub(super) used: BTreeMap<(&'static str, String), Value>,
}

#[derive(Debug, PartialEq)]
pub(super) struct Listener {
    pub(super) is_tls: bool,
    /// Whether the listener uses ACME, in which case gogate redirects HTTP requests to it automatically.
    pub(super) has_acme: bool,
    /// Whether a route redirects all of the listener's requests to HTTPS, like `redirections` of a Traefik
    /// entry point.
    pub(super) redirects: bool,
    pub(super) policies: Vec<String>,
}

#[derive(Debug, PartialEq)]
struct Host {
    part: String,
    /// Whether a route matches every request for this host, so that none falls through to a wildcard.
    is_whole: bool,
    /// The listeners on which a route takes every request for this host. A wildcard counts only if it restricts
    /// access, because it is otherwise a fallback.
    exclusive_listeners: BTreeSet<String>,
}

/// Returns whether an entry of the stored document was generated from container labels.
fn is_generated(name: &str, entry: &Value) -> bool {
    entry["part"] == DOCUMENT_PART_NAME && name.contains(ENDING)
}

/// Collects the strings in `value` that may name a service, policy or rate limit generated from container
/// labels.
fn collect_references(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::String(text) if text.contains(ENDING) => found.push(text.clone()),
        Value::Array(items) => items.iter().for_each(|item| collect_references(item, found)),
        Value::Object(fields) if value["part"] != DOCUMENT_PART_NAME => {
            fields.values().for_each(|one| collect_references(one, found));
        }
        _ => {}
    }
}

impl OtherDocumentParts {
    /// Extracts the listeners, hosts, services and policies from the configuration text `whole`. The text is
    /// empty if the cluster has no configuration yet.
    pub(super) fn from_document(whole: &str) -> Result<Self, String> {
        let mut own = Self::default();
        if whole.is_empty() {
            own.add_listeners(&Document { listeners: default_listeners(), ..Document::default() });
            return Ok(own);
        }
        let first = |problems: Vec<Problem>| problems.first().map(Problem::message).unwrap_or_default();
        let (mut document, _) = check::stored_document(whole).map_err(first)?;
        let json = gogate_config::merge(whole, &json!({})).map_err(|problem| problem.message())?;
        let json: Value = serde_json::from_str(&json).map_err(|error| error.to_string())?;
        let is_theirs = |section: &str, name: &str| !is_generated(name, &json[section][name]);
        own.add_listeners(&document);
        own.services = document
            .services
            .keys()
            .filter(|name| declared_name(name) == *name && is_theirs("services", name))
            .cloned()
            .collect();
        for (name, policy) in document.policies.iter().filter(|(name, _)| is_theirs("policies", name)) {
            own.policies.insert(name.clone(), policy.kinds.iter().any(PolicyKind::restricts_access));
            own.reserved.extend(policy.kinds.iter().filter_map(PolicyKind::consulted_service).cloned());
        }
        let written = json["routes"].as_array().into_iter().flatten();
        let written: HashMap<_, _> =
            written.filter_map(|route| Some((route["name"].as_str()?, route))).collect();
        for route in &document.routes {
            let written =
                written.get(gogate_config::written_name(&route.name)).copied().unwrap_or(&Value::Null);
            if is_generated(&route.name, written) {
                own.generated_routes.insert(route.name.clone());
            } else {
                own.add_route(route, written, &document);
            }
        }
        let routes = json["routes"].as_array().into_iter().flatten();
        let routes = routes.map(|route| (route["name"].as_str().unwrap_or_default(), route));
        let sections = json.as_object().into_iter().flatten().filter_map(|(_, section)| section.as_object());
        let mut entries = sections.flatten().map(|(name, entry)| (name.as_str(), entry)).chain(routes);
        own.has_foreign_part =
            entries.any(|(name, entry)| entry["part"] == DOCUMENT_PART_NAME && !name.contains(ENDING));
        own.add_referenced_entries(&json);
        document.routes.retain(|route| !own.generated_routes.contains(&route.name));
        document.services.retain(|name, _| is_theirs("services", name));
        document.policies.retain(|name, _| is_theirs("policies", name));
        document.budgets.retain(|name, _| is_theirs("budgets", name));
        own.document = document;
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
                let is_unassigned = listener.services().any(|service| service == UNASSIGNED_SERVICE);
                if is_unassigned && listener.is_udp() {
                    self.unassigned_udp_listeners.insert(name.clone());
                } else if is_unassigned {
                    self.unassigned_listeners.insert(name.clone(), listener.tls.is_some());
                }
                self.streams.insert(name.clone(), listener.services().cloned().collect());
                self.reserved.extend(listener.services().cloned());
            }
        }
    }

    fn add_route(&mut self, route: &Route, written: &Value, document: &Document) {
        let is_to_https =
            written["redirect"]["to"].as_str().is_some_and(|to| to.starts_with("https://{host}"));
        let has_guard = |name: &&String| {
            document.policies.get(*name).is_none_or(|one| one.kinds.iter().any(PolicyKind::restricts_access))
        };
        for (_, listener) in self.listeners.iter_mut().filter(|(name, _)| route.is_on(name)) {
            listener.redirects |= is_to_https
                && !listener.is_tls
                && route.matches.host == HostPattern::Any
                && route.matches.is_catch_all();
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
        let is_fallback = host.starts_with('*') && !route.policies.iter().any(|name| has_guard(&name));
        let own = self.hosts.entry(host).or_insert(Host {
            part,
            is_whole: false,
            exclusive_listeners: BTreeSet::new(),
        });
        own.is_whole |= route.matches.is_catch_all() && !route.matches.one_level;
        if route.matches.is_catch_all() && !is_fallback {
            own.exclusive_listeners.extend(self.listeners.keys().filter(|name| route.is_on(name)).cloned());
        }
    }

    fn add_referenced_entries(&mut self, json: &Value) {
        let mut names = Vec::new();
        collect_references(json, &mut names);
        while let Some(name) = names.pop() {
            for section in GENERATED_CONFIG_SECTIONS
                .into_iter()
                .filter(|section| json[*section][&name]["part"] == DOCUMENT_PART_NAME)
            {
                let mut entry = json[section][&name].clone();
                entry.as_object_mut().map(|fields| fields.remove("part"));
                if self.used.insert((section, name.clone()), entry.clone()).is_none() {
                    collect_references(&entry, &mut names);
                }
            }
        }
    }

    /// Returns whether a container could read a stored secret by applying this policy to its own router.
    pub(super) fn puts_stored_secret_in_header(&self, policy: &str) -> bool {
        let mut kinds = self.document.policies.get(policy).into_iter().flat_map(|policy| &policy.kinds);
        self.document.secrets.is_sent_by("policies", policy)
            && kinds
                .any(|kind| matches!(kind, PolicyKind::RequestHeaders(_) | PolicyKind::ResponseHeaders(_)))
    }

    /// Returns the document's entries for this host or wildcard and for the wildcards above it.
    fn covering_hosts<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a Host> {
        let above = host.match_indices('.').map(move |(at, _)| format!("*{}", &host[at..]));
        [host.to_owned()].into_iter().chain(above).filter_map(|name| self.hosts.get(&name))
    }

    /// Returns the part whose routes leave no request for `host` on `listener` to containers.
    pub(super) fn part_taking_whole_host(&self, host: &str, listener: &str) -> Option<&str> {
        self.covering_hosts(host)
            .find(|own| own.exclusive_listeners.contains(listener))
            .map(|own| own.part.as_str())
    }

    /// Returns the part that has a route for exactly this host or wildcard.
    pub(super) fn part_naming_host(&self, host: &str) -> Option<&str> {
        self.hosts.get(host).map(|own| own.part.as_str())
    }

    /// Returns the part whose routes overlap this host or wildcard. With `ignores_fallbacks`, a wider wildcard
    /// counts only if it restricts access to all its paths.
    pub(super) fn part_owning_host(&self, host: &str, ignores_fallbacks: bool) -> Option<&str> {
        let above =
            self.covering_hosts(host).find(|own| !ignores_fallbacks || !own.exclusive_listeners.is_empty());
        let below = || {
            let suffix = host.strip_prefix('*')?;
            self.hosts.iter().find(|(name, own)| name.ends_with(suffix) && !own.is_whole).map(|(_, own)| own)
        };
        self.hosts.get(host).or(above).or_else(below).map(|own| own.part.as_str())
    }
}
