//! Elections, and the paths by which writes and linearizable reads reach the leader, for any state machine.

pub(super) mod batch;
pub(super) mod election;
pub(super) mod forward;
pub(super) mod group;
pub(super) mod leadership;
pub(super) mod reads;
mod timestamps;
