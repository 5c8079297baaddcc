//! The policies that routes name, made ready for requests.
//!
//! Invariants: what a policy has counted outlives a document that does not change it; a route whose policy is missing on
//! this node refuses its requests. Neighbours: `table` calls, `auth` has what was read from files.

use std::{
    collections::HashMap,
    sync::{Arc, Weak, atomic::AtomicUsize},
};

use http::{HeaderValue, header};
use parking_lot::Mutex;
use regex::Regex;

use crate::{
    config::document::{Budget, BudgetKey, BudgetScope, Document, Listener, PolicyKind, Route},
    proxy::{
        head::networks::Networks,
        limiter::{ClusterBudget, ClusterBudgets, Limiter},
        policy::{
            auth::Auths,
            cors::Cors,
            forward_auth::ForwardAuth,
            guard::{Guard, Way},
            headers::Edit,
            max_in_flight::MaxInFlight,
            order,
            rate_limit::RateLimit,
            route_policies::RoutePolicies,
        },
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
    document: &'a Document,
    auths: &'a Auths,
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

    /// The policies of `route` on a listener that has `inherited`; none if it has none.
    pub(crate) fn compile(
        &mut self,
        route: &'a Route,
        inherited: &'a [String],
    ) -> Option<Arc<RoutePolicies>> {
        let names: Vec<&str> = route.policies_with(inherited).map(String::as_str).collect();
        if names.is_empty() {
            return None;
        }
        if let Some(same) = self.shared.get(&names) {
            return Some(Arc::clone(same));
        }
        let document = self.document;
        let mut compiled =
            RoutePolicies { error_pages: self.auths.pages_of(&names), ..RoutePolicies::default() };
        let mut kinds = Vec::new();
        for name in &names {
            match document.policies.get(*name) {
                Some(policy) => kinds.extend(policy.kinds.iter().map(|kind| (*name, kind))),
                None => compiled.is_unavailable = true,
            }
        }
        // Stable: where several policies do the same, the lists have the order.
        kinds.sort_by_key(|(_, kind)| order::place(document, kind));
        for (name, kind) in kinds {
            self.add(&mut compiled, route, name, kind);
        }
        let compiled = Arc::new(compiled);
        let own = |limit: &RateLimit| limit.limiter.budget().key == BudgetKey::Route;
        if !compiled.rate_limits.iter().any(own) {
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

    fn add(&mut self, compiled: &mut RoutePolicies, route: &Route, policy: &str, kind: &PolicyKind) {
        match kind {
            PolicyKind::RequestId(request_id) => compiled.request_id = Some(request_id.clone()),
            PolicyKind::IpAllow(networks) => compiled.ip_filter.allow(networks),
            PolicyKind::IpDeny(networks) => compiled.ip_filter.deny(networks),
            PolicyKind::Cors(cors) => compiled.cors = Some(Cors::new(cors)),
            PolicyKind::MaxInFlight(max) => {
                let now = self.memory.in_flight.entry(policy.to_owned()).or_insert_with(|| {
                    self.previous.in_flight.get(policy).map(Arc::clone).unwrap_or_default()
                });
                compiled.max_in_flight.push(MaxInFlight::Own(*max, Arc::clone(now)));
            }
            PolicyKind::InFlightOf(name) => {
                if let Some(budget) = self.document.budgets.get(name) {
                    let limiter = self.limiter(name, budget, &route.name);
                    compiled.max_in_flight.push(MaxInFlight::Budget(name.as_str().into(), limiter));
                }
            }
            PolicyKind::RateLimit(name) => {
                // The check has seen that it is there.
                if let Some(budget) = self.document.budgets.get(name) {
                    let limiter = self.limiter(name, budget, &route.name);
                    compiled.rate_limits.push(RateLimit::new(name, limiter));
                }
            }
            PolicyKind::AnyOf(_)
            | PolicyKind::Jwt(_)
            | PolicyKind::ApiKey(_)
            | PolicyKind::BasicAuth(_)
            | PolicyKind::ForwardAuth(_) => {
                let ways = kind.ways(policy, &self.document.policies);
                let mut places = ways.flat_map(|(_, way)| way.credential_places());
                compiled.reads_authorization |=
                    places.any(|place| place.field() == Some(header::AUTHORIZATION));
                match self.guard(policy, kind) {
                    Some(guard) => compiled.guards.push(guard),
                    None => compiled.is_unavailable = true,
                }
            }
            // `auths` have them.
            PolicyKind::ErrorPages(_) => {}
            PolicyKind::BodyLimit(bytes_max) => compiled.body_bytes_max = Some(*bytes_max),
            PolicyKind::Buffer(buffer) => compiled.buffered_max = Some(buffer.request),
            PolicyKind::ReplacePath(replace) => {
                // The check has compiled it as well.
                let regex = Regex::new(&replace.regex).ok();
                compiled.rewrite.replace = regex.map(|regex| (regex, replace.with.clone()));
            }
            PolicyKind::StripPrefix(prefix) => {
                compiled.rewrite.strip =
                    HeaderValue::from_str(prefix).ok().map(|told| (prefix.clone(), told));
            }
            PolicyKind::AddPrefix(prefix) => compiled.rewrite.add = Some(prefix.clone()),
            PolicyKind::RequestHeaders(edit) => compiled.request_headers.push(Edit::new(edit)),
            PolicyKind::ResponseHeaders(edit) => compiled.response_headers.push(Edit::new(edit)),
            PolicyKind::Compress(compress) => compiled.compress = Some(compress.clone()),
            PolicyKind::GrpcWeb => compiled.takes_grpc_web = true,
            PolicyKind::HttpsOnly => compiled.is_https_only = true,
        }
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
        let (second, memory) = compiled(&document(BUDGET), &memory);
        let (third, _) = compiled(&document("{ rate: 2, per: 1h, scope: node }"), &memory);
        let [first, second, third] =
            [&first, &second, &third].map(|routes| Arc::clone(routes[0].as_ref().unwrap()));
        let limiter = |policies: &RoutePolicies| Arc::clone(&policies.rate_limits[0].limiter);
        assert!(Arc::ptr_eq(&limiter(&first), &limiter(&second)));
        assert!(!Arc::ptr_eq(&limiter(&second), &limiter(&third)));
        let counter = |policies: &RoutePolicies| match &policies.max_in_flight[0] {
            MaxInFlight::Own(_, now) => Arc::clone(now),
            MaxInFlight::Budget(..) => panic!("it has no budget"),
        };
        assert!(Arc::ptr_eq(&counter(&first), &counter(&third)), "requests in flight stay counted");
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
