//! Integration tests of the cluster crate's public interface.
#![allow(clippy::unwrap_used, reason = "a test should panic on an unexpected value")]
#![allow(clippy::disallowed_methods, reason = "these tests use real sockets, files and time")]

mod apply_cost;
mod backup;
mod budget_properties;
mod delta_properties;
mod differences;
mod disk;
mod edit_properties;
mod expiry;
mod first_start;
mod harness;
mod instance_set_properties;
mod learners;
mod log_recovery;
mod membership;
mod moves;
mod one_node;
mod progress;
mod recovery;
mod released_effects;
mod snapshots;
mod state_properties;
mod target_usage;
mod three_nodes;
mod upgrade;
