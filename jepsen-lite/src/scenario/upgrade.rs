//! A rolling upgrade of three nodes from an older release, while clients write and send requests through the proxies (guarantee P14 in docs/design/guarantees.md).
//!
//! With one node upgraded, and again with two, one node is the only voter of its version. That node becomes the leader and
//! sends a snapshot to a new node of the other version. Then it loses the leadership by a transfer, by a planned stop and by
//! a kill. Its successor is necessarily of the other version, so that both directions are covered in every run.

use std::{io, path::Path, thread, time::Duration};

use super::{Testbed, faults::fault_context};
use crate::{
    history::{Event, FaultKind},
    nemesis::{
        self, FIRST_NODE, FaultContext, RECOVERY_TIMEOUT, grow_from_first, join_first, start_with_links,
    },
    processes::JoinMode,
    workload::{Workload, WorkloadEnv},
};

/// How long clients keep writing after each change of leader, before the upgrade test continues.
const LOAD_TIME_PER_LEADER: Duration = Duration::from_millis(500);

/// The index of the node that joins to receive a snapshot.
const SPARE_NODE_INDEX: usize = 3;

/// Drives a rolling upgrade. Its methods record a violation and return false if the cluster misbehaves.
struct Upgrade<'a> {
    cluster: FaultContext<'a>,
    workload: &'a Workload,
}

pub(super) fn run(
    mut testbed: Testbed,
    old: &Path,
    clients: usize,
    seed: u64,
    rounds: usize,
) -> io::Result<Vec<Event>> {
    let all = testbed.processes.initial_members();
    let new = testbed.processes.program(FIRST_NODE).to_owned();
    all.iter().for_each(|node| testbed.processes.set_program(*node, old));
    let links = testbed.start_link_relays()?;
    if !form_cluster_with_truncated_log(&mut fault_context(&mut testbed, &links, &all, None, false))? {
        return testbed.finish();
    }
    testbed.print_progress("the old release serves");
    let workload = Workload::start_for_upgrade(&WorkloadEnv {
        admin: testbed.processes.admin_addresses()[..SPARE_NODE_INDEX].into(),
        web: testbed.processes.http_proxy_addresses()[..SPARE_NODE_INDEX].into(),
        secure: testbed.processes.tls_proxy_addresses()[..SPARE_NODE_INDEX].into(),
        recorder: testbed.recorder.clone(),
        seed,
        clients,
    })?;
    let mut is_healthy = true;
    for (upgraded, sole) in [(0, Some(0)), (1, Some(2)), (2, None)] {
        let cluster = fault_context(&mut testbed, &links, &all, None, false);
        let mut upgrade = Upgrade { cluster, workload: &workload };
        is_healthy = upgrade.restart_with_executable(upgraded, &new)?
            && match sole {
                Some(sole) => upgrade.exercise_mixed_versions(sole, rounds)?,
                None => upgrade.await_newest_storage_format(),
            };
        if !is_healthy {
            break;
        }
        testbed.print_progress(&format!("{} of {} nodes are upgraded", upgraded + 1, all.len()));
    }
    if !workload.stop() {
        return Err(io::Error::other("a workload client panicked"));
    }
    if is_healthy {
        // Kill and restart all nodes, so that the final reads show what the new build loads from disk.
        nemesis::kill(&mut testbed.processes, &testbed.recorder, &all, "all at once, at the end")?;
        start_with_links(&mut fault_context(&mut testbed, &links, &all, None, false), &all)?;
        testbed.await_serving(&all);
    }
    testbed.finish()
}

/// Forms a cluster through `gogate cluster recover`, which truncates the Raft log, so that every joining node
/// needs a snapshot. Otherwise a leader sends a snapshot only after 100,000 entries. Only a cluster of
/// several nodes can be recovered.
fn form_cluster_with_truncated_log(cluster: &mut FaultContext<'_>) -> io::Result<bool> {
    if !grow_from_first(cluster, |_| Ok(()))? {
        return Ok(false);
    }
    cluster.processes.kill(&cluster.nodes)?;
    cluster.processes.reap(&cluster.nodes)?;
    cluster.processes.recover(FIRST_NODE)?;
    join_first(cluster)
}

impl Upgrade<'_> {
    fn restart_with_executable(&mut self, node: usize, program: &Path) -> io::Result<bool> {
        self.stop(node)?;
        self.cluster.processes.set_program(node, program);
        self.restart(node)
    }

    /// Moves leadership back and forth between the node `sole` and the other voters, which run a different
    /// gogate version than `sole`.
    fn exercise_mixed_versions(&mut self, sole: usize, rounds: usize) -> io::Result<bool> {
        let others = self.cluster.other_nodes(sole);
        for round in 0..rounds {
            let other = others[round % others.len()];
            let is_healthy =
                [other, sole, other, sole].into_iter().all(|node| self.transfer_leadership_to(node))
                    && self.send_snapshot(sole, other)?
                    && self.transfer_leadership_to(sole)
                    && self.fail_over(sole, Self::stop)?
                    && self.transfer_leadership_to(sole)
                    && self.fail_over(sole, Self::kill)?;
            if !is_healthy {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn transfer_leadership_to(&self, node: usize) -> bool {
        let (mut probe, name) = (self.cluster.probe_client(), self.cluster.processes.name(node));
        let leads = self.cluster.wait_for(node, "the leadership was not transferred to it", || {
            let member = probe.fetch_member_status(node, name);
            if member["state"] == "leader" {
                return true;
            }
            if let Some(id) = member["id"].as_u64() {
                probe.transfer_leadership(node, Some(id));
            }
            false
        });
        leads && self.verify_writes_under_load(&self.cluster.nodes)
    }

    /// Stops or kills the leader, and restarts it only after the other nodes have acknowledged writes without
    /// it.
    fn fail_over(&mut self, leader: usize, end: fn(&mut Self, usize) -> io::Result<()>) -> io::Result<bool> {
        end(self, leader)?;
        Ok(self.verify_writes_under_load(&self.cluster.other_nodes(leader)) && self.restart(leader)?)
    }

    /// Adds an empty learner that runs the build of `other`, compares its state with the leader's, and removes it.
    fn send_snapshot(&mut self, leader: usize, other: usize) -> io::Result<bool> {
        let program = self.cluster.processes.program(other).to_owned();
        self.cluster.processes.set_program(SPARE_NODE_INDEX, &program);
        self.cluster.processes.reset_node(SPARE_NODE_INDEX, JoinMode::AsLearner)?;
        start_with_links(&mut self.cluster, &[SPARE_NODE_INDEX])?;
        let (cluster, mut probe) = (&self.cluster, self.cluster.probe_client());
        let (name, address) = (
            cluster.processes.name(SPARE_NODE_INDEX),
            cluster.processes.peer_and_advertised_address(SPARE_NODE_INDEX).1,
        );
        // Take a new snapshot, because the leader might otherwise send one that the other version wrote.
        let received =
            cluster.wait_for(leader, "the node took no snapshot", || {
                probe.json(leader, "POST", "/v1/cluster/snapshot")["nodes"][cluster.processes.name(leader)]
                    .is_u64()
            }) && cluster.wait_for(SPARE_NODE_INDEX, "the node was not added", || {
                probe.fetch_member_status(leader, name).is_object()
                    || probe.add(leader, name, address, true).is_ok()
            }) && cluster.wait_for(SPARE_NODE_INDEX, "the node received no snapshot", || {
                cluster.processes.has_snapshot(SPARE_NODE_INDEX)
            }) && cluster.wait_for(SPARE_NODE_INDEX, "the node is not ready", || {
                probe.get_returns_200(SPARE_NODE_INDEX, "/readyz")
            }) && cluster.wait_for(SPARE_NODE_INDEX, "the node's instances differ from the leader's", || {
                let _pause = self.workload.pause();
                probe
                    .fetch_instance_hashes(SPARE_NODE_INDEX)
                    .is_some_and(|own| Some(own) == probe.fetch_instance_hashes(leader))
            });
        let removed = received
            && cluster.wait_for(SPARE_NODE_INDEX, "the node was not removed", || {
                probe.fetch_member_status(leader, name)["id"]
                    .as_u64()
                    .is_none_or(|id| probe.remove(leader, id).is_ok())
            });
        nemesis::kill(
            self.cluster.processes,
            self.cluster.recorder,
            &[SPARE_NODE_INDEX],
            "the node is no longer needed",
        )?;
        Ok(removed && self.cluster.await_all_voters())
    }

    /// Waits until the cluster uses the stored format of the new build, and writes in that format.
    fn await_newest_storage_format(&self) -> bool {
        let mut probe = self.cluster.probe_client();
        self.cluster.wait_for(FIRST_NODE, "the cluster does not use the newest format", || {
            let status = probe.json(FIRST_NODE, "GET", "/v1/cluster");
            let members = status["nodes"].as_array();
            members.is_some_and(|members| members.iter().all(|member| member["format"] == status["format"]))
        }) && self.verify_writes_under_load(&self.cluster.nodes)
    }

    fn verify_writes_under_load(&self, nodes: &[usize]) -> bool {
        let acknowledged = nodes.iter().all(|node| self.cluster.write_until_acknowledged(*node).is_some());
        thread::sleep(LOAD_TIME_PER_LEADER);
        acknowledged
    }

    fn stop(&mut self, node: usize) -> io::Result<()> {
        self.cluster.record(FaultKind::Stop, &[node], true, self.executable_path(node));
        if !self.cluster.processes.terminate(node, RECOVERY_TIMEOUT)? {
            self.cluster.record_violation(node, "the node did not exit successfully after SIGTERM");
        }
        Ok(())
    }

    fn kill(&mut self, node: usize) -> io::Result<()> {
        let note = self.executable_path(node);
        nemesis::kill(self.cluster.processes, self.cluster.recorder, &[node], &note)
    }

    /// Starts a node and waits until it is ready. From then on, its proxy must respond to every request.
    fn restart(&mut self, node: usize) -> io::Result<bool> {
        start_with_links(&mut self.cluster, &[node])?;
        if !self.cluster.await_status_200(&[node], "/readyz", "the node is not ready") {
            return Ok(false);
        }
        self.cluster.record(FaultKind::Serves, &[node], true, self.executable_path(node));
        Ok(self.cluster.await_serving(&[node]))
    }

    fn executable_path(&self, node: usize) -> String {
        self.cluster.processes.program(node).display().to_string()
    }
}
