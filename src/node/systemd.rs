//! Notifies systemd of the node's state.

use std::{sync::Arc, time::Duration};

use gogate_admin::context::SharedStartupState;
use gogate_control::published::ActiveConfigStatus;
use sd_notify::NotifyState;
use tokio::time::sleep;
use tracing::warn;

/// The interval at which systemd receives the progress of a node that is catching up.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Each report of progress postpones systemd's start timeout until this many microseconds later.
const START_TIMEOUT_EXTENSION_MICROS: u32 = 30_000_000;

/// Sends a status notification to systemd, if systemd started this process.
pub(super) fn notify_systemd(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        warn!(%error, "cannot notify systemd of this node's state");
    }
}

/// Reports readiness to systemd once the node serves or is waiting for its peers, so that waiting for the
/// cluster to form does not count as a failed start.
pub(super) async fn notify_when_ready(published: Arc<ActiveConfigStatus>, start: SharedStartupState) {
    let mut waits = start.waits_for.subscribe();
    let waits_to_join = async { waits.wait_for(|waits| !waits.is_empty()).await.is_ok() };
    tokio::select! {
        () = published.first() => {}
        true = waits_to_join => {}
        () = extend_start_timeout_while_catching_up(&start) => {}
    }
    notify_systemd(&[NotifyState::Ready, NotifyState::Status("")]);
    std::future::pending::<()>().await;
}

/// Keeps systemd from stopping a node that needs long to copy the cluster's state. Returns if the node cannot
/// catch up because it has no leader.
async fn extend_start_timeout_while_catching_up(start: &SharedStartupState) {
    let context = start.context.wait().await;
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let Some(reason) = context.catch_up.reason_to_wait() else { continue };
        if context.cluster.leader().is_none() {
            return;
        }
        notify_systemd(&[
            NotifyState::Status(&reason),
            NotifyState::ExtendTimeoutUsec(START_TIMEOUT_EXTENSION_MICROS),
        ]);
    }
}
