//! Compiles each route's policies into request and response handlers, called steps.
//!
//! Unchanged rate limiters and concurrency counters keep their state across configuration reloads. A route
//! rejects all requests if one of its policies cannot run on this node.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Weak, atomic::AtomicUsize},
};

use gogate_config::document::{
    self, BodyMode, Budget, BudgetKey, Cache, Document, Listener, PolicyKind, Route,
};
use gogate_http::{head::networks::Networks, worker::error::ProxyError};
use http::header;

use crate::{
    extension::envoy_headers,
    limiter::Limiter,
    policy::{
        authenticator::{AuthMethod, Authenticator},
        cache::CachePolicy,
        ext_authz::ExtAuthz,
        ext_proc::ExtProc,
        forward_auth::ForwardAuth,
        max_in_flight::MaxInFlight,
        plan::Plans,
        rate_limit::RateLimit,
        resources::PolicyResources,
        rewrite::Rewrite,
        route_policies::RoutePolicies,
        step::RequestStep,
        usage::{Dependency, LimiterKey, PolicyUsage},
    },
    shared::NameMap,
};

/// Compiles the policies of a document's routes.
pub(crate) struct Compiler<'a> {
    pub(super) document: &'a Document,
    pub(super) resources: &'a PolicyResources,
    /// The index of each service in the table's upstreams.
    pub(super) services: &'a NameMap<usize>,
    previous: &'a PolicyUsage,
    /// The limiters that this compiler has used.
    limiters: HashMap<LimiterKey, Arc<Limiter>>,
    /// The `max_in_flight` counters that this compiler has used, by policy name.
    in_flight: HashMap<String, Arc<AtomicUsize>>,
    /// A cache of compiled policies, keyed by the list of policy names, so that routes with the same list
    /// share them.
    shared: HashMap<Vec<&'a str>, Arc<RoutePolicies>>,
    /// The compiled plans and their limiters, once a route accepts consumers.
    plans: Option<(Arc<Plans>, Vec<Dependency>)>,
    /// The dependencies of the route or the listeners that are being compiled.
    dependencies: Vec<Dependency>,
}

impl<'a> Compiler<'a> {
    pub(crate) fn new(
        document: &'a Document,
        resources: &'a PolicyResources,
        services: &'a NameMap<usize>,
        previous: &'a PolicyUsage,
    ) -> Self {
        let (limiters, in_flight, shared) = (HashMap::new(), HashMap::new(), HashMap::new());
        Self {
            document,
            resources,
            services,
            previous,
            limiters,
            in_flight,
            shared,
            plans: None,
            dependencies: Vec::new(),
        }
    }

    /// Returns the dependencies of everything that was compiled since the last call.
    pub(crate) fn take_dependencies(&mut self) -> Box<[Dependency]> {
        self.dependencies.drain(..).collect()
    }

    /// Compiles a route's policies with `add_steps`, unless an earlier route had the same list.
    pub(super) fn compile_route_policies(
        &mut self,
        route: &'a Route,
        inherited: &'a [String],
        add_steps: fn(&mut RouteBuilder<'a, '_>),
    ) -> Option<Arc<RoutePolicies>> {
        let names: Vec<&str> = route.policies_with(inherited).map(String::as_str).collect();
        if names.is_empty() {
            return None;
        }
        if let Some(same) = self.shared.get(&names) {
            return Some(Arc::clone(same));
        }
        let (mut kinds, mut is_unavailable) = (Vec::new(), false);
        for name in &names {
            match self.document.policies.get(*name) {
                Some(policy) => kinds.extend(policy.kinds.iter().map(|kind| (*name, kind))),
                None => is_unavailable = true,
            }
        }
        // A request counts once for a budget, even if both the listener and the route refer to that budget.
        let mut budgets = HashSet::new();
        kinds.retain(|(_, kind)| match kind {
            PolicyKind::RateLimit(budget) | PolicyKind::InFlightOf(budget) => budgets.insert(budget),
            _ => true,
        });
        let policies = RoutePolicies::default();
        let mut builder = RouteBuilder {
            compiler: self,
            route,
            kinds: &kinds,
            policies,
            is_unavailable,
            has_plan_steps: false,
        };
        add_steps(&mut builder);
        let compiled = Arc::new(builder.finish());
        if !compiled.rate_limits.iter().any(|limit| limit.limiter.budget().key == BudgetKey::Route) {
            self.shared.insert(names, Arc::clone(&compiled));
        }
        Some(compiled)
    }

    /// Builds an authenticator. Returns `None` if one of its methods cannot run on this node.
    fn build_authenticator(&mut self, policy: &str, kind: &PolicyKind) -> Option<Authenticator> {
        let policies = &self.document.policies;
        if matches!(kind, PolicyKind::AnyOf(members) if !members.iter().all(|name| policies.contains_key(name)))
        {
            return None;
        }
        let mut authenticator = Authenticator::default();
        for (name, kind) in kind.ways(policy, policies) {
            let method = match kind {
                PolicyKind::IpAllow(networks) => AuthMethod::Address(Networks::new(networks)),
                PolicyKind::Oidc(_) => AuthMethod::Session(Arc::clone(self.resources.oidc_policy(name)?)),
                PolicyKind::ForwardAuth(settings) => {
                    let service = self.consult(&settings.service)?;
                    AuthMethod::Service(Box::new(ForwardAuth::new(settings, service)))
                }
                PolicyKind::ExtAuthz(settings) => {
                    let service = self.consult(&settings.service)?;
                    AuthMethod::Extension(Box::new(ExtAuthz::new(name, settings, service)))
                }
                _ => AuthMethod::Credential(self.resources.credential_verifier_for(name, kind)?.clone()),
            };
            authenticator.add(kind, method);
        }
        Some(authenticator)
    }

    /// Records that a policy calls `service`, and returns the service's index in the table's upstreams.
    fn consult(&mut self, service: &str) -> Option<usize> {
        let index = *self.services.get(service)?;
        self.dependencies.push(Dependency::AuthService(service.to_owned()));
        Some(index)
    }

    /// Returns the rate limit for a listener's new connections. `key: route` counts each listener separately.
    pub(crate) fn listener_rate_limit(&mut self, name: &str, listener: &Listener) -> Option<RateLimit> {
        let budget = listener.budget.as_ref()?;
        let limiter = self.get_or_create_limiter(budget, self.document.budgets.get(budget)?, name);
        Some(RateLimit::new(budget, limiter))
    }

    /// Returns the rate limiter called `name`. If its settings are unchanged, the existing limiter is reused,
    /// so that a reload does not reset quotas.
    fn get_or_create_limiter(&mut self, name: &str, budget: &Budget, route: &str) -> Arc<Limiter> {
        let own = (budget.key == BudgetKey::Route).then(|| route.to_owned());
        let key = Arc::new((name.to_owned(), own));
        if let Some(existing) = self.limiters.get(&key) {
            self.dependencies.push(Dependency::Limiter(key, Arc::clone(existing)));
            return Arc::clone(existing);
        }
        let mut live_limiters = self.previous.live_limiters.lock();
        let before = self.previous.limiters.get(&key).cloned();
        let previous = before.clone().filter(|previous| previous.budget() == budget);
        let staged =
            || live_limiters.get(&key).and_then(Weak::upgrade).filter(|staged| staged.budget() == budget);
        let limiter = previous.or_else(staged).unwrap_or_else(|| {
            Arc::new(match budget.key {
                _ if budget.in_flight.is_some() => Limiter::concurrency(budget.clone(), before.as_deref()),
                BudgetKey::Global | BudgetKey::Route => Limiter::single(budget.clone()),
                BudgetKey::ClientAddress
                | BudgetKey::Header(_)
                | BudgetKey::Claim(_)
                | BudgetKey::Consumer => Limiter::keyed(budget.clone()),
            })
        });
        live_limiters.insert(key.clone(), Arc::downgrade(&limiter));
        drop(live_limiters);
        self.limiters.insert(Arc::clone(&key), Arc::clone(&limiter));
        self.dependencies.push(Dependency::Limiter(key, Arc::clone(&limiter)));
        limiter
    }
}

/// Collects the policy steps of one route.
pub(super) struct RouteBuilder<'a, 'b> {
    pub(super) compiler: &'b mut Compiler<'a>,
    route: &'a Route,
    /// The settings of all the route's policies, each with the name of its policy.
    pub(super) kinds: &'b [(&'a str, &'a PolicyKind)],
    pub(super) policies: RoutePolicies,
    /// Whether one of the route's policies cannot run on this node, in which case the route rejects all
    /// requests.
    is_unavailable: bool,
    has_plan_steps: bool,
}

impl RouteBuilder<'_, '_> {
    pub(super) fn add_max_in_flight_step(&mut self, policy: &str, kind: &PolicyKind) {
        let compiler = &mut *self.compiler;
        let limit = match kind {
            PolicyKind::MaxInFlight(max) => {
                let previous = || compiler.previous.in_flight.get(policy).cloned().unwrap_or_default();
                let count = compiler.in_flight.entry(policy.to_owned()).or_insert_with(previous);
                compiler.dependencies.push(Dependency::InFlightCounter(policy.to_owned(), Arc::clone(count)));
                Some(MaxInFlight::Node(*max, Arc::clone(count)))
            }
            PolicyKind::InFlightOf(name) => self
                .get_or_create_limiter(name)
                .map(|limiter| MaxInFlight::Budget(name.as_str().into(), limiter)),
            _ => None,
        };
        self.policies.before_auth.extend(limit.map(MaxInFlight::into_request_step));
    }

    /// Adds a rate limit to the route and returns the handler that enforces it locally. Returns `None` for a
    /// limit too small to divide among nodes, which is checked by a remote call instead.
    pub(super) fn add_rate_limit(&mut self, budget: &str) -> Option<RequestStep> {
        let limit = Arc::new(RateLimit::new(budget, self.get_or_create_limiter(budget)?));
        let index = self.policies.rate_limits.len();
        self.policies.rate_limits.push(Arc::clone(&limit));
        (!limit.limiter.budget().is_small()).then(|| limit.into_request_step(index))
    }

    pub(super) fn add_authenticator(&mut self, policy: &str, kind: &PolicyKind) {
        let ways = kind.ways(policy, &self.compiler.document.policies);
        let mut places = ways.flat_map(|(_, method)| method.credential_places());
        self.policies.reads_authorization |= places.any(|place| place.field() == Some(header::AUTHORIZATION));
        let mut ways = kind.ways(policy, &self.compiler.document.policies);
        let user_header = ways.find_map(|(_, method)| method.service_user_header().cloned());
        self.policies.service_user_header = self.policies.service_user_header.take().or(user_header);
        match self.compiler.build_authenticator(policy, kind) {
            Some(authenticator) => self.policies.authenticators.push(authenticator),
            None => self.is_unavailable = true,
        }
    }

    /// Adds the handlers that apply a consumer's plan, if this is the route's first policy that accepts consumers.
    pub(super) fn add_plan_steps(&mut self, policy: &str, kind: &PolicyKind) {
        let (document, compiler) = (self.compiler.document, &mut *self.compiler);
        if self.has_plan_steps
            || kind.ways(policy, &document.policies).all(|(_, way)| way.consumer_access().is_none())
        {
            return;
        }
        let (plans, limiters) = compiler.plans.take().unwrap_or_else(|| {
            let others = compiler.dependencies.len();
            let plans =
                Plans::new(&document.plans, |name, budget| compiler.get_or_create_limiter(name, budget, ""));
            (Arc::new(plans), compiler.dependencies.split_off(others))
        });
        compiler.dependencies.extend_from_slice(&limiters);
        self.policies.after_auth.push(Arc::clone(&plans).request_step());
        self.policies.on_response.push(Arc::clone(&plans).response_step());
        (compiler.plans, self.has_plan_steps) = (Some((plans, limiters)), true);
    }

    pub(super) fn add_processor(&mut self, policy: &str, settings: &document::ExtProc) {
        match self.compiler.consult(&settings.service) {
            Some(service) => self.policies.processors.push(Arc::new(ExtProc::new(policy, settings, service))),
            None => self.is_unavailable = true,
        }
    }

    pub(super) fn add_cache(&mut self, settings: &Cache) {
        let policy = CachePolicy::new(settings, self.kinds, self.compiler.document);
        self.compiler.dependencies.push(Dependency::CacheQueryFilter(policy.query.clone()));
        self.policies.cache = Some(Box::new(policy));
    }

    /// Adds one handler for all of the route's path rewriting policies, unless it has been added already.
    pub(super) fn add_rewrite_step(&mut self) {
        if self.policies.rewrite.is_none() {
            let rewrite = Arc::new(Rewrite::new(self.kinds.iter().map(|(_, kind)| *kind)));
            self.policies.after_auth.push(Arc::clone(&rewrite).into_request_step());
            self.policies.rewrite = Some(rewrite);
        }
    }

    fn get_or_create_limiter(&mut self, name: &str) -> Option<Arc<Limiter>> {
        let budget = self.compiler.document.budgets.get(name)?;
        Some(self.compiler.get_or_create_limiter(name, budget, gogate_config::written_name(&self.route.name)))
    }

    fn finish(mut self) -> RoutePolicies {
        self.policies.dependencies = self.compiler.take_dependencies();
        self.policies.oidc =
            self.policies.authenticators.iter().flat_map(Authenticator::oidc_policies).cloned().collect();
        self.policies.body_inspector =
            self.policies.authenticators.iter().find_map(Authenticator::body_inspector);
        self.policies.keeps_trailers = self.kinds.iter().all(
            |(_, kind)| matches!(kind, PolicyKind::ExtProc(processor) if processor.request_body != BodyMode::None),
        );
        if !self.policies.processors.is_empty()
            || self.policies.authenticators.iter().any(Authenticator::has_extension)
        {
            self.policies.before_auth.push(Box::new(|request, _| {
                envoy_headers::sanitize(&mut request.parts.headers, request.client);
                Ok(None)
            }));
        }
        let protections = self.kinds.iter().filter(|(_, kind)| kind.restricts_access());
        self.policies.protections = protections.map(|(name, _)| (*name).to_owned()).collect();
        self.policies.has_only_oidc =
            matches!(self.kinds, [(_, PolicyKind::Oidc(_))]) && !self.is_unavailable;
        if self.is_unavailable {
            // A policy cannot run on this node, so reject all requests, because it may be an authentication
            // policy. Only the redirect to HTTPS still runs first.
            self.policies.before_auth.truncate(usize::from(self.policies.is_https_only));
            self.policies.before_auth.push(Box::new(|_, _| Err(ProxyError::PartUnavailable)));
        }
        self.policies
    }
}

#[cfg(test)]
mod tests {
    use gogate_config::check;

    use super::*;

    fn document_with_budget(budget: &str) -> Document {
        let text = format!(
            "services: {{ s: {{}} }}
policies: {{ p: {{ rate_limit: {{ budget: b }} }}, q: {{ max_in_flight: 3 }} }}
budgets: {{ b: {budget} }}
routes:
  - {{ name: one, match: {{ path: /1 }}, service: s, policies: [p, q] }}
  - {{ name: two, match: {{ path: /2 }}, service: s, policies: [p, q] }}
  - {{ name: three, match: {{ path: /3 }}, service: s }}"
        );
        check::document(&text).unwrap_or_else(|problems| panic!("{problems:#?}"))
    }

    fn compile_policies(
        document: &Document,
        previous: &PolicyUsage,
    ) -> (Vec<Option<Arc<RoutePolicies>>>, PolicyUsage) {
        let (resources, services) = (PolicyResources::default(), NameMap::default());
        let mut compiler = Compiler::new(document, &resources, &services, previous);
        let routes: Vec<_> = document.routes.iter().map(|route| compiler.compile(route, &[])).collect();
        let usage = previous.successor(routes.iter().flatten().map(|policies| &*policies.dependencies));
        (routes, usage)
    }

    #[test]
    fn a_limiter_is_reused_until_its_budget_changes() {
        const RATE_LIMIT_BUDGET_YAML: &str = "{ rate: 1, per: 1h, scope: node }";
        let (first, memory) =
            compile_policies(&document_with_budget(RATE_LIMIT_BUDGET_YAML), &PolicyUsage::default());
        let counter = Arc::clone(&memory.in_flight["q"]);
        let (second, memory) = compile_policies(&document_with_budget(RATE_LIMIT_BUDGET_YAML), &memory);
        let (third, memory) =
            compile_policies(&document_with_budget("{ rate: 2, per: 1h, scope: node }"), &memory);
        let [first, second, third] =
            [&first, &second, &third].map(|routes| Arc::clone(routes[0].as_ref().unwrap()));
        let limiter = |policies: &RoutePolicies| Arc::clone(&policies.rate_limits[0].limiter);
        assert!(Arc::ptr_eq(&limiter(&first), &limiter(&second)));
        assert!(!Arc::ptr_eq(&limiter(&second), &limiter(&third)));
        assert!(Arc::ptr_eq(&counter, &memory.in_flight["q"]), "requests in flight stay counted");
        assert_eq!(
            Arc::strong_count(&counter),
            1 + 3 * 3,
            "the test and the usage, the step and the dependencies of three tables share the counter"
        );
    }

    #[test]
    fn routes_with_the_same_policies_share_them() {
        let document = document_with_budget("{ rate: 1, per: 1h, key: global, scope: node }");
        let (routes, _) = compile_policies(&document, &PolicyUsage::default());
        assert!(Arc::ptr_eq(routes[0].as_ref().unwrap(), routes[1].as_ref().unwrap()));
        assert!(routes[2].is_none());
    }

    #[test]
    fn a_budget_keyed_by_route_has_one_limiter_per_route() {
        let document = document_with_budget("{ rate: 1, per: 1h, key: route, scope: node }");
        let (routes, _) = compile_policies(&document, &PolicyUsage::default());
        let limiter = |place: usize| Arc::clone(&routes[place].as_ref().unwrap().rate_limits[0].limiter);
        assert!(!Arc::ptr_eq(&limiter(0), &limiter(1)));
    }
}
