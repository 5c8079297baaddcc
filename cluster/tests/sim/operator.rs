//! An operator who sets the cluster up and then changes it, up to two operations at a time, while the faults go on.

use std::{
    cell::{Cell, OnceCell},
    time::Duration,
};

use futures_util::future::{join, join_all};
use gogate_cluster::{
    Cluster, ManageError,
    state::{FORMAT, NodeId},
};

use crate::{
    faults::{kill_during, machines_except, partition, shut_down_during},
    machine::{NodeSettings, SimDisk},
    network::{self, MACHINES_MAX},
    plan::{Operation, SideOperation},
    settling::{
        ADMIN_TIMEOUT, MANUAL_ADDRESS_CONFIRMATION_DELAY, RETRY_PAUSE, confirm_address_changes,
        wait_until_converged,
    },
    timeline::{log_event, now},
    workloads::write_numbers_in,
    world::{RestoredNode, World},
};

const VOTERS_MAX: usize = 5;
const NODES_MAX: usize = 7;

/// The first storage format with log hashes, which let nodes detect a restored disk
/// (docs/design/consensus.md).
const LOG_HASHES_SINCE_FORMAT: u8 = 6;

pub struct Operator<'a> {
    world: &'a World,
    /// The first node's name, and its disk from when it was the only voter.
    first_node: OnceCell<(String, SimDisk)>,
}

impl<'a> Operator<'a> {
    /// Sets up the machines that form the cluster.
    pub fn new(world: &'a World) -> Self {
        let operator = Self { world, first_node: OnceCell::new() };
        let founders = if world.plan.grows { 1 } else { world.plan.voters };
        for _ in 0..founders {
            operator.add_machine(NodeSettings {
                expect: founders,
                peers: (0..founders).collect(),
                ..operator.joining_node_settings(false)
            });
        }
        operator
    }

    /// Adds the nodes that are not initial members, and then performs random administrative operations until
    /// the simulation's fault phase ends.
    pub async fn run(&self) {
        let (world, plan) = (self.world, &self.world.plan);
        if plan.grows {
            wait_until_converged(world).await;
            let first = world.machine(0);
            self.first_node.get_or_init(|| (first.settings.name.clone(), first.disk.crash_consistent_copy()));
        }
        for index in world.machines_in_service().len()..plan.voters + plan.learners {
            self.add_machine(self.joining_node_settings(index >= plan.voters));
        }
        let mut recovery_time =
            plan.recovers.then(|| plan.duration.mul_f64(world.random_number(0..=80) as f64 / 100.0));
        loop {
            wait_until_converged(world).await;
            world.sleep(world.random_duration_ms(0..=5000)).await;
            let (operation, side_operation) =
                (world.choose(&plan.operations), world.choose(&plan.side_operations));
            if now() >= plan.duration
                || (operation.is_none() && side_operation.is_none() && recovery_time.is_none())
            {
                return;
            }
            if recovery_time.take_if(|time| *time <= now()).is_some() {
                self.recover().await;
                continue;
            }
            let first = async { self.perform_operation(operation?).await };
            join(first, async { self.perform_side_operation(side_operation?, operation).await }).await;
        }
    }

    /// Performs a second operation, shortly after the `first` has begun.
    async fn perform_side_operation(&self, operation: SideOperation, first: Option<Operation>) -> Option<()> {
        use Operation::*;
        let world = self.world;
        world.sleep(world.random_duration_ms(0..=1500)).await;
        // The other operations choose their machines for the members that the cluster had when they began.
        let may_add = first.is_none_or(|first| {
            matches!(
                first,
                Add | Promote | Remove | ReplaceDisk | Move | TransferLeadership | Snapshot | RestoreBackup
            )
        });
        // Leave a machine for the first operation.
        let may_add = may_add
            && world.machines.borrow().len() + 1 < MACHINES_MAX
            && world.machines_in_service().len() < NODES_MAX;
        match operation {
            SideOperation::Add if may_add => {
                self.add_node(world.voters().len() >= VOTERS_MAX || world.random_bool(0.4)).await;
            }
            SideOperation::RunTemporaryNode if may_add => self.run_temporary_node().await,
            SideOperation::TransferLeadership => {
                self.transfer_leadership(world.pick_fault_target(), None).await?;
            }
            SideOperation::Snapshot => self.take_snapshots(world.pick_fault_target()).await?,
            SideOperation::Add | SideOperation::RunTemporaryNode => return None,
        }
        Some(())
    }

    /// Performs an administrative operation. Returns `None` if the cluster's current state does not allow it.
    async fn perform_operation(&self, operation: Operation) -> Option<()> {
        let world = self.world;
        let (victim, voters) = (world.pick_fault_target(), world.voters());
        let has_spare_machine = world.machines.borrow().len() < MACHINES_MAX;
        let has_hashes =
            world.machines_where(|machine| machine.settings.format < LOG_HASHES_SINCE_FORMAT).is_empty();
        match operation {
            Operation::Add if has_spare_machine && world.machines_in_service().len() < NODES_MAX => {
                self.add_node(voters.len() >= VOTERS_MAX || world.random_bool(0.4)).await;
            }
            Operation::Promote if voters.len() < VOTERS_MAX => {
                self.promote(world.choose(&machines_except(&world.machines_in_service(), &voters))?).await;
            }
            Operation::Remove if voters != [victim] => self.remove_node(victim).await,
            // Replace a voter's disk only if the other voters still form a majority.
            Operation::ReplaceDisk if voters.len() >= 3 || !voters.contains(&victim) => {
                self.replace_disk(victim).await;
            }
            Operation::Move if has_spare_machine => self.move_to_new_address(victim).await,
            Operation::Clone if has_spare_machine && has_hashes && voters.len() >= 3 => {
                self.clone_node(victim).await;
            }
            Operation::RestoreDisk if has_hashes => {
                let image = self.copy_disk(victim);
                world.sleep(world.random_duration_ms(0..=8000)).await;
                self.restore_disk(victim, &image).await;
            }
            Operation::RestoreDiskBesideLaggingNodes
                if has_hashes && voters.len() >= 3 && voters.contains(&victim) =>
            {
                self.restore_disk_beside_lagging_nodes(victim).await;
            }
            Operation::RestoreFirstNode
                if world.plan.format >= LOG_HASHES_SINCE_FORMAT
                    && !world.plan.recovers
                    && voters.len() >= 3
                    && voters.contains(&0) =>
            {
                let (name, image) = self.first_node.get()?;
                // Restore the old disk image only if machine 0 still runs the original member. After a disk
                // replacement, it has the same name but a new node id.
                if self.node_id(0) == 1 && world.machine(0).settings.name == *name {
                    self.restore_disk(0, image).await;
                }
            }
            Operation::TransferLeadership => {
                let target = world
                    .choose(&voters)
                    .filter(|_| world.random_bool(0.5))
                    .map(|machine| self.node_id(machine));
                self.transfer_leadership(victim, target).await?;
            }
            Operation::Snapshot => self.take_snapshots(victim).await?,
            Operation::RestoreBackup => self.restore_backup(victim).await?,
            Operation::Upgrade => self.upgrade().await,
            _ => return None,
        }
        Some(())
    }

    fn joining_node_settings(&self, learner: bool) -> NodeSettings {
        let world = self.world;
        let name = format!("n{}", world.machines.borrow().len());
        let format =
            world.machines_in_service().iter().map(|machine| world.machine(*machine).settings.format).min();
        NodeSettings {
            name,
            expect: 0,
            peers: world.machines_in_service(),
            learner,
            temporary: false,
            format: format.unwrap_or(world.plan.format),
        }
    }

    fn add_machine(&self, settings: NodeSettings) -> usize {
        let machine = self.world.add_machine(settings, self.world.new_disk());
        self.world.machine(machine).is_changing = true;
        machine
    }

    /// Starts a copy of `original`'s disk at another address.
    fn add_machine_with_copied_disk(&self, original: usize) -> usize {
        let world = self.world;
        let settings = NodeSettings {
            expect: 0,
            peers: world.machines_in_service(),
            ..world.machine(original).settings.clone()
        };
        let (disk, is_voter) = { (self.copy_disk(original), world.machine(original).is_voter) };
        let copy = world.add_machine(settings, disk);
        let mut machine = world.machine(copy);
        (machine.is_voter, machine.is_changing) = (is_voter, true);
        copy
    }

    fn copy_disk(&self, machine: usize) -> SimDisk {
        log_event(format_args!("the disk of m{machine} is copied"));
        let disk = self.world.machine(machine).disk.clone();
        disk.crash_consistent_copy()
    }

    fn node_id(&self, machine: usize) -> NodeId {
        self.world.machine(machine).identity().unwrap().node.unwrap()
    }

    /// Switches a machine off permanently, and removes its address from the other nodes' peer lists.
    fn decommission_machine(&self, machine: usize) {
        log_event(format_args!("m{machine} is taken out of service"));
        let world = self.world;
        world.machine(machine).kill(false);
        world.machine(machine).is_retired = true;
        let peers = world.machines_in_service();
        for other in &peers {
            let settings = &mut world.machine(*other).settings;
            (settings.expect, settings.peers) = (0, peers.clone());
        }
    }

    /// Repeats a call at random nodes until it succeeds.
    async fn retry_until_success(&self, call: impl AsyncFn(Cluster) -> bool + Clone + 'static) {
        let world = self.world;
        loop {
            let (machine, call) = (world.choose(&world.machines_in_service()).unwrap(), call.clone());
            if world.call_on_machine(machine, async move |cluster| call(cluster).await).await == Some(true) {
                return;
            }
            world.sleep(RETRY_PAUSE).await;
        }
    }

    /// Adds a node that either knows its peers, or waits for `gogate cluster add`.
    async fn add_node(&self, learner: bool) {
        if self.world.random_bool(0.5) {
            self.add_machine(self.joining_node_settings(learner));
            return;
        }
        let machine =
            self.add_machine(NodeSettings { peers: Vec::new(), ..self.joining_node_settings(learner) });
        self.retry_until_success(async move |cluster: Cluster| {
            cluster.add_member(&network::address(machine), learner, ADMIN_TIMEOUT).await.is_ok()
        })
        .await;
        let peers = self.world.machines_in_service();
        self.world.machine(machine).settings.peers = peers;
    }

    /// Runs a temporary node until its machine disappears. The cluster must remove the node by itself.
    async fn run_temporary_node(&self) {
        let machine = self.add_machine(NodeSettings { temporary: true, ..self.joining_node_settings(true) });
        self.world.sleep(self.world.random_duration_ms(0..=8000)).await;
        log_event("a temporary node disappears");
        self.decommission_machine(machine);
    }

    async fn transfer_leadership(&self, machine: usize, target: Option<NodeId>) -> Option<()> {
        let transfer = async move |cluster: Cluster| cluster.transfer_leader(target, ADMIN_TIMEOUT).await;
        let result = self.world.call_on_machine(machine, transfer).await?;
        log_event(format_args!("a transfer of the leadership returns {result:?}"));
        Some(())
    }

    async fn take_snapshots(&self, machine: usize) -> Option<()> {
        self.world
            .call_on_machine(machine, async |cluster| drop(cluster.snapshot_all(ADMIN_TIMEOUT).await))
            .await
    }

    /// Loses every machine but the voter with the newest log, which has all acknowledged writes. Then recovers
    /// the cluster from that voter's disk, and adds up to two new voters.
    async fn recover(&self) {
        let world = self.world;
        let machines = world.machines_in_service();
        if machines.len() < 2 {
            return;
        }
        machines.iter().for_each(|machine| world.machine(*machine).kill(true));
        let survivor =
            world.voters().into_iter().max_by_key(|voter| world.machine(*voter).durable_position()).unwrap();
        machines_except(&machines, &[survivor])
            .into_iter()
            .for_each(|machine| self.decommission_machine(machine));
        // The recovery changes the state without a log entry, so states at the same index differ.
        world.is_forked.set(true);
        world.machine(survivor).is_changing = true;
        let recover = async {
            while !world.machine(survivor).recover() {
                world.sleep(RETRY_PAUSE).await;
            }
        };
        kill_during(world, survivor, true, recover).await;
        let spare_machines = MACHINES_MAX - world.machines.borrow().len();
        for _ in 0..spare_machines.min(2) {
            self.add_machine(self.joining_node_settings(false));
        }
    }

    async fn promote(&self, machine: usize) {
        log_event(format_args!("m{machine} is promoted"));
        let id = self.node_id(machine);
        self.retry_until_success(async move |cluster: Cluster| {
            cluster.promote_member(id, ADMIN_TIMEOUT).await.is_ok()
        })
        .await;
        self.world.machine(machine).is_voter = true;
    }

    async fn remove_node(&self, machine: usize) {
        log_event(format_args!("m{machine} is removed"));
        let id = self.node_id(machine);
        self.world.machine(machine).is_changing = true;
        self.retry_until_success(async move |cluster: Cluster| {
            matches!(cluster.remove_member(id, ADMIN_TIMEOUT).await, Ok(_) | Err(ManageError::UnknownNode(_)))
        })
        .await;
        self.world.sleep(self.world.random_duration_ms(0..=5000)).await;
        self.decommission_machine(machine);
    }

    async fn replace_disk(&self, machine: usize) {
        let world = self.world;
        let replace = async {
            log_event(format_args!("m{machine} gets an empty disk"));
            let (empty, peers) = (world.new_disk(), world.machines_in_service());
            let mut machine = world.machine(machine);
            machine.disk.overwrite_with(&empty);
            machine.is_changing = true;
            machine.settings =
                NodeSettings { expect: 0, peers, learner: !machine.is_voter, ..machine.settings.clone() };
        };
        kill_during(world, machine, true, replace).await;
    }

    async fn move_to_new_address(&self, machine: usize) {
        let world = self.world;
        let moved = Cell::new(machine);
        let relocate = async {
            world.sleep(world.random_duration_ms(0..=3000)).await;
            log_event(format_args!("m{machine} moves"));
            moved.set(self.add_machine_with_copied_disk(machine));
            self.decommission_machine(machine);
        };
        kill_during(world, machine, world.random_bool(0.5), relocate).await;
        let (moved, voters) = (moved.get(), world.voters());
        if world.plan.loses_leader_during_moves && voters.len() >= 3 && voters.contains(&moved) {
            self.lose_leader_during_move(moved).await;
        }
    }

    /// Kills the leader in the middle of a move's membership changes. The leader stays down until the moved voter can
    /// read again, so a move that needs this leader keeps the cluster from settling.
    async fn lose_leader_during_move(&self, moved: usize) {
        let world = self.world;
        let appended = world.appended_memberships.get() + world.random_number(1..=6);
        let latest = now() + Duration::from_secs(5);
        world.wait_until(|| world.appended_memberships.get() >= appended || now() >= latest).await;
        let leader = world.leader();
        if leader == moved {
            return;
        }
        log_event(format_args!("m{leader} dies during the move"));
        let recover = async {
            let read = async |cluster: Cluster| cluster.linearizable(ADMIN_TIMEOUT).await.is_ok();
            while world.call_on_machine(moved, read).await != Some(true) {
                confirm_address_changes(world).await;
                world.sleep(MANUAL_ADDRESS_CONFIRMATION_DELAY).await;
            }
        };
        kill_during(world, leader, false, recover).await;
    }

    /// Runs a copy of a node for a while, often on the minority's side of a partition.
    async fn clone_node(&self, original: usize) {
        let world = self.world;
        let (voters, leader, id) = (world.voters(), world.leader(), self.node_id(original));
        log_event(format_args!("m{original} is cloned"));
        let clone = self.add_machine_with_copied_disk(original);
        world.machine(original).is_changing = true;
        let mut side = world.choose_several(&machines_except(&voters, &[original, leader]), voters.len() / 2);
        side.push(clone);
        let duration = world.random_duration_ms(2000..=10_000);
        let has_taken_over = || {
            let is_confirmed =
                world.machine(clone).identity().is_some_and(|identity| identity.moves.contains_key(&id));
            is_confirmed && world.restored_node.get().is_none() && !world.is_forked.get()
        };
        let end = now() + duration;
        let run = async {
            world.wait_until(|| now() >= end || has_taken_over()).await;
            // If the other voters have accepted the clone in place of the original, track it like a node with
            // a restored disk, because it lacks the original's latest votes and entries.
            if has_taken_over() {
                world.restored_node.set(Some(RestoredNode::new(clone, &world.machine(original).disk)));
            }
            world.wait_until(|| now() >= end).await;
        };
        if world.random_bool(0.6) {
            partition(world, &side, run).await;
        } else {
            run.await;
        }
        let is_ahead = |one: usize, other: usize| {
            let position = |machine| world.machine(machine).durable_position();
            position(one) > position(other)
        };
        let (kept, stopped) = if is_ahead(clone, original) { (clone, original) } else { (original, clone) };
        self.decommission_machine(stopped);
        if world.restored_node.get().is_some_and(|restored_node| restored_node.machine != kept) {
            world.restored_node.set(Some(RestoredNode::new(kept, &world.machine(stopped).disk)));
        }
    }

    async fn restore_disk(&self, machine: usize, image: &SimDisk) {
        let world = self.world;
        let restore = async {
            log_event(format_args!("the disk of m{machine} is restored"));
            world.restored_node.set(Some(RestoredNode::new(machine, &world.machine(machine).disk)));
            world.machine(machine).disk.overwrite_with(image);
            world.machine(machine).is_changing = true;
            world.sleep(world.random_duration_ms(0..=1000)).await;
        };
        kill_during(world, machine, true, restore).await;
    }

    /// Creates the situation that Raft cannot survive: a restored node and nodes that lag behind form a majority, while the
    /// nodes that have the newest writes are down.
    async fn restore_disk_beside_lagging_nodes(&self, restored: usize) {
        let world = self.world;
        let voters = world.voters();
        let lagging =
            world.choose_several(&machines_except(&voters, &[restored, world.leader()]), voters.len() / 2);
        let current = machines_except(&machines_except(&voters, &lagging), &[restored]);
        let image = self.copy_disk(restored);
        let is_lagging = Cell::new(true);
        let stop_lagging = join_all(
            lagging
                .iter()
                .map(|machine| kill_during(world, *machine, false, world.wait_until(|| !is_lagging.get()))),
        );
        let outage = |machine: &usize| {
            kill_during(
                world,
                *machine,
                world.random_bool(0.5),
                world.sleep(world.random_duration_ms(500..=5000)),
            )
        };
        let restore = async {
            if world.random_bool(0.6) {
                world.sleep(world.random_duration_ms(0..=3000)).await;
            }
            // Wait for a write to be acknowledged, so that the nodes are stopped before their disks record
            // that write as committed.
            let (writes, end) = (&world.workloads.writes, now() + Duration::from_secs(2));
            let acknowledged = writes.acknowledged_count();
            world.wait_until(|| writes.acknowledged_count() > acknowledged || now() >= end).await;
            is_lagging.set(false);
            join(join_all(current.iter().map(outage)), self.restore_disk(restored, &image)).await;
        };
        join(stop_lagging, restore).await;
    }

    async fn restore_backup(&self, machine: usize) -> Option<()> {
        let world = self.world;
        let take_backup = async |cluster: Cluster| {
            cluster.linearizable(ADMIN_TIMEOUT).await.ok().map(|()| cluster.backup(0))
        };
        let backup = world.call_on_machine(machine, take_backup).await??;
        world.sleep(world.random_duration_ms(0..=3000)).await;
        log_event(format_args!("a backup of index {} is restored", backup.index));
        let replaced = world.workloads.writes.begin_backup_restore(&write_numbers_in(&backup.instances));
        world.is_restoring_backup.set(true);
        let timeout = Duration::from_secs(20);
        self.retry_until_success(async move |cluster: Cluster| {
            cluster.restore(backup.clone(), true, timeout).await.is_ok()
        })
        .await;
        world.is_restoring_backup.set(false);
        world.workloads.writes.end_backup_restore(&replaced);
        Some(())
    }

    /// Installs the current build on one machine after the other.
    async fn upgrade(&self) {
        let world = self.world;
        for machine in world.machines_where(|machine| machine.settings.format < FORMAT) {
            log_event(format_args!("m{machine} is upgraded"));
            world.machine(machine).settings.format = FORMAT;
            shut_down_during(world, machine, world.sleep(world.random_duration_ms(0..=500))).await;
            world.sleep(world.random_duration_ms(0..=2000)).await;
        }
    }
}
