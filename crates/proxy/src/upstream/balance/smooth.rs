//! Smooth weighted round robin, with the same sequence as nginx.
//!
//! nginx adds each endpoint's weight to its score, picks the highest score, and subtracts the total weight
//! from it: weights 5, 1, 1 give a a b a c a a. After `step` picks, a score is
//! `step * weight - total * picked`. Endpoints of equal weight therefore rotate, and a pick compares only one
//! endpoint per distinct weight.
//!
//! Scores survive changes of the endpoint list, because a sequence that kept restarting would never reach a
//! low-weight endpoint.

use std::{cmp::Reverse, collections::BTreeMap};

/// The state of a smooth weighted round-robin sequence.
#[derive(Debug)]
pub(crate) struct SmoothRoundRobin {
    groups: Vec<EqualWeightGroup>,
    total: i64,
    step: i64,
}

/// The endpoints that have the same weight.
#[derive(Debug)]
struct EqualWeightGroup {
    weight: i64,
    /// Each endpoint's index and initial round-robin score (nginx's `current_weight`), highest score first.
    members: Vec<(usize, i64)>,
    /// The index of the member to pick next.
    next: usize,
    /// How many times every endpoint in this group has been picked, relative to the last reset of the step
    /// counter.
    rounds: i64,
}

impl SmoothRoundRobin {
    /// Creates the balancer from `(weight, deficit)` pairs. The deficit is how many requests fewer than its
    /// fair share an endpoint has received. `start` selects which of several equally weighted endpoints comes
    /// first.
    pub(super) fn new(endpoints: impl Iterator<Item = (u32, f64)> + Clone, start: usize) -> Self {
        let total: i64 = endpoints.clone().map(|(weight, _)| i64::from(weight)).sum();
        // Total the endpoints' request deficits, which is not zero after an endpoint was removed. The
        // algorithm needs scores that sum to zero, so the total is subtracted below in proportion to weight.
        let sum: f64 = endpoints.clone().map(|(_, owed)| owed).sum();
        let mut by_weight = BTreeMap::<u32, Vec<(usize, i64)>>::new();
        for (index, (weight, owed)) in endpoints.enumerate() {
            let account = owed * total as f64 - sum * f64::from(weight);
            by_weight.entry(weight).or_default().push((index, account.round() as i64));
        }
        let groups = by_weight.into_iter().map(|(weight, mut members)| {
            let turn = start % members.len();
            members.rotate_left(turn);
            members.sort_by_key(|(_, account)| Reverse(*account));
            EqualWeightGroup { weight: weight.into(), members, next: 0, rounds: 0 }
        });
        Self { groups: groups.collect(), total, step: 0 }
    }

    /// Returns each endpoint's index, and how many requests fewer than its weighted share it has received.
    pub(super) fn request_deficits(&self) -> impl Iterator<Item = (usize, f64)> {
        self.groups.iter().flat_map(move |group| {
            group.members.iter().enumerate().map(move |(member, (index, _))| {
                (*index, group.current_weight(member, self.step, self.total) as f64 / self.total as f64)
            })
        })
    }

    /// Returns the index of the next endpoint. Panics if there are no endpoints.
    pub(super) fn next(&mut self) -> usize {
        if self.step == self.total {
            // Reset the step and round counters to prevent overflow. This does not change the order of picks.
            self.step = 0;
            self.groups.iter_mut().for_each(|group| group.rounds -= group.weight);
        }
        self.step += 1;
        let (step, total) = (self.step, self.total);
        let key = |group: &EqualWeightGroup| {
            (group.current_weight(group.next, step, total), Reverse(group.members[group.next].0))
        };
        let most = self.groups.iter_mut().max_by_key(|group| key(group)).expect("there is an endpoint");
        let (index, _) = most.members[most.next];
        most.next += 1;
        if most.next == most.members.len() {
            most.next = 0;
            most.rounds += 1;
        }
        index
    }
}

impl EqualWeightGroup {
    /// Returns an endpoint's score (nginx's `current_weight`) after `step` picks. This cannot overflow,
    /// because even a million endpoints of weight 2^16 keep the products below 2^53.
    fn current_weight(&self, member: usize, step: i64, total: i64) -> i64 {
        let picked = self.rounds + i64::from(member < self.next);
        self.members[member].1 + step * self.weight - total * picked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_balancer(weights: &[u32], start: usize) -> SmoothRoundRobin {
        SmoothRoundRobin::new(weights.iter().map(|weight| (*weight, 0.0)), start)
    }

    /// A reference implementation of nginx's `ngx_http_upstream_get_peer`.
    fn nginx_reference_sequence(weights: &[u32], picks: usize) -> Vec<usize> {
        let total: i64 = weights.iter().map(|weight| i64::from(*weight)).sum();
        let mut accounts = vec![0_i64; weights.len()];
        let pick = |_| {
            let mut best = 0;
            for (index, weight) in weights.iter().enumerate() {
                accounts[index] += i64::from(*weight);
                if accounts[index] > accounts[best] {
                    best = index;
                }
            }
            accounts[best] -= total;
            best
        };
        (0..picks).map(pick).collect()
    }

    #[test]
    fn the_sequence_matches_nginx() {
        let mut smooth = new_balancer(&[5, 1, 1], 0);
        let names: String = (0..14).map(|_| ["a", "b", "c"][smooth.next()]).collect();
        assert_eq!(names, "aabacaaaabacaa");
        for weights in [
            &[1, 1, 1][..],
            &[1, 2, 3],
            &[3, 2, 3, 2, 1],
            &[7, 1, 7, 7, 3, 1, 1],
            &[100, 99],
            &[65_535, 1, 40],
        ] {
            let mut smooth = new_balancer(weights, 0);
            let selected: Vec<_> = (0..3_000).map(|_| smooth.next()).collect();
            assert_eq!(selected, nginx_reference_sequence(weights, 3_000), "{weights:?}");
        }
    }

    #[test]
    fn workers_start_at_different_endpoints_of_equal_weight() {
        let first = |start| new_balancer(&[2, 2, 2], start).next();
        assert_eq!([first(0), first(1), first(2), first(3)], [0, 1, 2, 0]);
    }
}
