//! Multi-probe consistent hashing (Appleton and O'Reilly, 2015).
//!
//! A key is hashed several times, and goes to the endpoint whose ring point follows any of the hashes most
//! closely. Few points per endpoint give even shares, so a ring of thousands of endpoints builds in
//! milliseconds. As on Karger's ring, adding the n-th endpoint moves only 1/n of the keys; Maglev needs just
//! one lookup, but moves about twice as many.
//!
//! The result depends only on endpoint ids and weights, so all workers and nodes agree.

/// Maximum number of virtual nodes per endpoint on the hash ring. The endpoint with the highest weight gets
/// at least half this number.
const RING_POINTS_PER_ENDPOINT_MAX: u64 = 64;
/// The number of times that each key is hashed.
const HASHES_PER_KEY: u64 = 5;
/// 2^64 divided by the golden ratio, the increment of SplitMix64.
pub(super) const SPLITMIX_INCREMENT: u64 = 0x9e37_79b9_7f4a_7c15;

/// A hash ring with the sorted points of all endpoints.
#[derive(Debug)]
pub(crate) struct HashRing {
    points: Vec<(u64, u32)>,
    /// A lookup table from the top bits of a hash to the index in `points` at which the ring search starts.
    starts: Vec<u32>,
    shift: u32,
}

impl HashRing {
    /// Builds a ring from the id and weight of each endpoint.
    pub(crate) fn new(endpoints: impl Iterator<Item = (u64, u32)> + Clone) -> Self {
        let heaviest = endpoints.clone().map(|(_, weight)| weight).max().unwrap_or(1);
        // Scale the weights by the highest weight, rounded up to a power of two. The rounding means that
        // changing one weight rarely changes other endpoints' ring points.
        let unit = u64::from(heaviest).next_power_of_two();
        let mut points = Vec::new();
        for (index, (id, weight)) in endpoints.enumerate() {
            let count = (RING_POINTS_PER_ENDPOINT_MAX * u64::from(weight) / unit).max(1);
            points.extend(
                (1..=count).map(|point| (splitmix64_finalize(id ^ splitmix64_finalize(point)), index as u32)),
            );
        }
        gogate_config::interruption::checkpoint(size_of_val(&*points));
        points.sort_unstable();
        let bits = points.len().max(2).next_power_of_two().trailing_zeros();
        let shift = 64 - bits;
        let mut starts = Vec::with_capacity(1 << bits);
        let mut at = 0;
        for bucket in 0..1_u64 << bits {
            while points.get(at).is_some_and(|(point, _)| point >> shift < bucket) {
                at += 1;
            }
            starts.push(at as u32);
        }
        Self { points, starts, shift }
    }

    /// Returns the index of the endpoint closest to `key` on the hash ring, skipping endpoints that `usable`
    /// or `admit` rejects. The keys of a skipped endpoint spread over all other endpoints.
    pub(crate) fn endpoint_for_key(
        &self,
        key: u64,
        usable: impl Fn(usize) -> bool,
        mut admit: impl FnMut(usize) -> bool,
    ) -> Option<usize> {
        let mut refused: Vec<usize> = Vec::new();
        loop {
            let is_skipped = |index: usize| !usable(index) || refused.contains(&index);
            let probes = (0..HASHES_PER_KEY).filter_map(|probe| {
                self.next_point_after(splitmix64_finalize(key ^ splitmix64_finalize(probe << 32)), is_skipped)
            });
            let index = probes.min()?.1 as usize;
            if admit(index) {
                return Some(index);
            }
            refused.push(index);
        }
    }

    /// Returns the distance and endpoint of the first point after `hash` that is not skipped.
    fn next_point_after(&self, hash: u64, is_skipped: impl Fn(usize) -> bool) -> Option<(u64, u32)> {
        let start = self.starts[(hash >> self.shift) as usize] as usize;
        let start = start + self.points[start..].iter().take_while(|(point, _)| *point < hash).count();
        let mut around = self.points[start..].iter().chain(&self.points[..start]);
        let (point, index) = around.find(|(_, index)| !is_skipped(*index as usize))?;
        Some((point.wrapping_sub(hash), *index))
    }
}

/// Hashes with FNV-1a and a final mix. The result is stable across machines and releases.
pub(crate) fn stable_hash(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    splitmix64_finalize(bytes.iter().fold(0xcbf2_9ce4_8422_2325, step))
}

/// The SplitMix64 finalizer, which makes every output bit depend on every input bit.
pub(super) fn splitmix64_finalize(bits: u64) -> u64 {
    let bits = (bits ^ bits >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ bits >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_KEY_COUNT: usize = 100_000;

    fn endpoint_id(endpoint: usize) -> u64 {
        stable_hash(format!("10.0.0.{endpoint}:8080").as_bytes())
    }

    fn ring_with_weights(weights: &[u32]) -> HashRing {
        let endpoints: Vec<_> =
            weights.iter().enumerate().map(|(index, weight)| (endpoint_id(index), *weight)).collect();
        HashRing::new(endpoints.into_iter())
    }

    fn endpoint_of_each_key(ring: &HashRing, usable: impl Fn(usize) -> bool) -> Vec<usize> {
        let key = |key: usize| stable_hash(&key.to_le_bytes());
        (0..SAMPLE_KEY_COUNT)
            .map(|number| ring.endpoint_for_key(key(number), &usable, |_| true).unwrap())
            .collect()
    }

    fn key_share_per_endpoint(owners: &[usize], endpoints: usize) -> Vec<f64> {
        let share = |endpoint| {
            owners.iter().filter(|owner| **owner == endpoint).count() as f64 / SAMPLE_KEY_COUNT as f64
        };
        (0..endpoints).map(share).collect()
    }

    #[test]
    fn a_new_endpoint_takes_its_share_and_moves_no_other_key() {
        for n in [2, 5, 10, 50] {
            let before = endpoint_of_each_key(&ring_with_weights(&vec![1; n - 1]), |_| true);
            let after = endpoint_of_each_key(&ring_with_weights(&vec![1; n]), |_| true);
            let moved: Vec<_> = before.iter().zip(&after).filter(|(before, after)| before != after).collect();
            assert!(moved.iter().all(|(_, after)| **after == n - 1), "a key moved between old endpoints");
            let moved = moved.len() as f64 / SAMPLE_KEY_COUNT as f64 * n as f64;
            assert!((0.85..1.15).contains(&moved), "{moved} of 1/{n} moved");
        }
    }

    #[test]
    fn shares_are_even_and_follow_the_weights() {
        for share in key_share_per_endpoint(&endpoint_of_each_key(&ring_with_weights(&[1; 20]), |_| true), 20)
        {
            assert!((0.042..0.058).contains(&share), "{share}");
        }
        let shares =
            key_share_per_endpoint(&endpoint_of_each_key(&ring_with_weights(&[5, 1, 1, 3]), |_| true), 4);
        for (share, expected) in shares.iter().zip([0.5, 0.1, 0.1, 0.3]) {
            assert!((share / expected - 1.0).abs() < 0.15, "{shares:?}");
        }
    }

    #[test]
    fn keys_of_an_unusable_endpoint_spread_over_the_others() {
        let ring = ring_with_weights(&[1; 5]);
        let all = endpoint_of_each_key(&ring, |_| true);
        let without = endpoint_of_each_key(&ring, |index| index != 2);
        for (before, after) in all.iter().zip(&without) {
            assert!(before == after || *before == 2);
        }
        for (endpoint, share) in key_share_per_endpoint(&without, 5).iter().enumerate() {
            assert!(endpoint == 2 && *share == 0.0 || (0.21..0.29).contains(share), "{share}");
        }
        assert_eq!(ring.endpoint_for_key(1, |_| false, |_| true), None);
        assert_eq!(ring.endpoint_for_key(1, |_| true, |_| false), None);
    }

    #[test]
    fn the_hash_never_changes() {
        // Nodes of different releases must map a key to the same endpoint.
        assert_eq!(stable_hash(b"10.0.0.1:8080"), 16_626_783_001_958_982_370);
        let owners: Vec<_> = (0..8)
            .map(|key| {
                ring_with_weights(&[1; 4])
                    .endpoint_for_key(splitmix64_finalize(key), |_| true, |_| true)
                    .unwrap()
            })
            .collect();
        assert_eq!(owners, [1, 0, 0, 1, 1, 3, 1, 0]);
        assert_eq!(HashRing::new(std::iter::empty()).endpoint_for_key(1, |_| true, |_| true), None);
    }
}
