//! Connects the proxy's rate limiters to the cluster-wide budgets.
//!
//! Most budgets are divided among the nodes as [`leases`]. A budget that is too small to divide, or that is counted for each
//! client, is counted by its [`owners`].

pub mod leases;
pub mod owners;
