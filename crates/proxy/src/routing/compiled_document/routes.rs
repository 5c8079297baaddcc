//! Replaces routes in a compiled document, and rebuilds the indexes of their hosts.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use gogate_config::document::{Document, HostPattern};

use super::Routing;
use crate::{
    policy::{Compiler, Dependency, RoutePolicies},
    routing::{
        action::RouteCompiler, compile_error::CompileError, replay::SampledConditions, route_match::HostIndex,
    },
};

/// The effects of replacing routes, from which the settings that depend on all routes are updated.
#[derive(Default)]
pub(super) struct ReplacedRoutes {
    removed_indexes: HashSet<usize>,
    /// The indexes of the added routes by host, in order. A host that has only lost routes has an empty list.
    hosts: HashMap<HostPattern, Vec<usize>>,
    removed_policies: Vec<Arc<RoutePolicies>>,
    added_policies: Vec<Arc<RoutePolicies>>,
    has_conditions: bool,
}

impl ReplacedRoutes {
    pub(super) fn removed_dependencies(&self) -> impl Iterator<Item = &Dependency> {
        self.removed_policies.iter().flat_map(|policies| &policies.dependencies)
    }

    pub(super) fn added_dependencies(&self) -> impl Iterator<Item = &Dependency> + Clone {
        self.added_policies.iter().flat_map(|policies| &policies.dependencies)
    }
}

fn host_key(host: &HostPattern) -> Arc<str> {
    match host {
        HostPattern::Any => "".into(),
        HostPattern::Exact(name) => name.as_str().into(),
        HostPattern::Wildcard(suffix) => format!("*.{suffix}").into(),
    }
}

impl Routing {
    /// Removes the routes with the names `removed`, and adds the routes of `document`. A route that competes with an added
    /// route for requests must be added too, so that the order between them is known.
    pub(super) fn replace_routes(
        &mut self,
        document: &Document,
        removed: &BTreeSet<String>,
        previous: &Self,
    ) -> Result<ReplacedRoutes, CompileError> {
        let mut replaced = ReplacedRoutes::default();
        removed.iter().for_each(|name| self.remove_route(name, &mut replaced));
        self.canaries.retain(|canary| !removed.contains(&*canary.route));
        self.add_routes(document, previous, &mut replaced);
        for (host, added) in &replaced.hosts {
            self.index_host(host, &replaced.removed_indexes, added)?;
        }
        for routes in self.indexes.values_mut() {
            Arc::make_mut(routes).finish_changes(|index| &self.routes[index].matches.host);
        }
        if replaced.has_conditions {
            self.sampled_conditions =
                Arc::new(SampledConditions::new(self.routes.iter().map(|route| &route.matches)));
        }
        Ok(replaced)
    }

    fn remove_route(&mut self, name: &str, replaced: &mut ReplacedRoutes) {
        let Some(index) = self.route_indexes.remove(name) else { return };
        let Some(route) = self.routes.set(index, None) else { return };
        route.all_counted.iter().for_each(|index| drop(self.counted.set(*index, None)));
        for (_, routes) in self.indexes.iter_mut().filter(|(listener, _)| route.is_on(listener)) {
            replaced.removed_policies.extend(Arc::make_mut(routes).remove_route(index, &route));
        }
        replaced.removed_indexes.insert(index);
        replaced.hosts.entry(route.matches.host.clone()).or_default();
        replaced.has_conditions |= route.matches.has_conditions();
    }

    fn add_routes(&mut self, document: &Document, previous: &Self, replaced: &mut ReplacedRoutes) {
        let (services, counted) = (&self.services, &mut self.counted);
        let mut actions =
            RouteCompiler { services, policies: &document.policies, counted, allocated: Vec::new() };
        let mut policies = Compiler::new(document, &self.auths, services, &previous.policy_usage);
        for route in &document.routes {
            let before = previous.route_indexes.get(&route.name).map(|index| &*previous.routes[*index]);
            let compiled = Arc::new(actions.compile(route, before));
            self.canaries.extend(compiled.canary());
            let (name, index) = (Arc::clone(&compiled.name), self.routes.insert(compiled));
            self.route_indexes.insert(name, index);
            for (listener, routes) in self.indexes.iter_mut().filter(|(listener, _)| route.is_on(listener)) {
                let own = policies.compile(route, &document.listeners[&**listener].policies);
                replaced.added_policies.extend(own.clone());
                Arc::make_mut(routes).add_route(index, &self.routes[index], own);
            }
            replaced.hosts.entry(route.matches.host.clone()).or_default().push(index);
            replaced.has_conditions |= route.matches.has_conditions();
        }
    }

    /// Rebuilds the index of `host` on every listener, after the routes `removed` were replaced by the routes `added`.
    fn index_host(
        &mut self,
        host: &HostPattern,
        removed: &HashSet<usize>,
        added: &[usize],
    ) -> Result<(), CompileError> {
        let key = host_key(host);
        let old = self.routes_by_host.remove(&key).unwrap_or_default();
        let all: Arc<[usize]> =
            old.iter().filter(|index| !removed.contains(index)).chain(added).copied().collect();
        let mut built: Vec<(Vec<usize>, HostIndex)> = Vec::new();
        for (listener, routes) in &mut self.indexes {
            let own: Vec<usize> =
                all.iter().copied().filter(|index| self.routes[*index].is_on(listener)).collect();
            let position = built.iter().position(|(other, _)| *other == own).unwrap_or(built.len());
            if position == built.len() {
                let conditions: Vec<_> =
                    own.iter().map(|index| (*index, &self.routes[*index].matches)).collect();
                let index = HostIndex::new(&conditions)
                    .map_err(|error| CompileError::Expressions(error.to_string()))?;
                built.push((own, index));
            }
            Arc::make_mut(routes).index.set_host(host, &built[position].1);
        }
        if !all.is_empty() {
            self.routes_by_host.insert(key, all);
        }
        Ok(())
    }
}
