//! The bounded list of sessions that were ended by a logout.

use std::collections::BTreeSet;

use super::session::SessionId;

const ENDED_SESSIONS_MAX: usize = 50_000;

/// When the list is full, its oldest entry becomes a cutoff that also ends all older sessions. Some users then
/// log in again early, but an ended session never becomes valid again.
#[derive(Debug, Clone, Default)]
pub struct EndedSessions {
    /// The ids of the sessions.
    pub ids: BTreeSet<SessionId>,
    /// All sessions up to this id have ended.
    pub cutoff: SessionId,
}

impl EndedSessions {
    /// Returns the list that ends every session whose login was before the Unix time `login_ms`.
    #[must_use]
    pub fn all_before(login_ms: u64) -> Self {
        Self { cutoff: SessionId { login_ms, ..SessionId::default() }, ..Self::default() }
    }

    pub(super) fn contains(&self, id: &SessionId) -> bool {
        *id <= self.cutoff || self.ids.contains(id)
    }

    /// Returns the union of both lists, without the sessions whose lifetime was over at `expired_ms`.
    pub(super) fn union(&self, other: &Self, expired_ms: u64) -> Self {
        let mut cutoff = self.cutoff.max(other.cutoff);
        let ids = self.ids.union(&other.ids).filter(|id| **id > cutoff && id.ends_ms > expired_ms);
        let mut ids: BTreeSet<SessionId> = ids.copied().collect();
        while ids.len() > ENDED_SESSIONS_MAX {
            cutoff = ids.pop_first().unwrap_or(cutoff);
        }
        Self { ids, cutoff }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_ends_the_oldest_sessions_and_revives_none() {
        let id = |login_ms: usize| SessionId { login_ms: login_ms as u64, ends_ms: 100, random: 0 };
        let ids = (1..=ENDED_SESSIONS_MAX + 2).map(|number| id(10 * number)).collect();
        let logouts = EndedSessions { ids, ..EndedSessions::default() };
        let list = EndedSessions::default().union(&logouts, 99);
        assert_eq!(list.ids.len(), ENDED_SESSIONS_MAX);
        assert!(logouts.ids.iter().all(|id| list.contains(id)));
        assert!(list.contains(&id(19)) && !list.contains(&id(21)));
        assert!(list.union(&logouts, 100).ids.is_empty());
    }
}
