//! Cluster-wide rate limits (budgets), divided among the nodes.

pub(super) mod asks;
pub(super) mod division;
pub(super) mod owners;
