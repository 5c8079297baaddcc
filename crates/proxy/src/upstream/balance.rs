//! Load-balancing algorithms.
//!
//! A [`Balancer`] is immutable. The positions and loads that it reads belong to the whole node, so its picks do not depend on the
//! number of workers. [`ring::HashRing`] depends only on addresses and weights, so it is also identical on all nodes.

mod least;
pub(crate) mod ring;
mod schedule;

use std::{net::IpAddr, sync::atomic::Ordering::Relaxed};

use gogate_config::document::{Balance, HashOn};
use gogate_http::head::cookie;
use http::HeaderMap;

use self::{least::COMPARED_ENDPOINTS_MAX, ring::stable_hash, schedule::Schedule};
use crate::upstream::{
    local_endpoint::{CandidateEndpoint, LocalEndpoint},
    traffic::BalancerTurns,
};

/// After this many picked endpoints are rejected for one request, the load balancer tries all endpoints in
/// sequence instead.
const PICKS_BEFORE_FULL_SCAN: usize = 16;

/// A service's load-balancing algorithm, for one list of candidates.
#[derive(Debug)]
pub(super) struct Balancer(Algorithm);

#[derive(Debug)]
enum Algorithm {
    /// Implements `round_robin` and `weighted_round_robin`, and `consistent_hash` for requests without a key.
    Rotation(Schedule),
    Random(Schedule),
    LeastConnections,
    /// Compares two random endpoints, and picks the one with the lower product of recent latency and requests
    /// in flight.
    PeakEwma,
}

/// The inputs of one pick.
pub(super) struct PickContext<'a> {
    pub(super) turns: &'a BalancerTurns,
    pub(super) rng: &'a mut FastRng,
    pub(super) is_retry: bool,
    pub(super) now_ms: u64,
}

/// Decides whether an endpoint takes the request for which a balancer picks.
pub(super) trait EndpointFilter {
    /// Returns `false` if [`Self::admit`] would certainly reject the endpoint. This has no side effects.
    fn may_admit(&self, endpoint: &LocalEndpoint) -> bool;

    /// Returns whether the endpoint takes the request.
    fn admit(&mut self, endpoint: &LocalEndpoint) -> bool;
}

/// A fast, non-cryptographic random number generator.
#[derive(Debug)]
pub(crate) struct FastRng(u64);

/// Hashes the request's key for `consistent_hash`. Returns `None` if the header or cookie is missing.
pub(crate) fn hash_key(
    hash_on: &HashOn,
    headers: &HeaderMap,
    path: &str,
    client: impl FnOnce() -> IpAddr,
) -> Option<u64> {
    match hash_on {
        HashOn::Header(name) => headers.get(name).map(|value| stable_hash(value.as_bytes())),
        HashOn::Cookie(name) => cookie::value(headers, name).map(stable_hash),
        HashOn::ClientIp => Some(hash_client(client())),
        HashOn::Path => Some(stable_hash(path.as_bytes())),
    }
}

/// Hashes a client's IP address, the only key available for TCP connections.
pub(crate) fn hash_client(client: IpAddr) -> u64 {
    match client {
        IpAddr::V4(address) => stable_hash(&address.octets()),
        IpAddr::V6(address) => stable_hash(&address.octets()),
    }
}

impl Balancer {
    pub(super) fn new(balance: &Balance, candidates: &[CandidateEndpoint]) -> Self {
        let weights = candidates.iter().map(|candidate| candidate.weight);
        Self(match balance {
            Balance::RoundRobin | Balance::ConsistentHash(_) => {
                Algorithm::Rotation(Schedule::new(weights.map(|_| 1)))
            }
            Balance::WeightedRoundRobin => Algorithm::Rotation(Schedule::new(weights)),
            Balance::Random => Algorithm::Random(Schedule::new(weights)),
            Balance::LeastConnections => Algorithm::LeastConnections,
            Balance::PeakEwma => Algorithm::PeakEwma,
        })
    }

    /// Picks an endpoint that `filter` admits, and returns its index in `candidates`. A rejected endpoint loses its turn.
    #[inline]
    pub(super) fn pick(
        &self,
        candidates: &[CandidateEndpoint],
        context: &mut PickContext<'_>,
        filter: &mut impl EndpointFilter,
    ) -> Option<usize> {
        match candidates {
            [] => None,
            [only] => filter.admit(&only.endpoint).then_some(0),
            _ => self.pick_among_several(candidates, context, filter),
        }
    }

    fn pick_among_several(
        &self,
        candidates: &[CandidateEndpoint],
        context: &mut PickContext<'_>,
        filter: &mut impl EndpointFilter,
    ) -> Option<usize> {
        let count = candidates.len();
        // Only `least_connections` needs this list, because it would otherwise pick the same endpoint again.
        let mut rejected = Vec::new();
        for _ in 0..PICKS_BEFORE_FULL_SCAN {
            let index = match &self.0 {
                // A retry does not advance the rotation. Otherwise, with two endpoints, every request would try the failing
                // endpoint first.
                Algorithm::Rotation(schedule) if !context.is_retry => {
                    schedule.endpoint_at(context.turns.rotation.fetch_add(schedule.step, Relaxed))
                }
                Algorithm::Rotation(schedule) | Algorithm::Random(schedule) => {
                    schedule.endpoint_at(context.rng.next_u64())
                }
                Algorithm::PeakEwma => pick_cheaper_of_two(candidates, context),
                Algorithm::LeastConnections => {
                    let start =
                        if count > COMPARED_ENDPOINTS_MAX { context.rng.random_below(count) } else { 0 };
                    let indexes = (start..count).chain(0..start).filter(|index| {
                        !rejected.contains(index) && filter.may_admit(&candidates[*index].endpoint)
                    });
                    let Some(index) = least::pick(candidates, &indexes, &context.turns.virtual_time) else {
                        break;
                    };
                    index
                }
            };
            if filter.admit(&candidates[index].endpoint) {
                return Some(index);
            }
            rejected.extend(matches!(self.0, Algorithm::LeastConnections).then_some(index));
        }
        let start = context.rng.random_below(count);
        (start..count).chain(0..start).find(|index| filter.admit(&candidates[*index].endpoint))
    }
}

/// Returns the one of two random candidates that is not failing, or else has the lower peak EWMA cost. There must be at least two candidates.
fn pick_cheaper_of_two(candidates: &[CandidateEndpoint], context: &mut PickContext<'_>) -> usize {
    let one = context.rng.random_below(candidates.len());
    let other = context.rng.random_below(candidates.len() - 1);
    let other = if other >= one { other + 1 } else { other };
    let cost = |index: usize| {
        let CandidateEndpoint { endpoint, weight } = &candidates[index];
        let load = &endpoint.state.load;
        (load.is_failing(context.now_ms), load.peak_ewma_cost(context.now_ms) / f64::from(*weight))
    };
    if cost(other) < cost(one) { other } else { one }
}

impl FastRng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(ring::SPLITMIX_INCREMENT);
        ring::splitmix64_finalize(self.0)
    }

    /// Returns a number in `0..bound` without a division (Lemire, "Fast random integer generation in an
    /// interval", 2019). The tiny bias does not matter here.
    pub(crate) fn random_below(&mut self, bound: usize) -> usize {
        (((self.next_u64() >> 32) * bound as u64) >> 32) as usize
    }
}

#[cfg(test)]
mod tests {
    use std::{rc::Rc, sync::Arc, time::Duration};

    use gogate_config::document::Endpoint;

    use super::*;
    use crate::upstream::{endpoint::EndpointState, target::Target};

    fn test_target(index: usize) -> Target {
        Target::new(&Endpoint::new(format!("10.0.0.1:{}", index + 1))).unwrap()
    }

    fn candidates_with_weights(weights: &[u32]) -> Vec<CandidateEndpoint> {
        let candidate = |(index, weight): (usize, &u32)| {
            let endpoint = {
                let state = Arc::new(EndpointState::new(Arc::default()));
                Rc::new(LocalEndpoint::new(&test_target(index), state, None))
            };
            CandidateEndpoint { endpoint, weight: *weight }
        };
        weights.iter().enumerate().map(candidate).collect()
    }

    impl<F: Fn(&LocalEndpoint) -> bool> EndpointFilter for F {
        fn may_admit(&self, _: &LocalEndpoint) -> bool {
            true
        }

        fn admit(&mut self, endpoint: &LocalEndpoint) -> bool {
            self(endpoint)
        }
    }

    struct BalancerFixture {
        candidates: Vec<CandidateEndpoint>,
        balancer: Balancer,
        turns: BalancerTurns,
        rng: FastRng,
    }

    impl BalancerFixture {
        fn new(balance: &Balance, weights: &[u32]) -> Self {
            let candidates = candidates_with_weights(weights);
            let balancer = Balancer::new(balance, &candidates);
            Self { candidates, balancer, turns: BalancerTurns::default(), rng: FastRng::new(7) }
        }

        fn pick(&mut self, mut admit: impl Fn(&LocalEndpoint) -> bool) -> Option<usize> {
            let mut context =
                PickContext { turns: &self.turns, rng: &mut self.rng, is_retry: false, now_ms: 0 };
            self.balancer.pick(&self.candidates, &mut context, &mut admit)
        }

        fn start_request(&mut self) -> usize {
            let index = self.pick(|_| true).unwrap();
            self.candidates[index].endpoint.state.load.add_requests(1);
            index
        }

        fn finish_request(&mut self, index: usize) {
            self.candidates[index].endpoint.state.load.remove_requests(1);
        }

        fn update_candidates(&mut self, balance: &Balance, all: &[CandidateEndpoint], indexes: &[usize]) {
            let candidate = |index: &usize| {
                let CandidateEndpoint { endpoint, weight } = &all[*index];
                CandidateEndpoint { endpoint: Rc::clone(endpoint), weight: *weight }
            };
            self.candidates = indexes.iter().map(candidate).collect();
            self.balancer = Balancer::new(balance, &self.candidates);
        }

        fn count_picks_per_endpoint(&mut self, picks: usize) -> Vec<usize> {
            let mut counts = vec![0; self.candidates.len()];
            for _ in 0..picks {
                counts[self.pick(|_| true).unwrap()] += 1;
            }
            counts
        }
    }

    #[test]
    fn round_robin_rotates_and_skips_rejected_endpoints() {
        let mut bench = BalancerFixture::new(&Balance::RoundRobin, &[1, 1, 1]);
        let selected: Vec<_> = (0..4).map(|_| bench.pick(|_| true).unwrap()).collect();
        assert_eq!(selected, [0, 1, 2, 0]);
        let one = Rc::clone(&bench.candidates[1].endpoint);
        assert_eq!(bench.pick(|endpoint| endpoint.id != one.id), Some(2));
        assert_eq!(bench.pick(|_| false), None);
        assert_eq!(BalancerFixture::new(&Balance::RoundRobin, &[]).pick(|_| true), None);
    }

    #[test]
    fn stable_endpoints_keep_their_shares_while_another_flaps() {
        for (balance, light, heavy) in [
            (Balance::RoundRobin, 1, 1),
            (Balance::WeightedRoundRobin, 1, 20),
            (Balance::LeastConnections, 1, 20),
        ] {
            for requests in [1, 2, 6, 21] {
                for with_third in [[0, 1, 2], [2, 0, 1], [0, 2, 1]] {
                    let mut all = candidates_with_weights(&[light, heavy, 1]);
                    let (mut bench, mut counts) = (BalancerFixture::new(&balance, &[]), [0_u32; 3]);
                    for round in 0..2_100 {
                        let indexes = if round % 2 == 0 { &with_third[..] } else { &[0, 1] };
                        bench.update_candidates(&balance, &all, indexes);
                        for _ in 0..requests {
                            let index = bench.start_request();
                            bench.finish_request(index);
                            counts[indexes[index]] += 1;
                        }
                        // In every fourth round, replace the flapping endpoint with a new one that has no
                        // balancer state.
                        if round % 4 == 1 {
                            all[2] = candidates_with_weights(&[1]).remove(0);
                        }
                    }
                    let ratio = f64::from(counts[0] * heavy) / f64::from(counts[1] * light);
                    assert!(
                        (0.95..1.05).contains(&ratio),
                        "{balance:?} {requests} {with_third:?}: {counts:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_new_endpoint_gets_its_share_without_a_catch_up_burst() {
        for balance in [Balance::RoundRobin, Balance::WeightedRoundRobin, Balance::LeastConnections] {
            let (all, mut bench) = (candidates_with_weights(&[1, 1, 1]), BalancerFixture::new(&balance, &[]));
            for indexes in [&[0, 1][..], &[0, 1, 2], &[1, 2], &[0, 1, 2]] {
                bench.update_candidates(&balance, &all, indexes);
                let mut counts = vec![0_usize; indexes.len()];
                for _ in 0..600 {
                    let index = bench.start_request();
                    bench.finish_request(index);
                    counts[index] += 1;
                }
                let is_even = counts.iter().all(|count| count.abs_diff(600 / indexes.len()) <= 1);
                assert!(is_even, "{balance:?} {indexes:?}: {counts:?}");
            }
        }
    }

    #[test]
    fn random_follows_the_weights() {
        let mut bench = BalancerFixture::new(&Balance::Random, &[5, 1, 0x4000, 2]);
        let counts = bench.count_picks_per_endpoint(200_000);
        assert!(counts[2] > 199_700, "{counts:?}");
        let counts = BalancerFixture::new(&Balance::Random, &[5, 1, 1, 3]).count_picks_per_endpoint(100_000);
        for (count, expected) in counts.iter().zip([50_000.0, 10_000.0, 10_000.0, 30_000.0]) {
            assert!((*count as f64 / expected - 1.0).abs() < 0.05, "{counts:?}");
        }
    }

    #[test]
    fn least_connections_respects_weights_and_rotates_ties() {
        let mut bench = BalancerFixture::new(&Balance::LeastConnections, &[1, 1, 1]);
        assert_eq!([(); 4].map(|()| bench.start_request()), [0, 1, 2, 0]);
        bench.finish_request(1);
        assert_eq!(bench.start_request(), 1);
        assert_eq!(bench.start_request(), 2, "1 and 2 have one each, and 2's turn was longer ago");
        let mut bench = BalancerFixture::new(&Balance::LeastConnections, &[1, 1, 1]);
        let one_at_a_time = [(); 6].map(|()| {
            let index = bench.start_request();
            bench.finish_request(index);
            index
        });
        assert_eq!(one_at_a_time, [0, 1, 2, 0, 1, 2]);
        let mut bench = BalancerFixture::new(&Balance::LeastConnections, &[3, 1]);
        let mut begun = [(); 8].map(|()| bench.start_request());
        begun.sort_unstable();
        assert_eq!(begun, [0, 0, 0, 0, 0, 0, 1, 1]);
    }

    #[test]
    fn least_connections_skips_rejected_endpoints() {
        let mut bench = BalancerFixture::new(&Balance::LeastConnections, &[1; 100]);
        for _ in 0..100 {
            bench.start_request();
        }
        bench.finish_request(70);
        bench.finish_request(30);
        let refused = Rc::clone(&bench.candidates[70].endpoint);
        assert_eq!(bench.pick(|endpoint| endpoint.id != refused.id), Some(30));
        assert_eq!(bench.pick(|_| false), None);
    }

    #[test]
    fn peak_ewma_avoids_a_slow_endpoint_until_the_fast_one_is_loaded() {
        let mut bench = BalancerFixture::new(&Balance::PeakEwma, &[1, 1]);
        bench.candidates[0].endpoint.state.load.record_latency(Duration::from_millis(100), 0);
        bench.candidates[1].endpoint.state.load.record_latency(Duration::from_millis(1), 0);
        assert_eq!(bench.count_picks_per_endpoint(100), [0, 100]);
        // The fast endpoint is still preferred with 50 requests in flight, but not with 150.
        for _ in 0..50 {
            bench.start_request();
        }
        assert_eq!(bench.count_picks_per_endpoint(10), [0, 10]);
        let begun: Vec<_> = (0..100).map(|_| bench.start_request()).collect();
        assert_eq!(begun.iter().filter(|index| **index == 0).count(), 1);
    }

    #[test]
    fn an_endpoint_that_never_responded_gets_one_request_at_a_time() {
        let mut bench = BalancerFixture::new(&Balance::PeakEwma, &[1, 1]);
        bench.candidates[0].endpoint.state.load.record_latency(Duration::from_millis(5), 0);
        assert_eq!(bench.start_request(), 1);
        assert_eq!(bench.count_picks_per_endpoint(50), [50, 0]);
    }
}
