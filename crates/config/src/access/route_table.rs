//! The routes of one listener, with their precedence and their protections.

use std::{
    cell::OnceCell,
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap},
};

use super::{
    files::serves_files,
    protection::{Protection, refusal_of},
};
use crate::{
    RegexOrder,
    document::{Document, HostPattern, Match, PathPattern, Route},
};

/// The router gives a request to the matching route with the highest rank. A property test compares both orders.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    priority: u32,
    host: (u8, usize),
    path_rank: u32,
    path: (u8, usize),
    conditions: [usize; 5],
    position: Reverse<usize>,
}

pub(super) struct RankedRoute<'a> {
    pub(super) route: &'a Route,
    pub(super) rank: Rank,
    /// The index into [`RouteTable::protections`].
    pub(super) protection: usize,
}

/// Values by the labels of a host from right to left, or by the segments of a path.
type Tree<'a, T> = BTreeMap<Vec<&'a str>, T>;

pub(super) struct RouteTable<'a> {
    pub(super) document: &'a Document,
    pub(super) routes: Vec<RankedRoute<'a>>,
    /// The distinct protections, which many routes share.
    pub(super) protections: Vec<Protection<'a>>,
    by_name: HashMap<&'a str, usize>,
    /// It is built on demand, because most changes leave all conditions as they are.
    by_host_and_path: OnceCell<Tree<'a, Tree<'a, Vec<usize>>>>,
}

fn host_key(matches: &Match) -> Vec<&str> {
    match &matches.host {
        HostPattern::Any => Vec::new(),
        HostPattern::Exact(name) | HostPattern::Wildcard(name) => name.rsplit('.').collect(),
    }
}

fn path_key(matches: &Match) -> Vec<&str> {
    match &matches.path {
        PathPattern::Any | PathPattern::Regex(_) => Vec::new(),
        PathPattern::Exact(path) | PathPattern::Prefix(path) => {
            path.split('/').filter(|own| !own.is_empty()).collect()
        }
    }
}

/// Returns the values of `key` and of its ancestors, and optionally those of its descendants.
fn related<'t, 'a, T>(tree: &'t Tree<'a, T>, key: &[&'a str], with_descendants: bool) -> Vec<&'t T> {
    let ancestors = (0..key.len()).filter_map(|length| tree.get(&key[..length]));
    let rest = tree
        .range(key.to_vec()..)
        .take_while(|(own, _)| *own == key || (with_descendants && own.starts_with(key)));
    ancestors.chain(rest.map(|(_, value)| value)).collect()
}

impl RankedRoute<'_> {
    /// A maintenance page hides an opening only until the page is removed, which no comparison would report.
    pub(super) fn is_maintenance_page(&self) -> bool {
        self.route.action.status().is_some_and(|status| status >= 500) && self.route.policies.is_empty()
    }
}

impl Rank {
    /// `first_use` is the position at which a regular expression is tried.
    fn new(matches: &Match, position: usize, first_use: usize) -> Self {
        let host = match &matches.host {
            HostPattern::Any => (0, 0),
            HostPattern::Wildcard(suffix) => (1 + u8::from(matches.one_level), suffix.len()),
            HostPattern::Exact(_) => (3, 0),
        };
        let path = match &matches.path {
            PathPattern::Any => (0, 0),
            PathPattern::Regex(_) => (1, usize::MAX - first_use),
            PathPattern::Prefix(prefix) => (2, prefix.len()),
            PathPattern::Exact(_) => (3, 0),
        };
        Self {
            priority: matches.priority,
            host,
            path_rank: matches.effective_path_rank(),
            path,
            conditions: matches.specificity(),
            position: Reverse(position),
        }
    }
}

impl<'a> RouteTable<'a> {
    pub(super) fn new(document: &'a Document, listener: &str) -> Self {
        let (mut routes, mut protections) = (Vec::new(), Vec::new());
        let (mut regex_orders, mut distinct) = (HashMap::new(), HashMap::new());
        let inherited = &document.listeners[listener].policies;
        for (position, route) in document.routes.iter().filter(|route| route.is_on(listener)).enumerate() {
            let (matches, refusal) = (&route.matches, refusal_of(route));
            let order = regex_orders
                .entry((matches.hosts(), matches.priority > 0))
                .or_insert_with(RegexOrder::default);
            let first_use = order.push(matches, position);
            let protection =
                *distinct.entry((&route.policies, &route.without, refusal)).or_insert_with(|| {
                    protections.push(Protection::new(document, route.policies_with(inherited), refusal));
                    protections.len() - 1
                });
            routes.push(RankedRoute { route, rank: Rank::new(matches, position, first_use), protection });
        }
        let by_name = routes.iter().map(|own| own.route.name.as_str()).zip(0..).collect();
        Self { document, routes, protections, by_name, by_host_and_path: OnceCell::new() }
    }

    pub(super) fn get(&self, name: &str) -> Option<&RankedRoute<'a>> {
        self.by_name.get(name).map(|position| &self.routes[*position])
    }

    pub(super) fn protection_of(&self, route: &RankedRoute<'_>) -> &Protection<'a> {
        &self.protections[route.protection]
    }

    /// Returns whether another route could grant more access to the requests of `route`.
    pub(super) fn restricts(&self, route: &RankedRoute<'_>) -> bool {
        !self.protection_of(route).is_open() || serves_files(route.route)
    }

    /// Returns the routes that `other` lacks, or has with other conditions or in another order. A request can move between two routes
    /// only if one of them is among these.
    pub(super) fn moved_routes(&self, other: &Self) -> Vec<&RankedRoute<'a>> {
        let mut next_position = 0;
        let (stable, mut moved): (Vec<_>, Vec<_>) = self.routes.iter().partition(|own| {
            let same = other.get(&own.route.name).filter(|same| same.route.matches == own.route.matches);
            let position =
                same.map(|same| same.rank.position.0).filter(|position| *position >= next_position);
            next_position = position.unwrap_or(next_position);
            position.is_some()
        });
        // All routes with one regular expression have the precedence of the first of them.
        let regex = |own: &RankedRoute<'a>| {
            if let PathPattern::Regex(text) = &own.route.matches.path { Some(text) } else { None }
        };
        let moved_regexes: BTreeSet<_> = moved.iter().filter_map(|own| regex(own)).collect();
        moved.extend(
            stable.into_iter().filter(|own| regex(own).is_some_and(|text| moved_regexes.contains(text))),
        );
        moved
    }

    /// Returns at least the routes that share a request with `matches`.
    pub(super) fn near(&self, matches: &'a Match) -> Vec<&RankedRoute<'a>> {
        self.find(&host_key(matches), &path_key(matches), true)
    }

    /// Returns the routes whose host and path can include all requests that meet both conditions.
    pub(super) fn around(&self, both: [&'a Match; 2]) -> Vec<&RankedRoute<'a>> {
        let [host, path] = [both.map(host_key), both.map(path_key)]
            .map(|[one, other]| std::cmp::max_by_key(one, other, Vec::len));
        self.find(&host, &path, false)
    }

    fn find(&self, host: &[&'a str], path: &[&'a str], with_descendants: bool) -> Vec<&RankedRoute<'a>> {
        let tree = self.by_host_and_path.get_or_init(|| {
            let mut tree = Tree::<Tree<'_, Vec<usize>>>::new();
            for (position, own) in self.routes.iter().enumerate() {
                let matches = &own.route.matches;
                tree.entry(host_key(matches))
                    .or_default()
                    .entry(path_key(matches))
                    .or_default()
                    .push(position);
            }
            tree
        });
        let lists = related(tree, host, with_descendants)
            .into_iter()
            .flat_map(|paths| related(paths, path, with_descendants));
        lists.flatten().map(|position| &self.routes[*position]).collect()
    }
}
