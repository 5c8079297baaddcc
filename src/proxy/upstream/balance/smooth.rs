//! Smooth weighted round robin, as nginx has it.
//!
//! nginx adds each endpoint's weight to its account, takes the one with the most, and subtracts the total from
//! it: 5, 1, 1 give a a b a c a a. After `step` picks an account holds `step * weight - total * picked`. Of
//! endpoints with the same weight it is the one picked least that has most, so they take turns among themselves,
//! and only one of each weight has to be looked at: the sequence is nginx's, the cost does not grow with the
//! number of endpoints, only with the number of different weights.
//!
//! When the list changes, accounts go on: a sequence that began anew each time would never reach a light endpoint.

use std::{cmp::Reverse, collections::BTreeMap};

/// The sequence, at some point.
#[derive(Debug)]
pub(crate) struct Smooth {
    groups: Vec<Group>,
    total: i64,
    step: i64,
}

/// Endpoints of one weight.
#[derive(Debug)]
struct Group {
    weight: i64,
    /// Their places, and their accounts at step 0; the one that had most is first.
    members: Vec<(usize, i64)>,
    /// The member whose turn it is.
    next: usize,
    /// How often each member from `next` on was picked since step 0.
    rounds: i64,
}

// === impl Smooth ===

impl Smooth {
    /// For endpoints with their weights and the requests that they are [owed](Smooth::owed). `start` moves the turns among equals.
    pub(super) fn new(endpoints: impl Iterator<Item = (u32, f64)> + Clone, start: usize) -> Self {
        let total: i64 = endpoints.clone().map(|(weight, _)| i64::from(weight)).sum();
        // What those were owed that left is everybody's, by weight: accounts add up to nothing.
        let sum: f64 = endpoints.clone().map(|(_, owed)| owed).sum();
        let mut by_weight = BTreeMap::<u32, Vec<(usize, i64)>>::new();
        for (place, (weight, owed)) in endpoints.enumerate() {
            let account = owed * total as f64 - sum * f64::from(weight);
            by_weight.entry(weight).or_default().push((place, account.round() as i64));
        }
        let groups = by_weight.into_iter().map(|(weight, mut members)| {
            let turn = start % members.len();
            members.rotate_left(turn);
            members.sort_by_key(|(_, account)| Reverse(*account));
            Group { weight: weight.into(), members, next: 0, rounds: 0 }
        });
        Self { groups: groups.collect(), total, step: 0 }
    }

    /// The place of each endpoint, and how many requests it has had fewer than its share.
    pub(super) fn owed(&self) -> impl Iterator<Item = (usize, f64)> {
        self.groups.iter().flat_map(move |group| {
            group.members.iter().enumerate().map(move |(member, (place, _))| {
                (*place, group.account(member, self.step, self.total) as f64 / self.total as f64)
            })
        })
    }

    /// The next one. There must be one.
    pub(super) fn next(&mut self) -> usize {
        if self.step == self.total {
            // The same accounts in small numbers.
            self.step = 0;
            self.groups.iter_mut().for_each(|group| group.rounds -= group.weight);
        }
        self.step += 1;
        let (step, total) = (self.step, self.total);
        let key =
            |group: &Group| (group.account(group.next, step, total), Reverse(group.members[group.next].0));
        let most = self.groups.iter_mut().max_by_key(|group| key(group)).expect("there is an endpoint");
        let (place, _) = most.members[most.next];
        most.next += 1;
        if most.next == most.members.len() {
            most.next = 0;
            most.rounds += 1;
        }
        place
    }
}

// === impl Group ===

impl Group {
    /// A million endpoints of the highest weight, 2^16, leave the products below 2^53.
    fn account(&self, member: usize, step: i64, total: i64) -> i64 {
        let picked = self.rounds + i64::from(member < self.next);
        self.members[member].1 + step * self.weight - total * picked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fresh(weights: &[u32], start: usize) -> Smooth {
        Smooth::new(weights.iter().map(|weight| (*weight, 0.0)), start)
    }

    /// nginx's own way (`ngx_http_upstream_get_peer`), to compare with.
    fn nginx(weights: &[u32], picks: usize) -> Vec<usize> {
        let total: i64 = weights.iter().map(|weight| i64::from(*weight)).sum();
        let mut accounts = vec![0_i64; weights.len()];
        let pick = |_| {
            let mut best = 0;
            for (place, weight) in weights.iter().enumerate() {
                accounts[place] += i64::from(*weight);
                if accounts[place] > accounts[best] {
                    best = place;
                }
            }
            accounts[best] -= total;
            best
        };
        (0..picks).map(pick).collect()
    }

    #[test]
    fn the_sequence_is_nginx_s() {
        let mut smooth = fresh(&[5, 1, 1], 0);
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
            let mut smooth = fresh(weights, 0);
            let selected: Vec<_> = (0..3_000).map(|_| smooth.next()).collect();
            assert_eq!(selected, nginx(weights, 3_000), "{weights:?}");
        }
    }

    #[test]
    fn workers_begin_at_different_equals() {
        let first = |start| fresh(&[2, 2, 2], start).next();
        assert_eq!([first(0), first(1), first(2), first(3)], [0, 1, 2, 0]);
    }
}
