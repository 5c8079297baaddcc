//! Changes that check themselves: the impact preview, versions on trial, and canaries.
//!
//! Every node counts the outcomes of its requests (`recorder`). The leader sums these counts, tests them, and
//! proposes its decisions (`controller`). Each decision is conditional on the replicated state that it was
//! derived from, so it is harmless if a deposed leader or an operator decides at the same time.
//!
//! The public modules are pure functions of counts, so that tests can run them in simulated time.

pub mod canaries;
pub mod canary_analysis;
pub(crate) mod canary_targets;
pub mod change_analysis;
pub mod controller;
pub mod definition;
pub mod executor;
mod first_releases;
mod hangs;
pub mod impact;
mod login_analysis;
pub mod measurements;
pub mod outline;
pub mod past_canaries;
pub mod progress;
pub(crate) mod recorder;
mod release_settings;
pub mod releases;
pub mod secret_watches;
mod statistics;
pub mod trials;
pub mod verdicts;
