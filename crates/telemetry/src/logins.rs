//! Counts the requests that need a login, from which a watch judges a change of single sign-on.

use serde::{Deserialize, Serialize};

/// The requests of one period that had no valid session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginCounts {
    /// The redirects to an identity provider.
    pub begun: u32,
    /// The 401 responses to browsers whose session has ended.
    pub lost_sessions: u32,
}

impl LoginCounts {
    /// Returns whether no request has needed a login.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn combine(self, other: Self, operation: fn(u32, u32) -> u32) -> Self {
        Self {
            begun: operation(self.begun, other.begun),
            lost_sessions: operation(self.lost_sessions, other.lost_sessions),
        }
    }
}
