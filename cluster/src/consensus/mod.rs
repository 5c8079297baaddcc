//! How nodes agree: who leads, and how commands and reads get there.

pub(super) mod admission;
pub(super) mod batch;
pub(super) mod election;
pub(super) mod forward;
pub(super) mod group;
pub(super) mod leadership;
mod newcomers;
pub(super) mod reads;
