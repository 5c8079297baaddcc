//! Keeps a node that returns to its cluster from serving the states that it replays.
//!
//! Those states can have keys that were revoked later, or routes that were protected later. While the node is *behind*, readers
//! therefore see a copy of its own last state. They see the current state once the node has applied a recent commit index.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

/// A node has missed entries if it has applied none for this long, because the leader commits one every second.
const GAP_MIN: Duration = Duration::from_secs(3);

/// How long after a gap the node may still find out that it is behind. The first messages can be old ones that the network
/// has held back.
const RETURN_PERIOD: Duration = Duration::from_secs(5);

/// A commit index that took longer to reach is outdated, and the node must reach a newer one.
pub(super) const COMMIT_AGE_MAX: Duration = Duration::from_secs(5);

/// The time in which a process that was paused reads the messages that have waited in its sockets.
const BACKLOG_PERIOD: Duration = Duration::from_secs(1);

/// Decides whether a node is behind, and holds the state that its readers see meanwhile.
#[derive(Debug)]
pub(super) struct HeldState<M> {
    held: Option<Held<M>>,
    /// When the node last applied an entry after its start.
    applied_at: Option<Instant>,
    /// The last time at which the node noticed that it had applied no entry for [`GAP_MIN`].
    returned_at: Option<Instant>,
    /// Like `returned_at`, for a gap of [`COMMIT_AGE_MAX`] in a running process.
    resumed_at: Option<Instant>,
    /// The arrival time of a message that brings the node up to date in one batch, until that batch is applied.
    single_step_at: Option<Instant>,
}

#[derive(Debug)]
struct Held<M> {
    state: Arc<M>,
    since: Instant,
    /// The commit index that the node must reach, and when that index was current.
    target: Option<(u64, Instant)>,
}

impl<M> HeldState<M> {
    pub(super) fn new() -> Self {
        Self { held: None, applied_at: None, returned_at: None, resumed_at: None, single_step_at: None }
    }

    pub(super) fn state(&self) -> Option<&Arc<M>> {
        self.held.as_ref().map(|held| &held.state)
    }

    pub(super) fn since(&self) -> Option<Instant> {
        self.held.as_ref().map(|held| held.since)
    }

    /// Makes the node count as returning, because it has just started.
    pub(super) fn note_start(&mut self) {
        self.applied_at = None;
    }

    pub(super) fn note_applied(&mut self) {
        // Entries that have waited for a stalled disk end the gap before the next message arrives.
        self.note_gap();
        (self.applied_at, self.single_step_at) = (Some(Instant::now()), None);
    }

    fn note_gap(&mut self) {
        if self.applied_at.is_some_and(|at| at.elapsed() > COMMIT_AGE_MAX) {
            self.resumed_at = Some(Instant::now());
        }
        if self.applied_at.is_none_or(|at| at.elapsed() >= GAP_MIN) {
            self.returned_at = Some(Instant::now());
        }
    }

    /// Records that a message which arrived at the time `at` leads to the current state in a single batch.
    pub(super) fn note_single_step(&mut self, at: Instant) {
        self.single_step_at.get_or_insert(at);
    }

    /// Returns whether that batch has waited so long that its state is no longer current.
    pub(super) fn is_single_step_outdated(&self) -> bool {
        self.single_step_at.is_some_and(|at| at.elapsed() > COMMIT_AGE_MAX)
    }

    /// Records a leader's message, and returns whether the node has only just returned from a gap.
    pub(super) fn note_message(&mut self) -> bool {
        self.note_gap();
        self.returned_at.is_some_and(|at| at.elapsed() < RETURN_PERIOD)
    }

    /// Returns whether a message that arrives now may have waited in a socket for so long that its commit index is outdated.
    pub(super) fn may_receive_old_messages(&self) -> bool {
        self.resumed_at.is_some_and(|at| at.elapsed() < BACKLOG_PERIOD)
    }

    /// Begins to hold the state that `copy` returns, unless a state is held already.
    pub(super) fn hold(&mut self, copy: impl FnOnce() -> M) {
        self.held.get_or_insert_with(|| Held {
            state: Arc::new(copy()),
            since: Instant::now(),
            target: None,
        });
    }

    /// Records that `index` was the cluster's commit index at the time `at`.
    pub(super) fn note_commit(&mut self, index: u64, at: Instant) {
        if let Some(held) = &mut self.held
            && held.target.is_none_or(|(_, at)| at.elapsed() > COMMIT_AGE_MAX)
        {
            held.target = Some((index, at));
        }
    }

    /// Releases the held state if a node that has applied `applied` has caught up. Returns whether that has happened.
    pub(super) fn release_if_caught_up(&mut self, applied: u64) -> bool {
        let is_reached = |(index, at): (u64, Instant)| applied >= index && at.elapsed() <= COMMIT_AGE_MAX;
        let has_caught_up = self.held.take_if(|held| held.target.is_some_and(is_reached)).is_some();
        if has_caught_up {
            self.returned_at = None;
        }
        has_caught_up
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_replay_must_reach_a_second_commit_index() {
        let mut state = HeldState::new();
        state.hold(|| "own");
        state.note_commit(100, Instant::now());
        assert!(!state.release_if_caught_up(99));
        advance(2 * COMMIT_AGE_MAX).await;
        assert!(!state.release_if_caught_up(100));
        state.note_commit(110, Instant::now());
        state.note_commit(111, Instant::now());
        assert!(state.release_if_caught_up(110) && state.state().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn entries_that_waited_for_the_disk_are_outdated_and_do_not_hide_the_gap() {
        let mut state = HeldState::<()>::new();
        state.note_single_step(Instant::now());
        assert!(!state.is_single_step_outdated());
        advance(2 * COMMIT_AGE_MAX).await;
        assert!(state.is_single_step_outdated());
        state.note_applied();
        assert!(state.note_message() && !state.is_single_step_outdated());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_counts_as_returning_for_a_while_after_a_gap() {
        let (mut state, mut returning) = (HeldState::<()>::new(), Vec::new());
        for pause in [0, 2, 2, 2, 2, 4, 1] {
            advance(Duration::from_secs(pause)).await;
            returning.push(state.note_message());
            state.note_applied();
        }
        assert_eq!(returning, [true, true, true, false, false, true, true]);
    }
}
