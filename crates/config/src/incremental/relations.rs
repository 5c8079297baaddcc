//! Records what each entry has in common with other entries, so that the entries that a change affects can be looked up.
//!
//! A relation says that an entry belongs to a [`Topic`], such as the routes of one service. It also has a *variant*, which is
//! equal for the entries that affect the topic in the same way. An excerpt then needs only one entry of each variant.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use super::{
    entry::{Entry, EntryId, hash, referenced_names},
    text_layout::Section,
};
use crate::{
    access::{PathRewrite, has_exclusions, is_protected},
    address::{HostPattern, canonical_address},
    document::{
        Action, Document, PathPattern, PolicyKind, Route,
        backends::written_addresses,
        declared_name,
        identity::{IdentityFlow, identity_flows},
    },
    generated_name::is_generated,
    given::child,
    named_parts::rights::{canonical_header_name, host_pattern_domain, parent_domains, service_addresses},
    problem::Report,
    short_forms::{LongEntry, expand_entry},
    yaml::Node,
};

/// A set of entries.
#[derive(Debug, Clone, Copy, Hash)]
pub(super) enum Topic<'a> {
    /// The entries that may refer to this name.
    Name(&'a str),
    /// The entries of a part.
    Part(&'a str),
    /// The entries that have the key `shared`.
    Shared,
    /// The policies that refuse some clients, or confine them to a subdirectory.
    AccessPolicies,
    /// The routes with a canary.
    Canaries,
    /// The routes that can conflict because of their host and path. See [`path_topic`].
    Path(&'a HostPattern, u64),
    /// The routes that use a service. The variant is the subset and the purpose.
    ServiceUse(&'a str),
    /// The routes that pass an identity to a service. The variant is the header.
    ServiceIdentity(&'a str),
    /// The routes with an exact host that a service responds to. The variant is the host.
    ServiceHost(&'a str),
    /// The routes of a host, if listeners order certificates for the hosts of routes. The variant is the listeners.
    CertifiedHost(&'a HostPattern),
    /// The routes of a host. The variant is the part, and whether the route restricts access.
    HostOwner(&'a HostPattern),
    /// The routes of a host that refuse some clients.
    Protected(&'a HostPattern),
    /// The routes that protect a part of a service, or that block a path if there is no service. The flag is whether they rewrite paths.
    ProtectedPaths(Option<&'a str>, bool),
    /// The routes whose `match` keeps some requests away from a service. See [`exclusion_topics`].
    Exclusions(&'a str, Option<&'a str>),
    /// The routes with a host below a domain. The variant is the part.
    DomainOwner(&'a str),
    /// The services with an endpoint at a canonical address. The variant is the part.
    AddressOwner(&'a str),
    /// The routes that have this canonical address in place of the name of a service.
    ShortAddress(&'a str),
    /// The policies that pass an identity in a canonical header. The variant is the part.
    HeaderOwner(&'a str),
}

/// The hash of a [`Topic`].
pub(super) type TopicId = u64;

/// The relations of one entry.
#[derive(Debug, Default)]
pub(super) struct EntryRelations {
    /// Pairs of topic and variant.
    pub(super) topics: Box<[(TopicId, u64)]>,
    /// The topic of a route's host and path.
    pub(super) path: Option<TopicId>,
    /// The topic of a route's host, if that host gets a certificate.
    pub(super) certified_host: Option<TopicId>,
    /// The declared services that a route uses.
    pub(super) services: Box<[Arc<str>]>,
    /// The [`Topic::ShortAddress`] of each address of a service.
    pub(super) addresses: Box<[TopicId]>,
}

/// The relations of all entries, ordered by topic and variant.
#[derive(Debug, Default)]
pub(super) struct Relations(BTreeSet<(TopicId, u64, EntryId)>);

/// Derives the relations of entries from a parsed document or excerpt that contains them.
pub(super) struct RelationFinder<'a> {
    document: &'a Document,
    routes: HashMap<&'a str, (&'a Route, IdentityFlow<'a>)>,
    orders_certificates: bool,
}

impl Topic<'_> {
    pub(super) fn id(self) -> TopicId {
        hash(self)
    }
}

/// Returns the topic of the routes that the router stores together. Routes without a path, for `/` and with a regular
/// expression share one topic, because their order decides between them.
pub(super) fn path_topic(host: &HostPattern, path: &PathPattern) -> TopicId {
    let path = match path {
        PathPattern::Exact(path) | PathPattern::Prefix(path) => path,
        PathPattern::Any | PathPattern::Regex(_) => "",
    };
    let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    Topic::Path(host, hash(segments)).id()
}

/// Returns the topics of the routes with exclusions that may share a target with `route`. Only an exact `host` narrows the topics.
pub(super) fn exclusion_topics(route: &Route, host: &HostPattern) -> Vec<TopicId> {
    let host = if let HostPattern::Exact(host) = host { Some(host.as_str()) } else { None };
    let is_local = matches!(route.action, Action::Files(_)) || route.responding_services().next().is_none();
    let services = route.responding_applications().chain(is_local.then_some(""));
    services.map(|service| Topic::Exclusions(service, host).id()).collect()
}

impl<'a> RelationFinder<'a> {
    pub(super) fn new(document: &'a Document) -> Self {
        let Document { routes, listeners, policies, .. } = document;
        let flows = routes.iter().zip(identity_flows(routes, listeners, policies));
        let mut tls = listeners.values().filter_map(|listener| listener.tls.as_ref());
        Self {
            document,
            routes: flows.map(|(route, flow)| (route.name.as_str(), (route, flow))).collect(),
            orders_certificates: tls.any(|tls| tls.acme.is_some()),
        }
    }

    /// Returns the relations of an entry whose value is `node`, or `None` if the document lacks the entry.
    pub(super) fn find(&self, entry: &Entry, node: &Node) -> Option<EntryRelations> {
        let (mut relations, owner) = (EntryRelations::default(), hash(&entry.part));
        let mut topics = vec![(Topic::Part(&entry.part).id(), entry.section as u64)];
        topics.extend(
            referenced_names(entry.section, node).into_iter().map(|name| (Topic::Name(name).id(), 0)),
        );
        topics.extend(child(node, "shared").map(|_| (Topic::Shared.id(), 0)));
        // An entry with short forms also stands for the entries that it generates.
        match expand_entry(entry.section.key(), &entry.name, node, &Report::default()) {
            None => self.add_topics((entry.section, &entry.name), owner, &mut relations, &mut topics)?,
            Some(entries) => {
                for LongEntry { section, name, .. } in entries {
                    self.add_topics(
                        (Section::from_key(section)?, &name),
                        owner,
                        &mut relations,
                        &mut topics,
                    )?;
                }
            }
        }
        Some(EntryRelations { topics: topics.into(), ..relations })
    }

    fn add_topics(
        &self,
        (section, name): (Section, &str),
        owner: u64,
        relations: &mut EntryRelations,
        topics: &mut Vec<(TopicId, u64)>,
    ) -> Option<()> {
        match section {
            Section::Routes => {
                let (route, flow) = self.routes.get(name)?;
                let host = &route.matches.host;
                relations.path = Some(path_topic(host, &route.matches.path));
                relations.certified_host = self.orders_certificates.then(|| Topic::CertifiedHost(host).id());
                relations.services = flow.services.iter().map(|service| Arc::from(*service)).collect();
                topics.extend(relations.path.map(|topic| (topic, 0)));
                topics.extend(relations.certified_host.map(|topic| (topic, hash(&route.listeners))));
                add_service_topics(route, flow, topics);
                topics.push((Topic::HostOwner(host).id(), hash((owner, self.restricts_access(route)))));
                if is_protected(self.document, route) {
                    topics.push((Topic::Protected(host).id(), 0));
                    let rewrite = PathRewrite::of(self.document, route);
                    let services =
                        route.responding_applications().map(Some).chain(route.refusal().map(|_| None));
                    let services = services.filter(|_| rewrite.service_path(route).is_some());
                    topics.extend(
                        services.map(|own| (Topic::ProtectedPaths(own, rewrite.changes_paths()).id(), 0)),
                    );
                }
                if has_exclusions(&route.matches) {
                    topics.extend(
                        [host, &HostPattern::Any]
                            .into_iter()
                            .flat_map(|host| exclusion_topics(route, host))
                            .map(|topic| (topic, 0)),
                    );
                }
                let domains = parent_domains(host_pattern_domain(host));
                topics.extend(domains.map(|domain| (Topic::DomainOwner(domain).id(), owner)));
            }
            Section::Services => {
                let service = self.document.services.get(name)?;
                relations.addresses =
                    written_addresses(service).map(|address| Topic::ShortAddress(&address).id()).collect();
                topics.extend(
                    relations.addresses.iter().filter(|_| is_generated(name)).map(|topic| (*topic, 0)),
                );
                let addresses = service_addresses(service).map(canonical_address);
                topics.extend(addresses.map(|address| (Topic::AddressOwner(&address).id(), owner)));
            }
            Section::Policies => {
                let kinds = &self.document.policies.get(name)?.kinds;
                topics.extend(
                    kinds
                        .iter()
                        .any(|kind| kind.restricts_access() || matches!(kind, PolicyKind::AddPrefix(_)))
                        .then(|| (Topic::AccessPolicies.id(), 0)),
                );
                let headers = kinds.iter().flat_map(PolicyKind::identity_headers).map(canonical_header_name);
                topics.extend(headers.map(|header| (Topic::HeaderOwner(&header).id(), owner)));
            }
            Section::Budgets => {}
        }
        Some(())
    }

    fn restricts_access(&self, route: &Route) -> bool {
        let policies = route.policies.iter().filter_map(|name| self.document.policies.get(name));
        policies.flat_map(|policy| &policy.kinds).any(PolicyKind::restricts_access)
    }
}

fn add_service_topics(route: &Route, flow: &IdentityFlow<'_>, topics: &mut Vec<(TopicId, u64)>) {
    // A canary inherits settings from its stable service, so no other route can represent a route with a canary.
    let canary = route.canary.as_ref().map(|_| &route.name);
    topics.extend(canary.map(|_| (Topic::Canaries.id(), 0)));
    for service in &flow.services {
        let is_own = |name: &&String| declared_name(name) == *service;
        let all: Vec<_> = route.services().filter(is_own).collect();
        let direct: Vec<_> = route.action.services().filter(is_own).collect();
        topics.push((Topic::ServiceUse(service).id(), hash((all, direct, canary))));
        topics.extend(flow.headers.iter().map(|header| (Topic::ServiceIdentity(service).id(), hash(header))));
    }
    if let HostPattern::Exact(host) = &route.matches.host {
        let services = route.responding_applications();
        topics.extend(services.map(|service| (Topic::ServiceHost(service).id(), hash(host))));
    }
}

impl Relations {
    pub(super) fn new<'a>(entries: impl Iterator<Item = (EntryId, &'a EntryRelations)>) -> Self {
        let rows = entries
            .flat_map(|(id, own)| own.topics.iter().map(move |(topic, variant)| (*topic, *variant, id)));
        Self(rows.collect())
    }

    pub(super) fn insert(&mut self, id: EntryId, relations: &EntryRelations) {
        self.0.extend(relations.topics.iter().map(|(topic, variant)| (*topic, *variant, id)));
    }

    pub(super) fn remove(&mut self, id: EntryId, relations: &EntryRelations) {
        for (topic, variant) in &relations.topics {
            self.0.remove(&(*topic, *variant, id));
        }
    }

    /// Returns the entries of a topic. An entry may be repeated.
    pub(super) fn entries(&self, topic: TopicId) -> impl Iterator<Item = EntryId> {
        self.0.range((topic, 0, 0)..=(topic, u64::MAX, EntryId::MAX)).map(|(.., id)| *id)
    }

    pub(super) fn entries_of_variant(&self, topic: TopicId, variant: u64) -> impl Iterator<Item = EntryId> {
        self.0.range((topic, variant, 0)..=(topic, variant, EntryId::MAX)).map(|(.., id)| *id)
    }

    /// Returns each variant of a topic with its first entry for which `is_eligible` is true. A variant without such an
    /// entry is omitted.
    pub(super) fn representatives(
        &self,
        topic: TopicId,
        is_eligible: impl Fn(EntryId) -> bool,
    ) -> impl Iterator<Item = (u64, EntryId)> {
        let mut next_variant = Some(0);
        std::iter::from_fn(move || {
            let mut rest = self.0.range((topic, next_variant?, 0)..=(topic, u64::MAX, EntryId::MAX));
            let (_, variant, id) = *rest.find(|(.., id)| is_eligible(*id))?;
            next_variant = variant.checked_add(1);
            Some((variant, id))
        })
    }
}
