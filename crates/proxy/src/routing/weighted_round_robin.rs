//! Weighted round robin for traffic splits and mirrors.
//!
//! The cycle is computed once from the weights, and all workers of a node share one counter. Selections are
//! spread evenly, and any window of the cycle's length is split exactly. For example, any 100 consecutive
//! requests are split exactly if the sum of the weights divides 100.
//!
//! A reload with unchanged weights keeps the counter. Changed weights carry over each share's deficit,
//! because frequent changes would otherwise starve a small share.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

#[derive(Debug)]
pub(crate) struct WeightedRoundRobin {
    /// The name and weight of each destination.
    shares: Vec<(Arc<str>, u32)>,
    /// One full cycle of selections, as indexes into `shares`.
    cycle: Box<[u16]>,
    taken: AtomicU64,
    /// For each destination, the shortfall of requests left over from earlier weights. It is carried forward
    /// to the next weight change.
    carried: Vec<f64>,
}

impl WeightedRoundRobin {
    /// Precomputes the round-robin sequence, or returns `previous` if names and weights are unchanged.
    /// Configuration validation ensures a nonzero weight and bounds the sequence's length.
    pub(crate) fn new(
        shares: Vec<(Arc<str>, u32)>,
        previous: Option<&Arc<WeightedRoundRobin>>,
    ) -> Arc<WeightedRoundRobin> {
        if let Some(previous) = previous.filter(|previous| previous.shares == shares) {
            return Arc::clone(previous);
        }
        let weights: Vec<u32> = shares.iter().map(|(_, weight)| *weight).collect();
        let cycle = build_cycle(&weights);
        let owed =
            previous.map_or_else(|| vec![0.0; shares.len()], |previous| previous.selection_deficits(&shares));
        // Choose the starting position in the new round-robin cycle that best compensates the destinations
        // that received too few requests under the previous weights.
        let (mut start, mut carried, mut least) = (0, owed.clone(), f64::INFINITY);
        for_each_cycle_position(&weights, &cycle, |index, there| {
            let rest = owed.iter().zip(there).map(|(owed, there)| owed - there);
            let distance = rest.clone().map(|rest| rest * rest).sum();
            if distance < least {
                (start, carried, least) = (index as u64, rest.collect(), distance);
            }
        });
        Arc::new(WeightedRoundRobin { shares, cycle, taken: AtomicU64::new(start), carried })
    }

    /// Returns, for each destination in `shares`, how many fewer requests it has received than its weight
    /// entitles it to. The results are adjusted to sum to zero.
    fn selection_deficits(&self, shares: &[(Arc<str>, u32)]) -> Vec<f64> {
        let weights: Vec<u32> = self.shares.iter().map(|(_, weight)| *weight).collect();
        let now = self.taken.load(Ordering::Relaxed).checked_rem(self.cycle.len() as u64).unwrap_or_default();
        let mut own = self.carried.clone();
        for_each_cycle_position(&weights, &self.cycle, |index, there| {
            if index as u64 == now {
                own.iter_mut().zip(there).for_each(|(own, there)| *own += there);
            }
        });
        let owed = shares.iter().map(|(name, weight)| {
            let index = self.shares.iter().position(|(known, _)| known == name && *weight > 0);
            index.map_or(0.0, |index| own[index])
        });
        let sum: f64 = owed.clone().sum();
        let total = f64::from(shares.iter().map(|(_, weight)| weight).sum::<u32>().max(1));
        owed.zip(shares).map(|(owed, (_, weight))| owed - sum * f64::from(*weight) / total).collect()
    }

    /// Returns the name and weight of each destination.
    pub(crate) fn shares(&self) -> &[(Arc<str>, u32)] {
        &self.shares
    }

    /// Advances the round robin and returns the index of the selected destination.
    pub(crate) fn next_index(&self) -> usize {
        // Relaxed ordering suffices, because each request only needs a unique counter value.
        let taken = self.taken.fetch_add(1, Ordering::Relaxed);
        let index = taken.checked_rem(self.cycle.len() as u64).unwrap_or_default();
        self.cycle.get(index as usize).map_or(0, |share| usize::from(*share))
    }
}

/// Calls `visit` for each position of the round-robin cycle, passing each destination's deficit at that
/// position: its expected number of selections minus the actual number.
fn for_each_cycle_position(weights: &[u32], cycle: &[u16], mut visit: impl FnMut(usize, &[f64])) {
    let total = f64::from(weights.iter().sum::<u32>());
    let mut owed = vec![0.0; weights.len()];
    for (index, share) in cycle.iter().enumerate() {
        visit(index, &owed);
        owed.iter_mut().zip(weights).for_each(|(owed, weight)| *owed += f64::from(*weight) / total);
        owed[usize::from(*share)] -= 1.0;
    }
}

/// Computes one cycle of nginx's smooth weighted round robin.
fn build_cycle(weights: &[u32]) -> Box<[u16]> {
    let divisor = weights.iter().copied().fold(0, common_divisor).max(1);
    let weights: Vec<i64> = weights.iter().map(|weight| i64::from(weight / divisor)).collect();
    let sum: i64 = weights.iter().sum();
    let mut current = vec![0; weights.len()];
    let step = |_| {
        let mut best = 0;
        for (index, weight) in weights.iter().enumerate() {
            current[index] += weight;
            if current[index] > current[best] {
                best = index;
            }
        }
        current[best] -= sum;
        u16::try_from(best).unwrap_or_default()
    };
    (0..sum).map(step).collect()
}

/// Returns the greatest common divisor, by Euclid's algorithm.
pub(crate) fn common_divisor(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { common_divisor(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_robin(weights: &[u32]) -> Arc<WeightedRoundRobin> {
        WeightedRoundRobin::new(shares_from_weights(weights), None)
    }

    fn shares_from_weights(weights: &[u32]) -> Vec<(Arc<str>, u32)> {
        weights.iter().enumerate().map(|(index, weight)| (index.to_string().into(), *weight)).collect()
    }

    #[test]
    fn any_hundred_consecutive_requests_are_split_exactly() {
        for weights in
            [&[95, 5][..], &[1, 99], &[50, 50], &[20, 30, 50], &[1, 1, 2], &[10, 0], &[0, 7], &[190, 10]]
        {
            let sum: u32 = weights.iter().sum();
            let round_robin = round_robin(weights);
            let taken: Vec<usize> = (0..500).map(|_| round_robin.next_index()).collect();
            for window in taken.windows(100) {
                for (index, weight) in weights.iter().enumerate() {
                    let count = window.iter().filter(|share| **share == index).count();
                    assert_eq!(count, (weight * 100 / sum) as usize, "{weights:?}");
                }
            }
        }
    }

    #[test]
    fn shares_are_spread_evenly() {
        let round_robin = round_robin(&[95, 5]);
        let places: Vec<usize> = (0..200).filter(|_| round_robin.next_index() == 1).collect();
        assert!(places.windows(2).all(|pair| pair[1] - pair[0] == 20), "{places:?}");
        assert_eq!(build_cycle(&[5, 1, 1]), [0, 0, 1, 0, 2, 0, 0].into());
    }

    #[test]
    fn workers_share_the_count() {
        let round_robin = round_robin(&[9, 1]);
        let seconds: usize = std::thread::scope(|scope| {
            let count = || (0..250).filter(|_| round_robin.next_index() == 1).count();
            let workers: Vec<_> = (0..4).map(|_| scope.spawn(count)).collect();
            workers.into_iter().map(|worker| worker.join().unwrap()).sum()
        });
        assert_eq!(seconds, 100);
    }

    #[test]
    fn frequent_weight_changes_do_not_starve_a_small_share() {
        for requests in [1, 6, 10, 50, 77] {
            let (mut round_robin, mut taken, mut due) = (round_robin(&[100, 0]), 0, 0);
            for weights in [&[99, 1][..], &[98, 2], &[90, 1, 9]].into_iter().cycle().take(900) {
                round_robin = WeightedRoundRobin::new(shares_from_weights(weights), Some(&round_robin));
                let own = (0..requests).filter(|_| round_robin.next_index() == 1).count();
                (taken, due) = (taken + own, due + requests * weights[1] as usize);
            }
            assert!(taken.abs_diff(due / 100) <= 1, "{requests} at a time: {taken} of {}", due / 100);
        }
    }

    #[test]
    fn the_counter_is_kept_when_the_weights_are_unchanged() {
        let before = round_robin(&[1, 1]);
        assert_eq!(before.next_index(), 0);
        let same = WeightedRoundRobin::new(shares_from_weights(&[1, 1]), Some(&before));
        assert_eq!(same.next_index(), 1);
        let other = WeightedRoundRobin::new(shares_from_weights(&[1, 2]), Some(&before));
        assert!(!Arc::ptr_eq(&before, &other));
    }
}
