//! The control plane: decisions, from a call or a file to what the proxy runs.
//!
//! The life of a change of the document:
//! 1. [`admin`] (on any node) or [`reload`] (this node's file) reads it; `config::check` finds every problem.
//! 2. `Cluster::propose`: a follower passes it to the leader once; a majority has it on disk before the response.
//! 3. `State::apply` numbers and stages it, or refuses it because the caller knew another version.
//! 4. [`publish`] on every node hears of it, [`activation`] makes it ready beside what runs and says so, or why not.
//! 5. The leader proposes to activate it once all live nodes are ready, or to drop it because one cannot run it.
//! 6. Where that is applied, the proxy swaps the table; the node reports which version it runs, and the caller of
//!    step 1 hears of all live ones.
//!
//! The life of a registration: `admin::services` checks and proposes it; `publish` on every node puts the
//! endpoint into the one service that it belongs to. Heartbeats take neither path: [`heartbeats`] gathers them
//! into messages to the leader. [`leases`] keeps the proxy's limiters stocked with this node's part of the cluster-wide
//! budgets. [`discovery`] asks DNS where endpoints are that have names. [`watch`] hears of every change, too, and tells whoever watches.
//!
//! Invariants: only `publish` writes the proxy's table; nothing here is awaited by a request, but [`owners`] where a
//! budget is too small to divide; every wait has a deadline.

pub mod admin;
pub mod backup;
pub mod certificates;
mod clock;
pub mod consul;
pub mod credentials;
mod dns;
pub mod drain;
pub mod heartbeats;
pub mod limits;
pub mod named_parts;
pub mod observation;
pub mod publish;
mod search;
pub mod secrets;
pub mod sources;
pub mod watch;

// Earlier releases export these modules under the following paths.
pub use self::sources::dns as discovery;
pub use self::sources::file as reload;
pub use self::{
    limits::{leases, owners},
    publish::compile,
    secrets::tickets,
    sources::docker,
};
