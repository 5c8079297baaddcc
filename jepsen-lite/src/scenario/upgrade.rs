//! A rolling upgrade of three nodes from an older release, while clients write and send requests through the proxies (P14).
//!
//! With one node upgraded, and again with two, one node is the only voter of its version. That node becomes the leader and
//! sends a snapshot to a new node of the other version. Then it loses the leadership by a transfer, by a planned stop and by
//! a kill. Its successor is necessarily of the other version, so that both directions are covered in every run.

use std::{io, path::Path, thread, time::Duration};

use super::{Stage, faults::victims};
use crate::{
    history::{Event, FaultKind},
    nemesis::{self, FIRST_NODE, SERVES_WITHIN, Victims, grow_from_first, join_first, start_and_tell},
    processes::Joins,
    workload::{Site, Workload},
};

/// The time for which each new leader carries the load before the next step.
const LEADS_FOR: Duration = Duration::from_millis(500);

/// The index of the node that joins to receive a snapshot.
const SPARE: usize = 3;

/// The steps of an upgrade. Each returns false if the cluster failed it, after recording a finding.
struct Upgrade<'a> {
    cluster: Victims<'a>,
    workload: &'a Workload,
}

pub(super) fn run(
    mut stage: Stage,
    old: &Path,
    clients: usize,
    seed: u64,
    rounds: usize,
) -> io::Result<Vec<Event>> {
    let all = stage.processes.founders();
    let new = stage.processes.program(FIRST_NODE).to_owned();
    all.iter().for_each(|node| stage.processes.set_program(*node, old));
    let links = stage.links()?;
    if !form_recovered(&mut victims(&mut stage, &links, &all, None, false))? {
        return stage.finish();
    }
    stage.progress("the old release serves");
    let workload = Workload::of_upgrade(&Site {
        admin: stage.processes.admin()[..SPARE].into(),
        web: stage.processes.web()[..SPARE].into(),
        secure: stage.processes.secure()[..SPARE].into(),
        recorder: stage.recorder.clone(),
        seed,
        clients,
    })?;
    let mut stands = true;
    for (upgraded, sole) in [(0, Some(0)), (1, Some(2)), (2, None)] {
        let cluster = victims(&mut stage, &links, &all, None, false);
        let mut upgrade = Upgrade { cluster, workload: &workload };
        stands = upgrade.replace_build(upgraded, &new)?
            && match sole {
                Some(sole) => upgrade.exercise_mixed_versions(sole, rounds)?,
                None => upgrade.await_newest_format(),
            };
        if !stands {
            break;
        }
        stage.progress(&format!("{} of {} nodes are upgraded", upgraded + 1, all.len()));
    }
    if !workload.stop() {
        return Err(io::Error::other("a client of the harness failed"));
    }
    if stands {
        // The final reads then show what the new build loads from the disks.
        nemesis::kill(&mut stage.processes, &stage.recorder, &all, "all at once, at the end")?;
        start_and_tell(&mut victims(&mut stage, &links, &all, None, false), &all)?;
        stage.serve(&all);
    }
    stage.finish()
}

/// Forms a cluster whose log lacks its beginning, so that every node that joins needs a snapshot. Otherwise a leader sends a
/// snapshot only after 100,000 entries. Only a cluster of several nodes can be recovered.
fn form_recovered(cluster: &mut Victims<'_>) -> io::Result<bool> {
    if !grow_from_first(cluster, |_| Ok(()))? {
        return Ok(false);
    }
    cluster.processes.kill(&cluster.nodes)?;
    cluster.processes.reap(&cluster.nodes)?;
    cluster.processes.recover(FIRST_NODE)?;
    join_first(cluster)
}

impl Upgrade<'_> {
    fn replace_build(&mut self, node: usize, program: &Path) -> io::Result<bool> {
        self.stop(node)?;
        self.cluster.processes.set_program(node, program);
        self.restart(node)
    }

    /// Moves the leadership between `sole`, the only voter of its version, and the other version.
    fn exercise_mixed_versions(&mut self, sole: usize, rounds: usize) -> io::Result<bool> {
        let others = self.cluster.others(sole);
        for round in 0..rounds {
            let other = others[round % others.len()];
            let stands = [other, sole, other, sole].into_iter().all(|node| self.transfer_to(node))
                && self.send_snapshot(sole, other)?
                && self.transfer_to(sole)
                && self.fail_over(sole, Self::stop)?
                && self.transfer_to(sole)
                && self.fail_over(sole, Self::kill)?;
            if !stands {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn transfer_to(&self, node: usize) -> bool {
        let (mut probe, name) = (self.cluster.probe(), self.cluster.processes.name(node));
        let leads = self.cluster.expect(node, "the leadership was not transferred to it", || {
            let member = probe.member(node, name);
            if member["state"] == "leader" {
                return true;
            }
            if let Some(id) = member["id"].as_u64() {
                probe.transfer(node, Some(id));
            }
            false
        });
        leads && self.carry_load(&self.cluster.nodes)
    }

    /// Ends the leader, and restarts it only after the other nodes have acknowledged writes without it.
    fn fail_over(&mut self, leader: usize, end: fn(&mut Self, usize) -> io::Result<()>) -> io::Result<bool> {
        end(self, leader)?;
        Ok(self.carry_load(&self.cluster.others(leader)) && self.restart(leader)?)
    }

    /// Adds an empty learner that runs the build of `other`, compares its state with the leader's, and removes it.
    fn send_snapshot(&mut self, leader: usize, other: usize) -> io::Result<bool> {
        let program = self.cluster.processes.program(other).to_owned();
        self.cluster.processes.set_program(SPARE, &program);
        self.cluster.processes.renew(SPARE, Joins::AsLearner)?;
        start_and_tell(&mut self.cluster, &[SPARE])?;
        let (cluster, mut probe) = (&self.cluster, self.cluster.probe());
        let (name, address) = (cluster.processes.name(SPARE), cluster.processes.peer(SPARE).1);
        // The leader might otherwise pass on a snapshot that the other version wrote.
        let received = cluster.expect(leader, "it took no snapshot", || {
            probe.json(leader, "POST", "/v1/cluster/snapshot")["nodes"][cluster.processes.name(leader)]
                .is_u64()
        }) && cluster.expect(SPARE, "it was not added", || {
            probe.member(leader, name).is_object() || probe.add(leader, name, address, true).is_ok()
        }) && cluster
            .expect(SPARE, "it received no snapshot", || cluster.processes.has_snapshot(SPARE))
            && cluster.expect(SPARE, "it is not ready", || probe.probe(SPARE, "/readyz"))
            && cluster.expect(SPARE, "its instances differ from the leader's", || {
                let _pause = self.workload.pause();
                probe.instances(SPARE).is_some_and(|own| Some(own) == probe.instances(leader))
            });
        let removed = received
            && cluster.expect(SPARE, "it was not removed", || {
                probe.member(leader, name)["id"].as_u64().is_none_or(|id| probe.remove(leader, id).is_ok())
            });
        nemesis::kill(self.cluster.processes, self.cluster.recorder, &[SPARE], "it is no longer needed")?;
        Ok(removed && self.cluster.all_vote())
    }

    /// Waits until the cluster uses the stored format of the new build, and writes in that format.
    fn await_newest_format(&self) -> bool {
        let mut probe = self.cluster.probe();
        self.cluster.expect(FIRST_NODE, "the cluster does not use the newest format", || {
            let status = probe.json(FIRST_NODE, "GET", "/v1/cluster");
            let members = status["nodes"].as_array();
            members.is_some_and(|members| members.iter().all(|member| member["format"] == status["format"]))
        }) && self.carry_load(&self.cluster.nodes)
    }

    fn carry_load(&self, nodes: &[usize]) -> bool {
        let acknowledged = nodes.iter().all(|node| self.cluster.write(*node).is_some());
        thread::sleep(LEADS_FOR);
        acknowledged
    }

    fn stop(&mut self, node: usize) -> io::Result<()> {
        self.cluster.record(FaultKind::Stop, &[node], true, self.build_of(node));
        if !self.cluster.processes.terminate(node, SERVES_WITHIN)? {
            self.cluster.finding(node, "it did not exit successfully after SIGTERM");
        }
        Ok(())
    }

    fn kill(&mut self, node: usize) -> io::Result<()> {
        let note = self.build_of(node);
        nemesis::kill(self.cluster.processes, self.cluster.recorder, &[node], &note)
    }

    /// Starts a node and waits until it is ready. From then on, its proxy must respond to every request.
    fn restart(&mut self, node: usize) -> io::Result<bool> {
        start_and_tell(&mut self.cluster, &[node])?;
        let mut probe = self.cluster.probe();
        if !self.cluster.expect(node, "it is not ready", || probe.probe(node, "/readyz")) {
            return Ok(false);
        }
        self.cluster.record(FaultKind::Serves, &[node], true, self.build_of(node));
        Ok(self.cluster.serve(&[node]))
    }

    fn build_of(&self, node: usize) -> String {
        self.cluster.processes.program(node).display().to_string()
    }
}
