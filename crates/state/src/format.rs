//! The versions of the wire and disk format.
//!
//! Every encoded value begins with its format number. A build reads the formats from [`OLDEST`] to
//! [`FORMAT`]. The cluster writes the format that is recorded in its state, which every member supports and
//! which only increases (see `membership::upgrade` in `gogate-cluster`).
//!
//! The encoding of a command or an outcome never changes. A new feature is a new variant in a new format
//! ([`Command::format`]), and is proposed only once the cluster uses that format. The effect of a command may
//! also change only with the format, so that two builds compute identical states from the same log.
//!
//! Release 0.1.0 has format 4, 0.2.0 has format 5, 0.3.0 has format 6, 0.4.0 has format 7, and 0.5.0 has format 8.
//!
//! | format | additions |
//! |---|---|
//! | 2 | the oldest supported format |
//! | 3 | [`Command::RaiseFormat`]; a restored document never reuses a refused version number |
//! | 4 | [`Command::Lease`] and budget leases |
//! | 5 | [`Command::RegisterLimited`] and the registrar of each instance |
//! | 6 | [`Command::DeregisterEpoch`]; [`Command::HoldBack`], [`Command::Release`] and holds; hashes of past documents; the rolling log hash and its checkpoints; loopback instances from before the upgrade; [`Command::Seal`] and secrets; [`Command::Check`] and checks; leases of [`ANY_BUDGET`] |
//! | 7 | [`Command::Rollout`], [`Command::EndTrial`] and trials; [`Command::WriteRecords`] and the record tables; [`Command::Consumers`], consumers, usage and bans; [`Command::ReplaceInstances`]; [`Command::PutDelta`]; the Consul attributes of instances; a restore keeps the registrations that send heartbeats; an instance can take its address back |
//! | 8 | [`RestoreStep::Terms`]; compressed uploads; the tagged addresses of instances; the ledger of consumers; releases and deadlines of canaries, and watches of secrets; [`Command::EditDocument`], and a history that shares text and retains versions for each part; deleted consumers and stored secrets are remembered, and a restore keeps withdrawn access withdrawn; [`Command::RaiseFormat`] escapes `${secret:` and `${var:` in documents of formats 4 to 6 |
//! | 9 | [`Command::TrimHistory`]; [`Command::Described`], the sources of versions and the revisions of parts; the recent plan changes and resets of consumers; past withdrawals in backups; [`Command::RecordUsage`] and the usage by target; the records of overage; [`RestoreStep::FinishKeepingUsage`]. Everything else that the next release adds shares this number |
//! | 10 | only with the feature `next-format`, to test an upgrade with two builds: `Command::DeregisterCounted` |

use gogate_consumers::RestoreItem;

use super::{
    budget::{ANY_BUDGET, Grant, WILDCARD_LEASE_SINCE_FORMAT},
    command::{CheckChange, Command, RestoreStep},
    consul::{CONSUL_DETAILS_SINCE, TAGGED_ADDRESSES_SINCE},
    delta::DELTAS_SINCE,
    edit::EDITS_SINCE,
    instance_set::INSTANCE_SETS_SINCE,
    records::{RECORDS_SINCE, RecordWrite},
    trials::ROLLOUTS_SINCE,
    withdrawals::WITHDRAWALS_SINCE,
};

/// The newest wire and disk format version that this build supports.
pub const FORMAT: u8 = if cfg!(feature = "next-format") { 10 } else { 9 };

/// The oldest format that this build reads, and the initial format of every cluster. Older formats were never
/// released.
pub const OLDEST: u8 = 2;

/// The first storage format version that supports encrypted secrets.
pub const SEALED_SINCE: u8 = 6;

/// The first storage format version that supports consumers and bans.
pub const CONSUMERS_SINCE: u8 = 7;

/// The first storage format version that keeps the ledger of consumers.
pub const LEDGER_SINCE: u8 = 8;

/// The first storage format version that records usage by target.
pub const TARGET_USAGE_SINCE: u8 = 9;

/// The first storage format version that records the last usage of a removed node.
pub(crate) const REMOVED_NODE_USAGE_SINCE: u8 = 9;

/// The storage format version in which a cluster writes its log and snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Format(pub(super) u8);

impl Default for Format {
    fn default() -> Self {
        Self(OLDEST)
    }
}

fn has_wildcard_lease(grant: &Grant) -> bool {
    grant.parts.iter().any(|(budget, _)| **budget == *ANY_BUDGET)
}

impl Command {
    /// Returns the format that introduced this command. The command must not be proposed while the cluster
    /// uses an older format.
    #[must_use]
    pub fn format(&self) -> u8 {
        match self {
            Self::Once { command, .. } => command.format(),
            Self::Rollout { command, .. } => command.format().max(ROLLOUTS_SINCE),
            Self::EndTrial(_) => ROLLOUTS_SINCE,
            Self::ReplaceInstances { .. } => INSTANCE_SETS_SINCE,
            Self::PutDelta { .. } => DELTAS_SINCE,
            Self::EditDocument { .. } => EDITS_SINCE,
            Self::TrimHistory { .. }
            | Self::Described { .. }
            | Self::Restore { step: RestoreStep::FinishKeepingUsage { .. }, .. } => 9,
            Self::RaiseFormat { to } => *to,
            Self::Lease(grants) if grants.iter().any(has_wildcard_lease) => WILDCARD_LEASE_SINCE_FORMAT,
            Self::Lease(_) => 4,
            Self::RegisterLimited { .. } => 5,
            Self::DeregisterEpoch { .. } | Self::HoldBack { .. } | Self::Release { .. } => 6,
            Self::Check(CheckChange::RegisterAtAgent { .. } | CheckChange::AddWithOptions { .. })
            | Self::Restore { step: RestoreStep::ConsulDetails(_), .. } => CONSUL_DETAILS_SINCE,
            Self::Check(CheckChange::RegisterWithAddresses { .. })
            | Self::Restore { step: RestoreStep::TaggedAddresses(_), .. } => TAGGED_ADDRESSES_SINCE,
            Self::Check(_) | Self::Restore { step: RestoreStep::Checks(_), .. } => 6,
            Self::Seal(_) | Self::Restore { step: RestoreStep::Sealed { .. }, .. } => SEALED_SINCE,
            Self::RecordUsage(_) => TARGET_USAGE_SINCE,
            Self::Restore { step: RestoreStep::Consumers(items), .. }
                if items.iter().any(RestoreItem::is_ledger_addition) =>
            {
                TARGET_USAGE_SINCE
            }
            Self::Consumers(change) if change.needs_ledger() => LEDGER_SINCE,
            Self::Restore { step: RestoreStep::Consumers(items), .. }
                if items.iter().any(RestoreItem::needs_ledger) =>
            {
                LEDGER_SINCE
            }
            Self::Consumers(_) | Self::Restore { step: RestoreStep::Consumers(_), .. } => CONSUMERS_SINCE,
            Self::WriteRecords(writes) | Self::Restore { step: RestoreStep::Records(writes), .. } => {
                writes.iter().map(RecordWrite::format).max().unwrap_or(RECORDS_SINCE)
            }
            Self::Restore { step: RestoreStep::Terms(_), .. } => WITHDRAWALS_SINCE,
            #[cfg(feature = "next-format")]
            Self::DeregisterCounted { .. } => 10,
            Self::Tick { .. }
            | Self::Register(_)
            | Self::Deregister { .. }
            | Self::PutDocument(_)
            | Self::RollbackDocument { .. }
            | Self::AdmitNode(_)
            | Self::ActivateDocument { .. }
            | Self::RefuseDocument { .. }
            | Self::RetireNode { .. }
            | Self::StorePart { .. }
            | Self::PutUploaded { .. }
            | Self::Restore { .. } => 2,
        }
    }

    /// Returns the command unchanged. If a future storage format supersedes a command, this function converts
    /// the command to its replacement.
    #[cfg(not(feature = "next-format"))]
    #[must_use]
    pub fn written_in(self, _format: u8) -> Self {
        self
    }

    /// Converts the command to the variant that supersedes it in the storage format `format`, if there is
    /// one.
    #[cfg(feature = "next-format")]
    #[must_use]
    pub fn written_in(self, format: u8) -> Self {
        match self {
            Self::Deregister { id } if format >= 10 => Self::DeregisterCounted { id },
            Self::Once { key, fingerprint, command } => {
                Self::Once { key, fingerprint, command: Box::new(command.written_in(format)) }
            }
            other => other,
        }
    }
}
