//! Distinguishes the objects that the gateway already serves from those that need new capacity.
//!
//! The comparison uses only the names in the active document, so that a restarted controller comes to the same result.

use std::collections::{HashMap, HashSet};

use super::output::Part;
use crate::resources::object::Owner;

/// A served object may double its routes, up to this number of further routes, before it competes with the new objects.
const MODEST_GROWTH_MAX: usize = 100;

/// The number of routes with each label in the active part, and the server names of its listeners.
#[derive(Default)]
pub(crate) struct ServedEntries {
    routes_by_label: HashMap<String, usize>,
    server_names: HashSet<String>,
}

/// Returns a generated name without its hash. The label of a route begins with the name of its object.
fn label_of(name: &str) -> &str {
    name.rsplit_once('.').map_or(name, |(label, _hash)| label)
}

impl ServedEntries {
    pub fn new<'a>(
        routes: impl Iterator<Item = &'a str>,
        server_names: impl Iterator<Item = &'a str>,
    ) -> Self {
        let mut routes_by_label = HashMap::<String, usize>::new();
        for labels in Vec::from_iter(routes.map(label_of)).chunk_by(|one, next| one == next) {
            *routes_by_label.entry(labels[0].to_owned()).or_default() += labels.len();
        }
        Self { routes_by_label, server_names: server_names.map(str::to_owned).collect() }
    }

    /// Returns the objects of `part` that are served now, and have grown at most modestly.
    pub fn served_objects<'a>(&self, part: &'a Part) -> HashSet<&'a Owner> {
        let mut routes = HashMap::<(&Owner, &str), usize>::new();
        for route in &part.routes {
            if let Some((owner, name)) = route.owner.as_deref().zip(route.spec.name.as_deref()) {
                *routes.entry((owner, label_of(name))).or_default() += 1;
            }
        }
        let routes = routes.into_iter().map(|((owner, label), count)| {
            (owner, count, self.routes_by_label.get(label).map_or(0, |active| count.min(*active)))
        });
        let streams = (part.stream_owners.iter())
            .map(|stream| (&*stream.owner, 1, usize::from(self.server_names.contains(&stream.server_name))));
        let mut totals = HashMap::<&Owner, (usize, usize)>::new();
        for (owner, count, served) in routes.chain(streams) {
            let (retained, added) = totals.entry(owner).or_default();
            *retained += served;
            *added += count - served;
        }
        totals.retain(|_, (retained, added)| *added <= MODEST_GROWTH_MAX.min(*retained));
        totals.into_keys().collect()
    }
}
