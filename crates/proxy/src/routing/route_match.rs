//! The index that finds the route for a request.
//!
//! Precedence is decided in this order (see docs/reference/routes.md):
//!
//! 1. The highest `priority`.
//! 2. Host: exact, then the longest wildcard (`one_level` wins a tie), then no host.
//! 3. Path: the highest [`Match::effective_path_rank`]. Then exact, the longest prefix, regular expressions in order, and no path.
//! 4. The other conditions, as ranked by [`Match::specificity`].
//! 5. The order in the document.
//!
//! If a route's method, headers or query do not match, the search continues, also with less specific hosts.
//!
//! The cost of a lookup depends on the length of the request and not on the number of routes. Hosts and path
//! segments are hashed, the expressions of a host form one automaton, and many routes on one path are hashed
//! by one of their conditions. The routes of one host and path are scanned only for CORS preflights, if they have
//! a priority, if their host has a `path_rank`, or if they differ only in expressions, cookies or exclusions. Keys come from
//! the operator and hashes are seeded, so clients cannot cause collisions.

mod host_index;

use std::{borrow::Cow, cmp::Reverse, hash::BuildHasher, sync::Arc};

use gogate_config::{
    document::{HostPattern, Match, Route, ValueRegex, Wanted},
    path_regex::{Automaton, BuildError},
};
use gogate_http::head::{
    cookie,
    query::{decode_to_bytes, decoded, parameters},
};
use hashbrown::{DefaultHashBuilder, HashMap, HashTable};
use http::{HeaderMap, HeaderName, Method};

pub(crate) use self::host_index::HostIndex;
use crate::shared::NameMap;

/// The routes of one listener, indexed by host and path.
#[derive(Debug, Clone, Default)]
pub(crate) struct RouteIndex {
    exact_hosts: NameMap<Arc<PathIndex>>,
    /// Wildcard hosts, keyed by the suffix after `*.`.
    wildcard_hosts: NameMap<Arc<PathIndex>>,
    /// Wildcard hosts with `one_level`, keyed by the suffix after `*.`.
    one_level_hosts: NameMap<Arc<PathIndex>>,
    any_host: Option<Arc<PathIndex>>,
    /// The routes with a `priority`. They have their own index, because all matches among them must be compared.
    prioritized: Option<Box<RouteIndex>>,
}

/// The parts of a request that routes match on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MatchRequest<'a> {
    /// The host without its port.
    pub(crate) host: &'a str,
    /// The normalized path.
    pub(crate) path: &'a str,
    pub(crate) query: Option<&'a str>,
    pub(crate) method: &'a Method,
    pub(crate) headers: &'a HeaderMap,
}

/// The headers that a CORS preflight lists by name, without values.
#[derive(Clone, Copy)]
pub(crate) struct PreflightHeaders<'a> {
    pub(crate) names: &'a [HeaderName],
    /// Selects, by route index, the routes whose header conditions are satisfied by a header's name alone. A
    /// CORS preflight carries no header values.
    pub(crate) may_take: &'a dyn Fn(usize) -> bool,
}

/// The result of a route lookup.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LookupResult {
    /// The number with which the matching route was indexed.
    Route(usize),
    /// Some routes match except for the method. Holds the methods that they allow.
    OtherMethods(Vec<Method>),
    Nothing,
}

/// A host's routes by path.
#[derive(Debug, Default)]
struct PathIndex {
    tree: PathTrie,
    /// `None` if no route of this host has a `path_regex`.
    expressions: Option<Box<PathRegexes>>,
    /// Routes without a path.
    rest: CandidateRoutes,
    /// Whether a route has a `path_rank`, so that all matching routes of the host must be compared.
    has_path_ranks: bool,
}

/// A trie of path segments for exact paths and prefixes. All edges share one hash table, so each segment
/// costs one lookup.
#[derive(Debug)]
struct PathTrie {
    edges: HashTable<TrieEdge>,
    hasher: DefaultHashBuilder,
    /// The nodes of the trie, with the root at index 0.
    nodes: Vec<TrieNode>,
}

#[derive(Debug)]
struct TrieEdge {
    from: usize,
    segment: Box<str>,
    to: usize,
}

#[derive(Debug, Default)]
struct TrieNode {
    parent: usize,
    exact: CandidateRoutes,
    prefix: CandidateRoutes,
}

/// The `path_regex` routes of one host.
#[derive(Debug, Default)]
struct PathRegexes {
    /// The distinct path regexes, in configuration order.
    texts: Vec<Box<str>>,
    positions: HashMap<Box<str>, usize>,
    /// For each regex in `texts`, the routes that use it.
    candidates: Vec<CandidateRoutes>,
    /// The combined matcher for all path regexes, or `None` while routes are still being added.
    automaton: Option<Arc<Automaton>>,
}

/// The routes that share a host and path, in order of precedence.
#[derive(Debug, Default)]
struct CandidateRoutes {
    list: Vec<CandidateRoute>,
    /// A hash index of the routes by header or query condition, built only for more than [`LINEAR_SCAN_MAX`]
    /// routes.
    by_condition: Option<Box<ConditionIndex>>,
}

#[derive(Debug)]
struct CandidateRoute {
    route: usize,
    /// `None` if the route has only a host and a path.
    conditions: Option<Box<Conditions>>,
}

#[derive(Debug)]
struct Conditions {
    /// An empty list allows every method.
    methods: Box<[Method]>,
    headers: Box<[(HeaderName, Wanted)]>,
    query: Box<[(Box<str>, Wanted)]>,
    specificity: [usize; 5],
    /// The number by which all matching routes are compared, or 0 if the first match wins. It is the route's priority, or follows
    /// from the rank of its path.
    precedence: u64,
    filters: Option<Box<Filters>>,
}

/// The conditions that few routes have, and that no index covers.
#[derive(Debug)]
struct Filters {
    host: Option<ValueRegex>,
    cookies: Vec<(String, Wanted)>,
    /// The items of `match.not`.
    excluded: RouteIndex,
}

/// Indexes candidate routes by one header or query condition each.
#[derive(Debug, Default)]
struct ConditionIndex {
    table: HashTable<Condition>,
    hasher: DefaultHashBuilder,
    /// The list indexes of the candidate routes that have no header or query conditions.
    rest: Vec<usize>,
}

#[derive(Debug)]
struct Condition {
    kind: ConditionKind,
    name: Box<str>,
    wanted: Wanted,
    /// The list indexes of the candidate routes that have this condition, in ascending order.
    positions: Vec<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum ConditionKind {
    Header,
    Query,
}

/// The state of one route lookup.
struct RouteSearch<'a> {
    request: &'a MatchRequest<'a>,
    other_methods: Vec<Method>,
    announced: Option<PreflightHeaders<'a>>,
    /// Whether a header condition was matched by name only, because a CORS preflight carries no header
    /// values.
    is_by_name: bool,
    /// The precedence and index of the best matching route so far, among the routes that are compared.
    highest: Option<(u64, usize)>,
}

/// Maximum number of routes on one path that are scanned linearly. Longer lists get a hash index.
const LINEAR_SCAN_MAX: usize = 8;
const ROOT_NODE_INDEX: usize = 0;

impl RouteIndex {
    /// Indexes the routes for which `serves` returns `true`.
    pub(crate) fn new(routes: &[Route], serves: impl Fn(&Route) -> bool) -> Result<RouteIndex, BuildError> {
        let served = routes.iter().enumerate().filter(|(_, route)| serves(route));
        Self::from_match_conditions(served.map(|(position, route)| (position, &route.matches)))
    }

    /// Builds an index from pairs of a route's position in the document and its match conditions.
    pub(crate) fn from_match_conditions<'a>(
        routes: impl IntoIterator<Item = (usize, &'a Match)>,
    ) -> Result<RouteIndex, BuildError> {
        let mut by_host: HashMap<&HostPattern, Vec<_>> = HashMap::new();
        routes.into_iter().for_each(|route| by_host.entry(&route.1.host).or_default().push(route));
        let mut index = RouteIndex::default();
        for (host, routes) in by_host {
            index.set_host(host, &HostIndex::new(&routes)?);
        }
        Ok(index)
    }

    pub(crate) fn find(&self, request: &MatchRequest<'_>) -> LookupResult {
        let mut search = RouteSearch {
            request,
            other_methods: Vec::new(),
            announced: None,
            is_by_name: false,
            highest: None,
        };
        match self.find_best(&mut search) {
            Some(route) => LookupResult::Route(route),
            None if search.other_methods.is_empty() => LookupResult::Nothing,
            None => {
                search.other_methods.sort_by(|a, b| a.as_str().cmp(b.as_str()));
                LookupResult::OtherMethods(search.other_methods)
            }
        }
    }

    /// Finds the route for a request when only the names of some headers are known. Also returns whether the
    /// match depends on such a header.
    pub(crate) fn find_by_header_names(
        &self,
        request: &MatchRequest<'_>,
        announced: PreflightHeaders<'_>,
    ) -> Option<(usize, bool)> {
        let announced = Some(announced).filter(|announced| !announced.names.is_empty());
        let mut search =
            RouteSearch { request, other_methods: Vec::new(), announced, is_by_name: false, highest: None };
        self.find_best(&mut search).map(|route| (route, search.is_by_name))
    }

    /// Returns whether any route has exactly this host, ignoring wildcards.
    pub(crate) fn has_host(&self, host: &str) -> bool {
        self.exact_hosts.get(&host.to_ascii_lowercase()).is_some()
            || self.prioritized.as_ref().is_some_and(|index| index.has_host(host))
    }

    #[inline]
    fn find_best(&self, search: &mut RouteSearch<'_>) -> Option<usize> {
        if let Some(prioritized) = &self.prioritized {
            prioritized.find_by_host(search);
            if let Some((_, route)) = search.highest {
                return Some(route);
            }
        }
        self.find_by_host(search)
    }

    fn find_by_host(&self, search: &mut RouteSearch<'_>) -> Option<usize> {
        let host = search.request.host;
        let host: Cow<'_, str> = if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
            host.to_ascii_lowercase().into()
        } else {
            host.into()
        };
        let host = &*host;
        if !self.exact_hosts.is_empty()
            && let Some(route) = self.exact_hosts.get(host).and_then(|paths| paths.find(search))
        {
            return Some(route);
        }
        if !self.one_level_hosts.is_empty()
            && let Some((_, parent)) = host.split_once('.')
            && let Some(route) = self.one_level_hosts.get(parent).and_then(|paths| paths.find(search))
        {
            return Some(route);
        }
        if !self.wildcard_hosts.is_empty() {
            let mut rest = host;
            while let Some((_, suffix)) = rest.split_once('.') {
                rest = suffix;
                if let Some(route) = self.wildcard_hosts.get(rest).and_then(|paths| paths.find(search)) {
                    return Some(route);
                }
            }
        }
        self.any_host.as_ref()?.find(search)
    }
}

impl PathIndex {
    fn finish_building(&mut self) -> Result<(), BuildError> {
        for node in &mut self.tree.nodes {
            node.exact.finish_building();
            node.prefix.finish_building();
        }
        self.rest.finish_building();
        self.expressions.as_deref_mut().map_or(Ok(()), PathRegexes::finish_building)
    }

    fn find(&self, search: &mut RouteSearch<'_>) -> Option<usize> {
        if let Some(route) = self.tree.find(search) {
            return Some(route);
        }
        if let Some(expressions) = &self.expressions
            && let Some(route) = expressions.find(search)
        {
            return Some(route);
        }
        let route = search.best_matching_route(&self.rest);
        if self.has_path_ranks { search.highest.map(|(_, route)| route) } else { route }
    }
}

impl Default for PathTrie {
    fn default() -> Self {
        let hasher = DefaultHashBuilder::default();
        Self { edges: HashTable::new(), hasher, nodes: vec![TrieNode::default()] }
    }
}

impl PathTrie {
    /// Returns the candidates for an exact path, inserting nodes as needed. A trailing slash adds an empty
    /// segment.
    fn exact_path_candidates(&mut self, path: &str) -> &mut CandidateRoutes {
        let segments = path.strip_prefix('/').unwrap_or(path).split('/');
        let node = segments.fold(ROOT_NODE_INDEX, |node, segment| self.get_or_insert_child(node, segment));
        &mut self.nodes[node].exact
    }

    /// Returns the candidates for a prefix, inserting nodes as needed. A trailing slash is ignored, as in the
    /// Gateway API.
    fn prefix_candidates(&mut self, prefix: &str) -> &mut CandidateRoutes {
        let segments = prefix.split('/').filter(|segment| !segment.is_empty());
        let node = segments.fold(ROOT_NODE_INDEX, |node, segment| self.get_or_insert_child(node, segment));
        &mut self.nodes[node].prefix
    }

    fn get_or_insert_child(&mut self, from: usize, segment: &str) -> usize {
        if let Some(to) = self.find_child(from, segment) {
            return to;
        }
        let to = self.nodes.len();
        self.nodes.push(TrieNode { parent: from, ..TrieNode::default() });
        let Self { edges, hasher, .. } = self;
        let edge = TrieEdge { from, segment: segment.into(), to };
        let hash = |edge: &TrieEdge| hasher.hash_one((edge.from, &*edge.segment));
        edges.insert_unique(hash(&edge), edge, hash);
        to
    }

    fn find_child(&self, from: usize, segment: &str) -> Option<usize> {
        let hash = self.hasher.hash_one((from, segment));
        let edge = self.edges.find(hash, |edge| edge.from == from && *edge.segment == *segment)?;
        Some(edge.to)
    }

    /// Finds a route by exact path, then by prefix from longest to shortest. The trie walk never goes deeper
    /// than the longest configured path.
    fn find(&self, search: &mut RouteSearch<'_>) -> Option<usize> {
        let mut node = ROOT_NODE_INDEX;
        if !self.edges.is_empty()
            && let Some(mut rest) = search.request.path.strip_prefix('/')
        {
            loop {
                let (segment, after) = match rest.split_once('/') {
                    Some((segment, after)) => (segment, Some(after)),
                    None => (rest, None),
                };
                let Some(next) = self.find_child(node, segment) else { break };
                node = next;
                let Some(after) = after else {
                    if let Some(route) = search.best_matching_route(&self.nodes[node].exact) {
                        return Some(route);
                    }
                    break;
                };
                rest = after;
            }
        }
        loop {
            if let Some(route) = search.best_matching_route(&self.nodes[node].prefix) {
                return Some(route);
            }
            if node == ROOT_NODE_INDEX {
                return None;
            }
            node = self.nodes[node].parent;
        }
    }
}

impl PathRegexes {
    /// Returns the list of routes for a path regex, creating it if needed. A repeated regex has the
    /// precedence of its first occurrence.
    fn regex_candidates(&mut self, text: &str) -> &mut CandidateRoutes {
        let Self { texts, positions, candidates, .. } = self;
        let position = *positions.entry(text.into()).or_insert_with(|| {
            texts.push(text.into());
            candidates.push(CandidateRoutes::default());
            texts.len() - 1
        });
        &mut candidates[position]
    }

    fn finish_building(&mut self) -> Result<(), BuildError> {
        self.candidates.iter_mut().for_each(CandidateRoutes::finish_building);
        self.automaton = Some(Automaton::of(&self.texts)?);
        Ok(())
    }

    fn find(&self, search: &mut RouteSearch<'_>) -> Option<usize> {
        let automaton = self.automaton.as_ref()?;
        let first = automaton.first(search.request.path)?;
        if let Some(route) = search.best_matching_route(&self.candidates[first]) {
            return Some(route);
        }
        if first + 1 == self.candidates.len() {
            return None;
        }
        let every = automaton.every(search.request.path);
        let mut after_first =
            every.iter().map(|position| position.as_usize()).filter(|position| *position > first);
        after_first.find_map(|position| search.best_matching_route(&self.candidates[position]))
    }
}

impl CandidateRoutes {
    fn finish_building(&mut self) {
        // The sort is stable, so that document order breaks ties.
        self.list.sort_by_key(|candidate| Reverse(candidate.specificity()));
        // The hash index visits routes out of order, which would break ties between equal precedences wrongly.
        let is_compared =
            |route: &CandidateRoute| route.conditions.as_ref().is_some_and(|own| own.precedence > 0);
        if self.list.len() > LINEAR_SCAN_MAX && !self.list.iter().any(is_compared) {
            self.by_condition = Some(Box::new(ConditionIndex::from_candidates(&self.list)));
        }
    }
}

impl CandidateRoute {
    /// Returns the specificity of the route's conditions. A higher rank takes precedence.
    fn specificity(&self) -> [usize; 5] {
        self.conditions.as_ref().map_or([0; 5], |conditions| conditions.specificity)
    }
}

impl Filters {
    fn compile(Match { host_regex, cookies, not, .. }: &Match) -> Result<Option<Box<Self>>, BuildError> {
        if host_regex.is_none() && cookies.is_empty() && not.is_empty() {
            return Ok(None);
        }
        let excluded = RouteIndex::from_match_conditions(not.iter().enumerate())?;
        Ok(Some(Box::new(Self { host: host_regex.clone(), cookies: cookies.clone(), excluded })))
    }

    #[inline(never)]
    fn accept(&self, request: &MatchRequest<'_>) -> bool {
        let has_cookie = |(name, wanted): &(String, Wanted)| {
            cookie::value(request.headers, name).is_some_and(|value| wanted.accepts(value))
        };
        self.host.as_ref().is_none_or(|regex| regex.is_match(request.host.as_bytes()))
            && self.cookies.iter().all(has_cookie)
            && !matches!(self.excluded.find(request), LookupResult::Route(_))
    }
}

impl Conditions {
    /// Compiles the conditions, if there are any. Validation has already rejected invalid methods and header
    /// names.
    fn compile(matches: &Match, precedence: u64) -> Result<Option<Box<Conditions>>, BuildError> {
        if !matches.has_conditions() && precedence == 0 {
            return Ok(None);
        }
        let methods = matches.methods.iter();
        let headers = matches.headers.iter();
        let query = matches.query.iter();
        Ok(Some(Box::new(Conditions {
            methods: methods.filter_map(|name| Method::from_bytes(name.as_bytes()).ok()).collect(),
            headers: headers
                .filter_map(|(name, wanted)| {
                    Some((HeaderName::from_bytes(name.as_bytes()).ok()?, wanted.clone()))
                })
                .collect(),
            query: query.map(|(name, wanted)| (name.as_str().into(), wanted.clone())).collect(),
            specificity: matches.specificity(),
            precedence,
            filters: Filters::compile(matches)?,
        })))
    }

    /// Returns the most selective condition, preferring a value match to a presence check.
    fn most_selective_condition(&self) -> Option<(ConditionKind, &str, &Wanted)> {
        let headers =
            self.headers.iter().map(|(name, wanted)| (ConditionKind::Header, name.as_str(), wanted));
        let query = self.query.iter().map(|(name, wanted)| (ConditionKind::Query, &**name, wanted));
        headers.chain(query).min_by_key(|(_, _, wanted)| required_value(wanted).is_none())
    }
}

impl ConditionIndex {
    fn from_candidates(candidates: &[CandidateRoute]) -> Self {
        let mut index = Self::default();
        for (position, candidate) in candidates.iter().enumerate() {
            let conditions = candidate.conditions.as_deref();
            match conditions.and_then(Conditions::most_selective_condition) {
                Some((kind, name, wanted)) => index.add(kind, name, wanted, position),
                None => index.rest.push(position),
            }
        }
        index
    }

    fn add(&mut self, kind: ConditionKind, name: &str, wanted: &Wanted, position: usize) {
        let Self { table, hasher, .. } = self;
        let hash = |kind: ConditionKind, name: &str, wanted: &Wanted| {
            hasher.hash_one((kind, name.as_bytes(), required_value(wanted)))
        };
        let entry = table.entry(
            hash(kind, name, wanted),
            |known| {
                known.kind == kind
                    && *known.name == *name
                    && required_value(&known.wanted) == required_value(wanted)
            },
            |known| hash(known.kind, &known.name, &known.wanted),
        );
        let new = || Condition { kind, name: name.into(), wanted: wanted.clone(), positions: Vec::new() };
        entry.or_insert_with(new).get_mut().positions.push(position);
    }

    /// Returns the indexes of the routes that require this header or query parameter: first those that
    /// require this value, then those that accept any value.
    fn candidate_positions<'a>(
        &'a self,
        kind: ConditionKind,
        name: &[u8],
        value: &[u8],
    ) -> impl Iterator<Item = &'a [usize]> {
        [Some(value), None].into_iter().filter_map(move |value| {
            let same = |known: &Condition| {
                known.kind == kind && known.name.as_bytes() == name && required_value(&known.wanted) == value
            };
            let found = self.table.find(self.hasher.hash_one((kind, name, value)), same)?;
            Some(&*found.positions)
        })
    }
}

fn required_value(wanted: &Wanted) -> Option<&[u8]> {
    match wanted {
        Wanted::Present | Wanted::Regex(_) => None,
        Wanted::Value(value) => Some(value.as_bytes()),
    }
}

impl RouteSearch<'_> {
    fn best_matching_route(&mut self, candidates: &CandidateRoutes) -> Option<usize> {
        if let Some(by_condition) = &candidates.by_condition
            && self.announced.is_none()
        {
            return self.best_indexed_route(&candidates.list, by_condition);
        }
        candidates.list.iter().find(|candidate| self.is_match(candidate)).map(|candidate| candidate.route)
    }

    /// Returns the best matching route, using the header and query index to avoid scanning all of `list`.
    fn best_indexed_route(&mut self, list: &[CandidateRoute], index: &ConditionIndex) -> Option<usize> {
        let request = self.request;
        let mut best = list.len();
        let mut try_candidates = |positions: &[usize]| {
            let better = positions.iter().copied().take_while(|position| *position < best);
            if let Some(position) = { better }.find(|position| self.is_match(&list[*position])) {
                best = position;
            }
        };
        if !index.table.is_empty() {
            for (name, value) in request.headers {
                let name = name.as_str().as_bytes();
                index
                    .candidate_positions(ConditionKind::Header, name, value.as_bytes())
                    .for_each(&mut try_candidates);
            }
            for (name, value) in parameters(request.query.unwrap_or_default()) {
                let (name, value) = (decode_to_bytes(name), decode_to_bytes(value));
                index.candidate_positions(ConditionKind::Query, &name, &value).for_each(&mut try_candidates);
            }
        }
        try_candidates(&index.rest);
        list.get(best).map(|candidate| candidate.route)
    }

    fn is_match(&mut self, candidate: &CandidateRoute) -> bool {
        let Some(conditions) = &candidate.conditions else { return true };
        let request = self.request;
        let announced = self.announced;
        let mut is_by_name = false;
        let mut is_met = |name: &HeaderName, wanted: &Wanted| match announced {
            Some(PreflightHeaders { names, may_take }) if names.contains(name) => {
                is_by_name = true;
                may_take(candidate.route)
            }
            _ => has_header(request.headers, name, wanted),
        };
        if !conditions.headers.iter().all(|(name, wanted)| is_met(name, wanted))
            || !conditions.query.iter().all(|(name, wanted)| has_parameter(request.query, name, wanted))
            || conditions.filters.as_ref().is_some_and(|filters| !filters.accept(request))
        {
            return false;
        }
        if conditions.methods.is_empty() || conditions.methods.contains(request.method) {
            if conditions.precedence == 0 {
                self.is_by_name = is_by_name;
                return true;
            }
            // Continue the search, because a less specific route may have a higher precedence.
            if self.highest.is_none_or(|(highest, _)| conditions.precedence > highest) {
                self.highest = Some((conditions.precedence, candidate.route));
                self.is_by_name = is_by_name;
            }
            return false;
        }
        for method in &conditions.methods {
            if !self.other_methods.contains(method) {
                self.other_methods.push(method.clone());
            }
        }
        false
    }
}

/// Returns whether any header called `name` satisfies the condition.
fn has_header(headers: &HeaderMap, name: &HeaderName, wanted: &Wanted) -> bool {
    match wanted {
        Wanted::Present => headers.contains_key(name),
        Wanted::Value(value) => headers.get_all(name).iter().any(|field| field == value),
        Wanted::Regex(regex) => headers.get_all(name).iter().any(|field| regex.is_match(field.as_bytes())),
    }
}

/// Returns whether any query parameter called `name` satisfies the condition.
fn has_parameter(query: Option<&str>, name: &str, wanted: &Wanted) -> bool {
    parameters(query.unwrap_or_default()).any(|(known, value)| {
        decoded(known).eq(name.bytes())
            && match wanted {
                Wanted::Present => true,
                Wanted::Value(wanted) => decoded(value).eq(wanted.bytes()),
                Wanted::Regex(regex) => regex.is_match(&decode_to_bytes(value)),
            }
    })
}

#[cfg(test)]
#[path = "tests/route_match.rs"]
mod tests;
