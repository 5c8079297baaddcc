//! A queue in which clients take turns.
//!
//! The entries of one client form a *lane*, and leave in their order of arrival. A lane goes to the back after each of its
//! entries, so a client with a thousand entries delays another client's entry by only one. Lanes belong to *groups* that
//! advance independently, so that an entry which cannot leave yet blocks only its own group.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

/// Identifies the entries of one client in one group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LaneId<G> {
    pub(crate) group: G,
    pub(crate) client: u64,
}

#[derive(Debug)]
pub(super) struct FairQueue<G, T> {
    lanes: BTreeMap<LaneId<G>, Lane<T>>,
    /// The client of each lane, by group and turn.
    turns: BTreeMap<(G, u64), u64>,
    by_length: BTreeSet<(usize, LaneId<G>)>,
    last_turn: u64,
    len: usize,
}

#[derive(Debug)]
struct Lane<T> {
    turn: u64,
    /// The entries by their number of arrival.
    entries: BTreeMap<u64, T>,
}

impl<G, T> Default for FairQueue<G, T> {
    fn default() -> Self {
        Self {
            lanes: BTreeMap::new(),
            turns: BTreeMap::new(),
            by_length: BTreeSet::new(),
            last_turn: 0,
            len: 0,
        }
    }
}

impl<G: Clone + Ord, T> FairQueue<G, T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds an entry. Its `number` must be unique, and orders the entries of its lane.
    pub(super) fn push(&mut self, id: &LaneId<G>, number: u64, entry: T) {
        let mut lane =
            self.take_lane(id).unwrap_or_else(|| Lane { turn: self.new_turn(), entries: BTreeMap::new() });
        lane.entries.insert(number, entry);
        self.put_lane(id, lane);
    }

    /// Removes an entry, without changing the turn of its lane.
    pub(super) fn remove(&mut self, id: &LaneId<G>, number: u64) -> Option<T> {
        self.lanes.get(id)?.entries.get(&number)?;
        let mut lane = self.take_lane(id)?;
        let entry = lane.entries.remove(&number);
        self.put_lane(id, lane);
        entry
    }

    /// Removes the next entry of a group.
    pub(super) fn pop(&mut self, group: &G) -> Option<T> {
        let id = LaneId { group: group.clone(), client: self.first_lane(group)?.1 };
        let mut lane = self.take_lane(&id)?;
        let entry = lane.entries.pop_first();
        lane.turn = self.new_turn();
        self.put_lane(&id, lane);
        entry.map(|(_, entry)| entry)
    }

    /// Removes the newest entry of the longest lane, unless that lane would then be shorter than `id` with one more entry.
    pub(super) fn displace_for(&mut self, id: &LaneId<G>) -> Option<(G, T)> {
        let own_length = self.lanes.get(id).map_or(0, |lane| lane.entries.len());
        let (_, longest) = self.by_length.last().filter(|(length, _)| *length > own_length + 1)?.clone();
        let number = *self.lanes.get(&longest)?.entries.last_key_value()?.0;
        self.remove(&longest, number).map(|entry| (longest.group, entry))
    }

    /// Returns the turn of a group's next entry. A lower turn has waited longer.
    pub(super) fn next_turn(&self, group: &G) -> Option<u64> {
        self.first_lane(group).map(|(turn, _)| turn)
    }

    /// Returns each group that has entries, with the turn of its next entry.
    pub(super) fn groups(&self) -> impl Iterator<Item = &(G, u64)> {
        std::iter::successors(self.turns.keys().next(), |(group, _)| {
            self.turns.range((Excluded((group.clone(), u64::MAX)), Unbounded)).next().map(|(key, _)| key)
        })
    }

    fn first_lane(&self, group: &G) -> Option<(u64, u64)> {
        let ((found, turn), client) = self.turns.range((group.clone(), 0)..).next()?;
        (found == group).then_some((*turn, *client))
    }

    fn new_turn(&mut self) -> u64 {
        self.last_turn += 1;
        self.last_turn
    }

    fn take_lane(&mut self, id: &LaneId<G>) -> Option<Lane<T>> {
        let lane = self.lanes.remove(id)?;
        self.turns.remove(&(id.group.clone(), lane.turn));
        self.by_length.remove(&(lane.entries.len(), id.clone()));
        self.len -= lane.entries.len();
        Some(lane)
    }

    fn put_lane(&mut self, id: &LaneId<G>, lane: Lane<T>) {
        if !lane.entries.is_empty() {
            self.turns.insert((id.group.clone(), lane.turn), id.client);
            self.by_length.insert((lane.entries.len(), id.clone()));
            self.len += lane.entries.len();
            self.lanes.insert(id.clone(), lane);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lane(group: u8, client: char) -> LaneId<u8> {
        LaneId { group, client: client.into() }
    }

    /// Returns a queue with one entry in group 0 for each letter of `clients`. An entry is its client and its number.
    fn queue_of(clients: &str) -> FairQueue<u8, String> {
        let mut queue = FairQueue::default();
        for (number, client) in (0..).zip(clients.chars()) {
            queue.push(&lane(0, client), number, format!("{client}{number}"));
        }
        queue
    }

    fn drain(mut queue: FairQueue<u8, String>) -> String {
        let entries: Vec<_> = std::iter::from_fn(|| queue.pop(&0)).collect();
        assert_eq!((queue.len(), queue.lanes.len(), queue.turns.len(), queue.by_length.len()), (0, 0, 0, 0));
        entries.join(" ")
    }

    #[test]
    fn clients_take_turns_in_their_order_of_arrival() {
        assert_eq!(drain(queue_of("zzzzbab")), "z0 b4 a5 z1 b6 z2 z3");
    }

    #[test]
    fn a_removed_entry_does_not_cost_its_client_the_turn() {
        let mut queue = queue_of("aab");
        assert_eq!(queue.remove(&lane(0, 'a'), 0).as_deref(), Some("a0"));
        assert_eq!(queue.remove(&lane(0, 'a'), 0), None);
        assert_eq!(drain(queue), "a1 b2");
    }

    #[test]
    fn only_a_client_with_more_entries_is_displaced() {
        let mut queue = queue_of("aaab");
        assert_eq!(queue.displace_for(&lane(0, 'a')), None);
        assert_eq!(queue.displace_for(&lane(0, 'b')), Some((0, "a2".into())));
        assert_eq!(queue.displace_for(&lane(0, 'b')), None);
        assert_eq!(queue.displace_for(&lane(0, 'c')), Some((0, "a1".into())));
        assert_eq!(queue.displace_for(&lane(0, 'c')), None);
    }

    #[test]
    fn groups_advance_independently() {
        let mut queue = queue_of("ab");
        queue.push(&lane(7, 'a'), 2, "other".into());
        assert_eq!(queue.groups().collect::<Vec<_>>(), [&(0, 1), &(7, 3)]);
        assert_eq!((queue.pop(&3), queue.pop(&7)), (None, Some("other".into())));
        assert_eq!(drain(queue), "a0 b1");
    }
}
