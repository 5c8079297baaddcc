//! The `least_connections` balancer, a binary heap ordered by requests in flight divided by weight.
//!
//! Ties are broken by stride scheduling (Waldspurger and Weihl, 1995), so that weights also apply when
//! requests arrive one at a time. The caller must report every change of an in-flight count, to keep the heap
//! ordered.

use crate::upstream::local_endpoint::{CandidateEndpoint, EndpointLoad};

/// The stride scheduling step. Each request advances an endpoint's virtual time by this value divided by its
/// weight.
const VIRTUAL_TIME_PER_REQUEST: u64 = 1 << 20;

/// A min-heap of candidates, ordered by load.
#[derive(Debug)]
pub(crate) struct LeastConnections {
    heap: Vec<usize>,
    /// The heap position of each candidate.
    positions: Vec<usize>,
    /// The current virtual time of the stride scheduler that breaks ties between equally loaded endpoints.
    turn: u64,
}

impl LeastConnections {
    pub(super) fn new(candidates: &[CandidateEndpoint]) -> Self {
        let last_turn = |CandidateEndpoint { endpoint, weight }: &CandidateEndpoint| {
            endpoint.load.turn.get().saturating_sub(VIRTUAL_TIME_PER_REQUEST / u64::from(*weight))
        };
        let turn = candidates.iter().map(last_turn).max().unwrap_or(0);
        // Advance each endpoint's tie-breaking counter (virtual time) to at least the current value.
        // Otherwise a new endpoint would win every tie until it had caught up.
        candidates.iter().for_each(|candidate| candidate.endpoint.load.turn.update(|own| own.max(turn)));
        let mut least = Self { heap: Vec::new(), positions: vec![0; candidates.len()], turn };
        for candidate in 0..candidates.len() {
            least.positions[candidate] = least.heap.len();
            least.heap.push(candidate);
            least.sift_up(candidate, candidates);
        }
        least
    }

    /// Returns the least loaded endpoint that the `admit` callback accepts, by a best-first search of the
    /// heap.
    pub(super) fn pick(
        &mut self,
        candidates: &[CandidateEndpoint],
        mut admit: impl FnMut(usize) -> bool,
    ) -> Option<usize> {
        let first = *self.heap.first()?;
        if admit(first) {
            return Some(first);
        }
        let mut open = vec![1, 2];
        loop {
            let existing = open.iter().enumerate().filter(|(_, position)| **position < self.heap.len());
            let best = existing
                .min_by_key(|(_, position)| Self::heap_sort_key(&candidates[self.heap[**position]]))
                .map(|(at, _)| at)?;
            let position = open.swap_remove(best);
            if admit(self.heap[position]) {
                return Some(self.heap[position]);
            }
            open.extend([2 * position + 1, 2 * position + 2]);
        }
    }

    /// Reorders the heap after a request to `candidate` has started.
    pub(super) fn request_started(&mut self, candidate: usize, candidates: &[CandidateEndpoint]) {
        let CandidateEndpoint { endpoint, weight } = &candidates[candidate];
        // Advance the endpoint's tie-breaking counter (virtual time). Start from the balancer's current
        // value, so that an endpoint that fell behind does not win many ties in a row.
        self.turn = self.turn.max(endpoint.load.turn.get());
        endpoint.load.turn.set(self.turn + VIRTUAL_TIME_PER_REQUEST / u64::from(*weight));
        self.sift_down(candidate, candidates);
    }

    /// Reorders the heap after a request to `candidate` has ended.
    pub(super) fn request_ended(&mut self, candidate: usize, candidates: &[CandidateEndpoint]) {
        self.sift_up(candidate, candidates);
    }

    fn sift_up(&mut self, candidate: usize, candidates: &[CandidateEndpoint]) {
        let mut position = self.positions[candidate];
        while position > 0 {
            let above = (position - 1) / 2;
            if Self::heap_sort_key(&candidates[self.heap[above]])
                <= Self::heap_sort_key(&candidates[candidate])
            {
                break;
            }
            self.swap(position, above);
            position = above;
        }
    }

    fn sift_down(&mut self, candidate: usize, candidates: &[CandidateEndpoint]) {
        let mut position = self.positions[candidate];
        loop {
            let below = (2 * position + 1..self.heap.len().min(2 * position + 3))
                .min_by_key(|below| Self::heap_sort_key(&candidates[self.heap[*below]]));
            let Some(below) = below else { return };
            if Self::heap_sort_key(&candidates[candidate])
                <= Self::heap_sort_key(&candidates[self.heap[below]])
            {
                return;
            }
            self.swap(position, below);
            position = below;
        }
    }

    fn swap(&mut self, one: usize, other: usize) {
        self.heap.swap(one, other);
        self.positions[self.heap[one]] = one;
        self.positions[self.heap[other]] = other;
    }

    fn heap_sort_key(candidate: &CandidateEndpoint) -> (u64, u64, Option<usize>) {
        let EndpointLoad { in_flight, turn, candidate: position, .. } = &candidate.endpoint.load;
        // Compute the requests in flight per unit of weight, as a fixed-point number with 32 fractional bits.
        let load = (u64::from(in_flight.get()) << 32) / u64::from(candidate.weight);
        (load, turn.get(), position.get())
    }
}
