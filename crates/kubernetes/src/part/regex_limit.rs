//! Decides which regular expressions are left out when those of one host are too large together.
//!
//! The gateway counts the expressions of all listeners together, so the routes without a host share the limit even across Gateways.

use std::collections::{HashMap, HashSet};

use gogate_config::{
    path_regex::{self, Automaton},
    spec::RouteSpec,
};

use super::{
    output::{OwnedRoute, Part},
    served::ServedEntries,
};

/// A namespace with at most this many expressions for the host precedes all others, so that a large one cannot block its edits.
const FEW_EXPRESSIONS_MAX: usize = 32;

/// Returns whether a problem at this key path of the document may report the limit.
pub(crate) fn may_be_reported_at(part: &Part, path: &str) -> bool {
    part.route_at(path).is_some_and(|(route, key)| key.is_empty() && regex_of(route).is_some())
}

fn regex_of(route: &RouteSpec) -> Option<&str> {
    route.r#match.as_ref()?.path_regex.as_deref()
}

/// Returns all routes that do not fit. The gateway reports only the host's last route, and removing one route per attempt could take
/// hundreds of attempts. Namespaces with few expressions take precedence, then the expressions that are `served`, then older ones.
pub(super) fn excess_routes<'a>(
    part: &'a Part,
    refused: &RouteSpec,
    served: Option<&ServedEntries>,
) -> Vec<&'a RouteSpec> {
    let Some(own) = &refused.r#match else { return Vec::new() };
    let has_same_host = |route: &&OwnedRoute| {
        let conditions = route.spec.r#match.as_ref();
        conditions.is_some_and(|other| other.host == own.host && other.one_level == own.one_level)
    };
    let routes = part.routes.iter().map(|route| &**route).filter(has_same_host);
    let mut of_host: Vec<_> = routes.filter_map(|route| Some((route, regex_of(&route.spec)?))).collect();
    if of_host.last().is_none_or(|(last, _)| last.spec != *refused) {
        return Vec::new();
    }
    let is_new = |regex| !served.is_some_and(|served| served.has_expression(own.host.as_deref(), regex));
    let mut by_namespace = HashMap::<_, usize>::new();
    for (route, _) in &of_host {
        *by_namespace.entry(route.namespace()).or_default() += 1;
    }
    of_host.sort_by_cached_key(|&(route, regex)| {
        (by_namespace[&route.namespace()] > FEW_EXPRESSIONS_MAX, is_new(regex), &route.owner)
    });
    // Invalid expressions are reported separately, and take no space. Neither does a repeated expression.
    let mut seen = HashSet::new();
    let regexes = of_host.iter().map(|(_, regex)| *regex);
    let mut regexes: Vec<_> =
        regexes.filter(|regex| path_regex::check(regex).is_ok() && seen.insert(*regex)).collect();
    let fitting =
        Vec::from_iter(1..=regexes.len()).partition_point(|count| Automaton::of(&regexes[..*count]).is_ok());
    let excess: HashSet<_> = regexes.drain(fitting..).collect();
    of_host.into_iter().filter(|(_, regex)| excess.contains(regex)).map(|(route, _)| &route.spec).collect()
}
