//! Tests the life of nodes and clusters: membership, failures, backups and upgrades.

mod backup;
mod containers;
mod disk;
mod membership;
pub(crate) mod secrets;
mod takeover;
mod three_nodes;
mod unresponsive;
