//! Shared support for tests of whole processes: clusters, services, clients and polling.
//!
//! The harness uses no fixed ports and does not rely on sleeps. Processes end with their test, and a failing
//! test prints the logs of its nodes.

pub(crate) mod acme_server;
mod client;
mod cluster;
pub mod engine;
mod events;
pub(crate) mod guarded;
pub(crate) mod oidc_provider;
pub mod openapi;
pub(crate) mod paced;
mod service;
mod tls;
pub(crate) mod upstream;

use std::time::{Duration, Instant};

pub use client::{Connection, Response, call, get, json};
pub use cluster::{Program, TestCluster, free_address, gogate, run};
pub use events::{Event, Events};
pub use service::TestService;
pub use tls::{tls_client_builder, tls_client_builder_for};

/// The polling interval of [`eventually`].
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls `check` until it succeeds and returns its value. Panics with the last error after `within`.
#[track_caller]
pub fn eventually<T>(within: Duration, condition: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + within;
    loop {
        match check() {
            Ok(found) => return found,
            Err(seen) if Instant::now() > deadline => {
                panic!("not within {within:?}: {condition}\nlast seen: {seen}")
            }
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Returns whether a line of `metrics` ends with `wanted`, or belongs to the series named `wanted`. Unlike a
/// substring search, `requests 1` does not match `requests 10`.
pub fn has_metric(metrics: &str, wanted: &str) -> bool {
    let is_it = |line: &str| {
        line.ends_with(wanted) || line.rsplit_once(' ').is_some_and(|(series, _)| series == wanted)
    };
    metrics.lines().any(is_it)
}
