//! Code that exists only for earlier releases.

pub(crate) mod log_filter;
