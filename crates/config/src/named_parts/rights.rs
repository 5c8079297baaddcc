//! Permission checks for tokens that may edit only one team's part of the gateway document. They keep a team
//! from bypassing another team's authentication.
//!
//! The checks run before the document is compiled, so no referenced file is opened. Unchanged entries are
//! accepted, because a more privileged caller may have created them.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    net::SocketAddr,
};

use http::HeaderName;

use super::entries::{DocumentEntry, Entries, with_route_indexes};
use crate::{
    address::{HostPattern, canonical_address},
    document::{DnsName, Document, JwtKeys, PolicyKind, Protocol, Route, Service, declared_name},
    generated_name::{is_generated, remove_generated_names, written_name},
    merge,
    problem::Problem,
    reference_syntax::secret_name,
    tokens::PartGrant,
    yaml::{Node, Value},
};

const ASK_ADMINISTRATOR_HINT: &str = "ask whoever may write the whole document";

/// The permissions of a caller who replaces one team's part of the gateway document.
pub enum Rights {
    /// May write any entry that no other part owns.
    All,
    /// May use only the hosts, services and addresses that the caller's token permits.
    Limited(Box<Limited>),
}

/// The permissions of a token that is restricted to one team's entries, with the runtime state needed to
/// enforce them.
pub struct Limited {
    /// The token's permissions from the tokens file.
    pub grant: PartGrant,
    /// The services that have registered instances.
    pub registered: BTreeSet<String>,
    /// Pairs of service name and address, from registrations and DNS lookups.
    pub addresses: Vec<(String, String)>,
    /// The hosts of containers.
    pub container_hosts: Vec<HostPattern>,
    /// Returns the reason if unprivileged callers may not use an address as an upstream.
    pub forbidden: Box<Reason>,
}

type Reason = dyn Fn(&str) -> Option<&'static str> + Send + Sync;

/// Descriptions of the changes that a token is not permitted to make, each with a suggested fix.
type PermissionViolations = Vec<(String, &'static str)>;

/// A proposed change to one team's entries, with indexes of the resources that other teams own.
struct ProposedChange<'a> {
    limited: &'a Limited,
    part: &'a str,
    document: &'a Document,
    before: HashMap<(&'a str, &'a str), &'a DocumentEntry>,
    after: HashMap<(&'a str, &'a str), &'a DocumentEntry>,
    /// The hosts that other teams serve, each with the name of the owning document part.
    hosts: HashMap<&'a HostPattern, &'a str>,
    /// The parent domains of the hosts that other teams serve, each with the name of the owning document
    /// part.
    domains: HashMap<&'a str, &'a str>,
    /// The endpoint addresses of services that the caller does not own, each with the service's name.
    addresses: HashMap<String, &'a str>,
    /// The headers in which other teams' authentication policies pass the client's identity.
    identities: HashSet<String>,
    /// The [`nameless_content`] of the caller's entries before the change.
    own_contents: HashSet<String>,
}

/// Yields the parent domains, such as `example.com` and `com` for `a.example.com`.
pub(crate) fn parent_domains(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('.').map(|(index, _)| &name[index + 1..])
}

pub(crate) fn host_pattern_domain(host: &HostPattern) -> &str {
    match host {
        HostPattern::Any => "",
        HostPattern::Exact(name) | HostPattern::Wildcard(name) => name,
    }
}

/// Returns whether `wider` matches every name that `host` matches.
fn host_pattern_covers(wider: &HostPattern, host: &HostPattern) -> bool {
    match wider {
        HostPattern::Any => true,
        HostPattern::Wildcard(domain)
            if parent_domains(host_pattern_domain(host)).any(|parent| parent == domain) =>
        {
            true
        }
        wider => wider == host,
    }
}

/// Replaces underscores, because some services treat `X_User` as `X-User`.
pub(crate) fn canonical_header_name(field: &HeaderName) -> String {
    field.as_str().replace('_', "-")
}

fn mapping_entries(node: &Node) -> impl Iterator<Item = (&str, &Node)> {
    let pairs = if let Value::Map(pairs) = &node.value { &pairs[..] } else { &[] };
    pairs.iter().filter_map(|(key, value)| match &key.value {
        Value::Scalar { text, .. } => Some((text.as_str(), value)),
        Value::List(_) | Value::Map(_) => None,
    })
}

/// Rejects file references, because files on a node may hold other teams' keys. Matches the `_file` suffix,
/// so that future settings are covered too.
fn reject_file_references(entry: &DocumentEntry, refusals: &mut PermissionViolations) {
    let inner = mapping_entries(&entry.node)
        .flat_map(|(_, inner)| mapping_entries(inner))
        .filter(|(key, value)| key.ends_with("_file") && value.scalar_text().and_then(secret_name).is_none());
    for (key, _) in inner.chain(mapping_entries(&entry.node).filter(|(key, _)| *key == "error_pages")) {
        refusals.push((format!("name files of the nodes, as `{key}` does"), ASK_ADMINISTRATOR_HINT));
    }
}

/// Describes a route, or an entry that a route generates, without the part of its name that depends on its position. Such an entry is
/// unchanged for the permissions if only its generated name changes.
fn nameless_content(entry: &DocumentEntry) -> Option<String> {
    let scope = match entry.section {
        "routes" => written_name(&entry.name),
        "policies" | "services" if is_generated(&entry.name) => "",
        _ => return None,
    };
    let mut content = settings_of(entry);
    content.as_object_mut()?.remove("name");
    Some(format!("{} {scope} {content}", entry.section))
}

fn settings_of(entry: &DocumentEntry) -> serde_json::Value {
    let mut settings = merge::yaml_to_json(&entry.node);
    remove_generated_names(&mut settings);
    settings
}

impl Rights {
    /// Returns the permission violations in `new`. `after` and `document` are the result of applying `new` to
    /// `before`.
    pub(crate) fn find_violations(
        &self,
        part: &str,
        before: &Entries,
        new: &Entries,
        after: &Entries,
        document: &Document,
    ) -> Vec<Problem> {
        let Self::Limited(limited) = self else { return Vec::new() };
        let [before, after] = [before, after].map(|entries| entries.clone().expanded());
        let change = ProposedChange::new(limited, part, &before, &after, document);
        let routes: HashMap<&str, &Route> =
            document.routes.iter().map(|route| (&*route.name, route)).collect();
        let new: Vec<_> =
            with_route_indexes(new).map(|(index, entry)| (index, entry, entry.long_forms())).collect();
        let is_new_policy =
            |own: &DocumentEntry| own.section == "policies" && change.is_added_or_changed(own);
        let mut named = new.iter().flat_map(|(.., entries)| entries).filter(|own| !is_generated(&own.name));
        let has_new_named_policy = named.any(is_new_policy);
        let mut problems = Vec::new();
        for (index, written, entries) in &new {
            let mut refusals = PermissionViolations::new();
            if written.name.contains(crate::docker::ENDING)
                && entries.iter().any(|own| change.is_added_or_changed(own))
            {
                refusals.push((
                    "use a name with `.docker`, as containers have them".to_owned(),
                    "choose another name",
                ));
            }
            // A policy inside a route concerns no other route.
            let has_new_policy = has_new_named_policy || entries.iter().any(is_new_policy);
            for entry in entries {
                let route = routes.get(&*entry.name).copied().filter(|_| entry.section == "routes");
                change.check_entry(entry, route, has_new_policy, &mut refusals);
            }
            let mut seen = HashSet::new();
            refusals.retain(|refusal| seen.insert(refusal.clone()));
            problems.extend(refusals.into_iter().map(|(refused, suggestion)| {
                written.problem(*index, format!("a token of the part `{part}` may not {refused}"), suggestion)
            }));
        }
        problems
    }
}

impl<'a> ProposedChange<'a> {
    fn new(
        limited: &'a Limited,
        part: &'a str,
        before: &'a Entries,
        after: &'a Entries,
        document: &'a Document,
    ) -> Self {
        let (before, after) = (before.by_name(), after.by_name());
        let other = |section: &str, name: &str| -> Option<&'a str> {
            let entry: &'a DocumentEntry = after.get(&(section, name))?;
            Some(entry.owner()).filter(|owner| *owner != part)
        };
        // A container that shares a host with this part must not lock the part out of its own routes.
        let own_routes = before.values().filter(|entry| entry.section == "routes" && entry.owner() == part);
        let own_hosts: Vec<_> = own_routes
            .filter_map(|entry| {
                crate::address::parse_host_pattern(
                    merge::yaml_to_json(&entry.node)["match"]["host"].as_str()?,
                )
                .ok()
            })
            .collect();
        let is_foreign = |host: &&HostPattern| !own_hosts.iter().any(|own| host_pattern_covers(own, host));
        let mut hosts: HashMap<_, _> = limited
            .container_hosts
            .iter()
            .filter(is_foreign)
            .map(|host| (host, crate::docker::PART))
            .collect();
        for route in &document.routes {
            let policies = route.policies.iter().filter_map(|name| document.policies.get(name));
            let has_guard = policies.flat_map(|policy| &policy.kinds).any(PolicyKind::restricts_access);
            // Reserve the route's host for its owner. A route for all hosts reserves nothing unless it
            // restricts access, because it is only a fallback.
            if route.matches.host != HostPattern::Any || has_guard {
                hosts.extend(other("routes", &route.name).map(|owner| (&route.matches.host, owner)));
            }
        }
        for (name, listener) in &document.listeners {
            let Some(owner) = other("listeners", name) else { continue };
            let streamed =
                listener.server_names.iter().filter(|name| !listener.is_http() || !name.split.is_empty());
            hosts.extend(streamed.map(|name| (&name.host, owner)));
            if let Protocol::TlsPassthrough { sni, .. } = &listener.protocol {
                hosts.extend(sni.iter().map(|(host, _)| (host, owner)));
            }
        }
        let domains = hosts.iter().flat_map(|(host, owner)| {
            parent_domains(host_pattern_domain(host)).map(|parent| (parent, *owner))
        });
        let domains = domains.collect();
        let declared = document.services.iter().flat_map(|(name, service)| {
            service_addresses(service).map(move |address| (name.as_str(), address))
        });
        let known = limited.addresses.iter().map(|(service, address)| (service.as_str(), address.as_str()));
        let is_own = |service: &str| {
            [&before, &after]
                .iter()
                .any(|all| all.get(&("services", service)).is_some_and(|entry| entry.owner() == part))
        };
        let all = declared.chain(known).map(|(service, address)| (declared_name(service), address));
        let addresses = all.filter(|(service, _)| !is_own(service));
        let addresses = addresses.map(|(service, address)| (canonical_address(address), service)).collect();
        let policies = document.policies.iter().filter(|(name, _)| other("policies", name).is_some());
        let kinds = policies.flat_map(|(_, policy)| &policy.kinds);
        let identities = kinds.flat_map(PolicyKind::identity_headers).map(canonical_header_name).collect();
        let own = before.values().filter(|entry| entry.owner() == part);
        let has_short_forms = own.clone().any(|entry| is_generated(&entry.name));
        let own_contents =
            own.filter(|_| has_short_forms).filter_map(|entry| nameless_content(entry)).collect();
        Self { limited, part, document, before, after, hosts, domains, addresses, identities, own_contents }
    }

    fn check_entry(
        &self,
        entry: &DocumentEntry,
        route: Option<&Route>,
        has_new_policy: bool,
        refusals: &mut PermissionViolations,
    ) {
        let is_new = self.is_added_or_changed(entry)
            && nameless_content(entry).is_none_or(|own| !self.own_contents.contains(&own));
        if let Some(route) = route.filter(|_| is_new || has_new_policy) {
            self.check_identity_headers(route, refusals);
        }
        match (entry.section, route) {
            _ if !is_new => {}
            (_, Some(route)) => self.check_route(route, refusals),
            ("services", _) => self.check_service(entry, refusals),
            ("policies", _) => self.check_policy(entry, refusals),
            ("budgets", _) => {}
            (section, _) => refusals.push((format!("declare {section}"), ASK_ADMINISTRATOR_HINT)),
        }
    }

    fn is_added_or_changed(&self, entry: &DocumentEntry) -> bool {
        let old = self.before.get(&(entry.section, entry.name.as_str()));
        old.is_none_or(|old| settings_of(old) != settings_of(entry))
    }

    fn is_owned_by_caller(&self, section: &str, name: &str) -> bool {
        self.after.get(&(section, name)).is_some_and(|entry| entry.owner() == self.part)
    }

    /// Rejects a reference to another team's entry unless that entry has `shared: true`.
    fn check_reference(&self, section: &str, name: &str, refusals: &mut PermissionViolations) {
        let entry = self.after.get(&(section, name));
        if entry.is_none() && crate::docker::is_generated_name(name) {
            refusals.push((format!("use `{name}` of the part `docker`"), ASK_ADMINISTRATOR_HINT));
        }
        if let Some(entry) = entry.filter(|entry| entry.owner() != self.part && !entry.is_shared()) {
            let suggestion = match section {
                "budgets" => "use a shared policy that spends it",
                _ => "its owner can add shared: true",
            };
            refusals
                .push((format!("use {} of the part `{}`", entry.kind_and_name(), entry.owner()), suggestion));
        }
    }

    fn check_route(&self, route: &Route, refusals: &mut PermissionViolations) {
        refusals.extend(self.host_violation(&route.matches.host));
        // A wildcard with a priority would take the requests of hosts that other parts add below it later.
        if route.matches.priority > 0 && matches!(route.matches.host, HostPattern::Wildcard(_)) {
            refusals.push(("give a `priority` to a wildcard host".into(), ASK_ADMINISTRATOR_HINT));
        }
        for service in route.services() {
            self.check_reference("services", declared_name(service), refusals);
        }
        for policy in route.policies.iter().chain(route.share_policies()) {
            self.check_reference("policies", policy, refusals);
        }
        for policy in route.without.iter().filter(|policy| !self.is_owned_by_caller("policies", policy)) {
            refusals.push((format!("leave out the policy `{policy}` of a listener"), ASK_ADMINISTRATOR_HINT));
        }
    }

    fn host_violation(&self, host: &HostPattern) -> Option<(String, &'static str)> {
        const OTHER_HOST_HINT: &str = "name another host";
        const GRANT_HOST_HINT: &str = "`hosts` in the token's entry can grant it";
        let (name, granted) = (host_pattern_domain(host), &self.limited.grant.hosts);
        let of = |owner: &str| format!("name a host of the part `{owner}`");
        let below = match host {
            HostPattern::Any => return Some(("have a route for all hosts".into(), "add match: { host: … }")),
            HostPattern::Exact(_) => None,
            // A wildcard conflicts with another team's hosts below it, because it would receive the requests
            // that their routes do not match.
            HostPattern::Wildcard(_) => self.domains.get(name),
        };
        if let Some(owner) = self.hosts.get(host).or(below) {
            return Some((of(owner), OTHER_HOST_HINT));
        }
        let mut grants = granted.iter().filter(|granted| host_pattern_covers(granted, host)).peekable();
        if !granted.is_empty() && grants.peek().is_none() {
            return Some(("name this host".into(), GRANT_HOST_HINT));
        }
        // Look for another team's wildcard or catch-all route that covers this host, because the new route
        // would take requests away from it.
        let wider = parent_domains(name).map(|parent| HostPattern::Wildcard(parent.into()));
        let (wider, owner) =
            wider.chain([HostPattern::Any]).find_map(|wider| self.hosts.get_key_value(&wider))?;
        // Allow the overlap with another team's wildcard if the token was explicitly granted a narrower host
        // pattern, which shows that the administrator intended it.
        if grants.any(|granted| granted != *wider && host_pattern_covers(wider, granted)) {
            return None;
        }
        Some((
            format!("{}, which has a wildcard for it or a login for all hosts", of(owner)),
            GRANT_HOST_HINT,
        ))
    }

    /// Rejects policies that could forge headers for another team's service, which trusts the gateway's
    /// headers.
    fn check_identity_headers(&self, route: &Route, refusals: &mut PermissionViolations) {
        let policies = &self.document.policies;
        let named = route
            .policies
            .iter()
            .chain(route.share_policies())
            .filter_map(|name| policies.get_key_value(name));
        let kinds = named.flat_map(|(name, policy)| policy.kinds.iter().map(move |kind| (name, kind)));
        let ways: Vec<_> = kinds.flat_map(|(name, kind)| kind.ways(name, policies)).collect();
        let asked = ways.iter().filter_map(|(_, kind)| kind.consulted_service());
        let services = route.services().chain(asked).map(|service| declared_name(service));
        let foreign: Vec<_> =
            services.filter(|service| !self.is_owned_by_caller("services", service)).collect();
        let Some(service) = foreign.first() else { return };
        for (name, kind) in ways.iter().filter(|(name, _)| self.is_owned_by_caller("policies", name)) {
            let read = kind.credential_places().into_iter().filter_map(|place| place.field());
            let mut fields = read.chain(kind.identity_headers().into_iter().cloned());
            let (effects, consulted) = (kind.effects(), kind.consulted_service());
            let sets = effects.sets_chosen_headers
                || (effects.chooses_consulted_host
                    && consulted.is_some_and(|own| !self.is_owned_by_caller("services", own)))
                || (effects.lets_service_set_headers
                    && foreign.iter().any(|service| consulted.is_none_or(|own| service != own)))
                || fields.any(|field| self.identities.contains(&canonical_header_name(&field)));
            if sets {
                let refused = format!(
                    "have its policy `{name}` set header fields for `{service}`, another part's service"
                );
                refusals.push((refused, "use a shared policy"));
            }
        }
    }

    fn check_service(&self, entry: &DocumentEntry, refusals: &mut PermissionViolations) {
        let Some(service) = self.document.services.get(&entry.name) else { return };
        reject_file_references(entry, refusals);
        if service.allow_loopback {
            refusals.push(("set `allow_loopback`".into(), ASK_ADMINISTRATOR_HINT));
        }
        // Check that the token may use this service name, because the new service would expose any instances
        // that others registered under that name.
        let may_have_name = match &self.limited.grant.services[..] {
            // No instance can register under a generated name.
            _ if is_generated(&entry.name) => true,
            [] => !self.limited.registered.contains(&entry.name),
            granted => granted.iter().any(|pattern| pattern.matches(&entry.name)),
        };
        if !may_have_name && !self.before.contains_key(&("services", entry.name.as_str())) {
            let refused = "declare a service under this name, which may be somebody else's";
            refusals.push((refused.into(), "`services` in the token's entry can grant it"));
        }
        refusals.extend(service_addresses(service).filter_map(|address| self.address_violation(address)));
        if let Some(port) = service.health_check.as_ref().and_then(|check| check.port) {
            self.check_probed_port(entry, service, port, refusals);
        }
    }

    /// Checks `health_check.port` like the port of an endpoint, because a probe is a request with the caller's path and headers.
    fn check_probed_port(
        &self,
        entry: &DocumentEntry,
        service: &Service,
        port: u16,
        refusals: &mut PermissionViolations,
    ) {
        // The hosts of registered instances and of SRV records can change after this check.
        if service_addresses(service).next().is_none()
            || self.limited.registered.contains(&entry.name)
            || matches!(service.discover, Some(DnsName::Srv(_)))
        {
            let refused = "set `health_check.port` for registered instances or SRV records";
            refusals.push((refused.into(), ASK_ADMINISTRATOR_HINT));
        }
        for (host, _) in service_addresses(service).filter_map(|address| address.rsplit_once(':')) {
            refusals.extend(self.address_violation(&format!("{host}:{port}")));
        }
    }

    fn address_violation(&self, address: &str) -> Option<(String, &'static str)> {
        if let Some(service) = self.addresses.get(&canonical_address(address)) {
            let owner = self.after.get(&("services", *service)).map(|entry| entry.owner());
            let owner = owner.map(|owner| format!(" of the part `{owner}`")).unwrap_or_default();
            return Some((
                format!("connect to `{address}`, which is the service `{service}`{owner}"),
                ASK_ADMINISTRATOR_HINT,
            ));
        }
        if let Some(reason) = (self.limited.forbidden)(address) {
            return Some((format!("connect to `{address}`, because {reason}"), ASK_ADMINISTRATOR_HINT));
        }
        // The token needs explicit permission to use a host name as an endpoint, because the name's owner can
        // point it at any address.
        let name = HostPattern::Exact(
            address.rsplit_once(':').map_or(address, |(name, _)| name).to_ascii_lowercase(),
        );
        (address.parse::<SocketAddr>().is_err()
            && !self.limited.grant.endpoints.iter().any(|granted| host_pattern_covers(granted, &name)))
        .then(|| {
            (format!("connect to `{address}` by its name"), "`endpoints` in the token's entry can grant it")
        })
    }

    fn check_policy(&self, entry: &DocumentEntry, refusals: &mut PermissionViolations) {
        reject_file_references(entry, refusals);
        for kind in self.document.policies.get(&entry.name).into_iter().flat_map(|policy| &policy.kinds) {
            if let Some(key) = kind.effects().key_affecting_others {
                refusals.push((format!("use `{key}`"), "use a shared policy that has it"));
            }
            let (section, names) = kind.referenced_entries();
            names.iter().for_each(|name| self.check_reference(section, name, refusals));
            match kind {
                // A discovery document can name any address, so an issuer needs the same grant as a host name.
                PolicyKind::Oidc(oidc)
                    if policy_address(kind).is_some_and(|address| address.parse::<SocketAddr>().is_ok()) =>
                {
                    let key = if oidc.discovery_url.is_some() { "a `discovery_url`" } else { "an `issuer`" };
                    refusals.push((format!("name {key} by its IP address"), ASK_ADMINISTRATOR_HINT));
                }
                _ => {
                    refusals.extend(policy_address(kind).and_then(|address| self.address_violation(address)));
                }
            }
        }
    }
}

/// Returns the address that a policy connects to without a service.
pub(crate) fn policy_address(kind: &PolicyKind) -> Option<&str> {
    match kind {
        PolicyKind::Oidc(oidc) => Some(&oidc.discovery_url.as_ref().unwrap_or(&oidc.issuer).parts.address),
        PolicyKind::Jwt(jwt) => match &jwt.keys {
            JwtKeys::JwksUrl { url, .. } => Some(&url.address),
            _ => None,
        },
        _ => None,
    }
}

/// Returns a service's static endpoint addresses and DNS discovery names.
pub(crate) fn service_addresses(service: &Service) -> impl Iterator<Item = &str> {
    let discovered = service.discover.iter().map(|(DnsName::Host(name) | DnsName::Srv(name))| name.as_str());
    service.endpoints.iter().map(|endpoint| endpoint.address.as_str()).chain(discovered)
}
