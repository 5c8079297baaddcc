//! A depth-first search for a linearization, with memoization.
//!
//! The algorithm is from Wing and Gong ("Testing and Verifying Concurrent Objects", 1993), with the cache
//! from Lowe ("Testing for Linearizability", 2017). Calls and returns form a linked list in time order. Any
//! call before the first return may be linearized next, which unlinks its call and return. If the model
//! allows no candidate, the search backtracks.
//!
//! Three rules prune the search:
//! - A read that matches the state is linearized immediately and without alternatives, because it can be
//!   moved to this position in any valid order.
//! - Operations that never returned are kept out of the list and tried last, because they are needed only if
//!   some response observed them.
//! - Equal operations that never returned are linearized in call order.

use std::time::Instant;

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{
    Interval, Limits, PartialLinearization, SearchResult,
    cache::{UnknownOperationSet, VisitedStates, fingerprint},
};
use crate::model::Model;

/// The number of search steps between two checks of the deadline.
const STEPS_PER_DEADLINE_CHECK: u32 = 4096;

/// Searches for a linearization of `history`.
pub fn search<M: Model>(model: &M, history: &[Interval<M::Operation>], limits: Limits) -> SearchResult {
    let mut search = Search::new(model, history);
    let mut steps: u32 = 0;
    while search.remaining > 0 {
        steps = steps.wrapping_add(1);
        if steps.is_multiple_of(STEPS_PER_DEADLINE_CHECK) && Instant::now() > limits.deadline {
            return SearchResult::Inconclusive("the search timed out");
        }
        if search.visited.memory_bytes() > limits.memory_max {
            return SearchResult::Inconclusive("the search exceeded its memory limit");
        }
        match search.next_candidate() {
            Some(candidate) => search.try_candidate(candidate),
            None if search.backtrack() => {}
            None => return SearchResult::Violated(search.longest.partial),
        }
    }
    SearchResult::Valid
}

struct Search<'a, M: Model> {
    model: &'a M,
    history: &'a [Interval<M::Operation>],
    timeline: Timeline,
    /// The operations that never returned, in groups of equal operations.
    unknown: Vec<OperationGroup>,
    /// A random key for each operation. The XOR of the keys of the linearized operations identifies their set
    /// (Zobrist hashing).
    zobrist_keys: Vec<u128>,

    state: M::State,
    linearized_hash: u128,
    used: UnknownOperationSet,
    /// The number of returned operations that have not been linearized yet.
    remaining: usize,
    /// The stack of choices that led to the current state, for backtracking.
    choices: Vec<BacktrackPoint<M::State>>,
    /// The position of the next operation that the search tries to linearize.
    cursor: SearchCursor,

    visited: VisitedStates,
    longest: LongestOrder,
}

/// A group of equal operations that never returned. They are stored and linearized in call order.
struct OperationGroup {
    /// Each operation's index in the history, and the index of the first timeline entry at or after its call.
    members: Vec<(usize, usize)>,
}

struct BacktrackPoint<S> {
    candidate: Candidate,
    operation: usize,
    /// The cursor before this choice, which backtracking restores together with `state`.
    cursor: SearchCursor,
    state: S,
}

#[derive(Debug, Clone, Copy)]
enum Candidate {
    /// An operation that returned, identified by the timeline entry of its call.
    Returned { entry: usize },
    /// The next unused operation in a group of operations with an unknown outcome.
    Unknown { group: usize },
}

/// Tracks which operation the search tries to linearize next. The search tries the pending reads first, then
/// the pending writes, and finally the operations with an unknown outcome.
#[derive(Debug, Clone, Copy)]
struct SearchCursor {
    reads: bool,
    entry: usize,
    group: usize,
}

/// The longest valid order found so far. It is updated incrementally, because copying it each time would take
/// longer than the search.
#[derive(Default)]
struct LongestOrder {
    partial: PartialLinearization,
    /// The length of the prefix that the longest order shares with the current order.
    common: usize,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, history: &'a [Interval<M::Operation>]) -> Self {
        let timeline = Timeline::new(history);
        let mut open: Vec<usize> =
            (0..history.len()).filter(|operation| history[*operation].returned.is_none()).collect();
        open.sort_by_key(|operation| history[*operation].called);
        let returned = history.len() - open.len();
        let mut unknown: Vec<OperationGroup> = Vec::new();
        for operation in open {
            let Interval { operation: done, called, .. } = &history[operation];
            let member = (operation, timeline.first_entry_at_or_after(*called));
            match unknown.iter_mut().find(|group| history[group.members[0].0].operation == *done) {
                Some(group) => group.members.push(member),
                None => unknown.push(OperationGroup { members: vec![member] }),
            }
        }
        // A fixed seed makes the search deterministic.
        let mut rng = StdRng::seed_from_u64(0);
        Self {
            model,
            history,
            zobrist_keys: history.iter().map(|_| rng.random()).collect(),
            state: model.initial(),
            linearized_hash: 0,
            used: UnknownOperationSet::empty(unknown.len()),
            remaining: returned,
            choices: Vec::new(),
            cursor: SearchCursor::at_entry(timeline.first()),
            visited: VisitedStates::default(),
            longest: LongestOrder::default(),
            timeline,
            unknown,
        }
    }

    /// Advances the cursor to the next operation that may be linearized, and returns it.
    fn next_candidate(&mut self) -> Option<Candidate> {
        loop {
            let entry = self.cursor.entry;
            let at = &self.timeline.entries[entry];
            if at.is_call {
                if M::is_read(&self.history[at.operation].operation) == self.cursor.reads {
                    return Some(Candidate::Returned { entry });
                }
                self.cursor.entry = self.timeline.next[entry];
            } else if self.cursor.reads {
                self.cursor = SearchCursor { reads: false, ..SearchCursor::at_entry(self.timeline.first()) };
            } else {
                break;
            }
        }
        while self.cursor.group < self.unknown.len() {
            let group = self.cursor.group;
            if self.next_in_group(group).is_some_and(|(_, before)| before <= self.cursor.entry) {
                return Some(Candidate::Unknown { group });
            }
            self.cursor.group += 1;
        }
        None
    }

    /// Returns the history index and timeline position of the first unused operation in a group.
    fn next_in_group(&self, group: usize) -> Option<(usize, usize)> {
        self.unknown[group].members.get(self.used.count_in_group(group) as usize).copied()
    }

    /// Linearizes the candidate if the model allows it and the resulting state is not pruned. Otherwise skips
    /// the candidate.
    fn try_candidate(&mut self, candidate: Candidate) {
        let operation = match candidate {
            Candidate::Returned { entry } => self.timeline.entries[entry].operation,
            Candidate::Unknown { group } => {
                self.next_in_group(group).expect("a candidate group has an unused operation").0
            }
        };
        let Some(state) = self.model.step(&self.state, &self.history[operation].operation) else {
            return self.advance_cursor();
        };
        if matches!(candidate, Candidate::Unknown { .. }) && self.is_redundant(operation, &state) {
            return self.advance_cursor();
        }
        self.set_linearized(candidate, true);
        let state_hash = self.linearized_hash.wrapping_add(fingerprint(&state));
        if !self.visited.insert(state_hash, &self.used) {
            self.set_linearized(candidate, false);
            return self.advance_cursor();
        }
        let state = std::mem::replace(&mut self.state, state);
        self.choices.push(BacktrackPoint { candidate, operation, cursor: self.cursor, state });
        if let Candidate::Returned { entry } = candidate {
            self.timeline.unlink(entry);
            self.remaining -= 1;
        }
        self.cursor = SearchCursor::at_entry(self.timeline.first());
    }

    /// Returns whether the search gains nothing by applying `operation`, whose outcome is unknown. That is
    /// the case if:
    /// - the current state already allows everything that the resulting `state` allows, or
    /// - the previous operation also had an unknown outcome, and leaving it out gives the same `state`.
    fn is_redundant(&self, operation: usize, state: &M::State) -> bool {
        let alone = |last: &BacktrackPoint<M::State>| {
            matches!(last.candidate, Candidate::Unknown { .. })
                && self.model.step(&last.state, &self.history[operation].operation).as_ref() == Some(state)
        };
        M::subsumes(&self.state, state) || self.choices.last().is_some_and(alone)
    }

    /// Undoes choices up to the latest one that has alternatives, and moves to its next alternative. Returns
    /// false if the search is exhausted.
    fn backtrack(&mut self) -> bool {
        self.update_longest_order();
        while let Some(BacktrackPoint { candidate, cursor, state, .. }) = self.choices.pop() {
            self.longest.common = self.longest.common.min(self.choices.len());
            self.set_linearized(candidate, false);
            if let Candidate::Returned { entry } = candidate {
                self.timeline.relink(entry);
                self.remaining += 1;
            }
            self.state = state;
            self.cursor = cursor;
            if !cursor.reads {
                self.advance_cursor();
                return true;
            }
        }
        false
    }

    fn advance_cursor(&mut self) {
        let entry = self.cursor.entry;
        if self.timeline.entries[entry].is_call {
            self.cursor.entry = self.timeline.next[entry];
        } else {
            self.cursor.group += 1;
        }
    }

    /// Adds the candidate to the set of linearized operations, or removes it.
    fn set_linearized(&mut self, candidate: Candidate, takes_effect: bool) {
        match (candidate, takes_effect) {
            (Candidate::Returned { entry }, _) => {
                self.linearized_hash ^= self.zobrist_keys[self.timeline.entries[entry].operation];
            }
            (Candidate::Unknown { group }, true) => self.used.add(group),
            (Candidate::Unknown { group }, false) => self.used.remove(group),
        }
    }

    /// At a dead end, saves the current order if it is the longest so far.
    fn update_longest_order(&mut self) {
        let known = self.longest.partial.order.len();
        if known > 0 && self.choices.len() <= known {
            return;
        }
        let common = self.longest.common;
        let partial = &mut self.longest.partial;
        partial.order.truncate(common);
        partial.order.extend(self.choices[common..].iter().map(|choice| choice.operation));
        partial.next = self.timeline.open_calls();
        self.longest.common = self.choices.len();
    }
}

impl SearchCursor {
    fn at_entry(entry: usize) -> Self {
        Self { reads: true, entry, group: 0 }
    }
}

/// Calls and returns in time order, as a circular doubly linked list. The index `entries.len()` is the
/// sentinel.
struct Timeline {
    entries: Vec<TimelineEntry>,
    next: Vec<usize>,
    previous: Vec<usize>,
}

struct TimelineEntry {
    operation: usize,
    at: u64,
    is_call: bool,
    /// The index of the operation's return entry.
    returns: usize,
}

impl Timeline {
    fn new<O>(history: &[Interval<O>]) -> Self {
        let mut entries = Vec::new();
        for (operation, interval) in history.iter().enumerate() {
            if let Some(returned) = interval.returned {
                for (at, is_call) in [(interval.called, true), (returned, false)] {
                    entries.push(TimelineEntry { operation, at, is_call, returns: 0 });
                }
            }
        }
        // Sort calls before returns with the same timestamp, so that these operations count as concurrent.
        entries.sort_by_key(|entry| (entry.at, !entry.is_call));
        let mut returns = vec![0; history.len()];
        for (index, entry) in entries.iter().enumerate() {
            returns[entry.operation] = index;
        }
        for entry in &mut entries {
            entry.returns = returns[entry.operation];
        }
        let links = entries.len() + 1;
        let next = (0..links).map(|index| (index + 1) % links).collect();
        let previous = (0..links).map(|index| (index + links - 1) % links).collect();
        Self { entries, next, previous }
    }

    /// Returns the index of the first entry at or after the time `called`.
    fn first_entry_at_or_after(&self, called: u64) -> usize {
        self.entries.partition_point(|entry| entry.at < called)
    }

    fn first(&self) -> usize {
        self.next[self.entries.len()]
    }

    /// Unlinks a call and its return. Both keep their own links, so that [`Self::relink`] can restore them.
    fn unlink(&mut self, call: usize) {
        for entry in [call, self.entries[call].returns] {
            let (previous, next) = (self.previous[entry], self.next[entry]);
            self.next[previous] = next;
            self.previous[next] = previous;
        }
    }

    /// Restores the most recently unlinked call and its return.
    fn relink(&mut self, call: usize) {
        for entry in [self.entries[call].returns, call] {
            let (previous, next) = (self.previous[entry], self.next[entry]);
            self.next[previous] = entry;
            self.previous[next] = entry;
        }
    }

    /// Returns the operations that may be linearized next, because they were called before the earliest
    /// remaining return.
    fn open_calls(&self) -> Vec<usize> {
        let mut calls = Vec::new();
        let mut entry = self.first();
        while self.entries.get(entry).is_some_and(|entry| entry.is_call) {
            calls.push(self.entries[entry].operation);
            entry = self.next[entry];
        }
        calls
    }
}
