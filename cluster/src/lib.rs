//! The Raft cluster that replicates gogate's shared state.
//!
//! A [`Cluster`] is this process's node in a Raft group. The group replicates a [`State`](state::State),
//! which holds the service registry, the gateway documents and the members.
//!
//! # Guarantees
//!
//! - An acknowledged write is on the disks of a majority.
//! - Any node accepts any call, and forwards it to the leader if necessary.
//! - A read that follows [`Cluster::linearizable`] sees every write that was acknowledged before.
//! - Once [`Cluster::is_current`] returns true, a new node has finished replaying the cluster's history.
//! - A write that may or may not have happened fails with [`ProposeError::Unknown`].
//!
//! # Example
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use gogate_cluster::{Cluster, ClusterConfig, state::Command};
//!
//! # async fn example(config: ClusterConfig) -> Result<(), Box<dyn std::error::Error>> {
//! let timeout = Duration::from_secs(5);
//! let cluster = Cluster::start(config).await?;
//! cluster.propose(Command::Deregister { id: "web-1".into() }, timeout).await?;
//!
//! cluster.linearizable(timeout).await?;
//! println!("{} instances", cluster.read(|state| state.registry().len()));
//! cluster.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Layout
//!
//! `raft` and `consensus` replicate any state machine that implements one trait, and `replicated_state` implements
//! that trait for [`state`]. Only `raft` uses openraft, and only [`storage`] accesses the disk. [`platform`] wraps the
//! rest of the operating system for the simulation in `tests/sim`. Start reading at `handle`, and continue with
//! `consensus::batch` and `consensus::election`.
//!
//! # Terms
//!
//! - A *tick* is a command that the leader commits about once a second. It advances the replicated clock and
//!   carries the heartbeats of service instances.
//! - An *incarnation* is a random number that identifies one data directory.
//! - A *format* is a version of the encoding of the log and the state.
//! - A *budget* is a cluster-wide rate limit, and a *lease* is one node's temporary share of it.

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "unit tests run on the real operating system"))]

pub mod platform;
pub mod storage;

mod admission;
mod assemble;
mod budgets;
mod bugs;
mod compat;
mod compatibility;
mod config;
mod consensus;
mod error;
mod handle;
mod membership;
mod metering;
mod metrics;
mod node;
mod participation;
mod peers;
mod profile;
mod raft;
mod recovery;
mod replicated_state;
mod secret;
mod tls;

pub use budgets::division::{LeaseDemand, divide, grants};
pub use budgets::owners::Spent;
pub use config::{ClusterConfig, Timers};
pub use consensus::batch::COMMAND_BYTES_MAX;
pub use error::{ManageError, ProposeError, ReadError, RecordError, StartError};
pub use gogate_proto::v1::CertificateReport;
pub use gogate_state as state;
pub use gogate_state::SITE_CONTENTS_TOPIC;
pub use handle::Cluster;
pub use handle::subscriptions::{Changes, SealedChanges};
pub use metering::{CONSUMERS_TOPIC, Metering};
pub use metrics::{BUCKETS, ClusterMetrics, DurationTotals};
pub use node::backup::Backup;
pub use node::leases::{Lease, LeaseTracker, Leases};
pub use node::member_watch::MemberEvent;
pub use node::portable_backup::{BackupAttachment, PortableBackup};
pub use node::readiness::DryRun;
#[doc(hidden)]
pub use node::restore::RestoredUsage;
pub use node::restore::{RestoreOptions, RestoreProgress, RestoreTimeout, RunningRestore};
pub use node::status::{BudgetReport, Member, MemberReport, Status};
pub use recovery::{
    Survivor, check_owner, has_ever_caught_up, has_other_members, owner_of, recover, survivor,
};
pub use secret::PeerSecret;
pub use storage::SITES_DIRECTORY;
pub use tls::{PeerTls, certificate_is_for};

/// A deprecated alias of [`LeaseDemand`].
#[deprecated(since = "0.4.0", note = "renamed to `LeaseDemand`")]
pub type Ask = LeaseDemand;

/// A deprecated alias of [`LeaseTracker`].
#[deprecated(since = "0.4.0", note = "renamed to `LeaseTracker`")]
pub type Questions = LeaseTracker;

/// The build version that appears in messages and in the cluster status.
pub const BUILD: &str = match cfg!(feature = "next-format") {
    true => concat!(env!("CARGO_PKG_VERSION"), "+next-format"),
    false => env!("CARGO_PKG_VERSION"),
};
