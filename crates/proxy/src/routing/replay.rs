//! Samples requests without their header and query values, and routes the samples through another document.
//!
//! A sample records the ids of the conditions that its request met. For a replay, each condition of the
//! document is replaced by a test for a placeholder that is named after the condition's id, and the request is
//! rebuilt from these placeholders. The real route index then finds the route, with its usual precedence.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
};

use gogate_config::{
    document::{Document, Match, Route, Wanted},
    header_text::utf8_header_value,
};
use gogate_http::worker::samples::RequestSample;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};

use crate::routing::{
    auth_bypass::{has_policy, requires_authentication},
    route_match::{LookupResult, MatchRequest, RouteIndex},
};

/// Maximum number of conditions that are tested for each sample, in addition to those of its own route.
const TESTED_CONDITIONS_MAX: usize = 128;

/// Maximum number of characters stored of a sample's method, host and path.
const SAMPLED_CHARS_MAX: usize = 256;

type ConditionList = fn(&mut Match) -> &mut Vec<(String, Wanted)>;

/// The lists of conditions that depend on values which a sample must not contain.
const VALUE_CONDITIONS: &[ConditionList] =
    &[|matches| &mut matches.headers, |matches| &mut matches.query, |matches| &mut matches.cookies];

/// The header and query conditions of a routing table, prepared for sampling.
#[derive(Debug, Default)]
pub(crate) struct SampledConditions {
    /// An index with a single condition, by the id of that condition.
    tested: BTreeMap<u64, RouteIndex>,
}

/// A document whose routes can be looked up for samples.
pub struct Replay<'a> {
    document: &'a Document,
    indexes: BTreeMap<&'a str, RouteIndex>,
    /// The document that was active when the samples were taken.
    sampled: &'a Document,
    /// The ids of the conditions in `sampled`. Other ids are ignored, so that a caller who only knows a redacted
    /// document cannot test guesses of a secret header value.
    known_conditions: BTreeSet<u64>,
}

/// The way in which a document would handle a sampled request.
pub enum ReplayResult<'a> {
    /// A route matches the request.
    Route {
        /// The matching route.
        route: &'a Route,
        /// Whether the route requires authentication.
        is_authenticated: bool,
    },
    /// The gateway refuses the request with this status.
    Refusal(StatusCode),
    /// The document has no listener for the request.
    NoListener,
}

fn condition_id(list: usize, condition: &(String, Wanted)) -> u64 {
    let mut hasher = DefaultHasher::new();
    (list, condition).hash(&mut hasher);
    hasher.finish()
}

fn placeholder_name(id: u64) -> String {
    format!("c{id:x}")
}

/// Returns each value condition that `matches` requires as a `Match` of its own, with the condition's id.
fn required_conditions(matches: &Match) -> Vec<(u64, Match)> {
    let (mut matches, mut conditions) = (matches.clone(), Vec::new());
    for (position, list) in VALUE_CONDITIONS.iter().enumerate() {
        for condition in std::mem::take(list(&mut matches)) {
            let (id, mut single) = (condition_id(position, &condition), Match::default());
            list(&mut single).push(condition);
            conditions.push((id, single));
        }
    }
    conditions
}

/// Returns the value conditions of a route, including those of its exclusions.
fn all_conditions(matches: &Match) -> impl Iterator<Item = (u64, Match)> {
    std::iter::once(matches).chain(&matches.not).flat_map(required_conditions)
}

fn condition_ids(route: &Route) -> Vec<u64> {
    all_conditions(&route.matches).map(|(id, _)| id).collect()
}

fn with_placeholders(matches: &Match) -> Match {
    let mut matches = matches.clone();
    for (position, list) in VALUE_CONDITIONS.iter().enumerate() {
        for condition in list(&mut matches) {
            *condition = (placeholder_name(condition_id(position, condition)), Wanted::Present);
        }
    }
    matches.not = matches.not.iter().map(with_placeholders).collect();
    matches
}

fn truncated(text: &str) -> Box<str> {
    text.char_indices().nth(SAMPLED_CHARS_MAX).map_or(text, |(end, _)| &text[..end]).into()
}

impl SampledConditions {
    pub(crate) fn new<'a>(routes: impl Iterator<Item = &'a Match>) -> Self {
        let mut tested = BTreeMap::new();
        for (id, single) in routes.filter(|matches| matches.has_conditions()).flat_map(all_conditions) {
            if tested.len() == TESTED_CONDITIONS_MAX {
                break;
            }
            if !tested.contains_key(&id) {
                tested.extend(RouteIndex::from_match_conditions([(0, &single)]).map(|index| (id, index)));
            }
        }
        Self { tested }
    }

    /// Returns the sample of a request. `own_route` looks up the conditions of the route that takes the request.
    pub(crate) fn sample<'a>(
        &self,
        listener: &str,
        request: &MatchRequest<'_>,
        own_route: impl FnOnce() -> Option<&'a Match>,
    ) -> RequestSample {
        let met = self.tested.iter().filter(|(_, index)| index.find(request) == LookupResult::Route(0));
        let mut conditions: BTreeSet<u64> = met.map(|(id, _)| *id).collect();
        if self.tested.len() == TESTED_CONDITIONS_MAX
            && let Some(matches) = own_route()
        {
            conditions.extend(required_conditions(matches).into_iter().map(|(id, _)| id));
        }
        RequestSample {
            listener: listener.into(),
            method: truncated(request.method.as_str()),
            host: truncated(request.host),
            path: truncated(request.path),
            conditions: conditions.into_iter().collect(),
            weight: 1,
        }
    }
}

impl<'a> Replay<'a> {
    /// Prepares to route requests by `document` that were sampled while the document `sampled` was active.
    pub fn new(document: &'a Document, sampled: &'a Document) -> Self {
        let matches: Vec<Match> =
            document.routes.iter().map(|route| with_placeholders(&route.matches)).collect();
        let listeners = document.listeners.iter().filter(|(_, listener)| listener.is_http());
        let indexes = listeners.filter_map(|(name, _)| {
            let served =
                matches.iter().enumerate().filter(|(position, _)| document.routes[*position].is_on(name));
            Some((name.as_str(), RouteIndex::from_match_conditions(served).ok()?))
        });
        let known_conditions = sampled.routes.iter().flat_map(condition_ids).collect();
        Self { document, indexes: indexes.collect(), sampled, known_conditions }
    }

    /// Returns the names of the routes with a value condition that the sampled document does not have.
    pub fn untested_routes(&self) -> Vec<String> {
        let untested = self
            .document
            .routes
            .iter()
            .filter(|route| condition_ids(route).iter().any(|id| !self.known_conditions.contains(id)));
        untested.map(|route| route.name.clone()).collect()
    }

    /// Returns how the document would handle the request.
    pub fn route(&self, sample: &RequestSample) -> ReplayResult<'a> {
        let Some((listener, index)) = self.listener_for(&sample.listener) else {
            return ReplayResult::NoListener;
        };
        let met = sample.conditions.iter().filter(|id| self.known_conditions.contains(id));
        let names: Vec<String> = met.copied().map(placeholder_name).collect();
        let placeholder =
            |name: &String| Some((HeaderName::try_from(name).ok()?, HeaderValue::from_static("1")));
        let mut headers: HeaderMap = names.iter().filter_map(placeholder).collect();
        let pairs: Vec<String> = names.iter().map(|name| format!("{name}=1")).collect();
        headers.extend(utf8_header_value(pairs.join("; ")).map(|cookies| (header::COOKIE, cookies)));
        let (query, method) =
            (pairs.join("&"), Method::from_bytes(sample.method.as_bytes()).unwrap_or_default());
        let (host, path) = (&*sample.host, &*sample.path);
        match index.find(&MatchRequest {
            host,
            path,
            query: Some(&query),
            method: &method,
            headers: &headers,
        }) {
            LookupResult::Route(position) => {
                let (route, inherited) =
                    (&self.document.routes[position], &self.document.listeners[listener].policies);
                let is_authenticated = has_policy(self.document, route, inherited, requires_authentication);
                ReplayResult::Route { route, is_authenticated }
            }
            LookupResult::OtherMethods(_) => ReplayResult::Refusal(StatusCode::METHOD_NOT_ALLOWED),
            LookupResult::Nothing
                if !index.has_host(host) && self.indexes.values().any(|other| other.has_host(host)) =>
            {
                ReplayResult::Refusal(StatusCode::MISDIRECTED_REQUEST)
            }
            LookupResult::Nothing => ReplayResult::Refusal(StatusCode::NOT_FOUND),
        }
    }

    /// Finds a listener by its port, because clients do not notice a new name, but do notice a new port.
    fn listener_for(&self, name: &str) -> Option<(&'a str, &RouteIndex)> {
        let port = self.sampled.listeners.get(name)?.address.port();
        let all = self.indexes.iter().map(|(own, index)| (*own, index));
        all.filter(|(own, _)| self.document.listeners[*own].address.port() == port)
            .max_by_key(|(own, _)| *own == name)
    }
}
