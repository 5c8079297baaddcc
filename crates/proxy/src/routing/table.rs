//! The routing table, compiled from a gateway document and the registered instances.
//!
//! A table is immutable, shared by all workers, and replaced atomically. It contains an upstream for every
//! service that a route uses. Unchanged components keep their `Arc` in the next table, so that workers can
//! keep the corresponding pools and counters.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    path::PathBuf,
    sync::Arc,
    time::Instant,
};

use gogate_config::document::{
    DnsName, Document, Endpoint, HostPattern, Limits, Listener, Plan, PolicyKind, Route, Service, Subset,
};
use gogate_http::head::client_address::TrustedProxies;

use crate::{
    cache::query::QueryFilter,
    limiter::ClusterBudgets,
    policy::{
        Compiler, CredentialRedactor, PolicyCounters, PolicyLoadError, PolicyResources, plan_limit_names,
        refresher::NamedRefreshable,
    },
    routing::{
        action::{Action, CompiledRoute, PreviousRoundRobins, RouteCompiler, canary::CanarySplit},
        certificates::Certificates,
        listener::{ClientCaError, CompiledListener},
        listener_routes::ListenerRoutes,
        replay::SampledConditions,
        route_match::RouteIndex,
    },
    upstream::{names::Names, plan::Upstream, transport::ServiceTls},
};

/// An immutable snapshot of the listeners, routes and endpoints.
#[derive(Debug, Clone, Default)]
pub struct RoutingTable {
    version: u64,
    /// The compiled document, which tables with different endpoints share.
    pub routing: Arc<Routing>,
    /// The services, which routes and listeners refer to by index.
    pub upstreams: Vec<Arc<Upstream>>,
    /// The routes of each open listener. The key is the listener's id, so that a rename takes effect
    /// atomically with the routes.
    indexes: Arc<HashMap<u64, Arc<ListenerRoutes>>>,
    /// The settings of each open listener, by id.
    served: Arc<HashMap<u64, Arc<CompiledListener>>>,
    names: Arc<Names>,
    /// The bound port of each listener on this node, by name.
    ports: Arc<HashMap<Arc<str>, u16>>,
    /// The time at which the table was activated.
    pub(crate) since: Option<Instant>,
}

/// The part of a routing table that depends only on the document, and not on registered instances.
#[derive(Debug, Default)]
pub struct Routing {
    pub listeners: BTreeMap<String, Listener>,
    /// The routes of each HTTP listener, by listener name.
    indexes: HashMap<Box<str>, Arc<ListenerRoutes>>,
    /// The compiled settings of each listener, by name.
    compiled: HashMap<Box<str>, Arc<CompiledListener>>,
    pub routes: Vec<CompiledRoute>,
    canaries: Vec<Arc<CanarySplit>>,
    pub(crate) sampled_conditions: SampledConditions,
    /// The route and service labels of the request metrics. The service is empty for requests that have none.
    pub counted: Vec<(Arc<str>, Arc<str>)>,
    /// The names of the rate limit budgets, which are used as metric labels.
    pub(crate) budgets: BTreeSet<Arc<str>>,
    pub plans: BTreeMap<String, Plan>,
    /// The services that `forward_auth` policies call.
    pub asked: BTreeSet<String>,
    pub(crate) trusted_proxies: TrustedProxies,
    pub(crate) forwarded: bool,
    pub(crate) limits: Arc<Limits>,
    /// The rate limiters and concurrency counters, which keep their state across configuration reloads.
    policy_counters: PolicyCounters,
    /// Whether some service's connections begin with a PROXY header.
    pub(crate) sends_proxy_protocol: bool,
    /// Maps a service name to its index in the table's upstreams.
    services: HashMap<Arc<str>, usize>,
    /// The resources that policies load, such as authentication keys.
    pub(crate) auths: PolicyResources,
    /// Whether the document has an `oidc` policy.
    pub(crate) has_oidc: bool,
    /// Whether a listener has `server_names` or client authentication, so that a request must suit its connection.
    pub(crate) checks_handshakes: bool,
    pub(crate) credentials: CredentialRedactor,
    /// The distinct query filters of the routes with `cache`. A purge or a write must try each of them.
    pub(crate) cache_query_filters: BTreeSet<QueryFilter>,
    pub certificates: Certificates,
    service_tls: ServiceTls,
}

/// Why a document cannot be compiled.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum CompileError {
    /// An endpoint's address cannot be parsed.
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
        /// The unknown listener name.
        listener: String,
    },
    /// A host's regular expressions cannot be compiled into one automaton.
    #[error("the path_regex expressions of a host: {0}")]
    Expressions(String),
    /// A certificate cannot be used on this node.
    #[error("certificate {certificate}: {reason}")]
    Certificate {
        /// The certificate's name.
        certificate: String,
        /// The error message, including the file name.
        reason: String,
    },
    /// A listener's client CA bundle cannot be loaded on this node.
    #[error("listener {listener}: {reason}")]
    ListenerTls {
        /// The entry of `server_names` that is at fault, or `None` if the listener's own settings are.
        server_name: Option<HostPattern>,
        /// The listener's name.
        listener: String,
        /// The error message, including the file name.
        reason: String,
    },
    /// A service's TLS configuration cannot be loaded on this node.
    #[error("service {service}: {reason}")]
    ServiceTls {
        /// The service's name.
        service: String,
        /// The error message, including the file name.
        reason: String,
    },
    /// A policy's file cannot be used on this node.
    #[error("policy {policy}: {reason}")]
    Policy {
        /// The policy's name.
        policy: String,
        /// The error page files that failed to load, if any.
        pages: Vec<PathBuf>,
        /// The error message, including the file name.
        reason: String,
    },
}

fn forward_auth_services(document: &Document) -> BTreeSet<String> {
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

impl RoutingTable {
    /// Compiles a document with the instances `registered` for each service, reusing unchanged upstreams of
    /// `previous`. A service that `previous` [keeps](RoutingTable::keeps) may be omitted from `registered`,
    /// and then retains its instances.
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
            let kept =
                before.filter(|before| !registered.contains_key(name) && before.is_up_to_date(service));
            if kept.is_none()
                && let Some(bad) = Upstream::find_invalid_address(service)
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
                    previous.reuse_unchanged_upstream(Upstream::new(
                        &name, &service, transport, registered, names, before,
                    ))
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

    /// Returns the rate and concurrency limits that are shared across the cluster.
    #[must_use]
    pub fn cluster_budgets(&self) -> &Arc<ClusterBudgets> {
        &self.routing.policy_counters.cluster_budgets
    }

    /// Replaces the registered instances of a service. Does nothing if the service is not in the table.
    #[must_use]
    #[expect(clippy::needless_pass_by_value, reason = "callers have made the list for this call")]
    pub fn with_endpoints(mut self, service: &str, registered: Vec<Endpoint>) -> RoutingTable {
        if let Some(upstream_index) = self.routing.services.get(service)
            && let Some(upstream) = self.upstreams.get_mut(*upstream_index)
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

    /// Returns whether `document` leaves the service's configuration unchanged, so that its instances need
    /// not be read from the registry again.
    #[must_use]
    pub fn keeps(&self, document: &Document, service: &str) -> bool {
        self.upstream(service).is_some_and(|upstream| match document.services.get(service) {
            Some(declared) => upstream.is_up_to_date(declared),
            None => upstream.is_up_to_date(&Service::default()),
        })
    }

    /// Returns whether the upstream of `service` in `previous` cannot be reused for this table.
    #[must_use]
    pub fn differs_from(&self, previous: &RoutingTable, service: &str) -> bool {
        let both = self.upstream(service).zip(previous.upstream(service));
        !both.is_some_and(|(own, before)| {
            before.is_up_to_date(&own.service) && before.transport == own.transport
        })
    }

    /// Updates this table to reuse the upstreams of `previous` where possible. `registered` must hold the
    /// instances of each service that [differs](RoutingTable::differs_from), because those upstreams are
    /// rebuilt.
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
                    previous.reuse_unchanged_upstream(Upstream::new(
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

    /// Records that a service instance has re-registered with the same address and weight, without rebuilding
    /// the table. Returns `false` if a rebuild with [`RoutingTable::with_endpoints`] is needed.
    #[must_use]
    pub fn note_registration(&self, service: &str, address: &str, epoch: u64, is_checked: bool) -> bool {
        self.upstream(service).is_some_and(|upstream| upstream.note_registration(address, epoch, is_checked))
    }

    /// Sets the DNS results that later calls of [`RoutingTable::compile`] and
    /// [`RoutingTable::with_endpoints`] use.
    #[must_use]
    pub fn with_names(mut self, names: Arc<Names>) -> RoutingTable {
        self.names = names;
        self
    }

    /// Returns whether the table already uses these DNS results.
    #[must_use]
    pub fn has_names(&self, names: &Arc<Names>) -> bool {
        Arc::ptr_eq(&self.names, names)
    }

    /// Returns the DNS names that must be resolved for a service.
    #[must_use]
    pub fn names_of(&self, service: &str) -> &[DnsName] {
        self.upstream(service).map_or(&[], |upstream| &upstream.names)
    }

    /// Returns all DNS names to resolve, each with the services that use it.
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

    /// Returns the service's filter on registered instances, or `None` if it uses all instances.
    #[must_use]
    pub fn subset_of(&self, service: &str) -> Option<&Subset> {
        self.upstream(service)?.service.subset.as_ref()
    }

    /// Returns whether the service's `allow_loopback` setting permits instances on loopback addresses.
    #[must_use]
    pub fn allows_loopback(&self, service: &str) -> bool {
        self.upstream(service).is_some_and(|upstream| upstream.service.allow_loopback)
    }

    /// Returns the version of the gateway document, or 0 if no document has been activated yet.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the traffic splits of the routes that have a canary.
    pub fn canaries(&self) -> &[Arc<CanarySplit>] {
        &self.routing.canaries
    }

    /// Associates the ids of the open listeners with their routes and settings.
    pub(crate) fn assign_listener_ids<'a>(&mut self, listeners: impl Iterator<Item = (u64, &'a str)>) {
        let (mut indexes, mut served) = (HashMap::new(), HashMap::new());
        for (id, name) in listeners {
            indexes.extend(self.routing.indexes.get(name).map(|index| (id, Arc::clone(index))));
            served.extend(self.routing.compiled.get(name).map(|listener| (id, Arc::clone(listener))));
        }
        (self.indexes, self.served) = (Arc::new(indexes), Arc::new(served));
    }

    /// Records the ports to which this node's listeners are bound.
    pub(crate) fn set_bound_ports(&mut self, ports: impl Iterator<Item = (Arc<str>, u16)>) {
        self.ports = Arc::new(ports.collect());
    }

    /// Returns the listener's bound port, or its configured port if it is not open.
    pub(crate) fn listener_port(&self, listener: &str) -> Option<u16> {
        self.ports
            .get(listener)
            .copied()
            .or_else(|| Some(self.routing.listeners.get(listener)?.address.port()))
    }

    /// Returns the settings of an open listener, or `None` if it was removed from the table.
    pub(crate) fn listener(&self, listener: u64) -> Option<&Arc<CompiledListener>> {
        self.served.get(&listener)
    }

    /// The routes of an open listener.
    pub(crate) fn routes(&self, listener: u64) -> Option<&ListenerRoutes> {
        self.indexes.get(&listener).map(|index| &**index)
    }

    /// Returns whether `peer` is a trusted proxy.
    pub(crate) fn is_trusted_proxy(&self, peer: IpAddr) -> bool {
        self.routing.trusted_proxies.contains(peer)
    }

    fn upstream(&self, service: &str) -> Option<&Arc<Upstream>> {
        self.upstreams.get(*self.routing.services.get(service)?)
    }

    fn reuse_unchanged_upstream(&self, upstream: Upstream) -> Arc<Upstream> {
        match self.upstream(&upstream.name) {
            Some(previous) if previous.is_same(&upstream) => Arc::clone(previous),
            _ => Arc::new(upstream),
        }
    }
}

impl Routing {
    fn new(
        document: &Document,
        services: HashMap<Arc<str>, usize>,
        service_tls: ServiceTls,
        auths: PolicyResources,
        previous: &Routing,
    ) -> Result<Routing, CompileError> {
        let mut routes = Vec::with_capacity(document.routes.len());
        let mut compiler = RouteCompiler {
            services: &services,
            policies: &document.policies,
            previous: previous.round_robins_by_route(),
            counted: Vec::new(),
        };
        let mut policies = Compiler::new(document, &auths, &services, &previous.policy_counters);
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
            let budget = policies.listener_rate_limit(name, listener);
            let before = previous.compiled.get(name.as_str()).map(Arc::as_ref);
            let listener = CompiledListener::new(listener, budget, &certificates, &services, before)
                .map_err(|ClientCaError { server_name, reason }| CompileError::ListenerTls {
                    listener: name.clone(),
                    server_name,
                    reason,
                })?;
            compiled.insert(name.as_str().into(), Arc::new(listener));
        }
        let indexes = Self::compile_listener_routes(document, &mut policies)?;
        let cache_query_filters = std::mem::take(&mut policies.cache_query_filters);
        let (counted, policy_counters) = (compiler.counted, policies.into_counters());
        Ok(Routing {
            listeners: document.listeners.clone(),
            indexes,
            compiled,
            canaries: routes.iter().filter_map(CompiledRoute::canary).collect(),
            sampled_conditions: SampledConditions::new(&document.routes),
            routes,
            counted,
            asked: forward_auth_services(document),
            budgets: document
                .budgets
                .keys()
                .map(|name| Arc::<str>::from(name.as_str()))
                .chain(document.plans.keys().flat_map(|plan| plan_limit_names(plan)))
                .collect(),
            plans: document.plans.clone(),
            trusted_proxies: TrustedProxies::new(&document.trusted_proxies),
            forwarded: document.forwarded,
            limits: Arc::new(document.limits.clone()),
            policy_counters,
            sends_proxy_protocol: document
                .services
                .values()
                .any(|service| service.send_proxy_protocol.is_some()),
            services,
            has_oidc: auths.has_oidc(),
            checks_handshakes: document.listeners.values().any(|listener| {
                !listener.server_names.is_empty()
                    || listener.tls.as_ref().is_some_and(|tls| tls.client_ca_file.is_some())
            }),
            auths,
            credentials: CredentialRedactor::new(document),
            cache_query_filters,
            certificates,
            service_tls,
        })
    }

    /// Returns whether a request should get 421 Misdirected Request, because `host` has routes on another
    /// listener but none in this listener's index `own`.
    pub(crate) fn is_misdirected(&self, own: &RouteIndex, host: &str) -> bool {
        !own.has_host(host) && self.indexes.values().any(|routes| routes.index.has_host(host))
    }

    /// Returns the resources that the refresher must reload while this table is active. Those that grant
    /// access come first, because a long report of problems is cut off.
    pub(crate) fn refreshables(&self) -> Vec<NamedRefreshable> {
        let mut all = self.auths.refreshables();
        for (name, listener) in &self.compiled {
            let ca_files = listener.tls_configs().filter_map(|tls| tls.refreshable());
            all.extend(ca_files.map(|file| (format!("listener {name}"), file)));
        }
        // Services with the same TLS settings share one configuration, which therefore has no service's name.
        all.extend(self.service_tls.reloadable_configs().map(|files| ("service TLS".to_owned(), files)));
        all.extend(self.certificates.refreshables());
        all
    }

    /// Compiles the routes of each listener. Listeners that no route names explicitly share one route index.
    fn compile_listener_routes<'a>(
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

    /// Returns the round-robin state of splits and mirrors by route name, for reuse in the next table.
    fn round_robins_by_route(&self) -> HashMap<&str, PreviousRoundRobins<'_>> {
        let mut round_robin = HashMap::new();
        for route in &self.routes {
            let split = match &route.action {
                Action::Split(split) => Some(&split.round_robin),
                Action::Send(_) | Action::Canary(_) | Action::Local(_) | Action::Files(_) => None,
            };
            if split.is_some() || !route.mirrors.is_empty() {
                round_robin.insert(&*route.name, PreviousRoundRobins { split, mirrors: &route.mirrors });
            }
        }
        round_robin
    }
}
