//! Tests of replicas that diverge because of restored or corrupt disks. A node that differs from the majority
//! saves its own state to a file and adopts the majority's.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Instant,
};

use gogate_cluster::{
    Backup, Cluster,
    state::{Command, FORMAT, OLDEST, State},
    storage::{
        DataDir, Identity, Owner,
        codec::{self, Batch, EntryRecord, PayloadRecord},
    },
};

use crate::harness::{
    NodeFixture, TIMEOUT, eventually, has_instance, node_fixtures, register, shutdown_all, start_all,
    wait_for_leader,
};

/// The number of entries by which the diverged node's log is longer. An idle leader appends one entry per
/// second, so the other logs cannot catch up before a test times out.
const DIVERGED_LOG_EXTRA_ENTRIES: usize = 2 * TIMEOUT.as_secs() as usize;

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_directory(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// A copy of a stopped node's data directory.
pub struct DiskCopy(tempfile::TempDir);

impl DiskCopy {
    pub fn from_fixture(fixture: &NodeFixture) -> Self {
        let directory = tempfile::tempdir().unwrap();
        copy_directory(&fixture.data_dir(), directory.path());
        Self(directory)
    }

    pub fn path(&self) -> PathBuf {
        self.0.path().to_owned()
    }

    pub fn restore(&self, fixture: &NodeFixture) {
        fixture.wipe_data_dir();
        copy_directory(self.0.path(), &fixture.data_dir());
    }
}

async fn register_numbered_instances(node: &Cluster, name: &str, count: usize) {
    for number in 0..count {
        register(node, &format!("{name}-{number}")).await;
    }
}

/// Reads the diverged states that a node has saved to files.
fn saved_diverged_states(fixture: &NodeFixture) -> Vec<Backup> {
    let files = fs::read_dir(fixture.data_dir()).unwrap().map(|entry| entry.unwrap().path());
    let files = files.filter(|path: &PathBuf| path.extension().is_some_and(|suffix| suffix == "backup"));
    files.map(|path| Backup::decode(&fs::read(path).unwrap()).unwrap()).collect()
}

async fn wait_for_convergence(nodes: &[Cluster]) {
    eventually("all nodes have the same instances and participate", || {
        let ids = |node: &Cluster| {
            node.read(|state| state.registry().iter().map(|instance| instance.id.clone()).collect::<Vec<_>>())
        };
        let same = nodes.iter().all(|node| node.absence().is_none() && ids(node) == ids(&nodes[0]));
        same.then_some(())
    })
    .await;
}

/// Starts the first `count` nodes, and makes node `first` the likely leader.
async fn start_with_preferred_leader(
    fixtures: &[NodeFixture],
    count: usize,
    first: usize,
    format: u8,
) -> Vec<Cluster> {
    let started = futures_util::future::join_all(fixtures[..count].iter().map(|fixture| {
        let mut config = fixture.config(fixtures);
        config.format = format;
        Cluster::start(config)
    }));
    let nodes: Vec<_> = started.await.into_iter().map(|started| started.unwrap()).collect();
    nodes.iter().enumerate().filter(|(index, _)| *index != first).for_each(|(_, node)| node.hold_back());
    wait_for_leader(&nodes).await;
    nodes
}

/// Restores two of three disks to an older state, lets those nodes write, and checks that the third node
/// adopts their state without a further write.
///
/// Node `old_leader` leads before the restore and node `new_leader` after it, in the same term. By log positions alone,
/// the third log looks longer than the majority's, or even like an extension of it.
async fn check_recovery_from_two_restored_disks(old_leader: usize, new_leader: usize, format: u8) {
    let fixtures = node_fixtures(3);
    let nodes = start_with_preferred_leader(&fixtures, 3, 0, format).await;
    register(&nodes[0], "always").await;
    shutdown_all(nodes).await;
    let copies = [DiskCopy::from_fixture(&fixtures[0]), DiskCopy::from_fixture(&fixtures[1])];
    let nodes = start_with_preferred_leader(&fixtures, 3, old_leader, format).await;
    register_numbered_instances(&nodes[0], "old", DIVERGED_LOG_EXTRA_ENTRIES).await;
    nodes[2].linearizable(TIMEOUT).await.unwrap();
    // Persist the third node's applied index, so that the diverged state that it saves after the restart
    // includes all these writes.
    nodes[2].keep_applied().await;
    shutdown_all(nodes).await;

    copies.iter().zip(&fixtures).for_each(|(copy, fixture)| copy.restore(fixture));
    let mut nodes = start_with_preferred_leader(&fixtures, 2, new_leader, format).await;
    register(&nodes[0], "new").await;
    // Prevent the third node's election on a busy machine, because without log hashes its diverged entries
    // would go undetected.
    let mut config = fixtures[2].config(&fixtures);
    (config.timers.campaign_min, config.timers.campaign_max) = (10 * TIMEOUT, 10 * TIMEOUT);
    nodes.push(Cluster::start(config).await.unwrap());
    eventually("the third node adopts the majority's state", || {
        (has_instance(&nodes[2], "new") && !has_instance(&nodes[2], "old-0")).then_some(())
    })
    .await;
    assert_eq!([0, 1, 2].map(|node: usize| nodes[node].metrics().differences), [0, 0, 1]);
    let saved = saved_diverged_states(&fixtures[2]);
    assert_eq!(saved.len(), 1);
    let old = saved[0].instances.iter().filter(|instance| instance.id.starts_with("old-"));
    assert_eq!(old.count(), DIVERGED_LOG_EXTRA_ENTRIES, "the whole diverged state is saved");
    let reports = nodes[0].member_reports(TIMEOUT).await;
    for (member, report) in reports {
        let reported = report.unwrap().difference;
        assert_eq!(
            reported.contains("set-aside-1.backup"),
            member.name == "n3",
            "{}: {reported}",
            member.name
        );
    }

    // The third node votes again once its log covers every index that it may have acknowledged.
    register_numbered_instances(&nodes[0], "later", DIVERGED_LOG_EXTRA_ENTRIES + 10).await;
    wait_for_convergence(&nodes).await;
    shutdown_all(nodes).await;
    let nodes = start_with_short_logs(&fixtures[1..], &fixtures).await;
    register(&nodes[1], "last").await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_converge_on_the_majority_after_two_disks_are_restored() {
    check_recovery_from_two_restored_disks(2, 0, FORMAT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_ahead_of_its_leader_adopts_the_leaders_state() {
    check_recovery_from_two_restored_disks(0, 0, FORMAT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_ahead_of_its_leader_adopts_its_state_without_log_hashes() {
    check_recovery_from_two_restored_disks(1, 1, OLDEST).await;
}

/// The number of entries between snapshots, and the number that the log retains after a snapshot.
const ENTRIES_PER_SNAPSHOT: usize = 20;

async fn start_with_short_logs(started: &[NodeFixture], fixtures: &[NodeFixture]) -> Vec<Cluster> {
    let started = futures_util::future::join_all(started.iter().map(|fixture| {
        let mut config = fixture.config(fixtures);
        config.timers.snapshot_entries = Some(ENTRIES_PER_SNAPSHOT as u64);
        Cluster::start(config)
    }));
    started.await.into_iter().map(|started| started.unwrap()).collect()
}

/// Registers `count` instances, and waits until every node would still have them after a restart.
async fn write_and_persist(nodes: &[Cluster], name: &str, count: usize) {
    register_numbered_instances(&nodes[0], name, count).await;
    for node in nodes {
        node.linearizable(TIMEOUT).await.unwrap();
        node.keep_applied().await;
    }
}

/// Prepares three stopped nodes, two of them with restored disks. The third is ahead by `terms` terms with
/// `writes` writes each.
async fn prepare_third_node_ahead(terms: usize, writes: usize) -> Vec<NodeFixture> {
    let fixtures = node_fixtures(3);
    let nodes = start_with_short_logs(&fixtures, &fixtures).await;
    eventually("the format supports log hashes", || (nodes[0].read(State::format) >= 6).then_some(())).await;
    write_and_persist(&nodes, "always", 1).await;
    shutdown_all(nodes).await;
    let copies = [DiskCopy::from_fixture(&fixtures[0]), DiskCopy::from_fixture(&fixtures[1])];
    for _ in 0..terms {
        let nodes = start_with_short_logs(&fixtures, &fixtures).await;
        write_and_persist(&nodes, "old", writes).await;
        shutdown_all(nodes).await;
    }
    copies.iter().zip(&fixtures).for_each(|(copy, fixture)| copy.restore(fixture));
    fixtures
}

async fn assert_third_adopts_majority_state(nodes: &[Cluster], fixtures: &[NodeFixture]) {
    wait_for_convergence(nodes).await;
    assert!(nodes.iter().all(|node| has_instance(node, "new-0")), "an acknowledged write is lost");
    assert_eq!([0, 1, 2].map(|node: usize| nodes[node].metrics().differences), [0, 0, 1]);
    assert!(saved_diverged_states(&fixtures[2])[0].instances.iter().any(|instance| &*instance.id == "old-0"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_ahead_by_more_than_its_retained_log_does_not_overwrite_the_majority() {
    let fixtures = prepare_third_node_ahead(3, 2 * ENTRIES_PER_SNAPSHOT).await;
    let mut nodes = start_with_short_logs(&fixtures[..2], &fixtures).await;
    write_and_persist(&nodes, "new", 1).await;
    // Delay the other nodes' campaigns, so that the third node is elected.
    nodes.iter().for_each(Cluster::hold_back);
    nodes.extend(start_with_short_logs(&fixtures[2..], &fixtures).await);
    assert_third_adopts_majority_state(&nodes, &fixtures).await;

    // The third node votes again long before the majority's log is as long as its old log, even after a
    // restart.
    eventually("the third node may vote again", || {
        let votes_from = Identity::load(&fixtures[2].data_dir()).ok()??.votes_from;
        (votes_from <= nodes[2].status().applied).then_some(())
    })
    .await;
    shutdown_all(nodes).await;
    let nodes = start_with_short_logs(&fixtures[1..], &fixtures).await;
    register(&nodes[0], "last").await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_node_that_needs_a_snapshot_saves_its_state_first() {
    let fixtures = prepare_third_node_ahead(1, 1).await;
    let mut nodes = start_with_short_logs(&fixtures[..2], &fixtures).await;
    write_and_persist(&nodes, "new", 4 * ENTRIES_PER_SNAPSHOT).await;
    nodes.extend(start_with_short_logs(&fixtures[2..], &fixtures).await);
    assert_third_adopts_majority_state(&nodes, &fixtures).await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_do_not_adopt_the_state_of_a_diverged_leader() {
    let fixtures = prepare_third_node_ahead(4, 1).await;
    let nodes = start_with_short_logs(&fixtures[..2], &fixtures).await;
    write_and_persist(&nodes, "new", 2 * ENTRIES_PER_SNAPSHOT).await;
    shutdown_all(nodes).await;

    // Start only the second and the diverged third node. The third wins the election with its higher term,
    // and neither node's state has a majority.
    let mut nodes = start_with_short_logs(&fixtures[1..], &fixtures).await;
    eventually("the divergence is detected", || {
        nodes.iter().any(|node| node.metrics().differences > 0).then_some(())
    })
    .await;
    nodes.extend(start_with_short_logs(&fixtures[..1], &fixtures).await);
    wait_for_convergence(&nodes).await;
    let reports = nodes[0].member_reports(TIMEOUT).await.into_iter();
    let reported: Vec<_> =
        reports.map(|(member, report)| (member.name, report.map(|report| report.difference))).collect();
    assert_eq!(
        fixtures.iter().map(|fixture| saved_diverged_states(fixture).len()).collect::<Vec<_>>(),
        [0, 0, 1],
        "{reported:?}"
    );
    assert!(nodes.iter().all(|node| has_instance(node, "new-0")), "an acknowledged write is lost");
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_restored_nodes_without_new_writes_install_the_third_nodes_snapshot() {
    let fixtures = prepare_third_node_ahead(1, 4 * ENTRIES_PER_SNAPSHOT).await;
    let mut nodes = start_with_short_logs(&fixtures[1..], &fixtures).await;
    write_and_persist(&nodes, "new", 1).await;
    nodes.extend(start_with_short_logs(&fixtures[..1], &fixtures).await);
    wait_for_convergence(&nodes).await;
    assert!(nodes.iter().all(|node| has_instance(node, "old-0") && node.metrics().differences == 0));
    shutdown_all(nodes).await;
}

/// Changes the id of the last registration in a node's log, without changing the entry's position.
fn tamper_with_log(fixture: &NodeFixture) {
    let dir = DataDir::open_existing(&fixture.data_dir()).unwrap();
    let indexes = dir.log.indexes();
    let mut records = dir.log.read(indexes.clone()).unwrap();
    let changed = records.iter().rposition(|bytes| {
        let entry: EntryRecord = codec::decode("an entry", bytes).unwrap();
        let PayloadRecord::Batch(batch) = entry.payload else { return false };
        let batch: Batch = codec::decode("a batch", &batch).unwrap();
        batch.commands.iter().any(|command| matches!(command, Command::Register(_)))
    });
    let changed = changed.unwrap();
    let mut entry: EntryRecord = codec::decode("an entry", &records[changed]).unwrap();
    let PayloadRecord::Batch(bytes) = &entry.payload else { unreachable!() };
    let mut batch: Batch = codec::decode("a batch", bytes).unwrap();
    for command in &mut batch.commands {
        if let Command::Register(registration) = command {
            registration.id = "false".into();
        }
    }
    entry.payload = PayloadRecord::Batch(codec::encode_in(codec::format_of(bytes), &batch));
    records[changed] = codec::encode(&entry);
    let from = indexes.start + changed as u64;
    dir.log.truncate(from).unwrap();
    dir.log.append(from, &records[changed..]).unwrap();
    dir.log.barrier().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_modified_log_entry_is_detected_on_any_node() {
    let fixtures = node_fixtures(3);
    for falsified in 0..3 {
        let nodes = start_all(&fixtures).await;
        eventually("the format supports log hashes", || (nodes[0].read(State::format) >= 6).then_some(()))
            .await;
        let right = format!("right-{falsified}");
        register(&nodes[0], &right).await;
        for node in &nodes {
            node.linearizable(TIMEOUT).await.unwrap();
            node.keep_applied().await;
        }
        shutdown_all(nodes).await;
        tamper_with_log(&fixtures[falsified]);
        let nodes = start_all(&fixtures).await;
        eventually("the divergence is detected", || {
            (nodes[falsified].metrics().differences == 1).then_some(())
        })
        .await;
        wait_for_convergence(&nodes).await;
        // Wait for an election, because the diverged node may have been the leader.
        wait_for_leader(&nodes).await;
        register(&nodes[(falsified + 1) % 3], "after").await;
        wait_for_convergence(&nodes).await;
        assert!(nodes.iter().all(|node| has_instance(node, &right) && !has_instance(node, "false")));
        let differences: u64 = nodes.iter().map(|node| node.metrics().differences).sum();
        assert_eq!(differences, 1);
        shutdown_all(nodes).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_with_a_restored_disk_catches_up_with_the_running_leader() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures).await;
    register(&nodes[0], "first").await;
    let follower = (wait_for_leader(&nodes).await + 1) % 3;
    nodes.remove(follower).shutdown().await;
    let copy = DiskCopy::from_fixture(&fixtures[follower]);
    let back = fixtures[follower].start(&fixtures).await.unwrap();
    register_numbered_instances(&nodes[0], "later", 40).await;
    eventually("the follower catches up", || has_instance(&back, "later-39").then_some(())).await;
    back.shutdown().await;
    copy.restore(&fixtures[follower]);
    nodes.insert(follower, fixtures[follower].start(&fixtures).await.unwrap());
    register(&nodes[0], "last").await;
    wait_for_convergence(&nodes).await;
    assert!(nodes.iter().all(|node| has_instance(node, "later-39") && node.metrics().differences == 0));
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_restored_to_before_their_first_vote_do_not_form_a_new_cluster() {
    let fixtures = node_fixtures(3);
    let nodes = start_all(&fixtures).await;
    wait_for_leader(&nodes).await;
    register(&nodes[0], "first").await;
    nodes[2].linearizable(TIMEOUT).await.unwrap();
    shutdown_all(nodes).await;
    for fixture in &fixtures[..2] {
        let identity = fs::read(fixture.data_dir().join("identity")).unwrap();
        fixture.wipe_data_dir();
        // Recreate the directory as it was before the first vote, with the identity and an empty log.
        let owner = Owner {
            cluster_name: "demo",
            name: &fixture.name,
            learner: false,
            temporary: false,
            format: FORMAT,
        };
        drop(DataDir::open(&fixture.data_dir(), owner).unwrap());
        fs::write(fixture.data_dir().join("identity"), identity).unwrap();
    }
    let nodes = start_all(&fixtures).await;
    eventually("all nodes have the surviving write", || {
        nodes.iter().all(|node| has_instance(node, "first")).then_some(())
    })
    .await;
    wait_for_convergence(&nodes).await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restoring_a_disk_from_the_single_node_phase_does_not_overwrite_the_majority() {
    let fixtures = node_fixtures(3);
    let first = fixtures[0].start(&fixtures[..1]).await.unwrap();
    register(&first, "always").await;
    first.shutdown().await;
    let copy = DiskCopy::from_fixture(&fixtures[0]);
    let mut nodes = vec![fixtures[0].start(&fixtures[..1]).await.unwrap()];
    for fixture in &fixtures[1..] {
        nodes.push(fixture.start(&fixtures[..1]).await.unwrap());
    }
    eventually("three nodes vote", || {
        (nodes[0].status().members.iter().filter(|member| member.voter).count() == 3).then_some(())
    })
    .await;
    write_and_persist(&nodes, "acknowledged", 20).await;

    // The restored node believes that it is the only voter, and elects itself.
    nodes.remove(0).shutdown().await;
    copy.restore(&fixtures[0]);
    nodes.push(fixtures[0].start(&fixtures[..1]).await.unwrap());
    eventually("the restored node takes the majority's state", || {
        has_instance(&nodes[2], "acknowledged-19").then_some(())
    })
    .await;
    wait_for_convergence(&nodes).await;
    assert!(saved_diverged_states(&fixtures[1]).is_empty() && saved_diverged_states(&fixtures[2]).is_empty());
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_longer_diverged_log_serves_no_stale_linearizable_read() {
    let fixtures = prepare_third_node_ahead(1, DIVERGED_LOG_EXTRA_ENTRIES).await;
    let mut nodes = start_with_short_logs(&fixtures[..2], &fixtures).await;
    write_and_persist(&nodes, "new", 1).await;
    nodes.extend(start_with_short_logs(&fixtures[2..], &fixtures).await);
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = nodes[2].linearizable(TIMEOUT).await {
        assert!(Instant::now() < deadline, "no read succeeds: {error}");
        tokio::task::yield_now().await;
    }
    assert!(has_instance(&nodes[2], "new-0"), "the read misses an acknowledged write");
    shutdown_all(nodes).await;
}

/// When the nodes stop, the third node has the last write in its log but may not have stored that it is
/// committed. It must still save that write to a backup file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_log_entry_is_backed_up_before_nodes_with_restored_disks_overwrite_it() {
    let fixtures = node_fixtures(3);
    let nodes = start_all(&fixtures).await;
    eventually("the format supports log hashes", || (nodes[0].read(State::format) >= 6).then_some(())).await;
    write_and_persist(&nodes, "always", 1).await;
    shutdown_all(nodes).await;
    let copies = [DiskCopy::from_fixture(&fixtures[0]), DiskCopy::from_fixture(&fixtures[1])];
    let nodes = start_all(&fixtures).await;
    register(&nodes[2], "last").await;
    // The other two nodes form a majority, so the acknowledgement does not imply that the third has the write.
    eventually("the third node has the write", || has_instance(&nodes[2], "last").then_some(())).await;
    shutdown_all(nodes).await;

    copies.iter().zip(&fixtures).for_each(|(copy, fixture)| copy.restore(fixture));
    let mut nodes = start_with_short_logs(&fixtures[..2], &fixtures).await;
    write_and_persist(&nodes, "new", 5).await;
    nodes.extend(start_with_short_logs(&fixtures[2..], &fixtures).await);
    // If the same node leads the same term again, `last` and `new-0` can have the same log id. The third node then
    // appends the later entries, and discards `last` only after the next comparison of hashes.
    eventually("the third node adopts the majority's state", || {
        (has_instance(&nodes[2], "new-4") && !has_instance(&nodes[2], "last")).then_some(())
    })
    .await;
    let saved = saved_diverged_states(&fixtures[2]);
    assert!(saved.iter().flat_map(|backup| &backup.instances).any(|instance| &*instance.id == "last"));
    shutdown_all(nodes).await;
}
