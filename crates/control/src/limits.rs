//! Connects the proxy's rate limiters to the cluster-wide rate limits, which are called budgets.
//!
//! Most budgets are divided among the nodes as time-limited shares ([`leases`]). A budget that is too small
//! to divide, or that applies per client, is counted by designated nodes ([`owners`]).

mod demand;
pub mod leases;
pub mod owners;
