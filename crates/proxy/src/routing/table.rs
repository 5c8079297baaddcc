//! The routing table, compiled from a gateway document and the registered instances.
//!
//! A table is immutable, shared by all workers, and replaced atomically. It contains an upstream for every
//! service that a route uses. Unchanged components keep their `Arc` in the next table, so that workers can
//! keep the corresponding pools and counters.

mod services;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Instant,
};

use gogate_config::{
    document::{
        DnsName, Document, Endpoint, FileSource, Listener, Route, Service, Subset, is_last_good_service,
    },
    incremental::DocumentChange,
};

use self::services::{PreviousServices, ServiceCompiler};
use crate::{
    limiter::ClusterBudgets,
    routing::{
        action::canary::CanarySplit, compile_error::CompileError, compiled_document::Routing,
        listener::CompiledListener, listener_routes::ListenerRoutes,
    },
    shared::Slots,
    upstream::{
        names::Names,
        plan::{ReleaseIdentity, Upstream},
        traffic::ServiceFamilies,
    },
};

/// An immutable snapshot of the listeners, routes and endpoints.
#[derive(Debug, Clone, Default)]
pub struct RoutingTable {
    version: u64,
    /// The compiled document, which tables with different endpoints share.
    pub routing: Arc<Routing>,
    /// The services, which routes and listeners refer to by index.
    pub upstreams: Slots<Arc<Upstream>>,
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
    /// The zone of this node, which is set when the table is activated.
    pub(crate) zone: Option<Arc<str>>,
    /// The state that services share with their subsets on this node, which is set when the table is activated.
    pub(crate) families: Arc<ServiceFamilies>,
    /// The result of [`Self::script_directories`], which depends only on the document.
    script_directories: Arc<OnceLock<Arc<[PathBuf]>>>,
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
        let (mut routing, mut upstreams) = (Routing::default(), Slots::default());
        let routed = document.routes.iter().flat_map(Route::services);
        let streamed = document.listeners.values().flat_map(Listener::services);
        ServiceCompiler {
            routing: &mut routing,
            upstreams: &mut upstreams,
            document,
            registered,
            previous: previous.services(),
        }
        .add_all(document.services.keys().chain(routed).chain(streamed))?;
        routing.compile_document(document, &previous.routing)?;
        Ok(previous.successor(version, routing, upstreams))
    }

    /// Returns whether [`Self::with_change`] supports `change`. Otherwise the whole new document must be compiled.
    #[must_use]
    pub fn can_apply(&self, change: &DocumentChange) -> bool {
        self.routing.can_apply(change)
    }

    /// Like [`Self::compile`], for a change of the document from which this table was compiled. Everything that the change
    /// does not affect is shared with this table.
    pub fn with_change(
        &self,
        version: u64,
        change: &DocumentChange,
        registered: &BTreeMap<String, Vec<Endpoint>>,
    ) -> Result<RoutingTable, CompileError> {
        let (mut routing, mut upstreams) = (Routing::clone(&self.routing), self.upstreams.clone());
        let document = &change.document;
        ServiceCompiler {
            routing: &mut routing,
            upstreams: &mut upstreams,
            document,
            registered,
            previous: self.services(),
        }
        .replace(&change.scope)?;
        routing.apply_change(change, &self.routing)?;
        Ok(self.successor(version, routing, upstreams))
    }

    fn successor(&self, version: u64, routing: Routing, upstreams: Slots<Arc<Upstream>>) -> Self {
        Self {
            version,
            routing: Arc::new(routing),
            upstreams,
            names: Arc::clone(&self.names),
            ..Self::default()
        }
    }

    /// Returns the directories from which scripts run. The list is built on first use, so that a change of a large document does not
    /// have to visit all routes.
    pub(crate) fn script_directories(&self) -> &Arc<[PathBuf]> {
        self.script_directories.get_or_init(|| {
            let is_fastcgi = |service: &str| {
                let upstream =
                    self.routing.services.get(service).and_then(|index| self.upstreams.get(*index));
                upstream.is_some_and(|upstream| upstream.transport.fastcgi.is_some())
            };
            // The service may know these directories by other paths, for example in a container.
            let of_routes = self.routing.routes.iter().filter_map(|route| route.files());
            let of_routes = of_routes
                .filter(|files| files.service().is_some_and(|service| is_fastcgi(service)))
                .flat_map(|files| {
                    let root = if let FileSource::Root(root) = &files.source { Some(root) } else { None };
                    root.into_iter().chain(&files.link_targets).map(PathBuf::as_path)
                });
            let of_services = self.upstreams.iter().filter_map(|upstream| {
                Path::new(upstream.transport.fastcgi.as_ref()?.script.as_ref()?).parent()
            });
            BTreeSet::from_iter(of_routes.chain(of_services)).into_iter().map(Path::to_owned).collect()
        })
    }

    /// Returns the rate and concurrency limits that are shared across the cluster.
    #[must_use]
    pub fn cluster_budgets(&self) -> &Arc<ClusterBudgets> {
        &self.routing.policy_usage.cluster_budgets
    }

    /// Replaces the registered instances of a service. Does nothing if the service is not in the table.
    #[must_use]
    #[expect(clippy::needless_pass_by_value, reason = "callers have made the list for this call")]
    pub fn with_endpoints(self, service: &str, registered: Vec<Endpoint>) -> RoutingTable {
        self.with_rebuilt_upstream(service, &registered, |_| {})
    }

    /// Sets the release and the endpoints of a canary's last good service.
    #[must_use]
    pub fn with_release(
        self,
        service: &str,
        release: Option<ReleaseIdentity>,
        endpoints: &[Endpoint],
    ) -> RoutingTable {
        self.with_rebuilt_upstream(service, endpoints, |upstream| upstream.set_release(release))
    }

    /// Gives a canary's last good service the settings with which its release was promoted. Fails without a change if the files
    /// of its TLS settings cannot be read.
    #[doc(hidden)]
    pub fn set_release_settings(
        &mut self,
        service: &str,
        settings: Service,
        endpoints: &[Endpoint],
    ) -> Result<(), String> {
        let index = self.routing.services.get(service).copied();
        let Some(index) = index.filter(|index| *self.upstreams[*index].service != settings) else {
            return Ok(());
        };
        let mut service_tls = self.routing.service_tls.clone();
        let transport = service_tls.transport(&settings, &self.routing.service_tls)?;
        let is_tls_new =
            service_tls.reloadable_configs().count() > self.routing.service_tls.reloadable_configs().count();
        let sends_proxy_protocol =
            self.routing.sends_proxy_protocol || settings.send_proxy_protocol.is_some();
        if is_tls_new || sends_proxy_protocol != self.routing.sends_proxy_protocol {
            let routing = Arc::make_mut(&mut self.routing);
            (routing.service_tls, routing.sends_proxy_protocol) = (service_tls, sends_proxy_protocol);
        }
        let before = &self.upstreams[index];
        let upstream =
            Upstream::new(&before.name, &Arc::new(settings), transport, endpoints, &self.names, Some(before));
        self.upstreams.set(index, Some(Arc::new(upstream)));
        Ok(())
    }

    fn with_rebuilt_upstream(
        mut self,
        service: &str,
        registered: &[Endpoint],
        adjust: impl FnOnce(&mut Upstream),
    ) -> RoutingTable {
        if let Some(index) = self.routing.services.get(service).copied() {
            let upstream = &self.upstreams[index];
            let mut changed = Upstream::new(
                &upstream.name,
                &upstream.service,
                upstream.transport.clone(),
                registered,
                &self.names,
                Some(upstream),
            );
            adjust(&mut changed);
            if !changed.is_same(upstream) {
                self.upstreams.set(index, Some(Arc::new(changed)));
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

    /// Returns the services for which [`Self::differs_from`] is true, except those whose upstream both tables share.
    #[must_use]
    pub fn services_differing_from(&self, previous: &RoutingTable) -> Vec<String> {
        let changed = self.upstreams.differences(&previous.upstreams, Arc::ptr_eq);
        let names = changed.into_iter().filter_map(|index| Some(&*self.upstreams.get(index)?.name));
        names.filter(|name| self.differs_from(previous, name)).map(str::to_owned).collect()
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
        let mut indexes = BTreeSet::from_iter(self.upstreams.differences(&previous.upstreams, Arc::ptr_eq));
        indexes.extend(registered.keys().filter_map(|name| self.routing.services.get(name)));
        for index in indexes {
            let Some(upstream) = self.upstreams.get(index) else { continue };
            let Upstream { name, service, transport, .. } = &**upstream;
            let upstream = match (registered.get(&**name), previous.upstream(name)) {
                (None, Some(before)) => Arc::clone(before),
                (registered, before) => {
                    let (registered, transport) =
                        (registered.map_or(&[][..], Vec::as_slice), transport.clone());
                    Upstream::new(name, service, transport, registered, &self.names, before)
                        .or_unchanged(before)
                }
            };
            self.upstreams.set(index, Some(upstream));
        }
        self
    }

    /// Records the addresses of a service's disabled instances, which keep their open UDP sessions. Later tables inherit them.
    #[doc(hidden)]
    pub fn set_disabled_instances(&self, service: &str, addresses: Vec<String>) {
        if let Some(upstream) = self.upstream(service) {
            upstream.traffic.disabled.store(Arc::new(addresses.into_iter().collect()));
        }
    }

    /// Like [`Self::set_disabled_instances`], but retains the earlier addresses.
    #[doc(hidden)]
    pub fn add_disabled_instances(&self, service: &str, addresses: &[String]) {
        if let Some(upstream) = self.upstream(service).filter(|_| !addresses.is_empty()) {
            let all = upstream.traffic.disabled.load().iter().chain(addresses).cloned().collect();
            self.set_disabled_instances(service, all);
        }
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
        for upstream in self.upstreams.iter() {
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

    /// Returns whether the service's balancer treats all endpoints alike, whatever their weights.
    #[doc(hidden)]
    #[must_use]
    pub fn ignores_weights(&self, service: &str) -> bool {
        self.upstream(service)
            .is_some_and(|upstream| upstream.service.balance == gogate_config::document::Balance::RoundRobin)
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

    /// Returns the services for reports, without the last good services of canaries that are not in use.
    pub(crate) fn upstreams_by_name(&self) -> Vec<Arc<Upstream>> {
        let is_unused = |upstream: &Upstream| !upstream.has_release() && is_last_good_service(&upstream.name);
        let mut all: Vec<_> =
            self.upstreams.iter().filter(|upstream| !is_unused(upstream)).cloned().collect();
        all.sort_by(|one, other| one.name.cmp(&other.name));
        all
    }

    pub(crate) fn upstream(&self, service: &str) -> Option<&Arc<Upstream>> {
        self.upstreams.get(self.upstream_index(service)?)
    }

    pub(crate) fn upstream_index(&self, service: &str) -> Option<usize> {
        self.routing.services.get(service).copied()
    }

    fn services(&self) -> PreviousServices<'_> {
        PreviousServices { routing: &self.routing, upstreams: &self.upstreams, names: &self.names }
    }
}
