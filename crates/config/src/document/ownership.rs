//! `part` and `shared`: whose an entry is, and who may use it.
//!
//! Invariant: a host and a path are one part's on each listener. Neighbour: `named_parts` reads both keys from the tree;
//! what runs does not depend on them.

use std::collections::HashMap;

use serde_json::json;

use super::{
    super::{
        address::HostPattern,
        field::Field,
        kind::{By, by, name_schema},
    },
    hidden::Route,
    route_match::PathPattern,
};

/// The part of entries that name none.
pub const DEFAULT_PART: &str = "default";

pub(super) const PART: By<()> = by(|field| field.name().map(drop), name_schema);
pub(super) const SHARED: By<()> = by(|field| field.boolean().map(drop), || json!({ "type": "boolean" }));

fn part_of<'a>(field: &Field<'a>) -> &'a str {
    let part = field.exactly("part").filter(|part| !part.is_null());
    part.and_then(|part| part.scalar()).unwrap_or(DEFAULT_PART)
}

/// Reports routes with the host and path of another part's route; whether there are none.
pub(super) fn report(routes: &[Route<'_>]) -> bool {
    let everything = PathPattern::Prefix("/".into());
    // For a host and a path, the first route of each part on each list of listeners.
    let mut taken: HashMap<(&HostPattern, &PathPattern), Vec<(&str, &Route<'_>)>> = HashMap::new();
    let mut is_good = true;
    if routes.iter().all(|route| part_of(route.field) == DEFAULT_PART) {
        return true;
    }
    for route in routes {
        let part = part_of(route.field);
        let path = if route.matches.path == PathPattern::Any { &everything } else { &route.matches.path };
        let others = taken.entry((&route.matches.host, path)).or_default();
        let meets = |other: &Route<'_>| {
            let is_common = route.listeners.iter().any(|name| other.listeners.contains(name));
            is_common || route.listeners.is_empty() || other.listeners.is_empty()
        };
        if let Some((_, other)) = others.iter().find(|(owner, other)| *owner != part && meets(other)) {
            // Where one part is replaced, only its own entries have lines.
            let (new, old) = if route.field.node.place.line == 0 { (*other, route) } else { (route, *other) };
            let problem =
                format!("route `{}` of the part `{}` has this host and path", old.name, part_of(old.field));
            new.field.problem(problem, Some("match another host or path".into()));
            is_good = false;
        } else if !others.iter().any(|(owner, other)| *owner == part && other.listeners == route.listeners) {
            others.push((part, route));
        }
    }
    is_good
}
