//! Preserves the precedence of host names on a listener whose own host name is narrower than those of some routes.
//!
//! On the listener for `admin.example.com`, a route for `*.example.com` and a route for `admin.example.com` become gogate routes with
//! the same host. The Gateway API prescribes that the second route wins, whatever the paths and ages. The first route therefore yields
//! the requests that the second one matches.

use std::{
    cell::OnceCell,
    collections::{BTreeSet, HashMap},
};

use gogate_config::spec::MatchSpec;

use super::{
    denials::beginning_of,
    exclusions::{EXCLUSIONS_MAX, exclusion_of},
    hostnames::{covers, specificity},
    listeners::ResolvedListener,
    matches::specificity_of,
    precedence::PathRank,
    shared_hosts::valid_matches,
};
use crate::resources::{object::Object, routes::Route};

/// The routes for the host name of each listener, by the node's port and that name.
#[derive(Default)]
pub(super) struct NamedHosts<'a>(HashMap<(u16, &'a str), NamedHost<'a>>);

#[derive(Default)]
struct NamedHost<'a> {
    /// Each route with the specificity of the name by which it selects the host, by the route's revision.
    routes: HashMap<u64, (u64, &'a Object<Route>)>,
    specificity_max: u64,
    /// The matches of all routes, oldest route first.
    matches: OnceCell<Vec<NamedMatch>>,
}

struct NamedMatch {
    specificity: u64,
    conditions: MatchSpec,
    rank: PathRank,
}

/// The matches of the routes that name a host more specifically than one route does.
pub(super) struct Precedents<'s>(Vec<&'s NamedMatch>);

impl<'a> NamedHosts<'a> {
    /// Records a route with all working `listeners` that it has, each after the node's port.
    pub fn add(&mut self, route: &'a Object<Route>, listeners: &[(u16, &ResolvedListener<'a>)]) {
        for &(node_port, listener) in listeners.iter().filter(|(_, own)| !own.spec.hostname.is_empty()) {
            let host = listener.spec.hostname.as_str();
            let selects_host = |name: &&String| covers(name, host);
            let own = if route.spec.hostnames.is_empty() {
                // A route without host names has those of its listeners, so a narrower listener must not raise its precedence.
                let on_port = listeners.iter().filter(|(port, _)| *port == node_port);
                on_port
                    .map(|(_, other)| &other.spec.hostname)
                    .filter(selects_host)
                    .map(|name| specificity(name))
                    .min()
            } else {
                route.spec.hostnames.iter().filter(selects_host).map(|name| specificity(name)).max()
            };
            if let Some(own) = own {
                let named = self.0.entry((node_port, host)).or_default();
                named.routes.insert(route.revision, (own, route));
                named.specificity_max = named.specificity_max.max(own);
            }
        }
    }

    /// Returns the inputs that other routes add to the translation of each route that yields to them, by the revision of that route.
    pub fn inputs(&self) -> HashMap<u64, BTreeSet<(usize, u64)>> {
        let mut inputs = HashMap::<_, BTreeSet<_>>::new();
        for named in self.0.values() {
            // A new or changed route has the highest revision so far, and a removal changes the number of routes.
            let state = (named.routes.len(), named.routes.keys().copied().max().unwrap_or_default());
            for (revision, _) in named.routes.iter().filter(|(_, (own, _))| *own < named.specificity_max) {
                inputs.entry(*revision).or_default().insert(state);
            }
        }
        inputs
    }

    /// Returns `None` unless another route names `host` more specifically than `route` does.
    pub fn precedents_of<'s>(
        &'s self,
        route: &Object<Route>,
        node_port: u16,
        host: &'a str,
    ) -> Option<Precedents<'s>> {
        let named = self.0.get(&(node_port, host))?;
        let (own, _) = named.routes.get(&route.revision).filter(|(own, _)| *own < named.specificity_max)?;
        let matches = named.matches.get_or_init(|| named.find_matches());
        Some(Precedents(matches.iter().filter(|other| other.specificity > *own).collect()))
    }
}

impl NamedHost<'_> {
    fn find_matches(&self) -> Vec<NamedMatch> {
        let mut routes = Vec::from_iter(self.routes.values());
        routes.sort_by_key(|(_, route)| route.seniority());
        let matches = routes.into_iter().flat_map(|&(specificity, route)| {
            valid_matches(route).map(move |(_, conditions, rank)| NamedMatch {
                specificity,
                conditions,
                rank,
            })
        });
        matches.collect()
    }
}

impl Precedents<'_> {
    /// Returns the part of a match that the precedents leave, or `None` if they receive all of its requests. `is_refused` returns
    /// whether the gateway has refused a match.
    pub fn remainder(
        &self,
        (conditions, rank): (&MatchSpec, PathRank),
        is_refused: impl Fn(&MatchSpec) -> bool,
    ) -> Result<Option<MatchSpec>, String> {
        let (beginning, mut remainder) = (beginning_of(conditions), conditions.clone());
        for other in &self.0 {
            let theirs = beginning_of(&other.conditions);
            if !(beginning.starts_with(&theirs) || theirs.starts_with(&beginning))
                || is_refused(&other.conditions)
            {
                continue;
            }
            if other.covers(conditions, &beginning) {
                return Ok(None);
            }
            remainder
                .not
                .extend((rank.value() >= other.rank.value()).then(|| exclusion_of(&other.conditions)));
        }
        if remainder.not.len() > EXCLUSIONS_MAX {
            return Err(format!(
                "the match overlaps with more than {EXCLUSIONS_MAX} matches of routes that name the listener's host; attach the route to the wider listener only"
            ));
        }
        Ok(Some(remainder))
    }
}

impl NamedMatch {
    /// Returns whether this match accepts all requests of `other`, whose paths have this `beginning`.
    fn covers(&self, other: &MatchSpec, beginning: &str) -> bool {
        let own = &self.conditions;
        let prefix = own.path_prefix.as_deref().unwrap_or_default();
        let is_below = |rest: &str| {
            prefix.is_empty() || rest.starts_with('/') || rest.is_empty() && other.path_regex.is_none()
        };
        own == other
            || own.path.is_none()
                && own.path_regex.is_none()
                && specificity_of(own) == [0; 3]
                && beginning.strip_prefix(prefix).is_some_and(is_below)
    }
}
