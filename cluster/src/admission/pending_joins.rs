//! The leader's list of pending join requests.
//!
//! Each membership change sends the whole member list to every member, so nodes that join at about the same
//! time are added in one change. No two pending requests have the same node name or data directory, and a
//! request is listed only while its call is in progress.

use std::{collections::BTreeMap, time::Duration};

use gogate_proto::v1;
use parking_lot::Mutex;

/// Maximum number of nodes that are added in one membership change. Further nodes must retry.
const PENDING_JOINS_MAX: usize = 256;

/// How long the leader collects join requests before a membership change, per existing member.
const BATCH_WAIT_PER_MEMBER: Duration = Duration::from_millis(10);
const BATCH_WAIT_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct PendingJoins {
    by_name: Mutex<BTreeMap<String, v1::JoinRequest>>,
}

/// A guard that removes a join request from the pending list when it is dropped.
pub(crate) struct PendingJoinGuard<'a> {
    pending_joins: &'a PendingJoins,
    name: &'a str,
}

impl PendingJoins {
    /// Registers a join request. Returns `None` if the list is full or has a request with the same name or
    /// data directory.
    pub(crate) fn add<'a>(&'a self, request: &'a v1::JoinRequest) -> Option<PendingJoinGuard<'a>> {
        let mut waiting = self.by_name.lock();
        let is_duplicate =
            |other: &v1::JoinRequest| other.name == request.name || other.incarnation == request.incarnation;
        if waiting.len() >= PENDING_JOINS_MAX || waiting.values().any(is_duplicate) {
            return None;
        }
        waiting.insert(request.name.clone(), request.clone());
        Some(PendingJoinGuard { pending_joins: self, name: &request.name })
    }

    /// Waits for more join requests, longer in a larger cluster, and returns all pending requests.
    pub(crate) async fn collect_batch(&self, members: usize) -> Vec<v1::JoinRequest> {
        let members = u32::try_from(members).unwrap_or(u32::MAX);
        tokio::time::sleep(BATCH_WAIT_PER_MEMBER.saturating_mul(members).min(BATCH_WAIT_MAX)).await;
        self.by_name.lock().values().cloned().collect()
    }
}

impl Drop for PendingJoinGuard<'_> {
    fn drop(&mut self) {
        self.pending_joins.by_name.lock().remove(self.name);
    }
}
