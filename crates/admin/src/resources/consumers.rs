//! The calls for consumers, their keys and usage, and bans. A change returns when every live node enforces it.

pub(crate) mod accounts;
pub(crate) mod bans;
pub(crate) mod change;
pub(crate) mod credits;
pub(crate) mod export;
pub(crate) mod import;
mod input;
pub(crate) mod keys;
pub(crate) mod metrics;
mod overage;
pub(crate) mod snapshot;
pub(crate) mod usage;
pub(crate) mod usage_watch;
