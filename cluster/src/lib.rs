//! What gogate nodes agree on.
//!
//! A [`Cluster`] is this process's part in a Raft group that replicates a [`State`](state::State): the registry of
//! service instances, the gateway documents and the members. The promises it keeps (names from the project's design):
//! P2 an acknowledged write is on the disks of a majority; P3 any node takes any call; P4 reads are linearizable unless
//! asked to be stale; P5 an outcome that is not known is said to be unknown.
//!
//! Raft does not show here: `raft/` alone names the library, `storage/` alone names the disk, `state/` names neither a
//! clock nor a file, and [`platform`] wraps the rest of the operating system for the simulation in `tests/sim`.
//! Reading order: `handle`, then `state/mod`, then `consensus/batch` and `consensus/election`.

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "unit tests run on the real operating system"))]

pub mod platform;
pub mod state;
pub mod storage;

mod budgets;
mod bugs;
mod compatibility;
mod config;
mod consensus;
mod error;
mod handle;
mod membership;
mod metrics;
mod node;
mod participation;
mod parts;
mod peers;
mod profile;
mod raft;
mod secret;
mod tls;

pub use budgets::division::{Ask, divide, grants};
pub use budgets::owners::Spent;
pub use config::{ClusterConfig, Timers};
pub use consensus::batch::COMMAND_BYTES_MAX;
pub use error::{ManageError, ProposeError, ReadError, StartError};
pub use gogate_proto::v1::CertificateReport;
pub use handle::{Changes, Cluster, SealedChanges};
pub use metrics::{BUCKETS, ClusterMetrics, DurationTotals};
pub use node::backup::Backup;
pub use node::leases::{Lease, Leases, Questions};
pub use node::readiness::DryRun;
pub use node::status::{BudgetReport, Member, MemberReport, Status};
pub use raft::{Survivor, check_owner, has_other_members, owner_of, recover, survivor};
pub use secret::PeerSecret;
pub use tls::{PeerTls, certificate_is_for};

/// The build, as messages and the status name it.
pub const BUILD: &str = match cfg!(feature = "next-format") {
    true => concat!(env!("CARGO_PKG_VERSION"), "+next-format"),
    false => env!("CARGO_PKG_VERSION"),
};
