//! Load-balancing algorithms.
//!
//! Each worker has one [`Balancer`] per service, so sequences and in-flight counts are per worker.
//! [`ring::HashRing`] depends only on addresses and weights, so it is identical on all workers and nodes.
//!
//! A pick takes constant time, except that `least_connections` is logarithmic in the number of endpoints and
//! `weighted_round_robin` is linear in the number of distinct weights. A balancer is rebuilt only when its
//! candidates change, and then continues from its previous position.

mod least;
pub(crate) mod ring;
mod smooth;

use std::{net::IpAddr, time::Instant};

use gogate_config::document::{Balance, HashOn};
use gogate_http::head::cookie;
use http::HeaderMap;

use self::{least::LeastConnections, ring::stable_hash, smooth::SmoothRoundRobin};
use crate::upstream::local_endpoint::CandidateEndpoint;

/// After this many picked endpoints are rejected for one request, the load balancer tries all endpoints in
/// sequence instead.
const PICKS_BEFORE_FULL_SCAN: usize = 16;
/// The state of a service's load-balancing algorithm.
#[derive(Debug)]
pub(crate) enum Balancer {
    /// Implements `round_robin`, and `consistent_hash` for requests without a key.
    RoundRobin {
        next: usize,
    },
    SmoothRoundRobin(SmoothRoundRobin),
    LeastConnections(LeastConnections),
    /// Compares two random endpoints, and picks the one with the lower product of recent latency and requests
    /// in flight.
    PeakEwma,
    Random(AliasTable),
}

/// Samples by weight in constant time (Vose, "A linear algorithm for generating random numbers with a given
/// distribution", 1991).
#[derive(Debug)]
pub(crate) struct AliasTable(Vec<(u32, u32)>);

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
    /// Creates a balancer. `start` offsets the rotation, so that the workers do not all begin with the first
    /// endpoint.
    pub(crate) fn new(balance: &Balance, candidates: &[CandidateEndpoint], start: usize) -> Self {
        match balance {
            Balance::RoundRobin | Balance::ConsistentHash(_) => {
                Self::RoundRobin { next: start.checked_rem(candidates.len()).unwrap_or(0) }
            }
            Balance::WeightedRoundRobin => {
                let owed =
                    |candidate: &CandidateEndpoint| (candidate.weight, candidate.endpoint.load.owed.get());
                Self::SmoothRoundRobin(SmoothRoundRobin::new(candidates.iter().map(owed), start))
            }
            Balance::LeastConnections => Self::LeastConnections(LeastConnections::new(candidates)),
            Balance::PeakEwma => Self::PeakEwma,
            Balance::Random => {
                Self::Random(AliasTable::new(candidates.iter().map(|candidate| candidate.weight)))
            }
        }
    }

    /// Rebuilds the balancer when the available endpoints change from `before` to `candidates`, preserving
    /// the round-robin position. Each endpoint's `EndpointLoad` must already hold its index in `candidates`.
    pub(crate) fn update_candidates(
        &mut self,
        balance: &Balance,
        before: &[CandidateEndpoint],
        candidates: &[CandidateEndpoint],
        mut start: usize,
    ) {
        match self {
            Self::RoundRobin { next } => {
                let (had_turn, waiting) = before.split_at(*next);
                let mut staying =
                    waiting.iter().chain(had_turn).filter_map(|own| own.endpoint.load.candidate_index());
                start = staying.next().unwrap_or(start);
            }
            Self::SmoothRoundRobin(smooth) => {
                smooth
                    .request_deficits()
                    .for_each(|(index, owed)| before[index].endpoint.load.owed.set(owed));
            }
            Self::LeastConnections(_) | Self::PeakEwma | Self::Random(_) => {}
        }
        *self = Self::new(balance, candidates, start);
    }

    /// Picks an endpoint that the `admit` callback accepts, and returns its index in `candidates`. A rejected
    /// endpoint is skipped for this round.
    pub(crate) fn pick(
        &mut self,
        candidates: &[CandidateEndpoint],
        rng: &mut FastRng,
        now: Instant,
        is_retry: bool,
        mut admit: impl FnMut(&CandidateEndpoint) -> bool,
    ) -> Option<usize> {
        if let Self::LeastConnections(least) = self {
            return least.pick(candidates, |index| admit(&candidates[index]));
        }
        // For a retry, skip round robin and use the random scan below. If retries advanced the round-robin
        // position, then with two endpoints every request would try the failing endpoint first.
        let picks =
            if is_retry && matches!(self, Self::RoundRobin { .. }) { 0 } else { PICKS_BEFORE_FULL_SCAN };
        for _ in 0..picks {
            let index = self.next_candidate_index(candidates, rng, now)?;
            if admit(&candidates[index]) {
                return Some(index);
            }
        }
        // Fall back to trying each candidate once, from a random offset.
        let start = rng.random_below(candidates.len());
        (start..candidates.len()).chain(0..start).find(|index| admit(&candidates[*index]))
    }

    fn next_candidate_index(
        &mut self,
        candidates: &[CandidateEndpoint],
        rng: &mut FastRng,
        now: Instant,
    ) -> Option<usize> {
        let count = candidates.len();
        if count == 0 {
            return None;
        }
        Some(match self {
            Self::RoundRobin { next } => {
                let turn = *next;
                *next = if turn + 1 == count { 0 } else { turn + 1 };
                turn
            }
            Self::SmoothRoundRobin(smooth) => smooth.next(),
            Self::Random(alias) => alias.sample(rng),
            Self::PeakEwma if count == 1 => 0,
            Self::PeakEwma => {
                let one = rng.random_below(count);
                let other = rng.random_below(count - 1);
                let other = if other >= one { other + 1 } else { other };
                let cost = |index: usize| {
                    let candidate = &candidates[index];
                    candidate.endpoint.load.peak_ewma_cost(now) / f64::from(candidate.weight)
                };
                if cost(other) < cost(one) { other } else { one }
            }
            Self::LeastConnections(_) => return None,
        })
    }

    pub(crate) fn request_started(&mut self, index: usize, candidates: &[CandidateEndpoint]) {
        if let Self::LeastConnections(least) = self {
            least.request_started(index, candidates);
        }
    }

    pub(crate) fn request_ended(&mut self, index: usize, candidates: &[CandidateEndpoint]) {
        if let Self::LeastConnections(least) = self {
            least.request_ended(index, candidates);
        }
    }
}

impl AliasTable {
    fn new(weights: impl Iterator<Item = u32>) -> Self {
        let weights: Vec<u64> = weights.map(u64::from).collect();
        let total: u64 = weights.iter().sum();
        let full = f64::from(u32::MAX);
        // Normalize the weights so that their mean is 1.
        let mut shares: Vec<f64> =
            weights.iter().map(|weight| *weight as f64 * weights.len() as f64 / total as f64).collect();
        let (mut small, mut large): (Vec<usize>, Vec<usize>) =
            (0..shares.len()).partition(|index| shares[*index] < 1.0);
        let mut slots: Vec<(u32, u32)> = (0..shares.len()).map(|index| (u32::MAX, index as u32)).collect();
        while let (Some(poor), Some(rich)) = (small.pop(), large.pop()) {
            slots[poor] = ((shares[poor] * full) as u32, rich as u32);
            shares[rich] -= 1.0 - shares[poor];
            if shares[rich] < 1.0 { small.push(rich) } else { large.push(rich) }
        }
        Self(slots)
    }

    fn sample(&self, rng: &mut FastRng) -> usize {
        let index = rng.random_below(self.0.len());
        let (own, other) = self.0[index];
        if (rng.next_u64() as u32) <= own { index } else { other as usize }
    }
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
    use crate::upstream::{endpoint::EndpointState, local_endpoint::LocalEndpoint, target::Target};

    fn test_target(index: usize) -> Target {
        Target::new(&Endpoint::new(format!("10.0.0.1:{}", index + 1))).unwrap()
    }

    fn candidates_with_weights(weights: &[u32]) -> Vec<CandidateEndpoint> {
        let candidate = |(index, weight): (usize, &u32)| {
            let endpoint = {
                let state = Arc::new(EndpointState::new(Arc::default()));
                Rc::new(LocalEndpoint::new(&test_target(index), state, None))
            };
            endpoint.load.set_candidate_index(Some(index));
            CandidateEndpoint { endpoint, weight: *weight }
        };
        weights.iter().enumerate().map(candidate).collect()
    }

    struct BalancerFixture {
        candidates: Vec<CandidateEndpoint>,
        balancer: Balancer,
        rng: FastRng,
        now: Instant,
    }

    impl BalancerFixture {
        fn new(balance: &Balance, weights: &[u32]) -> Self {
            let candidates = candidates_with_weights(weights);
            let balancer = Balancer::new(balance, &candidates, 0);
            Self { candidates, balancer, rng: FastRng::new(7), now: Instant::now() }
        }

        fn pick(&mut self, admit: impl Fn(&CandidateEndpoint) -> bool) -> Option<usize> {
            self.balancer.pick(&self.candidates, &mut self.rng, self.now, false, admit)
        }

        fn start_request(&mut self) -> usize {
            let index = self.pick(|_| true).unwrap();
            self.candidates[index].endpoint.load.add_request(Instant::now());
            self.balancer.request_started(index, &self.candidates);
            index
        }

        fn finish_request(&mut self, index: usize) {
            self.candidates[index].endpoint.load.remove_request();
            self.balancer.request_ended(index, &self.candidates);
        }

        fn update_candidates(&mut self, balance: &Balance, all: &[CandidateEndpoint], indexes: &[usize]) {
            all.iter().for_each(|candidate| candidate.endpoint.load.set_candidate_index(None));
            let candidate = |(new, index): (usize, &usize)| {
                let CandidateEndpoint { endpoint, weight } = &all[*index];
                endpoint.load.set_candidate_index(Some(new));
                CandidateEndpoint { endpoint: Rc::clone(endpoint), weight: *weight }
            };
            let before =
                std::mem::replace(&mut self.candidates, indexes.iter().enumerate().map(candidate).collect());
            self.balancer.update_candidates(balance, &before, &self.candidates, 0);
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
        assert_eq!(bench.pick(|candidate| !Rc::ptr_eq(&candidate.endpoint, &one)), Some(2));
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
        assert_eq!(bench.pick(|candidate| !Rc::ptr_eq(&candidate.endpoint, &refused)), Some(30));
        assert_eq!(bench.pick(|_| false), None);
    }

    #[test]
    fn peak_ewma_avoids_a_slow_endpoint_until_the_fast_one_is_loaded() {
        let mut bench = BalancerFixture::new(&Balance::PeakEwma, &[1, 1]);
        let now = bench.now;
        bench.candidates[0].endpoint.load.record_latency(Duration::from_millis(100), now);
        bench.candidates[1].endpoint.load.record_latency(Duration::from_millis(1), now);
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
        let now = bench.now;
        bench.candidates[0].endpoint.load.record_latency(Duration::from_millis(5), now);
        assert_eq!(bench.start_request(), 1);
        assert_eq!(bench.count_picks_per_endpoint(50), [50, 0]);
    }
}
