//! Collects the routes of a part, without two routes that match the same requests.

use std::{
    hash::{BuildHasher, RandomState},
    sync::{Arc, LazyLock},
};

use hashbrown::{HashTable, hash_table::Entry};

use super::{output::OwnedRoute, values::match_same_requests};

/// The keys are random, so that no tenant can choose routes whose hashes collide.
static MATCH_HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

pub(crate) enum RouteOutcome {
    Added,
    /// An earlier route has the same listeners and match, and receives the requests.
    Duplicate,
}

/// A route with the hash of its host and path. Adding a cached route to a list therefore does not read the route.
#[derive(Clone)]
pub(super) struct IndexedRoute {
    hash: u64,
    route: Arc<OwnedRoute>,
}

impl IndexedRoute {
    pub fn new(route: OwnedRoute) -> Self {
        let url =
            route.spec.r#match.as_ref().map(|own| [&own.host, &own.path, &own.path_prefix, &own.path_regex]);
        Self { hash: MATCH_HASHER.hash_one(url), route: Arc::new(route) }
    }
}

#[derive(Default)]
pub(super) struct RouteList {
    routes: Vec<IndexedRoute>,
    /// Indexes into `routes`.
    index: HashTable<usize>,
}

impl RouteList {
    pub fn with_capacity(routes: usize) -> Self {
        Self { routes: Vec::with_capacity(routes), index: HashTable::with_capacity(routes) }
    }

    pub fn push(&mut self, new: IndexedRoute) -> RouteOutcome {
        let routes = &mut self.routes;
        let is_same = |index: &usize| {
            let earlier = &routes[*index];
            earlier.hash == new.hash && match_same_requests(&earlier.route.spec, &new.route.spec)
        };
        let Entry::Vacant(entry) = self.index.entry(new.hash, is_same, |index| routes[*index].hash) else {
            return RouteOutcome::Duplicate;
        };
        entry.insert(routes.len());
        routes.push(new);
        RouteOutcome::Added
    }

    pub fn get(&self, index: usize) -> Option<&Arc<OwnedRoute>> {
        self.routes.get(index).map(|indexed| &indexed.route)
    }

    /// Replaces a route with one that has the same listeners and match.
    pub fn replace(&mut self, index: usize, route: OwnedRoute) {
        self.routes[index].route = Arc::new(route);
    }

    pub fn to_vec(&self) -> Vec<Arc<OwnedRoute>> {
        self.routes.iter().map(|indexed| Arc::clone(&indexed.route)).collect()
    }

    pub fn into_indexed(self) -> Box<[IndexedRoute]> {
        self.routes.into()
    }

    pub fn into_routes(self) -> Vec<Arc<OwnedRoute>> {
        self.routes.into_iter().map(|indexed| indexed.route).collect()
    }
}
