//! Code that exists only for peers that run earlier releases.

pub(super) mod legacy_peers;
