//! Builds the index of one host, and replaces that host in the index of a listener.

use std::sync::Arc;

use gogate_config::{
    RegexOrder,
    document::{HostPattern, Match, PathPattern},
    path_regex::BuildError,
};

use super::{CandidateRoute, Conditions, PathIndex, RouteIndex};
use crate::shared::NameMap;

/// The routes of one host pattern. Listeners that have the same routes for a host share them.
#[derive(Debug)]
pub(crate) struct HostIndex {
    ordinary: HostPaths,
    prioritized: HostPaths,
}

#[derive(Debug)]
struct HostPaths {
    /// The routes without `one_level`.
    any_level: Option<Arc<PathIndex>>,
    one_level: Option<Arc<PathIndex>>,
}

/// Returns `None` if there are no routes.
fn index_paths<'a>(
    routes: impl Iterator<Item = &'a (usize, &'a Match)> + Clone,
) -> Result<Option<Arc<PathIndex>>, BuildError> {
    let has_path_ranks = routes.clone().any(|(_, matches)| matches.path_rank > 0);
    let mut index: Option<PathIndex> = None;
    let mut regex_order = RegexOrder::default();
    for (position, (route, matches)) in routes.enumerate() {
        let paths = index.get_or_insert_with(|| PathIndex { has_path_ranks, ..PathIndex::default() });
        let candidates = match &matches.path {
            PathPattern::Any => &mut paths.rest,
            PathPattern::Exact(path) => paths.tree.exact_path_candidates(path),
            PathPattern::Prefix(prefix) => paths.tree.prefix_candidates(prefix),
            PathPattern::Regex(text) => paths.expressions.get_or_insert_default().regex_candidates(text),
        };
        let precedence = if has_path_ranks {
            ranked_precedence(matches, regex_order.push(matches, position))
        } else {
            matches.priority.into()
        };
        candidates
            .list
            .push(CandidateRoute { route: *route, conditions: Conditions::compile(matches, precedence)? });
    }
    index.as_mut().map_or(Ok(()), PathIndex::finish_building)?;
    Ok(index.map(Arc::new))
}

/// Orders the routes of a host by the rank of their paths, and equally ranked regular expressions by their `position`.
fn ranked_precedence(matches: &Match, position: usize) -> u64 {
    let among_equals = match matches.path {
        PathPattern::Exact(_) | PathPattern::Prefix(_) => u32::MAX,
        PathPattern::Regex(_) => (u32::MAX - 1).saturating_sub(u32::try_from(position).unwrap_or(u32::MAX)),
        PathPattern::Any => 0,
    };
    (u64::from(matches.effective_path_rank()) + 1) << u32::BITS | u64::from(among_equals)
}

fn set_paths(hosts: &mut NameMap<Arc<PathIndex>>, host: &str, paths: Option<&Arc<PathIndex>>) {
    match paths {
        Some(paths) => hosts.insert(host.into(), Arc::clone(paths)),
        None => drop(hosts.remove(host)),
    }
}

impl HostIndex {
    /// Indexes routes with the same host, which are given with their numbers. Routes that have the same path, or that
    /// have a regular expression, must be in the order of the document.
    pub(crate) fn new(routes: &[(usize, &Match)]) -> Result<Self, BuildError> {
        let is_one_level =
            |matches: &Match| matches.one_level && matches!(matches.host, HostPattern::Wildcard(_));
        let paths = |has_priority: bool| {
            let routes = routes.iter().filter(move |(_, matches)| (matches.priority > 0) == has_priority);
            Ok::<_, BuildError>(HostPaths {
                any_level: index_paths(routes.clone().filter(|(_, matches)| !is_one_level(matches)))?,
                one_level: index_paths(routes.filter(|(_, matches)| is_one_level(matches)))?,
            })
        };
        Ok(Self { ordinary: paths(false)?, prioritized: paths(true)? })
    }
}

impl RouteIndex {
    /// Replaces all routes of `host`.
    pub(crate) fn set_host(&mut self, host: &HostPattern, HostIndex { ordinary, prioritized }: &HostIndex) {
        self.set_host_paths(host, ordinary);
        if self.prioritized.is_some() || prioritized.any_level.is_some() || prioritized.one_level.is_some() {
            self.prioritized.get_or_insert_default().set_host_paths(host, prioritized);
            self.prioritized.take_if(|index| index.is_empty());
        }
    }

    fn set_host_paths(&mut self, host: &HostPattern, HostPaths { any_level, one_level }: &HostPaths) {
        match host {
            HostPattern::Any => self.any_host.clone_from(any_level),
            HostPattern::Exact(host) => set_paths(&mut self.exact_hosts, host, any_level.as_ref()),
            HostPattern::Wildcard(suffix) => {
                set_paths(&mut self.wildcard_hosts, suffix, any_level.as_ref());
                set_paths(&mut self.one_level_hosts, suffix, one_level.as_ref());
            }
        }
    }

    fn is_empty(&self) -> bool {
        let hosts = [&self.exact_hosts, &self.wildcard_hosts, &self.one_level_hosts];
        self.any_host.is_none() && hosts.into_iter().all(NameMap::is_empty)
    }
}
