//! Tracks on the leader how long each member has been unresponsive.
//!
//! That time is the sum of the heartbeat intervals that the leader has run, not the elapsed time. Otherwise
//! all members would appear unresponsive after the leader's process was paused.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::storage::codec::NodeId;

/// When each member last responded. The record is empty unless this node leads.
#[derive(Debug, Default)]
pub(crate) struct PeerLiveness {
    record: Mutex<LivenessState>,
}

#[derive(Debug, Default)]
struct LivenessState {
    members: BTreeMap<NodeId, LastResponse>,
    /// The time from which the leader refuses writes, unless a majority responds again.
    quorum_deadline: Option<Instant>,
}

#[derive(Debug)]
struct LastResponse {
    at: Instant,
    silence: Duration,
}

impl PeerLiveness {
    /// Forgets all members, when this node stops leading.
    pub(crate) fn clear(&self) {
        *self.record.lock() = LivenessState::default();
    }

    /// Adds the given duration to each member's time without a response, and forgets nodes that are not
    /// listed. A new member starts as if it had just responded.
    pub(crate) fn add_unresponsive_time(&self, members: impl Iterator<Item = (NodeId, Duration)>) {
        let mut record = self.record.lock();
        let mut before = std::mem::take(&mut record.members);
        let aged = |(id, period)| match before.remove(&id) {
            Some(last) => (id, LastResponse { silence: last.silence + period, ..last }),
            None => (id, LastResponse::now()),
        };
        record.members = members.map(aged).collect();
    }

    /// Records that a member accepted a message of this leader.
    pub(crate) fn record_response(&self, id: NodeId) {
        if let Some(last) = self.record.lock().members.get_mut(&id) {
            *last = LastResponse::now();
        }
    }

    /// Returns how long a member has not responded.
    pub(crate) fn time_since_response(&self, id: NodeId) -> Duration {
        self.record.lock().members.get(&id).map_or(Duration::ZERO, |last| last.silence)
    }

    /// Returns the members that have not responded for `duration` or longer.
    pub(crate) fn members_unresponsive_for(&self, duration: Duration) -> BTreeSet<NodeId> {
        self.record
            .lock()
            .members
            .iter()
            .filter(|(_, last)| last.silence >= duration)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the time of a member's last response.
    pub(crate) fn last_response(&self, id: NodeId) -> Option<Instant> {
        self.record.lock().members.get(&id).map(|last| last.at)
    }

    /// Sets the time at which [`Self::has_quorum`] turns false. A leader that is a majority by itself has no
    /// deadline.
    pub(crate) fn set_quorum_deadline(&self, deadline: Option<Instant>) {
        self.record.lock().quorum_deadline = deadline;
    }

    /// Returns whether a majority responded recently.
    pub(super) fn has_quorum(&self) -> bool {
        self.record.lock().quorum_deadline.is_none_or(|deadline| Instant::now() < deadline)
    }
}

impl LastResponse {
    fn now() -> Self {
        Self { at: Instant::now(), silence: Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_since_the_last_response_grows_until_a_member_responds_or_leaves() {
        let (liveness, second) = (PeerLiveness::default(), Duration::from_secs(1));
        (0..3).for_each(|_| liveness.add_unresponsive_time([2, 3].into_iter().map(|id| (id, second))));
        liveness.record_response(2);
        liveness.add_unresponsive_time([2, 3, 4].into_iter().map(|id| (id, second)));
        assert_eq!(
            [2, 3, 4].map(|id| liveness.time_since_response(id)),
            [second, 3 * second, Duration::ZERO]
        );
        assert_eq!(liveness.members_unresponsive_for(2 * second), [3].into());
        liveness.add_unresponsive_time([2].into_iter().map(|id| (id, second)));
        assert_eq!(liveness.time_since_response(3), Duration::ZERO);
    }
}
