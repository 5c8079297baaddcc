//! Tests the access log, metrics and traces.

mod access_log;
pub(crate) mod metrics;
mod traces;
