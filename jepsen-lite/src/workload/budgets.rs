//! Sends requests at three times a cluster-wide rate limit, to a route that the proxies serve directly.
//!
//! The load goes to a single node for a few seconds, then to all nodes evenly, then to the next single node.
//! The cluster must keep redistributing the nodes' shares of the limit, even when a partitioned node holds
//! almost all of it.

use std::{
    io,
    time::{Duration, Instant},
};

use serde_json::json;

use super::{ClientStepFn, WorkloadEnv};
use crate::client::Timeouts;

/// The cluster-wide rate limit, in requests per second.
pub const RATE_LIMIT_PER_SECOND: u32 = 200;

/// The burst of the rate limit. It is small, so that a slight excess is detected.
pub const RATE_LIMIT_BURST: u32 = 20;

/// The offered load, in requests per second.
const OFFERED_REQUESTS_PER_SECOND: u32 = 3 * RATE_LIMIT_PER_SECOND;

/// How long all load goes to a single node. The load is then spread evenly for twice this time, which is long
/// enough to detect a node that keeps using an expired share of the rate limit.
const SINGLE_NODE_PHASE: Duration = Duration::from_secs(3);

/// Limits how long a paused node can block a client. A shorter timeout would abandon more requests, which
/// still count against the rate limit when the node resumes but are invisible to the checker.
const REQUEST_TIMEOUTS: Timeouts = Timeouts { server: None, client: Duration::from_secs(2) };

/// Waits until the rate limit is active on every node, and returns the clients.
pub(super) fn clients(env: &WorkloadEnv) -> io::Result<impl Iterator<Item = ClientStepFn>> {
    let document = json!({
        "budgets": { "all": { "rate": RATE_LIMIT_PER_SECOND, "burst": RATE_LIMIT_BURST } },
        "policies": { "fair": { "rate_limit": { "budget": "all" } } },
        "routes": [
            { "name": "limited", "match": { "path": "/limited" }, "respond": { "status": 200 }, "policies": ["fair"] },
        ],
    });
    let document_updater = env.document_updater(document, "/limited")?;
    let (clients, nodes, began) = (env.clients, env.web.len(), Instant::now());
    let period =
        Duration::from_secs(1) * u32::try_from(clients).unwrap_or(u32::MAX) / OFFERED_REQUESTS_PER_SECOND;
    let requests = (0..clients).map(move |index| {
        let mut client = env.web_client(&format!("r{index}"), REQUEST_TIMEOUTS);
        let mut due =
            began + period * u32::try_from(index).unwrap_or(0) / u32::try_from(clients).unwrap_or(1);
        Box::new(move || {
            client.request(target_node(began.elapsed(), index, nodes), "/limited", "");
            let now = Instant::now();
            // Do not send extra requests to catch up after a delay.
            due = (due + period).max(now);
            due - now
        }) as ClientStepFn
    });
    Ok(requests.chain(std::iter::once(document_updater)))
}

/// Returns the node to which `client` sends its requests at the elapsed `time`.
fn target_node(time: Duration, client: usize, nodes: usize) -> usize {
    let phase = usize::try_from(time.as_secs() / SINGLE_NODE_PHASE.as_secs()).unwrap_or(0);
    if phase.is_multiple_of(3) { phase / 3 % nodes } else { client % nodes }
}
