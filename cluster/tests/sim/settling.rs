//! Waits until the cluster has converged on the membership that the operator intends.

use std::time::Duration;

use futures_util::future::join_all;
use gogate_cluster::{Cluster, Status};

use crate::{
    machine::Machine,
    network,
    timeline::{log_event, now, violation},
    world::World,
};

pub const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);
pub const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// How long the simulated operator waits for the cluster to accept a node's new address, before confirming it
/// manually.
pub const MANUAL_ADDRESS_CONFIRMATION_DELAY: Duration = Duration::from_secs(5);

/// Waits until every machine in service is a member in its intended role, and has made a linearizable read in
/// the same term.
///
/// Meanwhile, it confirms the new address of any node that warns that it needs `gogate cluster add`.
pub async fn wait_until_converged(world: &World) {
    let mut next_help = now() + MANUAL_ADDRESS_CONFIRMATION_DELAY;
    while !has_converged(world).await {
        if now() >= next_help {
            confirm_address_changes(world).await;
            next_help = now() + MANUAL_ADDRESS_CONFIRMATION_DELAY;
        }
        world.sleep(RETRY_PAUSE).await;
    }
    log_event("the cluster has settled");
    world.machines_in_service().into_iter().for_each(|machine| world.machine(machine).is_changing = false);
    world.restored_node.set(None);
    world.is_forked.set(false);
    world.workloads.writes.end_log_divergence();
}

/// Reports that the cluster does not settle although all faults have ended, with the status of each node.
pub fn report_convergence_failure(world: &World) {
    for machine in world.machines_in_service() {
        let describe = |cluster: &Cluster| {
            let Status { node, leader, term, applied, format, members, .. } = cluster.status();
            let members: Vec<_> =
                members.iter().map(|member| (member.id, &member.peer, member.voter)).collect();
            let problems = (cluster.write_problem(), cluster.vote_problem());
            format!(
                "node {node}, leader {leader:?}, term {term}, applied {applied}, format {format}, {members:?}, {problems:?}"
            )
        };
        let status = world.machine(machine).inspect(describe);
        log_event(format_args!("m{machine}: {}", status.as_deref().unwrap_or("has not started")));
    }
    violation("P10, the cluster recovers", "it has not settled, long after the last fault");
}

async fn has_converged(world: &World) -> bool {
    let machines = world.machines_in_service();
    let mut intended: Vec<_> = machines
        .iter()
        .map(|machine| (network::address(*machine), world.machine(*machine).is_voter))
        .collect();
    intended.sort();
    let format = machines.iter().map(|machine| world.machine(*machine).settings.format).min().unwrap();
    let is_as_intended = |status: &Status| {
        let mut members: Vec<_> =
            status.members.iter().map(|member| (member.peer.clone(), member.voter)).collect();
        members.sort();
        members == intended && status.format == format && status.leader.is_some()
    };
    let looks_settled = |machine: &usize| {
        let is_settled = |cluster: &Cluster| {
            cluster.is_current() && cluster.copied().is_none() && is_as_intended(&cluster.status())
        };
        world.machine(*machine).inspect(is_settled) == Some(true)
    };
    if !machines.iter().all(|machine| looks_settled(machine) && may_vote(&world.machine(*machine))) {
        return false;
    }
    let read =
        async |cluster: Cluster| cluster.linearizable(ADMIN_TIMEOUT).await.ok().map(|()| cluster.status());
    let statuses = join_all(machines.iter().map(|machine| world.call_on_machine(*machine, read))).await;
    let Some(statuses) = statuses.into_iter().map(Option::flatten).collect::<Option<Vec<_>>>() else {
        return false;
    };
    statuses.iter().all(|status| {
        is_as_intended(status) && (status.term, status.leader) == (statuses[0].term, statuses[0].leader)
    })
}

/// Returns whether the node may vote. After discarding a diverged state, a node serves reads but does not
/// vote until its log has caught up.
fn may_vote(machine: &Machine) -> bool {
    let last_index = machine.durable_position().map_or(0, |position| position.index);
    machine.identity().is_some_and(|identity| identity.votes_from <= last_index)
}

pub async fn confirm_address_changes(world: &World) {
    let asks_for_confirmation = |cluster: &Cluster| {
        cluster.vote_problem().or(cluster.copied()).is_some_and(|problem| problem.contains("cluster add"))
    };
    for moved in world.machines_where(|machine| machine.inspect(asks_for_confirmation) == Some(true)) {
        let learner = !world.machine(moved).is_voter;
        let add = async move |cluster: Cluster| {
            cluster.add_member(&network::address(moved), learner, ADMIN_TIMEOUT).await
        };
        let result = world.call_on_machine(world.choose(&world.machines_in_service()).unwrap(), add).await;
        log_event(format_args!("the operator confirms the move of m{moved}: {result:?}"));
    }
}
