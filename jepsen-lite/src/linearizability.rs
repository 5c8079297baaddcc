//! A linearizability checker for the operations on one key.
//!
//! A history is linearizable if its operations can be ordered so that each takes effect between its call and
//! its return, and every response matches the model. An operation with an unknown outcome may take effect at
//! any time after its call, or never. A search that runs out of time or memory is inconclusive.

mod cache;
mod search;

use std::time::{Duration, Instant};

pub use search::search;

#[cfg(test)]
use crate::model::Model;

/// An operation with its call and return times. The times may come from any single clock, such as line
/// numbers.
#[derive(Debug, Clone)]
pub struct Interval<O> {
    pub operation: O,
    pub called: u64,
    /// The return time, or `None` if the outcome is unknown. A return and a call at the same time count as
    /// concurrent.
    pub returned: Option<u64>,
}

/// The time and memory limits of a search.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub deadline: Instant,
    /// Approximate maximum size of the cache of visited search states, in bytes.
    pub memory_max: usize,
}

/// The result of a linearizability search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SearchResult {
    /// The history is linearizable.
    Valid,
    /// The history is not linearizable.
    Violated(PartialLinearization),
    /// The search was aborted for the given reason.
    Inconclusive(&'static str),
}

/// The longest valid order that the search found. Operations are identified by their index in the history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PartialLinearization {
    /// The linearized operations, in order.
    pub order: Vec<usize>,
    /// The pending operations, none of which the model allows after `order`.
    pub next: Vec<usize>,
}

/// Memory limit of the search cache. It keeps the whole search below 4 GiB, even while the hash table grows.
const CACHE_BYTES_MAX: usize = 2 << 30;

impl Limits {
    /// Returns limits with a deadline `time` from now and the default memory limit.
    pub fn with_timeout(time: Duration) -> Self {
        Self { deadline: Instant::now() + time, memory_max: CACHE_BYTES_MAX }
    }
}

/// Asserts that `order` satisfies the model and respects the real-time order of the operations.
#[cfg(test)]
#[track_caller]
pub fn assert_valid_order<M: Model>(model: &M, history: &[Interval<M::Operation>], order: &[usize]) {
    let mut state = model.initial();
    for (position, operation) in order.iter().enumerate() {
        let interval = &history[*operation];
        state = model.step(&state, &interval.operation).expect("the model must allow the operation");
        let before = |other: &usize| history[*other].returned.is_some_and(|end| end < interval.called);
        assert!(
            !order[position + 1..].iter().any(before),
            "{operation} precedes an operation that returned before its call"
        );
    }
}

#[cfg(test)]
mod tests;
