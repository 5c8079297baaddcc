//! The cluster as faults see it.

use std::{
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use super::{ASK_EVERY, SERVES_WITHIN, kill, serve_again, start};
use crate::{
    client::{Client, Instance, Patience},
    history::{Fault, FaultKind, FaultStatus, Recorder},
    links::Links,
    processes::Processes,
};

/// The timeout of the calls with which a fault inspects the cluster.
const PROBE: Duration = Duration::from_secs(1);

/// What faults need.
pub struct Victims<'a> {
    /// The nodes.
    pub processes: &'a mut Processes,
    /// Those of them that may be affected; at least three.
    pub nodes: Vec<usize>,
    /// The ways between them.
    pub links: &'a Links,
    /// Where it is written down.
    pub recorder: &'a Arc<Recorder>,
    /// Who leads, if anybody does.
    pub leader: Option<usize>,
    /// Whether others are disturbed at the same time: a node that stands still sends nothing that could be held up.
    pub overlap: bool,
    /// Whether the clients work with any gateway document.
    pub may_replace_document: bool,
}

// === impl Victims ===

impl Victims<'_> {
    /// Returns a client of all nodes, with a short timeout.
    pub fn probe(&self) -> Client {
        let patience = Patience { asked: Some(PROBE), own: 2 * PROBE };
        Client::new("nemesis".to_owned(), self.processes.admin(), self.recorder.clone(), patience)
    }

    /// Returns all nodes except `node`.
    pub fn others(&self, node: usize) -> Vec<usize> {
        self.nodes.iter().copied().filter(|other| *other != node).collect()
    }

    /// Records a fault in the history.
    pub fn record(&self, kind: FaultKind, nodes: &[usize], took_hold: bool, note: String) {
        let nodes = nodes.iter().map(|node| self.processes.name(*node).to_owned()).collect();
        let status = match (took_hold, self.overlap) {
            (true, _) => FaultStatus::Installed,
            (false, true) => FaultStatus::Skipped,
            (false, false) => FaultStatus::Indeterminate,
        };
        self.recorder.fault(Fault { kind, nodes, status, note });
    }

    /// Waits until `nodes` serve a linearizable read. Records a finding and returns false on a timeout.
    pub fn serve(&mut self, nodes: &[usize]) -> bool {
        let mut probe = self.probe();
        serve_again(self.processes, self.recorder, &mut probe, nodes)
    }

    /// Registers new instances at `node` until one is acknowledged, and returns that instance. The history records the
    /// write, so it must survive the run. Records a finding and returns `None` on a timeout.
    pub fn write(&self, node: usize) -> Option<Instance> {
        let (mut probe, mut written) = (self.probe(), None);
        self.expect(node, "it acknowledged no write", || {
            written = Some(Instance::unique("nemesis")).filter(|new| probe.register(node, new).is_ok());
            written.is_some()
        });
        written
    }

    /// Waits until every node lists all nodes as voters. Records a finding and returns false on a timeout.
    pub fn all_vote(&self) -> bool {
        let mut probe = self.probe();
        self.nodes.iter().all(|node| {
            self.expect(*node, "it does not know all nodes as voters", || {
                probe.json(*node, "GET", "/v1/cluster")["nodes"].as_array().is_some_and(|members| {
                    members.len() == self.nodes.len()
                        && members.iter().all(|member| member["role"] == "voter")
                })
            })
        })
    }

    /// Waits until `holds` returns true. Records `otherwise` as a finding and returns false on a timeout.
    pub fn expect(&self, node: usize, otherwise: &str, mut holds: impl FnMut() -> bool) -> bool {
        let deadline = Instant::now() + SERVES_WITHIN;
        while !holds() {
            if Instant::now() > deadline {
                self.finding(node, &format!("{otherwise} after {} s", SERVES_WITHIN.as_secs()));
                return false;
            }
            thread::sleep(ASK_EVERY);
        }
        true
    }

    /// Records that a node misbehaved, together with the end of its log.
    pub fn finding(&self, node: usize, problem: &str) {
        self.recorder.finding(self.processes.name(node), problem.to_owned(), self.processes.log_tail(node));
    }
}

/// Kills nodes with one record for each, because each node serves again at its own time.
pub(super) fn kill_each(victims: &mut Victims<'_>, nodes: &[usize], note: &str) -> io::Result<()> {
    nodes.iter().try_for_each(|node| kill(victims.processes, victims.recorder, &[*node], note))
}

/// Starts nodes, and tells the links which processes they are now.
pub fn start_and_tell(victims: &mut Victims<'_>, nodes: &[usize]) -> io::Result<()> {
    let pids = start(victims.processes, victims.recorder, nodes)?;
    for (node, pid) in nodes.iter().zip(pids) {
        victims.links.set_process(*node, pid);
    }
    Ok(())
}
