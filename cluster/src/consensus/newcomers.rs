//! New nodes that wait to be added, on the leader.
//!
//! Each change of the members sends the list of all of them to all of them, so those who come at about the same time are added
//! together. Invariants: no two that wait have the same name or data; a node waits only while its call does. Neighbours:
//! `admission` adds them.

use std::{collections::BTreeMap, time::Duration};

use gogate_proto::v1;
use parking_lot::Mutex;

/// So many are added at once, in one entry; further ones ask again.
const WAITING_MAX: usize = 256;

/// How long others may come before a change begins, for each member that the change will concern.
const GATHER_PER_MEMBER: Duration = Duration::from_millis(10);
const GATHER_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Newcomers {
    by_name: Mutex<BTreeMap<String, v1::JoinRequest>>,
}

/// Dropped, its node waits no longer.
pub(crate) struct Waiting<'a> {
    newcomers: &'a Newcomers,
    name: &'a str,
}

// === impl Newcomers ===

impl Newcomers {
    /// None: there is no room, or one like it waits.
    pub(crate) fn add<'a>(&'a self, request: &'a v1::JoinRequest) -> Option<Waiting<'a>> {
        let mut waiting = self.by_name.lock();
        let is_like =
            |other: &v1::JoinRequest| other.name == request.name || other.incarnation == request.incarnation;
        if waiting.len() >= WAITING_MAX || waiting.values().any(is_like) {
            return None;
        }
        waiting.insert(request.name.clone(), request.clone());
        Some(Waiting { newcomers: self, name: &request.name })
    }

    /// Those who wait after a pause that suits a cluster of so many `members`.
    pub(crate) async fn gather(&self, members: usize) -> Vec<v1::JoinRequest> {
        let members = u32::try_from(members).unwrap_or(u32::MAX);
        tokio::time::sleep(GATHER_PER_MEMBER.saturating_mul(members).min(GATHER_MAX)).await;
        self.by_name.lock().values().cloned().collect()
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.newcomers.by_name.lock().remove(self.name);
    }
}
