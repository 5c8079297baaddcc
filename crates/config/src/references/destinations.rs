//! Determines where a document sends its stored secrets.
//!
//! A caller who could direct a secret to a server of their own could read it. Only administrators may therefore
//! add a destination.

use std::collections::{BTreeSet, HashMap, HashSet};

use serde_json::{Value, json};

use crate::{
    collect::CollectBTree,
    document::{Document, PolicyKind, Route, SecretReference, Share, declared_name},
    generated_name::{is_generated, remove_generated_names, written_name},
    merge,
    short_forms::Expansion,
    yaml,
};

/// A document, prepared for comparing the destinations of its secrets with those of another version.
pub struct SecretDestinations<'a> {
    document: &'a Document,
    settings: Value,
    routes: HashMap<String, Value>,
}

impl<'a> SecretDestinations<'a> {
    /// `document` must have been parsed from `text`.
    #[must_use]
    pub fn new(text: &str, document: &'a Document) -> Self {
        let mut settings = yaml::parse(text)
            .ok()
            .flatten()
            .map_or(Value::Null, |root| merge::yaml_to_json(&Expansion::new(&root).root));
        let policies = settings.get_mut("policies").and_then(Value::as_object_mut);
        policies.into_iter().flat_map(|all| all.values_mut()).for_each(remove_generated_names);
        let routes = settings["routes"].as_array().into_iter().flatten();
        let routes =
            routes.filter_map(|route| Some((route["name"].as_str()?.to_owned(), route.clone()))).collect();
        Self { document, settings, routes }
    }

    /// Returns the references that `before` does not have at the same key.
    pub fn added_since(&self, before: &Self) -> impl Iterator<Item = &'a SecretReference> + use<'a> {
        let known: HashSet<_> = before.document.secrets.0.iter().map(|own| before.position(own)).collect();
        let added = self.document.secrets.0.iter().filter(|own| !known.contains(&self.position(own)));
        added.collect::<Vec<_>>().into_iter()
    }

    /// Returns a reference whose value this document sends somewhere that `before` does not.
    #[must_use]
    pub fn redirected_since(&self, before: &Self) -> Option<&'a SecretReference> {
        self.added_since(before).find(|reference| reference.is_outbound).or_else(|| {
            let mut known = HashMap::<_, BTreeSet<_>>::new();
            for reference in before.document.secrets.0.iter().filter(|own| own.is_outbound) {
                known.entry(before.position(reference)).or_default().extend(before.of(reference));
            }
            let mut outbound = self.document.secrets.0.iter().filter(|reference| reference.is_outbound);
            outbound.find(|own| known.get(&self.position(own)).is_none_or(|old| !self.of(own).is_subset(old)))
        })
    }

    /// Identifies a secret and the key that refers to it. The policies inside the routes of one part count as one entry, because
    /// their generated names change when a route is renamed or a policy is inserted.
    fn position(&self, SecretReference { name, section, entry, keys, .. }: &SecretReference) -> String {
        let route = written_name(entry);
        let entry = match self.routes.get(route) {
            Some(route) if section == "policies" && is_generated(entry) => json!({ "part": route["part"] }),
            _ if section == "routes" => json!(route),
            _ => json!(entry),
        };
        json!([name, section, entry, keys]).to_string()
    }

    /// Returns one text for each destination of a secret, made of the settings that select the destination.
    fn of(&self, reference: &SecretReference) -> BTreeSet<String> {
        let (entry, keys) = (reference.entry.as_str(), &reference.keys);
        let settings = &self.settings[&reference.section][entry];
        let kind = keys.first().map_or("", String::as_str);
        match (reference.section.as_str(), kind) {
            ("services", "provider") => self.endpoints(entry, &settings[kind]["header"], &Value::Null),
            ("services", _) => self.endpoints(entry, &settings[kind]["host"], &settings[kind]["headers"]),
            ("policies", "request_headers") => {
                let of_shares = self.shares_with_policy(entry).filter_map(|(_, share)| share.service());
                let routes = self
                    .routes_with_policy(entry)
                    .chain(self.shares_with_policy(entry).map(|(route, _)| route));
                let processors = routes.flat_map(|route| self.processors(route));
                let services = self.routes_with_policy(entry).flat_map(Route::services).chain(of_shares);
                let services: BTreeSet<_> = services.chain(processors).collect_btree();
                let edit = &settings[kind];
                services
                    .iter()
                    .flat_map(|name| self.endpoints(name, &edit["replace"], &edit["set"]))
                    .collect_btree()
            }
            ("policies", "response_headers") => {
                let of_shares = self.shares_with_policy(entry).map(|(route, _)| route);
                self.routes_with_policy(entry)
                    .chain(of_shares)
                    .flat_map(|route| self.audiences(route))
                    .collect_btree()
            }
            ("routes", "match") => BTreeSet::new(),
            ("routes", _) => {
                let routes = self.document.routes.iter().filter(|route| route.name == entry);
                routes.flat_map(|route| self.audiences(route)).collect_btree()
            }
            ("listeners", "tls") => [settings[kind]["acme"].to_string()].into(),
            _ => [settings[kind].to_string()].into(),
        }
    }

    /// Describes the endpoints of a service. A `Host` among `headers` counts too, because it selects the tenant
    /// at a shared address. `context` is any other setting that affects what the endpoints receive.
    fn endpoints(&self, service: &str, context: &Value, headers: &Value) -> BTreeSet<String> {
        let name = declared_name(service);
        let settings = &self.settings["services"][name];
        let host =
            headers.as_object().into_iter().flatten().find(|(name, _)| name.eq_ignore_ascii_case("host"));
        // No instance can register under a generated name, so only the address selects the destination.
        let written = Some(name).filter(|name| !is_generated(name));
        let common = json!([written, settings["discover"], settings["tls"], host, context]);
        let endpoints = self.document.services.get(name).into_iter().flat_map(|service| &service.endpoints);
        let addresses = endpoints.map(|endpoint| endpoint.address.as_str()).chain(["registered instances"]);
        addresses.map(|address| format!("{address} {common}")).collect_btree()
    }

    /// Describes, for each listener, which clients can receive the responses of a route.
    fn audiences(&self, route: &Route) -> Vec<String> {
        let listeners = self.document.listeners.iter().filter(|(name, _)| route.is_on(name));
        let settings = &self.settings;
        listeners
            .map(|(name, listener)| {
                let policies =
                    route.policies_with(&listener.policies).map(|name| &settings["policies"][name]);
                let members = |policy: &Value| -> Vec<Value> {
                    let names = policy["any_of"].as_array().into_iter().flatten().filter_map(Value::as_str);
                    names.map(|name| settings["policies"][name].clone()).collect()
                };
                let policies: Vec<_> = policies.map(|policy| (policy, members(policy))).collect();
                let conditions = self.routes.get(&route.name).map(|route| &route["match"]);
                json!([settings["listeners"][name], settings["trusted_proxies"], conditions, policies])
                    .to_string()
            })
            .collect()
    }

    /// Returns the services of a route's `ext_proc` policies, which receive the headers that other policies have set.
    fn processors(&self, route: &'a Route) -> impl Iterator<Item = &'a String> {
        let document = self.document;
        let listeners = document.listeners.iter().filter(|(name, _)| route.is_on(name));
        let names = listeners.flat_map(|(_, listener)| route.policies_with(&listener.policies));
        let kinds = names.filter_map(|name| document.policies.get(name)).flat_map(|policy| &policy.kinds);
        kinds.filter(|kind| kind.effects().rewrites_each_request).filter_map(PolicyKind::consulted_service)
    }

    fn shares_with_policy(&self, policy: &str) -> impl Iterator<Item = (&'a Route, &'a Share)> {
        let routes = self.document.routes.iter();
        let shares = routes.flat_map(|route| route.action.shares().iter().map(move |share| (route, share)));
        shares.filter(move |(_, share)| share.policies.iter().any(|name| name == policy))
    }

    fn routes_with_policy(&self, policy: &str) -> impl Iterator<Item = &'a Route> {
        self.document.routes.iter().filter(move |route| {
            let mut listeners = self.document.listeners.iter().filter(|(name, _)| route.is_on(name));
            listeners.any(|(_, listener)| route.policies_with(&listener.policies).any(|name| name == policy))
        })
    }
}
