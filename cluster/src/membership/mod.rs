//! Cluster membership: bootstrap, joining, removal, address changes and upgrades of the data format.

pub(super) mod admin_port;
pub(super) mod bootstrap;
pub(super) mod catch_up;
mod changes;
mod clones;
pub(super) mod join;
pub(super) mod manage;
mod members;
pub(super) mod moves;
pub(super) mod transfer;
pub(super) mod upgrade;
