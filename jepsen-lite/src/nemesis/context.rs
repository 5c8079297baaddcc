//! Gives faults access to a cluster's processes, links and history.

use std::{
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use super::{POLL_INTERVAL, RECOVERY_TIMEOUT, await_serving, kill, start};
use crate::{
    client::{Client, Instance, Timeouts},
    history::{Fault, FaultKind, FaultStatus, Recorder},
    links::Links,
    processes::Processes,
};

/// The timeout of the calls with which a fault inspects the cluster.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The cluster into which a fault is injected.
pub struct FaultContext<'a> {
    pub processes: &'a mut Processes,
    /// The indexes of the nodes that the fault may affect. There are at least three.
    pub nodes: Vec<usize>,
    pub links: &'a Links,
    pub recorder: &'a Arc<Recorder>,
    /// The index of the current leader, if known.
    pub leader: Option<usize>,
    /// Whether other faults are active at the same time. A fault may then have no effect, for example a
    /// partition of a paused node.
    pub overlap: bool,
    /// Whether a fault may replace the gateway document without disturbing the workload.
    pub may_replace_document: bool,
}

impl FaultContext<'_> {
    /// Returns a client of all nodes, with a short timeout.
    pub fn probe_client(&self) -> Client {
        self.client_with_timeout(PROBE_TIMEOUT)
    }

    /// Returns a client of all nodes. A node has `timeout` for each call, and the client waits twice as long.
    pub fn client_with_timeout(&self, timeout: Duration) -> Client {
        let timeouts = Timeouts { server: Some(timeout), client: 2 * timeout };
        Client::new("nemesis".to_owned(), self.processes.admin_addresses(), self.recorder.clone(), timeouts)
    }

    /// Returns all nodes except `node`.
    pub fn other_nodes(&self, node: usize) -> Vec<usize> {
        self.nodes.iter().copied().filter(|other| *other != node).collect()
    }

    /// Records a fault in the history.
    pub fn record(&self, kind: FaultKind, nodes: &[usize], took_effect: bool, note: String) {
        let nodes = nodes.iter().map(|node| self.processes.name(*node).to_owned()).collect();
        let status = match (took_effect, self.overlap) {
            (true, _) => FaultStatus::Installed,
            (false, true) => FaultStatus::Skipped,
            (false, false) => FaultStatus::Indeterminate,
        };
        self.recorder.fault(Fault { kind, nodes, status, note });
    }

    /// Waits until `nodes` serve a linearizable read. Records a violation and returns false on a timeout.
    pub fn await_serving(&mut self, nodes: &[usize]) -> bool {
        let mut probe = self.probe_client();
        await_serving(self.processes, self.recorder, &mut probe, nodes)
    }

    /// Waits until `nodes` respond to `GET path` with 200. Records `otherwise` as a violation and returns false on
    /// a timeout.
    pub fn await_status_200(&self, nodes: &[usize], path: &str, otherwise: &str) -> bool {
        let mut probe = self.probe_client();
        nodes.iter().all(|node| self.wait_for(*node, otherwise, || probe.get_returns_200(*node, path)))
    }

    /// Registers new instances at `node` until one is acknowledged, and returns that instance. The history records the
    /// write, so it must survive the run. Records a violation and returns `None` on a timeout.
    pub fn write_until_acknowledged(&self, node: usize) -> Option<Instance> {
        let (mut probe, mut written) = (self.probe_client(), None);
        self.wait_for(node, "the node acknowledged no write", || {
            written = Some(Instance::unique("nemesis")).filter(|new| probe.register(node, new).is_ok());
            written.is_some()
        });
        written
    }

    /// Waits until every node lists all nodes as voters. Records a violation and returns false on a timeout.
    pub fn await_all_voters(&self) -> bool {
        let mut probe = self.probe_client();
        self.nodes.iter().all(|node| {
            self.wait_for(*node, "the node does not know all nodes as voters", || {
                probe.json(*node, "GET", "/v1/cluster")["nodes"].as_array().is_some_and(|members| {
                    members.len() == self.nodes.len()
                        && members.iter().all(|member| member["role"] == "voter")
                })
            })
        })
    }

    /// Waits until `holds` returns true. Records `otherwise` as a violation and returns false on a timeout.
    pub fn wait_for(&self, node: usize, otherwise: &str, mut holds: impl FnMut() -> bool) -> bool {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while !holds() {
            if Instant::now() > deadline {
                self.record_violation(node, &format!("{otherwise} after {} s", RECOVERY_TIMEOUT.as_secs()));
                return false;
            }
            thread::sleep(POLL_INTERVAL);
        }
        true
    }

    /// Records that a node misbehaved, together with the end of its log.
    pub fn record_violation(&self, node: usize, problem: &str) {
        self.recorder.record_violation(
            self.processes.name(node),
            problem.to_owned(),
            self.processes.log_tail(node),
        );
    }
}

/// Kills the nodes and records a separate fault for each, because they recover at different times.
pub(super) fn kill_each(context: &mut FaultContext<'_>, nodes: &[usize], note: &str) -> io::Result<()> {
    nodes.iter().try_for_each(|node| kill(context.processes, context.recorder, &[*node], note))
}

/// Starts nodes and registers their new process ids with the link relays.
pub fn start_with_links(context: &mut FaultContext<'_>, nodes: &[usize]) -> io::Result<()> {
    let pids = start(context.processes, context.recorder, nodes)?;
    for (node, pid) in nodes.iter().zip(pids) {
        context.links.set_node_pid(*node, pid);
    }
    Ok(())
}
