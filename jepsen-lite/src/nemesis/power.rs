//! Power cuts, timed so that they hit a node in the middle of a sync.

use std::{
    io,
    time::{Duration, Instant},
};

use rand::{RngExt, rngs::StdRng};

use super::context::{FaultContext, kill_each, start_with_links};
use crate::{
    client::DOCUMENT_MARKER_PREFIX,
    disk::{LostChanges, StallPlan, SyncFilter},
    history::{FaultKind, Observation, Outcome},
};

/// How long to wait for a running node to reach the selected sync before cutting the power anyway.
const RUNNING_STALL_TIMEOUT: Duration = Duration::from_millis(50);
/// How long to wait for a starting node to reach the selected sync before cutting the power anyway.
const STARTUP_STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Upper bound for choosing the fsync at which a starting node loses power. A startup makes slightly fewer
/// fsync calls than this.
const FSYNCS_DURING_STARTUP_MAX: usize = 12;

/// A document size that the node's storage must split over several writes.
const LARGE_DOCUMENT_BYTES: usize = 900_000;

/// Cuts the power of `nodes` simultaneously while they write their logs, a snapshot or a large document. In
/// half of the cases, cuts it again during their restart.
pub(super) fn cut_power(
    context: &mut FaultContext<'_>,
    nodes: &[usize],
    rng: &mut StdRng,
) -> io::Result<Vec<usize>> {
    let filter =
        [SyncFilter::All, SyncFilter::All, SyncFilter::Full, SyncFilter::Large][rng.random_range(0..4)];
    for node in nodes {
        // Let up to two syncs succeed, because a snapshot syncs first its file and then its directory.
        let after = if filter == SyncFilter::Large { 0 } else { rng.random_range(0..=2) };
        context.processes.disk(*node)?.schedule_sync_stall(StallPlan { after, filter });
    }
    let (mut probe, marker) =
        (context.probe_client(), format!("{DOCUMENT_MARKER_PREFIX}large-{}", rng.random::<u32>()));
    match filter {
        SyncFilter::All => {}
        SyncFilter::Full => {
            drop(probe.send_unrecorded(nodes[0], "POST", "/v1/cluster/snapshot?timeout=50ms", None));
        }
        SyncFilter::Large => {
            // Do not replace the document in the `faults` scenario, whose workloads depend on their own
            // documents.
            if context.may_replace_document
                && let Outcome::Ok { seen: Observation::Document { version, .. } } =
                    probe.get_config(nodes[0], false, None)
            {
                probe.put_large_config(nodes[0], &marker, version, LARGE_DOCUMENT_BYTES);
            }
        }
    }
    cut_power_after_stall(context, nodes, RUNNING_STALL_TIMEOUT, rng)?;
    if rng.random() {
        for node in nodes {
            let after = rng.random_range(0..=FSYNCS_DURING_STARTUP_MAX);
            context.processes.disk(*node)?.schedule_sync_stall(StallPlan { after, filter: SyncFilter::All });
        }
        start_with_links(context, nodes)?;
        cut_power_after_stall(context, nodes, STARTUP_STALL_TIMEOUT, rng)?;
    }
    start_with_links(context, nodes)?;
    Ok(nodes.to_vec())
}

fn cut_power_after_stall(
    context: &mut FaultContext<'_>,
    nodes: &[usize],
    within: Duration,
    rng: &mut StdRng,
) -> io::Result<()> {
    let deadline = Instant::now() + within;
    for node in nodes {
        context.processes.disk(*node)?.await_stalled_sync(deadline);
    }
    kill_each(context, nodes, "the power is cut")?;
    for node in nodes {
        let LostChanges { file_changes, directory_changes } = context.processes.disk(*node)?.cut_power(rng);
        let note = format!("{file_changes} file changes and {directory_changes} directory changes were lost");
        context.record(FaultKind::PowerCut, &[*node], true, note);
    }
    Ok(())
}
