//! A published TXT record, which is stored until it has been removed.

use serde::{Deserialize, Serialize};

/// The TXT record that proves control of a domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::certificates) struct TxtRecord {
    /// The record's name after following CNAMEs, without a trailing dot.
    pub(super) name: String,
    pub(super) text: String,
    /// The provider's identifier of the zone. It is empty for a command.
    pub(super) zone: String,
    /// The address or path of the provider. Credentials are not stored.
    pub(super) provider: String,
}
