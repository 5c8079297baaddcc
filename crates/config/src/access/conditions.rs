//! Compares the sets of requests that two routes match.
//!
//! Regular expressions cannot be compared exactly. In doubt, two sets count as overlapping, and neither counts as including the other.
//! An inexact result therefore causes a needless report, but never hides an opening.

use std::{cell::RefCell, collections::HashMap, sync::Arc};

use crate::{
    document::{HostPattern, Match, PathPattern, Wanted},
    path_regex::{self, Automaton},
};

/// Compares conditions, and retains the regular expressions that it has compiled.
#[derive(Default)]
pub(super) struct Conditions {
    automata: RefCell<HashMap<String, Option<Arc<Automaton>>>>,
}

/// The requests that meet the conditions of two routes.
#[derive(Clone, Copy)]
pub(super) struct Intersection<'a> {
    pub(super) both: [&'a Match; 2],
    /// Narrows the requests to one method.
    pub(super) method: Option<&'a String>,
}

/// Returns whether `outer`, with its `one_level` flag, matches every host that `inner` matches.
pub(super) fn includes_hosts(outer: (&HostPattern, bool), inner: (&HostPattern, bool)) -> bool {
    match (outer.0, inner.0) {
        (HostPattern::Any, _) => true,
        (own, other) if own == other => inner.1 || !outer.1,
        (HostPattern::Wildcard(suffix), HostPattern::Exact(name) | HostPattern::Wildcard(name)) => {
            let labels = name.strip_suffix(suffix.as_str()).and_then(|rest| rest.strip_suffix('.'));
            labels.is_some_and(|labels| {
                !outer.1 || (matches!(inner.0, HostPattern::Exact(_)) && !labels.contains('.'))
            })
        }
        _ => false,
    }
}

/// Returns whether the `host_regex` of `outer` accepts the exact host of `inner`, or `None` unless they have both.
fn regex_accepts_host(outer: &Match, inner: &Match) -> Option<bool> {
    let HostPattern::Exact(host) = &inner.host else { return None };
    Some(outer.host_regex.as_ref()?.is_match(host.as_bytes()))
}

fn is_below(path: &str, prefix: &str) -> bool {
    prefix == "/" || path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns a text with which all matching paths begin.
fn literal_start(path: &PathPattern) -> String {
    match path {
        PathPattern::Any => String::new(),
        PathPattern::Exact(path) | PathPattern::Prefix(path) => path.clone(),
        PathPattern::Regex(text) => path_regex::start(text.trim_start_matches('^')),
    }
}

fn value_conditions(matches: &Match) -> [&[(String, Wanted)]; 3] {
    [&matches.headers, &matches.query, &matches.cookies]
}

fn implies(known: &[(String, Wanted)], (name, wanted): &(String, Wanted)) -> bool {
    known.iter().filter(|(own, _)| own == name).any(|(_, known)| match known {
        Wanted::Value(value) => wanted.accepts(value.as_bytes()),
        _ => known == wanted || *wanted == Wanted::Present,
    })
}

/// Returns whether `new` lacks or relaxes a condition of `old` on a header, a query parameter or a cookie. Another exact value does
/// not count, because that is how a shared secret is rotated.
pub(super) fn drops_value_condition(old: &Match, new: &Match) -> bool {
    value_conditions(old).into_iter().zip(value_conditions(new)).any(|(old, new)| {
        old.iter().any(|condition| {
            !implies(new, condition)
                && !new
                    .iter()
                    .any(|(name, wanted)| *name == condition.0 && matches!(wanted, Wanted::Value(_)))
        })
    })
}

/// Returns whether conditions keep away some requests for their host and path.
pub(crate) fn has_exclusions(matches: &Match) -> bool {
    !matches.not.is_empty() || drops_value_condition(matches, &Match::default())
}

impl Conditions {
    fn regex_matches(&self, text: &str, path: &str) -> Option<bool> {
        let mut automata = self.automata.borrow_mut();
        let automaton = automata.entry(text.to_owned()).or_insert_with(|| Automaton::of(&[text]).ok());
        Some(automaton.as_ref()?.first(path).is_some())
    }

    fn includes_paths(&self, outer: &PathPattern, inner: &PathPattern) -> bool {
        use PathPattern::{Any, Exact, Prefix, Regex};
        match (outer, inner) {
            (Any, _) => true,
            (Prefix(prefix), _) if prefix == "/" => true,
            (Prefix(prefix), Exact(path) | Prefix(path)) => is_below(path, prefix),
            (Prefix(prefix), Regex(text)) => path_regex::prefixes(text).contains(prefix),
            (Regex(text), Exact(path)) => self.regex_matches(text, path) == Some(true),
            (Regex(text), _) if text == ".*" || text == "/.*" => true,
            _ => outer == inner,
        }
    }

    fn may_share_paths(&self, one: &PathPattern, other: &PathPattern) -> bool {
        use PathPattern::{Exact, Regex};
        match (one, other) {
            (Regex(text), Exact(path)) | (Exact(path), Regex(text)) => {
                self.regex_matches(text, path) != Some(false)
            }
            (Regex(_), _) | (_, Regex(_)) => {
                let [one, other] = [one, other].map(literal_start);
                one.starts_with(&other) || other.starts_with(&one)
            }
            _ => self.includes_paths(one, other) || self.includes_paths(other, one),
        }
    }

    /// Returns `false` if no request meets both conditions. Different values of one header do not exclude each other, because a
    /// request can repeat the header.
    pub(super) fn may_overlap(&self, one: &Match, other: &Match) -> bool {
        (includes_hosts(one.hosts(), other.hosts()) || includes_hosts(other.hosts(), one.hosts()))
            && regex_accepts_host(one, other) != Some(false)
            && regex_accepts_host(other, one) != Some(false)
            && (one.methods.is_empty()
                || other.methods.is_empty()
                || one.methods.iter().any(|own| other.methods.contains(own)))
            && self.may_share_paths(&one.path, &other.path)
    }

    /// Returns `true` if `outer` matches all of the requests.
    pub(super) fn includes(&self, outer: &Match, Intersection { both, method }: Intersection<'_>) -> bool {
        let either = |holds: &dyn Fn(&Match) -> bool| both.into_iter().any(holds);
        let has_values = value_conditions(outer).into_iter().enumerate().all(|(kind, conditions)| {
            conditions
                .iter()
                .all(|condition| either(&|inner| implies(value_conditions(inner)[kind], condition)))
        });
        has_values
            && (outer.methods.is_empty() || method.is_some_and(|method| outer.methods.contains(method)))
            && either(&|inner| includes_hosts(outer.hosts(), inner.hosts()))
            && (outer.host_regex.is_none()
                || either(&|inner| {
                    inner.host_regex == outer.host_regex || regex_accepts_host(outer, inner) == Some(true)
                }))
            && either(&|inner| self.includes_paths(&outer.path, &inner.path))
            && outer.not.iter().all(|excluded| {
                either(&|inner| inner.not.contains(excluded) || !self.may_overlap(inner, excluded))
            })
    }
}

impl<'a> Intersection<'a> {
    /// Divides the requests by method if a route lists methods, because a different route can take each method.
    pub(super) fn by_method(both: [&'a Match; 2]) -> Vec<Self> {
        let Some(listing) = both.into_iter().find(|own| !own.methods.is_empty()) else {
            return vec![Self { both, method: None }];
        };
        let is_common =
            |method: &&String| both.iter().all(|own| own.methods.is_empty() || own.methods.contains(method));
        listing.methods.iter().filter(is_common).map(|method| Self { both, method: Some(method) }).collect()
    }
}
