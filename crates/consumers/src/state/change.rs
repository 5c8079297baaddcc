//! The commands that change consumers, usage and bans, and their result.
//!
//! These types are stored in the log. Add variants only at the end and under a new format number, and never change their fields.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    bans::Ban,
    consumer::{ConsumerUpdate, Key},
    usage::UsageReport,
};

/// A change of consumers, usage or bans. It takes effect entirely or not at all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsumerChange {
    /// Creates or changes consumers.
    Put {
        /// The new settings.
        updates: Vec<ConsumerUpdate>,
        /// The version of the gateway document in which the proposer has found the plans.
        document_version: u64,
    },
    /// Deletes the consumer of this name, with its keys and usage.
    Delete(Arc<str>),
    /// Adds a key to the consumer of this name.
    AddKey(Arc<str>, Key),
    /// Removes the key with this id from the consumer of this name.
    RevokeKey(Arc<str>, u32),
    /// Adds bans, which get consecutive ids.
    AddBans(Vec<Ban>),
    /// Removes the ban with this id.
    LiftBan(u64),
    /// Frees the memory of bans that have ended at this Unix time in milliseconds.
    RemoveEndedBans(u64),
    /// Records admitted requests.
    Report(UsageReport),
}

/// The result of a [`ConsumerChange`] that was applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The revision of the state that contains the change.
    pub revision: u64,
    /// The number of consumers or bans that were created.
    pub created: u64,
    /// The id of the added key, or of the last added ban.
    pub id: u64,
}

impl ConsumerChange {
    /// Returns an estimate of the encoded size, by which the leader limits its batches.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Put { updates, .. } => updates.iter().map(ConsumerUpdate::bytes).sum(),
            Self::Delete(name) | Self::AddKey(name, _) | Self::RevokeKey(name, _) => {
                name.len() + size_of::<Key>()
            }
            Self::AddBans(bans) => bans.iter().map(Ban::bytes).sum(),
            Self::LiftBan(_) | Self::RemoveEndedBans(_) => size_of::<u64>(),
            Self::Report(report) => size_of::<UsageReport>() + report.counts.len() * size_of::<u64>(),
        }
    }
}
