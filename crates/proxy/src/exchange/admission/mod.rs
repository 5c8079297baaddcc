//! Refuses traffic for reasons that no route states: bans, a lack of memory, and loops.

pub(crate) mod bans;
pub(super) mod memory;
pub(crate) mod stream_loops;
