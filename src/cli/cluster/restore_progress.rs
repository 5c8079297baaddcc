//! Follows a running restore, so that the command shows its progress and waits for as long as the node works on it.

use std::time::Duration;

use futures_util::future::join_all;
use gogate_api::{self as api, internal as operations};
use tokio::time::{Instant, sleep};

use crate::cli::{
    client::{Client, Error},
    fetch::{Request, get},
};

/// The interval at which the progress is requested, and printed if it has changed.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Returns the status of the node's restore, or `None` if the node does not respond or its release reports none.
pub(super) async fn status(client: &Client) -> Option<api::RestoreStatus> {
    get(client, &Request::new(operations::cluster::RESTORE_STATUS, [])).await.ok()
}

/// Prints the progress, and returns an error once no node has reported a running restore for `limit`. A
/// stalled restore needs no limit here, because the node ends it.
pub(super) async fn follow(client: &Client, limit: Duration) -> Error {
    let (mut last_seen, mut printed_parts) = (Instant::now(), 0);
    while last_seen.elapsed() < limit {
        sleep(POLL_INTERVAL).await;
        // Ask every node, because the restore may have failed over to any of them.
        let statuses = join_all(client.per_node().map(async |node| status(&node).await)).await;
        let running = statuses.into_iter().flatten().find(|status| status.running);
        if let Some(api::RestoreStatus { committed_parts, parts, .. }) = running {
            last_seen = Instant::now();
            if committed_parts > printed_parts {
                eprintln!("committed {committed_parts} of {parts} parts");
                printed_parts = committed_parts;
            }
        }
    }
    Error::Unknown(format!("no node has reported on the restore for {} s", limit.as_secs()))
}
