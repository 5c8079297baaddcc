//! The routing table: a gateway document and the registry, compiled for requests.
//!
//! Job: everything a request needs to know, immutable, shared by all workers and swapped by pointer.
//! Invariants: a table is complete: every route's upstream is in it. A part that did not change keeps its
//! `Arc` in the next table, which is how workers know that its pools and counters go on.
//! Neighbours: `control::compile` asks for it, `route_match` is its index, `upstream` lives what it describes.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    config::document::{
        ConnectionRate, DnsName, Document, Endpoint, HostPattern, Limits, Listener, PolicyKind, Protocol,
        Route, Service, Subset,
    },
    proxy::{
        head::client_address::TrustedProxies,
        limiter::ClusterBudgets,
        policy::{
            Compiler, Credentials, PolicyCounters, PolicyLoadError, PolicyResources, RateLimit,
            refresher::Kept,
        },
        routing::{
            action::{Action, CompiledRoute, PreviousTurns, RouteCompiler},
            certificates::Certificates,
            listener_routes::ListenerRoutes,
            listener_tls::{self, ListenerTls},
            route_match::RouteIndex,
        },
        upstream::{names::Names, plan::Upstream, transport::ServiceTls},
    },
};

/// Where every request goes.
#[derive(Debug, Clone, Default)]
pub struct RoutingTable {
    version: u64,
    /// What only a document changes.
    pub(crate) routing: Arc<Routing>,
    /// Indexed by [`Branch::upstream`](crate::proxy::routing::action::Branch::upstream).
    pub(crate) upstreams: Vec<Arc<Upstream>>,
    /// By the number of the open listener: a listener takes its new name in the same swap as its routes.
    indexes: Arc<HashMap<u64, Arc<ListenerRoutes>>>,
    /// By the number of the open listener, too.
    served: Arc<HashMap<u64, Arc<CompiledListener>>>,
    names: Arc<Names>,
    /// Where this node has the listeners, by name.
    ports: Arc<HashMap<Arc<str>, u16>>,
    /// When it came into force.
    pub(crate) since: Option<Instant>,
}

/// The part of a table that only a document changes.
#[derive(Debug, Default)]
pub(crate) struct Routing {
    pub(crate) listeners: BTreeMap<String, Listener>,
    /// By listener name; those for HTTP.
    indexes: HashMap<Box<str>, Arc<ListenerRoutes>>,
    /// By listener name.
    compiled: HashMap<Box<str>, Arc<CompiledListener>>,
    pub(crate) routes: Vec<CompiledRoute>,
    /// What requests are counted by: a route's name and a service's, empty where there is none.
    pub(crate) counted: Vec<(Arc<str>, Arc<str>)>,
    /// What decisions about rate limits are counted by.
    pub(crate) budgets: BTreeSet<Arc<str>>,
    /// The services that `forward_auth` of a route or a listener asks.
    pub(crate) asked: BTreeSet<String>,
    pub(crate) trusted_proxies: TrustedProxies,
    pub(crate) forwarded: bool,
    pub(crate) limits: Arc<Limits>,
    /// What the next document's policies go on with.
    memory: PolicyCounters,
    /// Whether some service's connections begin with a PROXY header.
    pub(crate) announces: bool,
    /// Service name → its place in the table's upstreams.
    services: HashMap<Arc<str>, usize>,
    /// The state of policies that ask who it is.
    pub(crate) auths: PolicyResources,
    pub(crate) credentials: Credentials,
    pub(crate) certificates: Certificates,
    service_tls: ServiceTls,
}

/// A listener as its new connections use it.
#[derive(Debug)]
pub(crate) struct CompiledListener {
    pub(crate) destination: Destination,
    pub(crate) proxy_protocol: bool,
    pub(crate) connections_max: usize,
    pub(crate) rate: Option<ConnectionRate>,
    pub(crate) budget: Option<RateLimit>,
    /// None: what the service says.
    pub(crate) idle: Option<Duration>,
    /// None: it speaks clear text.
    pub(crate) tls: Option<Arc<ListenerTls>>,
}

/// Where a listener's connections go; numbers are places in the table's upstreams.
#[derive(Debug)]
pub(crate) enum Destination {
    /// Where the routes say.
    Routes,
    Service(usize),
    /// By the name that a TLS client asks for.
    Names(ServerNames),
}

/// Names that TLS clients ask for.
#[derive(Debug, Default)]
pub(crate) struct ServerNames {
    exact: HashMap<Box<str>, usize>,
    /// Without their `*.`.
    wildcards: HashMap<Box<str>, usize>,
    fallback: Option<usize>,
}

/// Why a document cannot be compiled.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum CompileError {
    /// An endpoint's address cannot be read.
    #[error("service {service}: endpoint {address:?} is not host:port")]
    Endpoint {
        /// The service's name.
        service: String,
        /// The address as written.
        address: String,
    },
    /// A route names a listener that does not exist.
    #[error("route {route}: there is no listener {listener:?}")]
    Listener {
        /// The route's name.
        route: String,
        /// The listener as written.
        listener: String,
    },
    /// A host's regular expressions cannot be put together.
    #[error("the path_regex expressions of a host: {0}")]
    Expressions(String),
    /// A certificate cannot be used on this node.
    #[error("certificate {certificate}: {reason}")]
    Certificate {
        /// Its name.
        certificate: String,
        /// What is wrong, naming the file.
        reason: String,
    },
    /// The CAs of a listener's clients cannot be used on this node.
    #[error("listener {listener}: {reason}")]
    ListenerTls {
        /// Its name.
        listener: String,
        /// What is wrong, naming the file.
        reason: String,
    },
    /// What verifies a service's endpoints cannot be used on this node.
    #[error("service {service}: {reason}")]
    ServiceTls {
        /// Its name.
        service: String,
        /// What is wrong, naming the file.
        reason: String,
    },
    /// A policy's file cannot be used on this node.
    #[error("policy {policy}: {reason}")]
    Policy {
        /// The policy's name.
        policy: String,
        /// Its error pages that are at fault, if it is they.
        pages: Vec<PathBuf>,
        /// What is wrong, naming the file.
        reason: String,
    },
}

fn asked_services(document: &Document) -> BTreeSet<String> {
    let of_listeners = document.listeners.values().flat_map(|listener| &listener.policies);
    let mut asked = BTreeSet::new();
    for name in document.routes.iter().flat_map(|route| &route.policies).chain(of_listeners) {
        for kind in document.policies.get(name).into_iter().flat_map(|policy| &policy.kinds) {
            for (_, way) in kind.ways(name, &document.policies) {
                if let PolicyKind::ForwardAuth(policy) = way {
                    asked.insert(policy.service.clone());
                }
            }
        }
    }
    asked
}

// === impl RoutingTable ===

impl RoutingTable {
    /// Compiles a document with the registered instances by service name. Upstreams that equal `previous`'s
    /// are carried over; one that `previous` [keeps](RoutingTable::keeps) and `registered` does not name, with its instances.
    pub fn compile(
        version: u64,
        document: &Document,
        registered: &BTreeMap<String, Vec<Endpoint>>,
        previous: &RoutingTable,
    ) -> Result<RoutingTable, CompileError> {
        let (mut upstreams, mut service_tls) = (Vec::new(), ServiceTls::default());
        let mut services = HashMap::new();
        let undeclared = Service::default();
        let routed = document.routes.iter().flat_map(Route::services);
        let streamed = document.listeners.values().flat_map(Listener::services);
        for name in document.services.keys().chain(routed).chain(streamed) {
            if services.contains_key(name.as_str()) {
                continue;
            }
            let service = document.services.get(name).unwrap_or(&undeclared);
            let before = previous.upstream(name);
            let kept = before.filter(|before| !registered.contains_key(name) && before.stays_with(service));
            if kept.is_none()
                && let Some(bad) = Upstream::bad_address(service)
            {
                let (service, address) = (name.clone(), bad.to_owned());
                return Err(CompileError::Endpoint { service, address });
            }
            let transport = service_tls
                .transport(service, &previous.routing.service_tls)
                .map_err(|reason| CompileError::ServiceTls { service: name.clone(), reason })?;
            let upstream = match kept {
                Some(kept) if kept.transport == transport => Arc::clone(kept),
                _ => {
                    let registered = registered.get(name).map_or(&[][..], Vec::as_slice);
                    let (name, service) = (name.as_str().into(), Arc::new(service.clone()));
                    let names = &previous.names;
                    previous.carry_over(Upstream::new(&name, &service, transport, registered, names, before))
                }
            };
            services.insert(Arc::clone(&upstream.name), upstreams.len());
            upstreams.push(upstream);
        }
        let auths = PolicyResources::compile(document, &previous.routing.auths).map_err(
            |PolicyLoadError { policy, pages, reason }| CompileError::Policy { policy, pages, reason },
        )?;
        let routing = Routing::new(document, services, service_tls, auths, &previous.routing)?;
        Ok(RoutingTable {
            version,
            routing: Arc::new(routing),
            upstreams,
            indexes: Arc::default(),
            served: Arc::default(),
            names: Arc::clone(&previous.names),
            ports: Arc::default(),
            since: None,
        })
    }

    /// The budgets that this node shares with the others.
    #[must_use]
    pub fn cluster_budgets(&self) -> &Arc<ClusterBudgets> {
        &self.routing.memory.cluster_budgets
    }

    /// The same table with other registered instances for one service; a service that no route uses
    /// changes nothing.
    #[must_use]
    #[expect(clippy::needless_pass_by_value, reason = "callers have made the list for this call")]
    pub fn with_endpoints(mut self, service: &str, registered: Vec<Endpoint>) -> RoutingTable {
        if let Some(place) = self.routing.services.get(service)
            && let Some(upstream) = self.upstreams.get_mut(*place)
        {
            let changed = Upstream::new(
                &upstream.name,
                &upstream.service,
                upstream.transport.clone(),
                &registered,
                &self.names,
                Some(upstream),
            );
            if !changed.is_same(upstream) {
                *upstream = Arc::new(changed);
            }
        }
        self
    }

    /// Whether `document` leaves a service as it is here, so that its instances need not be read again.
    #[must_use]
    pub fn keeps(&self, document: &Document, service: &str) -> bool {
        self.upstream(service).is_some_and(|upstream| match document.services.get(service) {
            Some(declared) => upstream.stays_with(declared),
            None => upstream.stays_with(&Service::default()),
        })
    }

    /// Whether a service of this table cannot go on as `previous` has it.
    #[must_use]
    pub fn differs_from(&self, previous: &RoutingTable, service: &str) -> bool {
        let both = self.upstream(service).zip(previous.upstream(service));
        !both
            .is_some_and(|(own, before)| before.stays_with(&own.service) && before.transport == own.transport)
    }

    /// The same table as if it had been compiled upon `previous`. `registered` has the instances of each service that
    /// [differs](RoutingTable::differs_from); the others go on as they are.
    #[must_use]
    pub fn following(
        mut self,
        previous: &RoutingTable,
        registered: &BTreeMap<String, Vec<Endpoint>>,
    ) -> RoutingTable {
        for upstream in &mut self.upstreams {
            let Upstream { name, service, transport, .. } = &**upstream;
            *upstream = match (registered.get(&**name), previous.upstream(name)) {
                (None, Some(before)) => Arc::clone(before),
                (registered, before) => {
                    let (registered, transport) =
                        (registered.map_or(&[][..], Vec::as_slice), transport.clone());
                    previous.carry_over(Upstream::new(
                        name,
                        service,
                        transport,
                        registered,
                        &self.names,
                        before,
                    ))
                }
            };
        }
        self
    }

    /// An instance was registered again with the address and weight that it had; false if that takes
    /// [`RoutingTable::with_endpoints`].
    #[must_use]
    pub fn note_registration(&self, service: &str, address: &str, epoch: u64, is_checked: bool) -> bool {
        self.upstream(service).is_some_and(|upstream| upstream.note_registration(address, epoch, is_checked))
    }

    /// The same table, whose endpoints are found by these names from the next [`RoutingTable::compile`] or
    /// [`RoutingTable::with_endpoints`] on.
    #[must_use]
    pub fn with_names(mut self, names: Arc<Names>) -> RoutingTable {
        self.names = names;
        self
    }

    /// Whether its endpoints are found by these names.
    #[must_use]
    pub fn has_names(&self, names: &Arc<Names>) -> bool {
        Arc::ptr_eq(&self.names, names)
    }

    /// What DNS is asked for the sake of a service.
    #[must_use]
    pub fn names_of(&self, service: &str) -> &[DnsName] {
        self.upstream(service).map_or(&[], |upstream| &upstream.names)
    }

    /// What DNS is asked for, and for which services.
    #[must_use]
    pub fn names(&self) -> BTreeMap<DnsName, BTreeSet<String>> {
        let mut all: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for upstream in &self.upstreams {
            for name in &upstream.names {
                all.entry(name.clone()).or_default().insert(upstream.name.to_string());
            }
        }
        all
    }

    /// Which of the registered instances are endpoints of a service; none: all.
    #[must_use]
    pub fn subset_of(&self, service: &str) -> Option<&Subset> {
        self.upstream(service)?.service.subset.as_ref()
    }

    /// Whether a service has `allow_loopback`.
    #[must_use]
    pub fn allows_loopback(&self, service: &str) -> bool {
        self.upstream(service).is_some_and(|upstream| upstream.service.allow_loopback)
    }

    /// The document's version; 0 before the first.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Says which open listeners, by number and name, the table serves.
    pub(crate) fn serve<'a>(&mut self, listeners: impl Iterator<Item = (u64, &'a str)>) {
        let (mut indexes, mut served) = (HashMap::new(), HashMap::new());
        for (id, name) in listeners {
            indexes.extend(self.routing.indexes.get(name).map(|index| (id, Arc::clone(index))));
            served.extend(self.routing.compiled.get(name).map(|listener| (id, Arc::clone(listener))));
        }
        (self.indexes, self.served) = (Arc::new(indexes), Arc::new(served));
    }

    /// Says at which ports this node has the listeners.
    pub(crate) fn open_at(&mut self, ports: impl Iterator<Item = (Arc<str>, u16)>) {
        self.ports = Arc::new(ports.collect());
    }

    /// A listener's port on this node, if it is open, and else in the document.
    pub(crate) fn port_of(&self, listener: &str) -> Option<u16> {
        self.ports
            .get(listener)
            .copied()
            .or_else(|| Some(self.routing.listeners.get(listener)?.address.port()))
    }

    /// What an open listener does with new connections; none: the table no longer has it.
    pub(crate) fn listener(&self, listener: u64) -> Option<&Arc<CompiledListener>> {
        self.served.get(&listener)
    }

    /// The routes of an open listener.
    pub(crate) fn routes(&self, listener: u64) -> Option<&ListenerRoutes> {
        self.indexes.get(&listener).map(|index| &**index)
    }

    /// Whether what `peer` says about its client is believed.
    pub(crate) fn trusts(&self, peer: IpAddr) -> bool {
        self.routing.trusted_proxies.contain(peer)
    }

    fn upstream(&self, service: &str) -> Option<&Arc<Upstream>> {
        self.upstreams.get(*self.routing.services.get(service)?)
    }

    fn carry_over(&self, upstream: Upstream) -> Arc<Upstream> {
        match self.upstream(&upstream.name) {
            Some(previous) if previous.is_same(&upstream) => Arc::clone(previous),
            _ => Arc::new(upstream),
        }
    }
}

// === impl Routing ===

impl Routing {
    fn new(
        document: &Document,
        services: HashMap<Arc<str>, usize>,
        service_tls: ServiceTls,
        auths: PolicyResources,
        previous: &Routing,
    ) -> Result<Routing, CompileError> {
        let mut routes = Vec::with_capacity(document.routes.len());
        let mut compiler =
            RouteCompiler { services: &services, previous: previous.turns(), counted: Vec::new() };
        let mut policies = Compiler::new(document, &auths, &services, &previous.memory);
        for route in &document.routes {
            if let Some(listener) =
                route.listeners.iter().find(|name| !document.listeners.contains_key(*name))
            {
                let (route, listener) = (route.name.clone(), listener.clone());
                return Err(CompileError::Listener { route, listener });
            }
            routes.push(compiler.compile(route));
        }
        let certificates = Certificates::compile(document, &previous.certificates)
            .map_err(|(certificate, reason)| CompileError::Certificate { certificate, reason })?;
        let mut compiled: HashMap<Box<str>, _> = HashMap::new();
        for (name, listener) in &document.listeners {
            let budget = policies.of_listener(name, listener);
            let before = previous.compiled.get(name.as_str()).and_then(|before| before.tls.as_ref());
            let tls = ListenerTls::compile(listener, &certificates, before)
                .map_err(|reason| CompileError::ListenerTls { listener: name.clone(), reason })?;
            let listener = CompiledListener::new(listener, budget, tls, &services);
            compiled.insert(name.as_str().into(), Arc::new(listener));
        }
        let indexes = Self::indexes(document, &mut policies)?;
        let (counted, memory) = (compiler.counted, policies.into_memory());
        Ok(Routing {
            listeners: document.listeners.clone(),
            indexes,
            compiled,
            routes,
            counted,
            asked: asked_services(document),
            budgets: document.budgets.keys().map(|name| name.as_str().into()).collect(),
            trusted_proxies: TrustedProxies::new(&document.trusted_proxies),
            forwarded: document.forwarded,
            limits: Arc::new(document.limits.clone()),
            memory,
            announces: document.services.values().any(|service| service.send_proxy_protocol.is_some()),
            services,
            auths,
            credentials: Credentials::new(document),
            certificates,
            service_tls,
        })
    }

    /// Whether another listener has routes for this host, and the one with these routes has none.
    pub(crate) fn is_elsewhere(&self, own: &RouteIndex, host: &str) -> bool {
        !own.has_host(host) && self.indexes.values().any(|routes| routes.index.has_host(host))
    }

    /// What must be kept fresh for as long as this is in force.
    pub(crate) fn kept(&self) -> Vec<Arc<dyn Kept>> {
        let listeners = self.compiled.values().filter_map(|listener| listener.tls.as_ref());
        let mut kept = listener_tls::kept(&self.certificates, listeners);
        kept.extend(self.service_tls.kept());
        kept.extend(self.auths.kept());
        kept
    }

    /// The routes of each listener; listeners that no route names share one index.
    fn indexes<'a>(
        document: &'a Document,
        policies: &mut Compiler<'a>,
    ) -> Result<HashMap<Box<str>, Arc<ListenerRoutes>>, CompileError> {
        let mut shared: Option<Arc<RouteIndex>> = None;
        let mut indexes = HashMap::new();
        let http = document.listeners.iter().filter(|(_, listener)| listener.is_http());
        for (listener, settings) in http {
            let named = document.routes.iter().any(|route| route.listeners.contains(listener));
            let index = match &shared {
                Some(shared) if !named => Arc::clone(shared),
                _ => {
                    let index = RouteIndex::new(&document.routes, |route| route.is_on(listener));
                    Arc::new(index.map_err(|error| CompileError::Expressions(error.to_string()))?)
                }
            };
            if !named {
                shared = Some(Arc::clone(&index));
            }
            let routes = ListenerRoutes::new(listener, &settings.policies, &document.routes, index, policies);
            indexes.insert(listener.as_str().into(), Arc::new(routes));
        }
        Ok(indexes)
    }

    /// The turns of each split and mirror by its route's name, to be carried over.
    fn turns(&self) -> HashMap<&str, PreviousTurns<'_>> {
        let mut turns = HashMap::new();
        for route in &self.routes {
            let split = match &route.action {
                Action::Split(split) => Some(&split.turns),
                Action::Send(_) | Action::Local(_) => None,
            };
            let mirror = route.mirror.as_ref().map(|mirror| &mirror.turns);
            if split.is_some() || mirror.is_some() {
                turns.insert(&*route.name, PreviousTurns { split, mirror });
            }
        }
        turns
    }
}

// === impl CompiledListener, ServerNames ===

impl CompiledListener {
    fn new(
        listener: &Listener,
        budget: Option<RateLimit>,
        tls: Option<Arc<ListenerTls>>,
        services: &HashMap<Arc<str>, usize>,
    ) -> Self {
        let place = |service: &str| {
            *services.get(service).expect("compile gave every service that a listener names an upstream")
        };
        let destination = match &listener.protocol {
            Protocol::Http => Destination::Routes,
            Protocol::Tcp { service } => Destination::Service(place(service)),
            Protocol::TlsPassthrough { sni, service } => {
                let fallback = service.as_deref().map(place);
                let mut names = ServerNames { fallback, ..ServerNames::default() };
                for (pattern, service) in sni {
                    match pattern {
                        HostPattern::Any => names.fallback = Some(place(service)),
                        HostPattern::Exact(name) => {
                            names.exact.insert(name.as_str().into(), place(service));
                        }
                        HostPattern::Wildcard(name) => {
                            names.wildcards.insert(name.as_str().into(), place(service));
                        }
                    }
                }
                Destination::Names(names)
            }
        };
        Self {
            destination,
            proxy_protocol: listener.proxy_protocol,
            connections_max: listener.connections.unwrap_or(usize::MAX),
            rate: listener.connection_rate,
            budget,
            idle: listener.idle_timeout,
            tls,
        }
    }
}

impl ServerNames {
    /// Where a client that asks for `name` goes: the exact name first, then the longest wildcard.
    pub(crate) fn find(&self, name: Option<&str>) -> Option<usize> {
        let Some(name) = name else { return self.fallback };
        if let Some(place) = self.exact.get(name) {
            return Some(*place);
        }
        let parents = name.match_indices('.').map(|(dot, _)| &name[dot + 1..]);
        let wildcard = parents.filter_map(|parent| self.wildcards.get(parent)).next();
        wildcard.copied().or(self.fallback)
    }
}
