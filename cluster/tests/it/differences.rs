//! Replicas that do not hold the same, as disks leave them that were put back or that lie: whoever differs from the
//! majority takes its state, and keeps its own in a file.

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

use crate::harness::{Place, TIMEOUT, eventually, has, leader, places, register, shutdown_all, start_all};

/// Twice as many as the ticks of the clock add to a log while a test waits.
const ENTRIES_AHEAD: usize = 2 * TIMEOUT.as_secs() as usize;

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// What its disk holds while its node is stopped.
pub struct Copy(tempfile::TempDir);

impl Copy {
    pub fn of(place: &Place) -> Self {
        let folder = tempfile::tempdir().unwrap();
        copy(&place.data_dir(), folder.path());
        Self(folder)
    }

    pub fn path(&self) -> PathBuf {
        self.0.path().to_owned()
    }

    fn put_back(&self, place: &Place) {
        place.wipe();
        copy(self.0.path(), &place.data_dir());
    }
}

async fn register_all(node: &Cluster, name: &str, count: usize) {
    for number in 0..count {
        register(node, &format!("{name}-{number}")).await;
    }
}

/// The states that a node set aside.
fn set_aside(place: &Place) -> Vec<Backup> {
    let files = fs::read_dir(place.data_dir()).unwrap().map(|entry| entry.unwrap().path());
    let files = files.filter(|path: &PathBuf| path.extension().is_some_and(|suffix| suffix == "backup"));
    files.map(|path| Backup::decode(&fs::read(path).unwrap()).unwrap()).collect()
}

async fn all_hold_the_same(nodes: &[Cluster]) {
    eventually("all hold the same and take part", || {
        let ids = |node: &Cluster| {
            node.read(|state| state.registry().iter().map(|instance| instance.id.clone()).collect::<Vec<_>>())
        };
        let same = nodes.iter().all(|node| node.absence().is_none() && ids(node) == ids(&nodes[0]));
        same.then_some(())
    })
    .await;
}

/// Starts these nodes; the one at `first` leads unless it is slow.
async fn start_led_by(places: &[Place], count: usize, first: usize, format: u8) -> Vec<Cluster> {
    let started = futures_util::future::join_all(places[..count].iter().map(|place| {
        let mut config = place.config(places);
        config.format = format;
        Cluster::start(config)
    }));
    let nodes: Vec<_> = started.await.into_iter().map(|started| started.unwrap()).collect();
    nodes.iter().enumerate().filter(|(place, _)| *place != first).for_each(|(_, node)| node.hold_back());
    leader(&nodes).await;
    nodes
}

/// Two of three disks are put back to an older moment, and their nodes write on before the third one comes. Until then `led`
/// led, and `leads` does after it, in the same term: by the positions of its entries the third log is longer, or even the
/// same and longer. Nobody writes until it has taken over.
async fn two_disks_are_put_back(led: usize, leads: usize, format: u8) {
    let places = places(3);
    let nodes = start_led_by(&places, 3, 0, format).await;
    register(&nodes[0], "always").await;
    shutdown_all(nodes).await;
    let copies = [Copy::of(&places[0]), Copy::of(&places[1])];
    let nodes = start_led_by(&places, 3, led, format).await;
    register_all(&nodes[0], "old", ENTRIES_AHEAD).await;
    nodes[2].linearizable(TIMEOUT).await.unwrap();
    // It sets aside the state that it starts with.
    nodes[2].keep_applied().await;
    shutdown_all(nodes).await;

    copies.iter().zip(&places).for_each(|(copy, place)| copy.put_back(place));
    let mut nodes = start_led_by(&places, 2, leads, format).await;
    register(&nodes[0], "new").await;
    // It is never elected, as it could be on a busy machine: without hashes nothing would tell its entries from theirs.
    let mut config = places[2].config(&places);
    (config.timers.campaign_min, config.timers.campaign_max) = (10 * TIMEOUT, 10 * TIMEOUT);
    nodes.push(Cluster::start(config).await.unwrap());
    eventually("the third one takes over", || {
        (has(&nodes[2], "new") && !has(&nodes[2], "old-0")).then_some(())
    })
    .await;
    assert_eq!([0, 1, 2].map(|node: usize| nodes[node].metrics().differences), [0, 0, 1]);
    let kept = set_aside(&places[2]);
    assert_eq!(kept.len(), 1);
    let old = kept[0].instances.iter().filter(|instance| instance.id.starts_with("old-"));
    assert_eq!(old.count(), ENTRIES_AHEAD, "all that it held is kept");
    let reports = nodes[0].member_reports(TIMEOUT).await;
    for (member, report) in reports {
        let told = report.unwrap().difference;
        assert_eq!(told.contains("set-aside-1.backup"), member.name == "n3", "{}: {told}", member.name);
    }

    // It is as good as any once it has what it may have acknowledged.
    register_all(&nodes[0], "later", ENTRIES_AHEAD + 10).await;
    all_hold_the_same(&nodes).await;
    shutdown_all(nodes).await;
    let nodes = start_with_short_logs(&places[1..], &places).await;
    register(&nodes[1], "last").await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disks_of_different_moments_come_to_hold_what_the_majority_holds() {
    two_disks_are_put_back(2, 0, FORMAT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_ahead_of_its_leader_takes_over_what_that_one_has() {
    two_disks_are_put_back(0, 0, FORMAT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_ahead_takes_over_also_where_no_hashes_tell() {
    two_disks_are_put_back(1, 1, OLDEST).await;
}

/// Entries between two snapshots, and as many are kept behind one.
const SNAPSHOT_ENTRIES: usize = 20;

async fn start_with_short_logs(started: &[Place], places: &[Place]) -> Vec<Cluster> {
    let started = futures_util::future::join_all(started.iter().map(|place| {
        let mut config = place.config(places);
        config.timers.snapshot_entries = Some(SNAPSHOT_ENTRIES as u64);
        Cluster::start(config)
    }));
    started.await.into_iter().map(|started| started.unwrap()).collect()
}

/// Writes, and returns when each of `nodes` would start with that.
async fn write_and_keep(nodes: &[Cluster], name: &str, count: usize) {
    register_all(&nodes[0], name, count).await;
    for node in nodes {
        node.linearizable(TIMEOUT).await.unwrap();
        node.keep_applied().await;
    }
}

/// Three stopped nodes, of which two have their disks put back. The third is ahead by so many terms, each with so many writes.
async fn third_is_ahead_by(terms: usize, writes: usize) -> Vec<Place> {
    let places = places(3);
    let nodes = start_with_short_logs(&places, &places).await;
    eventually("the format has the chain", || (nodes[0].read(State::format) >= 6).then_some(())).await;
    write_and_keep(&nodes, "always", 1).await;
    shutdown_all(nodes).await;
    let copies = [Copy::of(&places[0]), Copy::of(&places[1])];
    for _ in 0..terms {
        let nodes = start_with_short_logs(&places, &places).await;
        write_and_keep(&nodes, "old", writes).await;
        shutdown_all(nodes).await;
    }
    copies.iter().zip(&places).for_each(|(copy, place)| copy.put_back(place));
    places
}

async fn third_takes_over(nodes: &[Cluster], places: &[Place]) {
    all_hold_the_same(nodes).await;
    assert!(nodes.iter().all(|node| has(node, "new-0")), "an acknowledged write is lost");
    assert_eq!([0, 1, 2].map(|node: usize| nodes[node].metrics().differences), [0, 0, 1]);
    assert!(set_aside(&places[2])[0].instances.iter().any(|instance| &*instance.id == "old-0"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_ahead_by_more_than_its_log_keeps_takes_nothing_from_the_majority() {
    let places = third_is_ahead_by(3, 2 * SNAPSHOT_ENTRIES).await;
    let mut nodes = start_with_short_logs(&places[..2], &places).await;
    write_and_keep(&nodes, "new", 1).await;
    // So the third one is elected.
    nodes.iter().for_each(Cluster::hold_back);
    nodes.extend(start_with_short_logs(&places[2..], &places).await);
    third_takes_over(&nodes, &places).await;

    // It votes long before the majority's log is as long as its own was, also after a restart.
    eventually("it knows how far it has to catch up", || {
        let votes_from = Identity::load(&places[2].data_dir()).ok()??.votes_from;
        (votes_from <= nodes[2].status().applied).then_some(())
    })
    .await;
    shutdown_all(nodes).await;
    let nodes = start_with_short_logs(&places[1..], &places).await;
    register(&nodes[0], "last").await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_differs_and_is_behind_by_more_than_the_logs_keep_sets_its_state_aside() {
    let places = third_is_ahead_by(1, 1).await;
    let mut nodes = start_with_short_logs(&places[..2], &places).await;
    write_and_keep(&nodes, "new", 4 * SNAPSHOT_ENTRIES).await;
    nodes.extend(start_with_short_logs(&places[2..], &places).await);
    third_takes_over(&nodes, &places).await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_gives_way_to_a_leader_that_was_elected_for_a_log_that_only_it_has() {
    let places = third_is_ahead_by(4, 1).await;
    let nodes = start_with_short_logs(&places[..2], &places).await;
    write_and_keep(&nodes, "new", 2 * SNAPSHOT_ENTRIES).await;
    shutdown_all(nodes).await;

    // The third one wins by its term, with the shorter log; without the first one no majority tells who is right.
    let mut nodes = start_with_short_logs(&places[1..], &places).await;
    eventually("they are found to differ", || {
        nodes.iter().any(|node| node.metrics().differences > 0).then_some(())
    })
    .await;
    nodes.extend(start_with_short_logs(&places[..1], &places).await);
    all_hold_the_same(&nodes).await;
    let reports = nodes[0].member_reports(TIMEOUT).await.into_iter();
    let told: Vec<_> =
        reports.map(|(member, report)| (member.name, report.map(|report| report.difference))).collect();
    assert_eq!(places.iter().map(|place| set_aside(place).len()).collect::<Vec<_>>(), [0, 0, 1], "{told:?}");
    assert!(nodes.iter().all(|node| has(node, "new-0")), "an acknowledged write is lost");
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_old_disks_that_wrote_nothing_since_take_the_snapshot_of_the_third() {
    let places = third_is_ahead_by(1, 4 * SNAPSHOT_ENTRIES).await;
    let mut nodes = start_with_short_logs(&places[1..], &places).await;
    write_and_keep(&nodes, "new", 1).await;
    nodes.extend(start_with_short_logs(&places[..1], &places).await);
    all_hold_the_same(&nodes).await;
    assert!(nodes.iter().all(|node| has(node, "old-0") && node.metrics().differences == 0));
    shutdown_all(nodes).await;
}

/// Changes what the last registration on a disk says, and nothing of where it stands in the log.
fn falsify(place: &Place) {
    let dir = DataDir::open_existing(&place.data_dir()).unwrap();
    let indexes = dir.log.indexes();
    let mut records = dir.log.read(indexes.clone()).unwrap();
    let changed = records.iter().rposition(|bytes| {
        let entry: EntryRecord = codec::decode("an entry", bytes).unwrap();
        let PayloadRecord::Batch(batch) = entry.payload else { return false };
        let batch: Batch = codec::decode("a batch", &batch).unwrap();
        matches!(batch.commands[..], [Command::Register(_)])
    });
    let changed = changed.unwrap();
    let mut entry: EntryRecord = codec::decode("an entry", &records[changed]).unwrap();
    let PayloadRecord::Batch(bytes) = &entry.payload else { unreachable!() };
    let mut batch: Batch = codec::decode("a batch", bytes).unwrap();
    let Command::Register(registration) = &mut batch.commands[0] else { unreachable!() };
    registration.id = "false".into();
    entry.payload = PayloadRecord::Batch(codec::encode_in(codec::format_of(bytes), &batch));
    records[changed] = codec::encode(&entry);
    let from = indexes.start + changed as u64;
    dir.log.truncate(from).unwrap();
    dir.log.append(from, &records[changed..]).unwrap();
    dir.log.barrier().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_with_the_same_positions_and_another_content_is_found_wherever_it_is() {
    let places = places(3);
    for falsified in 0..3 {
        let nodes = start_all(&places).await;
        eventually("the format has the chain", || (nodes[0].read(State::format) >= 6).then_some(())).await;
        let right = format!("right-{falsified}");
        register(&nodes[0], &right).await;
        for node in &nodes {
            node.linearizable(TIMEOUT).await.unwrap();
            node.keep_applied().await;
        }
        shutdown_all(nodes).await;
        falsify(&places[falsified]);
        let nodes = start_all(&places).await;
        eventually("it is found", || (nodes[falsified].metrics().differences == 1).then_some(())).await;
        all_hold_the_same(&nodes).await;
        // It may have led.
        leader(&nodes).await;
        register(&nodes[(falsified + 1) % 3], "after").await;
        all_hold_the_same(&nodes).await;
        assert!(nodes.iter().all(|node| has(node, &right) && !has(node, "false")));
        let differences: u64 = nodes.iter().map(|node| node.metrics().differences).sum();
        assert_eq!(differences, 1);
        shutdown_all(nodes).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_disk_was_put_back_catches_up_with_a_leader_that_lives_on() {
    let places = places(3);
    let mut nodes = start_all(&places).await;
    register(&nodes[0], "first").await;
    let follower = (leader(&nodes).await + 1) % 3;
    nodes.remove(follower).shutdown().await;
    let copy = Copy::of(&places[follower]);
    let back = places[follower].start(&places).await.unwrap();
    register_all(&nodes[0], "later", 40).await;
    eventually("it has all", || has(&back, "later-39").then_some(())).await;
    back.shutdown().await;
    copy.put_back(&places[follower]);
    nodes.insert(follower, places[follower].start(&places).await.unwrap());
    register(&nodes[0], "last").await;
    all_hold_the_same(&nodes).await;
    assert!(nodes.iter().all(|node| has(node, "later-39") && node.metrics().differences == 0));
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn founders_whose_disks_are_from_before_the_first_vote_do_not_found_anew() {
    let places = places(3);
    // The identity alone, as it was kept before the first vote.
    let nodes = start_all(&places).await;
    leader(&nodes).await;
    register(&nodes[0], "first").await;
    nodes[2].linearizable(TIMEOUT).await.unwrap();
    shutdown_all(nodes).await;
    for place in &places[..2] {
        let identity = fs::read(place.data_dir().join("identity")).unwrap();
        place.wipe();
        // An empty log, with the identity of then.
        let owner = Owner {
            cluster_name: "demo",
            name: &place.name,
            learner: false,
            temporary: false,
            format: FORMAT,
        };
        drop(DataDir::open(&place.data_dir(), owner).unwrap());
        fs::write(place.data_dir().join("identity"), identity).unwrap();
    }
    let nodes = start_all(&places).await;
    eventually("all have what was left", || nodes.iter().all(|node| has(node, "first")).then_some(())).await;
    all_hold_the_same(&nodes).await;
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_majority_keeps_its_state_when_the_first_node_is_restored_to_when_it_was_alone() {
    let places = places(3);
    let first = places[0].start(&places[..1]).await.unwrap();
    register(&first, "always").await;
    first.shutdown().await;
    let copy = Copy::of(&places[0]);
    let mut nodes = vec![places[0].start(&places[..1]).await.unwrap()];
    for place in &places[1..] {
        nodes.push(place.start(&places[..1]).await.unwrap());
    }
    eventually("three nodes vote", || {
        (nodes[0].status().members.iter().filter(|member| member.voter).count() == 3).then_some(())
    })
    .await;
    write_and_keep(&nodes, "acknowledged", 20).await;

    // The restored node believes that it is the only voter, and elects itself.
    nodes.remove(0).shutdown().await;
    copy.put_back(&places[0]);
    nodes.push(places[0].start(&places[..1]).await.unwrap());
    eventually("the restored node takes the majority's state", || {
        has(&nodes[2], "acknowledged-19").then_some(())
    })
    .await;
    all_hold_the_same(&nodes).await;
    assert!(set_aside(&places[1]).is_empty() && set_aside(&places[2]).is_empty());
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_longer_diverged_log_serves_no_stale_linearizable_read() {
    let places = third_is_ahead_by(1, ENTRIES_AHEAD).await;
    let mut nodes = start_with_short_logs(&places[..2], &places).await;
    write_and_keep(&nodes, "new", 1).await;
    nodes.extend(start_with_short_logs(&places[2..], &places).await);
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = nodes[2].linearizable(TIMEOUT).await {
        assert!(Instant::now() < deadline, "no read succeeds: {error}");
        tokio::task::yield_now().await;
    }
    assert!(has(&nodes[2], "new-0"), "the read misses an acknowledged write");
    shutdown_all(nodes).await;
}

/// The third node has the write in its log, but may not have recorded that the write is committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_write_of_a_log_is_saved_before_restored_nodes_replace_it() {
    let places = places(3);
    let nodes = start_all(&places).await;
    eventually("the format has the chain", || (nodes[0].read(State::format) >= 6).then_some(())).await;
    write_and_keep(&nodes, "always", 1).await;
    shutdown_all(nodes).await;
    let copies = [Copy::of(&places[0]), Copy::of(&places[1])];
    let nodes = start_all(&places).await;
    register(&nodes[2], "last").await;
    shutdown_all(nodes).await;

    copies.iter().zip(&places).for_each(|(copy, place)| copy.put_back(place));
    let mut nodes = start_with_short_logs(&places[..2], &places).await;
    write_and_keep(&nodes, "new", 5).await;
    nodes.extend(start_with_short_logs(&places[2..], &places).await);
    eventually("the third node follows", || has(&nodes[2], "new-4").then_some(())).await;
    let saved = set_aside(&places[2]);
    assert!(saved.iter().flat_map(|backup| &backup.instances).any(|instance| &*instance.id == "last"));
    shutdown_all(nodes).await;
}
