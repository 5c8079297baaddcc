//! Compiles each route's policies into request and response handlers, called steps.
//!
//! Unchanged rate limiters and concurrency counters keep their state across configuration reloads. A route
//! rejects all requests if one of its policies cannot run on this node.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Weak, atomic::AtomicUsize},
};

use gogate_config::document::{Budget, BudgetKey, BudgetScope, Cache, Document, Listener, PolicyKind, Route};
use gogate_http::{head::networks::Networks, worker::error::ProxyError};
use http::header;
use parking_lot::Mutex;

use crate::{
    cache::query::QueryFilter,
    limiter::{ClusterBudget, ClusterBudgets, Limiter},
    policy::{
        authenticator::{AuthMethod, Authenticator},
        cache::CachePolicy,
        forward_auth::ForwardAuth,
        max_in_flight::MaxInFlight,
        plan::Plans,
        rate_limit::RateLimit,
        resources::PolicyResources,
        rewrite::Rewrite,
        route_policies::RoutePolicies,
        step::RequestStep,
    },
};

/// Identifies a rate limiter by the name of its rate limit budget and, for a per-route limit, the name of the
/// route.
type LimiterKey = (String, Option<String>);

/// The node-wide limiters and counters, which are passed from one routing table to the next.
#[derive(Debug, Default)]
pub(crate) struct PolicyCounters {
    limiters: HashMap<LimiterKey, Arc<Limiter>>,
    /// All rate limiters still in use, including those of routing tables that are not active yet, so that
    /// recompiling reuses them.
    live_limiters: Arc<Mutex<HashMap<LimiterKey, Weak<Limiter>>>>,
    /// The `max_in_flight` counters, by policy name.
    in_flight: HashMap<String, Arc<AtomicUsize>>,
    pub(crate) cluster_budgets: Arc<ClusterBudgets>,
}

/// Compiles the policies of a document's routes.
pub(crate) struct Compiler<'a> {
    pub(super) document: &'a Document,
    pub(super) resources: &'a PolicyResources,
    /// The index of each service in the table's upstreams.
    pub(super) services: &'a HashMap<Arc<str>, usize>,
    previous: &'a PolicyCounters,
    memory: PolicyCounters,
    /// A cache of compiled policies, keyed by the list of policy names, so that routes with the same list
    /// share them.
    shared: HashMap<Vec<&'a str>, Arc<RoutePolicies>>,
    /// The compiled plans, once a route accepts consumers.
    plans: Option<Arc<Plans>>,
    /// The distinct query filters of the routes with `cache`.
    pub(crate) cache_query_filters: BTreeSet<QueryFilter>,
}

impl<'a> Compiler<'a> {
    pub(crate) fn new(
        document: &'a Document,
        resources: &'a PolicyResources,
        services: &'a HashMap<Arc<str>, usize>,
        previous: &'a PolicyCounters,
    ) -> Self {
        let memory = PolicyCounters {
            live_limiters: Arc::clone(&previous.live_limiters),
            ..PolicyCounters::default()
        };
        Self {
            document,
            resources,
            services,
            previous,
            memory,
            shared: HashMap::new(),
            plans: None,
            cache_query_filters: BTreeSet::new(),
        }
    }

    /// Returns the limiters and counters to pass to the compiler of the next document.
    pub(crate) fn into_counters(self) -> PolicyCounters {
        let memory = self.memory;
        let mut live_limiters = memory.live_limiters.lock();
        live_limiters.retain(|_, limiter| limiter.strong_count() > 0);
        drop(live_limiters);
        let shared =
            memory.limiters.iter().filter(|(_, limiter)| limiter.budget().scope == BudgetScope::Cluster);
        let shared =
            shared.map(|((budget, route), limiter)| ClusterBudget::new(budget, route.as_deref(), limiter));
        PolicyCounters { cluster_budgets: Arc::new(ClusterBudgets::new(shared.collect())), ..memory }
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
    fn build_authenticator(&self, policy: &str, kind: &PolicyKind) -> Option<Authenticator> {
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
                    let service = *self.services.get(settings.service.as_str())?;
                    AuthMethod::Service(Box::new(ForwardAuth::new(settings, service)))
                }
                _ => AuthMethod::Credential(self.resources.credential_verifier_for(name, kind)?.clone()),
            };
            authenticator.add(kind, method);
        }
        Some(authenticator)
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
        let key = (name.to_owned(), own);
        if let Some(existing) = self.memory.limiters.get(&key) {
            return Arc::clone(existing);
        }
        let mut live_limiters = self.memory.live_limiters.lock();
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
        self.memory.limiters.insert(key, Arc::clone(&limiter));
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
                let count = compiler.memory.in_flight.entry(policy.to_owned()).or_insert_with(previous);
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
        let plans = compiler.plans.take().unwrap_or_else(|| {
            Arc::new(Plans::new(&document.plans, |name, budget| {
                compiler.get_or_create_limiter(name, budget, "")
            }))
        });
        self.policies.after_auth.push(Arc::clone(&plans).request_step());
        self.policies.on_response.push(Arc::clone(&plans).response_step());
        (compiler.plans, self.has_plan_steps) = (Some(plans), true);
    }

    pub(super) fn add_cache(&mut self, settings: &Cache) {
        let policy = CachePolicy::new(settings, self.kinds, self.compiler.document);
        self.compiler.cache_query_filters.insert(policy.query.clone());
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
        Some(self.compiler.get_or_create_limiter(name, budget, &self.route.name))
    }

    fn finish(mut self) -> RoutePolicies {
        self.policies.oidc =
            self.policies.authenticators.iter().flat_map(Authenticator::oidc_policies).cloned().collect();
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
        previous: &PolicyCounters,
    ) -> (Vec<Option<Arc<RoutePolicies>>>, PolicyCounters) {
        let (resources, services) = (PolicyResources::default(), HashMap::new());
        let mut compiler = Compiler::new(document, &resources, &services, previous);
        let routes = document.routes.iter().map(|route| compiler.compile(route, &[])).collect();
        (routes, compiler.into_counters())
    }

    #[test]
    fn a_limiter_is_reused_until_its_budget_changes() {
        const RATE_LIMIT_BUDGET_YAML: &str = "{ rate: 1, per: 1h, scope: node }";
        let (first, memory) =
            compile_policies(&document_with_budget(RATE_LIMIT_BUDGET_YAML), &PolicyCounters::default());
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
            1 + 3 + 3,
            "the test, three memories and three steps share the counter"
        );
    }

    #[test]
    fn routes_with_the_same_policies_share_them() {
        let document = document_with_budget("{ rate: 1, per: 1h, key: global, scope: node }");
        let (routes, _) = compile_policies(&document, &PolicyCounters::default());
        assert!(Arc::ptr_eq(routes[0].as_ref().unwrap(), routes[1].as_ref().unwrap()));
        assert!(routes[2].is_none());
    }

    #[test]
    fn a_budget_keyed_by_route_has_one_limiter_per_route() {
        let document = document_with_budget("{ rate: 1, per: 1h, key: route, scope: node }");
        let (routes, _) = compile_policies(&document, &PolicyCounters::default());
        let limiter = |place: usize| Arc::clone(&routes[place].as_ref().unwrap().rate_limits[0].limiter);
        assert!(!Arc::ptr_eq(&limiter(0), &limiter(1)));
    }
}
