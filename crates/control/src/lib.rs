//! The control plane, which turns admin calls and external sources into the routing table that the proxy
//! runs.
//!
//! A change of the gateway document takes these steps:
//! 1. The admin API (`gogate-admin`) or one of the [`sources`] takes it through the checks in [`change`].
//! 2. `Cluster::propose` sends it to the leader, and returns once a majority has it on disk.
//! 3. The state machine numbers and stages it, or rejects it because the caller expected another version.
//! 4. On every node, [`publish`] compiles the staged document and reports whether the node can run it.
//! 5. The leader activates the document once all live nodes are ready, or rejects it if one cannot run it.
//! 6. Each node swaps its routing table and reports the version that it runs, which the caller then receives.
//!
//! A registration is validated and proposed by the admin API, and [`publish`] updates only the affected service.
//! [`heartbeats`] are sent to the leader in batches. [`limits`] supplies the rate limiters with this node's
//! share of the cluster-wide budgets, and [`watch`] streams changes to clients.
//!
//! Only [`publish`] writes the proxy's routing table. A request never waits for the control plane, except for
//! budgets that are too small to divide ([`limits::owners`]). Every wait has a deadline.
//!
//! This crate is internal to gogate. Other programs should use the paths under `gogate::`, which releases keep stable.

#![forbid(unsafe_code)]

pub mod atomic_file;
pub mod backup;
pub mod billing_calendar;
pub mod cache_purges;
pub mod catch_up;
pub mod certificates;
pub mod change;
pub mod change_priority;
pub mod compile;
mod degraded_config;
pub mod document_memory;
pub mod drain;
pub mod endpoint_use;
pub mod heartbeats;
pub mod limits;
pub mod named_parts;
pub mod observation;
pub mod publish;
pub mod published;
pub mod records;
pub mod refusals;
pub mod resolver;
pub mod rollouts;
pub mod running_index;
pub mod search;
pub mod secrets;
pub mod sessions;
pub mod sites;
pub mod sources;
pub mod state_memory;
pub mod usage_spool;
pub mod watch;
pub mod zones;
