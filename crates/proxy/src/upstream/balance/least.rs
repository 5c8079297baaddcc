//! The `least_connections` balancer, which compares the requests in flight on the whole node, divided by weight.
//!
//! Ties are broken by stride scheduling (Waldspurger and Weihl, 1995), so that weights also apply when
//! requests arrive one at a time.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::upstream::local_endpoint::CandidateEndpoint;

/// The stride scheduling step. Each request advances an endpoint's virtual time by this value divided by its
/// weight.
const VIRTUAL_TIME_PER_REQUEST: u64 = 1 << 20;

/// Maximum number of endpoints that one pick compares. The best of so many is hardly busier than the best of all.
pub(super) const COMPARED_ENDPOINTS_MAX: usize = 128;

/// How often a pick is repeated because another worker has picked the same endpoint at the same moment.
const CONFLICTS_MAX: usize = 4;

/// Returns the least loaded of the candidates with the given `indexes`.
pub(super) fn pick(
    candidates: &[CandidateEndpoint],
    indexes: &(impl Iterator<Item = usize> + Clone),
    virtual_time: &AtomicU64,
) -> Option<usize> {
    let sort_key = |index: usize| {
        let CandidateEndpoint { endpoint, weight } = &candidates[index];
        let load = &endpoint.state.load;
        // Compute the requests in flight per unit of weight, as a fixed-point number with 32 fractional bits.
        ((u64::from(load.in_flight()) << 32) / u64::from(*weight), load.turn.load(Relaxed), index)
    };
    let mut conflicts = 0;
    loop {
        let (_, turn, index) = indexes.clone().take(COMPARED_ENDPOINTS_MAX).map(sort_key).min()?;
        let CandidateEndpoint { endpoint, weight } = &candidates[index];
        // Start from the service's virtual time, so that a new endpoint, or one that fell behind, does not win many ties in a row.
        let next =
            virtual_time.fetch_max(turn, Relaxed).max(turn) + VIRTUAL_TIME_PER_REQUEST / u64::from(*weight);
        let is_won = endpoint.state.load.turn.compare_exchange(turn, next, Relaxed, Relaxed).is_ok();
        if is_won || conflicts == CONFLICTS_MAX {
            return Some(index);
        }
        conflicts += 1;
    }
}
