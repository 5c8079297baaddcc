//! The part of a routing table that depends only on the document, and not on registered instances.
//!
//! A whole document is compiled by adding all its routes to an empty value. A change clones the value, which shares nearly
//! all its memory with the original, and replaces the affected routes in the same way.

mod routes;
#[cfg(test)]
#[path = "tests/changes.rs"]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use gogate_config::{
    document::{BudgetKey, Document, Limits, Listener, Plan, PolicyKind},
    incremental::{ChangeScope, DocumentChange},
};
use gogate_http::head::client_address::TrustedProxies;

use crate::{
    policy::{
        Compiler, CredentialRedactor, Dependency, PolicyLoadError, PolicyResources, PolicyUsage,
        RoutePolicies, TokenPlans, plan_limit_names,
    },
    reloading::refresher::NamedRefreshable,
    routing::{
        action::{CompiledRoute, canary::CanarySplit},
        certificates::Certificates,
        compile_error::CompileError,
        datagram_rules::DatagramRules,
        listener::{ClientCaError, CompiledListener},
        listener_routes::ListenerRoutes,
        replay::SampledConditions,
        route_match::RouteIndex,
    },
    shared::{NameMap, Slots},
    upstream::transport::ServiceTls,
};

/// A compiled gateway document.
#[derive(Debug, Clone, Default)]
pub struct Routing {
    /// The listeners as the document declares them.
    pub listeners: Arc<BTreeMap<String, Listener>>,
    /// The routes of each HTTP listener, by listener name.
    pub(super) indexes: HashMap<Box<str>, Arc<ListenerRoutes>>,
    /// The compiled settings of each listener, by name.
    pub(super) compiled: HashMap<Box<str>, Arc<CompiledListener>>,
    /// The routes, to which the listeners refer by index.
    pub routes: Slots<Arc<CompiledRoute>>,
    route_indexes: NameMap<usize>,
    /// The indexes of the routes of each host pattern. Routes that can compete for a request are in the document's order.
    routes_by_host: NameMap<Arc<[usize]>>,
    pub(super) canaries: Vec<Arc<CanarySplit>>,
    pub(crate) sampled_conditions: Arc<SampledConditions>,
    /// The route and service labels of the request metrics. The service is empty for requests that have none.
    pub counted: Slots<(Arc<str>, Arc<str>)>,
    /// The names of the rate limit budgets, which are used as metric labels.
    pub(crate) budgets: Arc<BTreeSet<Arc<str>>>,
    /// The plans that consumers can have.
    pub plans: BTreeMap<String, Plan>,
    pub(crate) token_plans: Arc<TokenPlans>,
    pub(crate) trusted_proxies: Arc<TrustedProxies>,
    pub(crate) forwarded: bool,
    pub(crate) limits: Arc<Limits>,
    pub(crate) policy_usage: Arc<PolicyUsage>,
    /// The rate limiters of the listeners' connections.
    listener_dependencies: Arc<[Dependency]>,
    /// Whether some service's connections begin with a PROXY header.
    pub(crate) sends_proxy_protocol: bool,
    /// Maps a service name to its index in the table's upstreams.
    pub(super) services: NameMap<usize>,
    /// The names of the services that are subsets of a declared service, such as `api[v2]`.
    pub(super) subsets: Arc<BTreeSet<String>>,
    /// The resources that policies load, such as authentication keys.
    pub(crate) auths: Arc<PolicyResources>,
    /// Whether the document has an `oidc` policy.
    pub(crate) has_oidc: bool,
    /// Whether a `jwt` policy has `resource_metadata`.
    pub(crate) has_resource_metadata: bool,
    /// Whether a listener has `server_names` or client authentication, so that a request must suit its connection.
    pub(crate) checks_handshakes: bool,
    pub(crate) credentials: Arc<CredentialRedactor>,
    /// The certificates of the listeners.
    pub certificates: Arc<Certificates>,
    pub(super) service_tls: ServiceTls,
}

impl From<PolicyLoadError> for CompileError {
    fn from(PolicyLoadError { policy, pages, reason }: PolicyLoadError) -> Self {
        Self::Policy { policy, pages, reason }
    }
}

impl Routing {
    /// Fills a value that has only the services of `document`.
    pub(super) fn compile_document(
        &mut self,
        document: &Document,
        previous: &Self,
    ) -> Result<(), CompileError> {
        self.set_resources(PolicyResources::compile(document, &previous.auths)?);
        for route in &document.routes {
            if let Some(listener) =
                route.listeners.iter().find(|name| !document.listeners.contains_key(*name))
            {
                return Err(CompileError::Listener { route: route.name.clone(), listener: listener.clone() });
            }
        }
        let certificates = Certificates::compile(document, &previous.certificates)
            .map_err(|(certificate, reason)| CompileError::Certificate { certificate, reason })?;
        self.certificates = Arc::new(certificates);
        self.compile_listeners(document, previous)?;
        let budgets = document.budgets.keys().map(|name| Arc::<str>::from(name.as_str()));
        self.budgets =
            Arc::new(budgets.chain(document.plans.keys().flat_map(|plan| plan_limit_names(plan))).collect());
        self.plans = document.plans.clone();
        self.token_plans = Arc::new(TokenPlans::new(&document.plans));
        self.trusted_proxies = Arc::new(TrustedProxies::new(&document.trusted_proxies));
        (self.forwarded, self.limits) = (document.forwarded, Arc::new(document.limits.clone()));
        self.replace_routes(document, &BTreeSet::new(), previous)?;
        self.collect_policy_usage(previous);
        Ok(())
    }

    fn compile_listeners(&mut self, document: &Document, previous: &Self) -> Result<(), CompileError> {
        let mut policies = Compiler::new(document, &self.auths, &self.services, &previous.policy_usage);
        for (name, listener) in &document.listeners {
            let budget = policies.listener_rate_limit(name, listener);
            let before = previous.compiled.get(name.as_str()).map(Arc::as_ref);
            let datagrams = DatagramRules::new(listener, document);
            let compiled = CompiledListener::new(
                listener,
                budget,
                datagrams,
                &self.certificates,
                &self.services,
                before,
            );
            let compiled = compiled.map_err(|ClientCaError { server_name, reason }| {
                CompileError::ListenerTls { listener: name.clone(), server_name, reason }
            })?;
            self.compiled.insert(name.as_str().into(), Arc::new(compiled));
            self.indexes.extend(listener.is_http().then(|| (name.as_str().into(), Arc::default())));
            self.checks_handshakes |= !listener.server_names.is_empty()
                || listener.tls.as_ref().is_some_and(|tls| tls.client_ca_file.is_some());
        }
        self.listener_dependencies = policies.take_dependencies().into();
        self.listeners = Arc::new(document.listeners.clone());
        Ok(())
    }

    /// Returns `false` if the change affects single sign-on, because the claims that a session stores depend on all `oidc`
    /// policies and all budgets.
    pub(super) fn can_apply(&self, DocumentChange { document, scope, .. }: &DocumentChange) -> bool {
        let has_oidc = |name: &String| {
            let mut kinds = document.policies.get(name).into_iter().flat_map(|policy| &policy.kinds);
            self.auths.oidc_policy(name).is_some() || kinds.any(|kind| matches!(kind, PolicyKind::Oidc(_)))
        };
        let reads_claim = |name: &String| {
            document.budgets.get(name).is_some_and(|own| matches!(own.key, BudgetKey::Claim(_)))
        };
        !(scope.policies.iter().any(has_oidc) || (self.has_oidc && scope.budgets.iter().any(reads_claim)))
    }

    /// Applies a change to a clone of `previous` whose services have been replaced already.
    pub(super) fn apply_change(
        &mut self,
        change: &DocumentChange,
        previous: &Self,
    ) -> Result<(), CompileError> {
        let DocumentChange { document, scope: ChangeScope { routes, policies, budgets, .. }, .. } = change;
        if policies.iter().any(|name| self.auths.is_affected_by(name, document.policies.get(name))) {
            self.set_resources(self.auths.update(document, policies)?);
        }
        for name in budgets.iter().map(String::as_str) {
            match (self.budgets.contains(name), document.budgets.contains_key(name)) {
                (true, false) => drop(Arc::make_mut(&mut self.budgets).remove(name)),
                (false, true) => drop(Arc::make_mut(&mut self.budgets).insert(name.into())),
                (true, true) | (false, false) => {}
            }
        }
        let replaced = self.replace_routes(document, routes, previous)?;
        if !self.policy_usage.is_unchanged_by(replaced.removed_dependencies(), replaced.added_dependencies())
        {
            self.collect_policy_usage(previous);
        }
        Ok(())
    }

    fn set_resources(&mut self, resources: PolicyResources) {
        self.has_oidc = resources.has_oidc();
        self.has_resource_metadata = resources
            .kinds()
            .any(|kind| matches!(kind, PolicyKind::Jwt(jwt) if jwt.resource_metadata.is_some()));
        self.credentials = Arc::new(CredentialRedactor::new(resources.kinds()));
        self.auths = Arc::new(resources);
    }

    fn collect_policy_usage(&mut self, previous: &Self) {
        let of_routes = self.indexes.values().flat_map(|routes| routes.all_policies());
        let all = of_routes.map(|policies| &*policies.dependencies).chain([&*self.listener_dependencies]);
        self.policy_usage = Arc::new(previous.policy_usage.successor(all));
    }

    /// Returns the names of all services that can receive traffic, in an arbitrary order.
    pub fn service_names(&self) -> impl Iterator<Item = &str> {
        self.services.names().map(|name| &**name)
    }

    /// Returns the services that are either the service `name` or a subset of its instances.
    pub fn service_and_subsets<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        let prefix = format!("{name}[");
        let subsets =
            self.subsets.range(prefix.clone()..).take_while(move |subset| subset.starts_with(&prefix));
        self.services
            .get_key_value(name)
            .map(|(name, _)| &**name)
            .into_iter()
            .chain(subsets.map(String::as_str))
    }

    /// Returns the services that `forward_auth` and the policies of extensions call.
    pub fn auth_services(&self) -> &BTreeSet<String> {
        &self.policy_usage.auth_services
    }

    /// Returns whether a request should get 421 Misdirected Request, because `host` has routes on another
    /// listener but none in this listener's index `own`.
    pub(crate) fn is_misdirected(&self, own: &RouteIndex, host: &str) -> bool {
        !own.has_host(host) && self.indexes.values().any(|routes| routes.index.has_host(host))
    }

    /// Returns the policies that a route has on a listener.
    pub(crate) fn policies_of(&self, listener: &str, route: &str) -> Option<&Arc<RoutePolicies>> {
        self.indexes.get(listener)?.policies(*self.route_indexes.get(route)?)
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
}
