//! Refuses requests regardless of their route's policies: for a ban, a lack of memory, or a forwarding loop.

pub(crate) mod bans;
pub(super) mod memory;
pub(crate) mod stream_loops;
