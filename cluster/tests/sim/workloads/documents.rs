//! Checks that a gateway document is activated on all nodes or on none, and never while a live node cannot
//! run it.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};

use gogate_cluster::state::{
    ChangeKind, Command, DocumentDelta, EDITS_SINCE, NewDocument, REVISIONS_SINCE, SharedText, Splice, State,
    Version, VersionDescription, VersionSource,
};
use rand::{
    RngExt,
    distr::{Alphanumeric, SampleString},
};
use tokio::task::spawn_local;

use super::workload::{CALL_TIMEOUT, Client, SimulationView, Workload};
use crate::timeline::{now, violation};

const PROPOSAL_PAUSE_MAX: Duration = Duration::from_secs(30);

/// A node counts as live if it has had no fault for this long, because the leader needs some time to notice its return.
const HEALTHY_TIME_TO_COUNT_AS_LIVE: Duration = Duration::from_secs(8);

pub struct DocumentWorkload {
    /// The maximum size of the random documents, or `None` if another workload proposes the documents.
    bytes: Option<usize>,
    has_edits: bool,
    /// The configuration versions that the nodes saw decided in this simulation step, each with its content
    /// if activated, or `None` if rejected.
    reports: RefCell<Vec<(u64, Option<Arc<Version>>)>>,
    /// For each version, the hash of the activated document, or `None` if it was refused.
    decisions: RefCell<BTreeMap<u64, Option<String>>>,
}

/// Returns the machine that is meant to reject a test configuration. The test stores that machine's index in
/// the author field.
fn rejecting_machine(document: &Version) -> Option<usize> {
    document.by.parse().ok()
}

/// Proposes deltas, edits of parts and rollbacks, which are based on this node's possibly stale state.
async fn edit(mut client: Client) {
    loop {
        client.sleep_up_to(PROPOSAL_PAUSE_MAX).await;
        let Some(base) = client.cluster.read(|state| state.documents().current().cloned()) else { continue };
        let (expected, by, at_ms) = (Some(base.version), String::new(), now().as_millis() as u64);
        let command = if client.rng.random() {
            let number = client.rng.random::<u64>();
            let (line, document) =
                (format!("{number:x}\n"), NewDocument { expected, content: "".into(), by, at_ms });
            if number % 3 > 0 && client.cluster.read(State::format) >= EDITS_SINCE {
                let text = SharedText::new(&base.content, &SharedText::default());
                let part: Arc<str> = format!("team-{}", number % 3).into();
                let description = VersionDescription {
                    source: VersionSource::Api,
                    parts: Some([part.clone()].into()),
                    withdrawn: [number].into(),
                };
                let edit = Command::edit_document(
                    &text,
                    &[Splice { range: 0..0, text: line }],
                    Some(part),
                    document,
                );
                match client.cluster.read(State::format) >= REVISIONS_SINCE {
                    true => Command::Described { description, command: Box::new(edit) },
                    false => edit,
                }
            } else {
                Command::PutDelta { delta: DocumentDelta::new(&base, &(line + &base.content)), document }
            }
        } else {
            Command::RollbackDocument {
                to: base.version.saturating_sub(client.rng.random_range(1..4)),
                expected,
                by,
                at_ms,
            }
        };
        let _ = client.cluster.propose(command, CALL_TIMEOUT).await;
    }
}

impl DocumentWorkload {
    pub fn new(bytes: Option<usize>, has_edits: bool) -> Self {
        Self { bytes, has_edits, reports: RefCell::default(), decisions: RefCell::default() }
    }

    async fn propose(mut client: Client, bytes_max: usize) {
        loop {
            client.sleep_up_to(PROPOSAL_PAUSE_MAX).await;
            // Random text compresses little, so that large documents still need several chunks.
            let length = 16 + client.rng.random_range(0..bytes_max);
            let content = Alphanumeric.sample_string(&mut client.rng, length);
            let by =
                if client.rng.random() { client.rng.random_range(0..5).to_string() } else { String::new() };
            let document =
                NewDocument { expected: None, content: content.into(), by, at_ms: now().as_millis() as u64 };
            // Ignore the proposal's result, because every node separately records whether the configuration
            // is activated or rejected.
            let _ = client.cluster.propose(Command::PutDocument(document), CALL_TIMEOUT).await;
            if length.is_multiple_of(8) {
                let _ = client
                    .cluster
                    .propose(Command::TrimHistory { bytes_max: bytes_max as u64 * 2 }, CALL_TIMEOUT)
                    .await;
            }
        }
    }

    /// Reports to the leader whether this node accepts each proposed configuration, and records which
    /// versions are activated or rejected.
    async fn report_readiness(self: Rc<Self>, client: Client) {
        let mut changes = client.cluster.changes();
        loop {
            if let Some(staged) = client.cluster.read(|state| state.documents().staged().cloned()) {
                let can_run = rejecting_machine(&staged) != Some(client.machine);
                client
                    .cluster
                    .ready(staged.version, if can_run { Ok(()) } else { Err("no such file".to_owned()) });
            }
            let Some(changes) = changes.next().await else { return };
            for change in changes.iter() {
                let report = match change.kind {
                    ChangeKind::Refused(version) => Some((version, None)),
                    ChangeKind::Document(version) => client
                        .cluster
                        .read(|state| Some((version, Some(state.documents().get(version)?.clone())))),
                    _ => None,
                };
                self.reports.borrow_mut().extend(report);
            }
        }
    }
}

fn check_activation(document: &Version, view: &SimulationView<'_>) {
    let since = Duration::from_millis(document.at_ms).saturating_sub(HEALTHY_TIME_TO_COUNT_AS_LIVE);
    let Some(machine) = rejecting_machine(document).and_then(|machine| view.machines.get(machine)) else {
        return;
    };
    let has_good_link = |other: usize| {
        view.network.was_connected(machine.index, other, since)
            && view.network.had_no_slowdown_since(machine.index, other, since)
    };
    let is_live = !machine.is_retired
        && machine.last_down < since
        && view.machines_in_service_since(since).all(|other| has_good_link(other.index));
    if is_live && !view.may_have_diverged_since(since) {
        let details =
            format_args!("version {} is active, although m{} cannot run it", document.version, machine.index);
        violation("P7, a document is active everywhere or nowhere", details);
    }
}

impl Workload for DocumentWorkload {
    fn start(self: Rc<Self>, mut client: Client) {
        spawn_local(self.clone().report_readiness(client.clone_with_new_rng()));
        if self.has_edits {
            spawn_local(edit(client.clone_with_new_rng()));
        }
        if let Some(bytes_max) = self.bytes {
            spawn_local(Self::propose(client, bytes_max));
        }
    }

    fn check_invariants(&self, view: &SimulationView<'_>) {
        let (reports, mut decisions) = (self.reports.take(), self.decisions.borrow_mut());
        if view.may_have_diverged_since(now()) {
            return decisions.clear();
        }
        for (version, document) in reports {
            let decision = document.as_ref().map(|document| document.sha256.clone());
            match decisions.insert(version, decision.clone()) {
                None => document.iter().for_each(|document| check_activation(document, view)),
                Some(earlier) if earlier == decision => {}
                Some(_) => violation(
                    "P7, a document is active everywhere or nowhere",
                    format_args!("the nodes disagree about version {version}"),
                ),
            }
        }
    }
}
