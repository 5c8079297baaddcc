//! The policies that routes name, made ready for requests.
//!
//! Invariants: what a policy has counted outlives a document that does not change it; a route whose policy is missing on
//! this node refuses its requests. Neighbours: `table` calls, `auth` has what was read from files.

use std::{
    collections::HashMap,
    sync::{Arc, Weak, atomic::AtomicUsize},
};

use http::header;
use parking_lot::Mutex;

use crate::{
    config::document::{Budget, BudgetKey, BudgetScope, Document, Listener, PolicyKind, Route},
    proxy::{
        head::networks::Networks,
        limiter::{ClusterBudget, ClusterBudgets, Limiter},
        policy::{
            auth::Auths,
            forward_auth::ForwardAuth,
            guard::{Guard, Way},
            max_in_flight::MaxInFlight,
            rate_limit::RateLimit,
            rewrite::Rewrite,
            route_policies::RoutePolicies,
            step::RequestStep,
        },
        worker::error::ProxyError,
    },
};

/// A budget, and the route where each has its own.
type Own = (String, Option<String>);

/// What policies remember from one request to the next, for the whole node.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    limiters: HashMap<Own, Arc<Limiter>>,
    /// Those of tables that are compiled and not in force yet, too: one that is compiled again goes on with them.
    made: Arc<Mutex<HashMap<Own, Weak<Limiter>>>>,
    /// By policy and place in it.
    in_flight: HashMap<String, Arc<AtomicUsize>>,
    pub(crate) cluster_budgets: Arc<ClusterBudgets>,
}

/// Compiles the policies of a document's routes.
pub(crate) struct Compiler<'a> {
    pub(super) document: &'a Document,
    pub(super) auths: &'a Auths,
    /// The services' places in the table.
    services: &'a HashMap<Arc<str>, usize>,
    previous: &'a Memory,
    memory: Memory,
    /// Routes with the same list share what it compiles to.
    shared: HashMap<Vec<&'a str>, Arc<RoutePolicies>>,
}

// === impl Compiler ===

impl<'a> Compiler<'a> {
    /// Carries over from `previous` what the document did not change.
    pub(crate) fn new(
        document: &'a Document,
        auths: &'a Auths,
        services: &'a HashMap<Arc<str>, usize>,
        previous: &'a Memory,
    ) -> Self {
        let memory = Memory { made: Arc::clone(&previous.made), ..Memory::default() };
        Self { document, auths, services, previous, memory, shared: HashMap::new() }
    }

    /// What the next document's compiler carries over.
    pub(crate) fn into_memory(self) -> Memory {
        let memory = self.memory;
        let mut made = memory.made.lock();
        made.retain(|_, limiter| limiter.strong_count() > 0);
        drop(made);
        let shared =
            memory.limiters.iter().filter(|(_, limiter)| limiter.budget().scope == BudgetScope::Cluster);
        let shared =
            shared.map(|((budget, route), limiter)| ClusterBudget::new(budget, route.as_deref(), limiter));
        Memory { cluster_budgets: Arc::new(ClusterBudgets::new(shared.collect())), ..memory }
    }

    /// Compiles a route's policies with `add_steps`, unless an earlier route had the same list.
    pub(super) fn compile_with(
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
        let mut builder = RouteBuilder { compiler: self, route, kinds: &kinds, policies, is_unavailable };
        add_steps(&mut builder);
        let compiled = Arc::new(builder.finish());
        if !compiled.rate_limits.iter().any(|limit| limit.limiter.budget().key == BudgetKey::Route) {
            self.shared.insert(names, Arc::clone(&compiled));
        }
        Some(compiled)
    }

    /// None: one of its ways in cannot run on this node.
    fn guard(&self, policy: &str, kind: &PolicyKind) -> Option<Guard> {
        let policies = &self.document.policies;
        if matches!(kind, PolicyKind::AnyOf(members) if !members.iter().all(|name| policies.contains_key(name)))
        {
            return None;
        }
        let mut guard = Guard::default();
        for (name, kind) in kind.ways(policy, policies) {
            let way = match kind {
                PolicyKind::IpAllow(networks) => Way::Address(Networks::new(networks)),
                PolicyKind::ForwardAuth(asked) => {
                    let service = *self.services.get(asked.service.as_str())?;
                    Way::Service(Box::new(ForwardAuth::new(asked, service)))
                }
                _ => Way::Credential(self.auths.of(name, kind)?.clone()),
            };
            guard.add(kind, way);
        }
        Some(guard)
    }

    /// The budget that new connections of a listener spend; `key: route` has one for each listener, too.
    pub(crate) fn of_listener(&mut self, name: &str, listener: &Listener) -> Option<RateLimit> {
        let budget = listener.budget.as_ref()?;
        // The check has seen that it is there.
        let limiter = self.limiter(budget, self.document.budgets.get(budget)?, name);
        Some(RateLimit::new(budget, limiter))
    }

    /// One for the budget, or for the route's share of it: what is spent stays spent over a change of anything else.
    fn limiter(&mut self, name: &str, budget: &Budget, route: &str) -> Arc<Limiter> {
        let own = (budget.key == BudgetKey::Route).then(|| route.to_owned());
        let key = (name.to_owned(), own);
        if let Some(known) = self.memory.limiters.get(&key) {
            return Arc::clone(known);
        }
        let mut made = self.memory.made.lock();
        let before = self.previous.limiters.get(&key).cloned();
        let previous = before.clone().filter(|previous| previous.budget() == budget);
        let staged = || made.get(&key).and_then(Weak::upgrade).filter(|staged| staged.budget() == budget);
        let limiter = previous.or_else(staged).unwrap_or_else(|| {
            Arc::new(match budget.key {
                _ if budget.in_flight.is_some() => Limiter::at_a_time(budget.clone(), before.as_deref()),
                BudgetKey::Global | BudgetKey::Route => Limiter::single(budget.clone()),
                BudgetKey::ClientAddress | BudgetKey::Header(_) | BudgetKey::Claim(_) => {
                    Limiter::keyed(budget.clone())
                }
            })
        });
        made.insert(key.clone(), Arc::downgrade(&limiter));
        drop(made);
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
    /// Whether a policy cannot run on this node.
    is_unavailable: bool,
}

impl RouteBuilder<'_, '_> {
    pub(super) fn max_in_flight(&mut self, policy: &str, kind: &PolicyKind) {
        let compiler = &mut *self.compiler;
        let limit = match kind {
            PolicyKind::MaxInFlight(max) => {
                let previous = || compiler.previous.in_flight.get(policy).cloned().unwrap_or_default();
                let count = compiler.memory.in_flight.entry(policy.to_owned()).or_insert_with(previous);
                Some(MaxInFlight::Own(*max, Arc::clone(count)))
            }
            PolicyKind::InFlightOf(name) => {
                self.limiter(name).map(|limiter| MaxInFlight::Budget(name.as_str().into(), limiter))
            }
            _ => None,
        };
        self.policies.before_auth.extend(limit.map(MaxInFlight::step));
    }

    /// Adds a rate limit and returns its step. A small budget has no step, because the node that owns it decides.
    pub(super) fn rate_limit(&mut self, budget: &str) -> Option<RequestStep> {
        let limit = Arc::new(RateLimit::new(budget, self.limiter(budget)?));
        let index = self.policies.rate_limits.len();
        self.policies.rate_limits.push(Arc::clone(&limit));
        (!limit.limiter.budget().is_small()).then(|| limit.step(index))
    }

    pub(super) fn authenticate(&mut self, policy: &str, kind: &PolicyKind) {
        let ways = kind.ways(policy, &self.compiler.document.policies);
        let mut places = ways.flat_map(|(_, way)| way.credential_places());
        self.policies.reads_authorization |= places.any(|place| place.field() == Some(header::AUTHORIZATION));
        match self.compiler.guard(policy, kind) {
            Some(guard) => self.policies.guards.push(guard),
            None => self.is_unavailable = true,
        }
    }

    /// Adds the single step that applies all of the route's path policies, unless it exists already.
    pub(super) fn rewrite(&mut self) {
        if self.policies.rewrite.is_none() {
            let rewrite = Arc::new(Rewrite::new(self.kinds.iter().map(|(_, kind)| *kind)));
            self.policies.after_auth.push(Arc::clone(&rewrite).step());
            self.policies.rewrite = Some(rewrite);
        }
    }

    fn limiter(&mut self, name: &str) -> Option<Arc<Limiter>> {
        let budget = self.compiler.document.budgets.get(name)?;
        Some(self.compiler.limiter(name, budget, &self.route.name))
    }

    fn finish(mut self) -> RoutePolicies {
        if self.is_unavailable {
            // Fail closed, because the missing policy may be authentication. Only the redirect to HTTPS still runs first.
            self.policies.before_auth.truncate(usize::from(self.policies.is_https_only));
            self.policies.before_auth.push(Box::new(|_, _| Err(ProxyError::PartUnavailable)));
        }
        self.policies
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::check;

    fn document(budget: &str) -> Document {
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

    fn compiled(document: &Document, previous: &Memory) -> (Vec<Option<Arc<RoutePolicies>>>, Memory) {
        let (auths, services) = (Auths::default(), HashMap::new());
        let mut compiler = Compiler::new(document, &auths, &services, previous);
        let routes = document.routes.iter().map(|route| compiler.compile(route, &[])).collect();
        (routes, compiler.into_memory())
    }

    #[test]
    fn what_is_spent_stays_spent_until_its_budget_changes() {
        const BUDGET: &str = "{ rate: 1, per: 1h, scope: node }";
        let (first, memory) = compiled(&document(BUDGET), &Memory::default());
        let counter = Arc::clone(&memory.in_flight["q"]);
        let (second, memory) = compiled(&document(BUDGET), &memory);
        let (third, memory) = compiled(&document("{ rate: 2, per: 1h, scope: node }"), &memory);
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
    fn routes_share_what_they_have_in_common() {
        let document = document("{ rate: 1, per: 1h, key: global, scope: node }");
        let (routes, _) = compiled(&document, &Memory::default());
        assert!(Arc::ptr_eq(routes[0].as_ref().unwrap(), routes[1].as_ref().unwrap()));
        assert!(routes[2].is_none());
    }

    #[test]
    fn each_route_may_have_a_budget_of_its_own() {
        let document = document("{ rate: 1, per: 1h, key: route, scope: node }");
        let (routes, _) = compiled(&document, &Memory::default());
        let limiter = |place: usize| Arc::clone(&routes[place].as_ref().unwrap().rate_limits[0].limiter);
        assert!(!Arc::ptr_eq(&limiter(0), &limiter(1)));
    }
}
