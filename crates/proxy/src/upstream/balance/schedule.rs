//! Maps positions to endpoints in proportion to their weights.
//!
//! A position is a fraction of 2^64. A schedule has no state, so workers that advance one shared position produce one sequence,
//! and a random position gives a weighted random choice. The position stays meaningful when the endpoints change, so frequent
//! changes starve no endpoint.

use crate::upstream::balance::ring::SPLITMIX_INCREMENT;

/// Maximum product of a cycle's length and the number of endpoints, which is the work of building the cycle.
const CYCLE_WORK_MAX: u64 = 1 << 16;

#[derive(Debug)]
pub(super) struct Schedule {
    /// The distance from one request's position to the next.
    pub(super) step: u64,
    slots: Slots,
}

#[derive(Debug)]
enum Slots {
    /// This many endpoints have equal weights.
    Equal(u64),
    /// The index of the endpoint for each request of one cycle.
    Cycle(Box<[u16]>),
    /// The running sums of the weights, for a cycle that is too long to store.
    Ranges(Box<[u64]>),
}

impl Schedule {
    pub(super) fn new(weights: impl Iterator<Item = u32> + Clone) -> Self {
        let divisor = weights.clone().fold(0, greatest_common_divisor).max(1);
        let weights = weights.map(|weight| u64::from(weight / divisor));
        let (count, total) =
            weights.clone().fold((0, 0), |(count, total), weight| (count + 1, total + weight));
        // The step is rounded up, so that each position lies at the start of its slot and not just before it.
        let step = (u64::MAX / total.max(1)).wrapping_add(1);
        if total == count {
            Self { step, slots: Slots::Equal(count) }
        } else if total * count <= CYCLE_WORK_MAX {
            Self { step, slots: Slots::Cycle(smooth_cycle(&weights.collect::<Vec<_>>(), total)) }
        } else {
            let sums = weights.scan(0, |sum, weight| {
                *sum += weight;
                Some(*sum)
            });
            // Steps of the golden ratio spread any number of consecutive positions evenly (Weyl, 1916).
            Self { step: SPLITMIX_INCREMENT, slots: Slots::Ranges(sums.collect()) }
        }
    }

    /// Returns the index of the endpoint at `position`. The schedule must have an endpoint.
    pub(super) fn endpoint_at(&self, position: u64) -> usize {
        let scale = |length: u64| ((u128::from(position) * u128::from(length)) >> 64) as u64;
        match &self.slots {
            Slots::Equal(count) => scale(*count) as usize,
            Slots::Cycle(cycle) => cycle[scale(cycle.len() as u64) as usize].into(),
            Slots::Ranges(sums) => {
                let point = scale(sums[sums.len() - 1]);
                sums.partition_point(|sum| *sum <= point)
            }
        }
    }
}

/// Returns one cycle of smooth weighted round robin, in the same order as nginx: weights 5, 1, 1 give a a b a c a a.
fn smooth_cycle(weights: &[u64], total: u64) -> Box<[u16]> {
    let mut scores = vec![0_i64; weights.len()];
    let next = |_| {
        scores.iter_mut().zip(weights).for_each(|(score, weight)| *score += weight.cast_signed());
        // Search backwards, because `max_by_key` returns the last of several equal scores.
        let best = (0..scores.len()).rev().max_by_key(|index| scores[*index]).unwrap_or(0);
        scores[best] -= total.cast_signed();
        best as u16
    };
    (0..total).map(next).collect()
}

fn greatest_common_divisor(one: u32, other: u32) -> u32 {
    if other == 0 { one } else { greatest_common_divisor(other, one % other) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sequence(weights: &[u32], picks: u64) -> impl Iterator<Item = usize> {
        let schedule = Schedule::new(weights.iter().copied());
        (0..picks).map(move |pick| schedule.endpoint_at(schedule.step.wrapping_mul(pick)))
    }

    #[test]
    fn the_sequence_matches_nginx() {
        for (weights, expected) in [
            (&[5, 1, 1][..], "aabacaaaabacaa"),
            (&[500, 100, 100], "aabacaaaabacaa"),
            (&[1, 2, 3], "cbacbccbacbc"),
            (&[7, 7, 7], "abcabca"),
            (&[3], "aaa"),
        ] {
            let names: String =
                sequence(weights, expected.len() as u64).map(|index| ["a", "b", "c"][index]).collect();
            assert_eq!(names, expected, "{weights:?}");
        }
    }

    #[test]
    fn every_endpoint_stays_close_to_its_share() {
        let many: Vec<u32> = (1..=300).collect();
        for weights in [&[3, 2, 3, 2, 1][..], &[100, 99], &[65_535, 1, 40], &[65_535, 65_534], &many] {
            let total: u32 = weights.iter().sum();
            for picks in [100, 3_000, 200_000] {
                let mut counts = vec![0.0; weights.len()];
                sequence(weights, picks).for_each(|index| counts[index] += 1.0);
                for (count, weight) in counts.iter().zip(weights) {
                    let share = picks as f64 * f64::from(*weight) / f64::from(total);
                    assert!((count - share).abs() <= 5.0, "{count} of {picks} for {weight} of {total}");
                }
            }
        }
    }
}
