//! Elections, admission of new members, and the paths by which writes and linearizable reads reach the
//! leader.

pub(super) mod admission;
pub(super) mod batch;
pub(super) mod command_size;
pub(super) mod election;
pub(super) mod forward;
pub(super) mod group;
pub(super) mod leadership;
mod pending_joins;
pub(super) mod reads;
pub(super) mod site_contents;
