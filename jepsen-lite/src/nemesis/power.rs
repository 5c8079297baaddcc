//! Power cuts, timed so that they hit a node in the middle of a sync.

use std::{
    io,
    time::{Duration, Instant},
};

use rand::{Rng, rngs::StdRng};

use super::victims::{Victims, kill_each, start_and_tell};
use crate::{
    client::MARKER,
    disk::{Loss, Stall, Syncs},
    history::{FaultKind, Outcome, Seen},
};

/// How long the power stays on for the sync in which it is to fail: of a node that runs, and of one that starts.
const RUNNING_STALLS_WITHIN: Duration = Duration::from_millis(50);
const STARTING_STALLS_WITHIN: Duration = Duration::from_secs(1);

/// A little more than a start has.
const STARTING_SYNCS_MAX: usize = 12;

/// More than a store writes in one piece.
const LARGE_DOCUMENT_BYTES: usize = 900_000;

/// Cuts the power of `nodes` at once: while they write their logs, a snapshot or a large document, and half of the time
/// again while they start.
pub(super) fn cut_power(
    victims: &mut Victims<'_>,
    nodes: &[usize],
    rng: &mut StdRng,
) -> io::Result<Vec<usize>> {
    let counts = [Syncs::All, Syncs::All, Syncs::Full, Syncs::Large][rng.random_range(0..4)];
    for node in nodes {
        // A snapshot syncs its file, and then its folder.
        let after = if counts == Syncs::Large { 0 } else { rng.random_range(0..=2) };
        victims.processes.disk(*node)?.stall(Stall { after, counts });
    }
    let (mut probe, marker) = (victims.probe(), format!("{MARKER}large-{}", rng.random::<u32>()));
    match counts {
        Syncs::All => {}
        Syncs::Full => drop(probe.unrecorded(nodes[0], "POST", "/v1/cluster/snapshot?timeout=50ms", None)),
        Syncs::Large => {
            // The workloads of `faults` need their documents to stay.
            if victims.may_replace_document
                && let Outcome::Ok { seen: Seen::Document { version, .. } } =
                    probe.get_config(nodes[0], false, None)
            {
                probe.put_large_config(nodes[0], &marker, version, LARGE_DOCUMENT_BYTES);
            }
        }
    }
    switch_off(victims, nodes, RUNNING_STALLS_WITHIN, rng)?;
    if rng.random() {
        for node in nodes {
            let after = rng.random_range(0..=STARTING_SYNCS_MAX);
            victims.processes.disk(*node)?.stall(Stall { after, counts: Syncs::All });
        }
        start_and_tell(victims, nodes)?;
        switch_off(victims, nodes, STARTING_STALLS_WITHIN, rng)?;
    }
    start_and_tell(victims, nodes)?;
    Ok(nodes.to_vec())
}

fn switch_off(
    victims: &mut Victims<'_>,
    nodes: &[usize],
    within: Duration,
    rng: &mut StdRng,
) -> io::Result<()> {
    let deadline = Instant::now() + within;
    for node in nodes {
        victims.processes.disk(*node)?.await_stall(deadline);
    }
    kill_each(victims, nodes, "the power is cut")?;
    for node in nodes {
        let Loss { of_files, of_folders } = victims.processes.disk(*node)?.cut_power(rng);
        let note = format!("{of_files} changes of files and {of_folders} of folders are lost");
        victims.record(FaultKind::PowerCut, &[*node], true, note);
    }
    Ok(())
}
