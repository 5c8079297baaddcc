//! Tests of the format that a cluster writes during a rolling upgrade. A node that is limited to an older
//! format simulates an older build.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    time::{Duration, Instant},
};

use gogate_cluster::{
    Cluster, StartError,
    state::{FORMAT, OLDEST, State},
};

use crate::harness::{
    NodeFixture, TIMEOUT, eventually, has_instance, make_leader, node_fixtures, register, shutdown_all,
    start_all, wait_for_leader,
};

/// Long enough for the leader to poll the members' supported formats again.
const FORMAT_POLL_WAIT: Duration = Duration::from_millis(2500);

fn storage_format(node: &Cluster) -> u8 {
    node.read(State::format)
}

async fn wait_for_format(nodes: &[Cluster], format_wanted: u8) {
    eventually("all nodes have the format", || {
        nodes.iter().all(|node| storage_format(node) == format_wanted).then_some(())
    })
    .await;
}

async fn start_with_format(
    fixture: &NodeFixture,
    peers: &[NodeFixture],
    format: u8,
    learner: bool,
) -> Result<Cluster, StartError> {
    let mut config = fixture.config(peers);
    (config.format, config.learner) = (format, learner);
    Cluster::start(config).await
}

/// Reads every file under a directory.
fn read_all_files(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            match path.is_dir() {
                true => directories.push(path),
                false => {
                    files.insert(path.display().to_string(), fs::read(&path).unwrap());
                }
            }
        }
    }
    files
}

/// Starts three nodes, the last of which simulates an older build.
async fn start_with_one_old_build(fixtures: &[NodeFixture]) -> Vec<Cluster> {
    let [first, second, third] = fixtures else { panic!("expected three nodes") };
    let started = tokio::join!(
        first.start(fixtures),
        second.start(fixtures),
        start_with_format(third, fixtures, OLDEST, false)
    );
    let nodes = vec![started.0.unwrap(), started.1.unwrap(), started.2.unwrap()];
    wait_for_leader(&nodes).await;
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_upgrades_to_the_newest_format_automatically() {
    let fixtures = node_fixtures(3);
    let nodes = start_all(&fixtures).await;
    wait_for_format(&nodes, FORMAT).await;
    assert_eq!(nodes[0].status().format, FORMAT);
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_format_rises_only_after_the_last_node_is_upgraded() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_with_one_old_build(&fixtures).await;
    register(&nodes[2], "before").await;
    // Under any leader, the cluster keeps the format that all nodes support.
    for to in [3, 1] {
        make_leader(&nodes[0], to).await;
        tokio::time::sleep(FORMAT_POLL_WAIT).await;
        assert!(nodes.iter().all(|node| storage_format(node) == OLDEST));
    }
    let reports = nodes[0].member_reports(TIMEOUT).await;
    let understood = reports.into_iter().map(|(member, report)| (member.name, report.unwrap().format));
    let expected =
        [("n1", FORMAT), ("n2", FORMAT), ("n3", OLDEST)].map(|(name, format)| (name.to_owned(), format));
    assert_eq!(understood.collect::<BTreeMap<_, _>>(), expected.into());
    // Roll an upgraded node back to the older build.
    nodes.remove(0).shutdown().await;
    nodes.insert(0, start_with_format(&fixtures[0], &fixtures, OLDEST, false).await.unwrap());
    register(&nodes[0], "back").await;
    // Upgrade the remaining nodes one at a time.
    for at in [0, 2] {
        assert_eq!(storage_format(&nodes[at]), OLDEST);
        nodes.remove(at).shutdown().await;
        nodes.insert(at, fixtures[at].start(&fixtures).await.unwrap());
    }
    wait_for_format(&nodes, FORMAT).await;
    register(&nodes[1], "after").await;
    for node in &nodes {
        node.linearizable(TIMEOUT).await.unwrap();
        assert!(["before", "back", "after"].iter().all(|id| has_instance(node, id)));
    }
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_format_hold_survives_restarts_and_allows_rollback_until_released() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_with_one_old_build(&fixtures).await;
    let held = nodes[0].hold_format(true, TIMEOUT).await;
    assert!(held.iter().all(|(_, held)| *held), "{held:?}");
    for at in [2, 0] {
        nodes.remove(at).shutdown().await;
        nodes.insert(at, fixtures[at].start(&fixtures).await.unwrap());
    }
    wait_for_leader(&nodes).await;
    tokio::time::sleep(FORMAT_POLL_WAIT).await;
    assert!(nodes.iter().all(|node| storage_format(node) == OLDEST));
    nodes.remove(1).shutdown().await;
    nodes.insert(1, start_with_format(&fixtures[1], &fixtures, OLDEST, false).await.unwrap());
    register(&nodes[1], "back").await;
    nodes.remove(1).shutdown().await;
    nodes.insert(1, fixtures[1].start(&fixtures).await.unwrap());
    wait_for_leader(&nodes).await;
    nodes[2].hold_format(false, TIMEOUT).await;
    wait_for_format(&nodes, FORMAT).await;
    shutdown_all(nodes).await;
}

#[cfg(feature = "next-format")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_command_is_proposed_once_the_clusters_format_allows_it() {
    use gogate_cluster::{
        ProposeError,
        state::{Command, Outcome},
    };
    let fixtures = node_fixtures(3);
    let mut nodes = start_with_one_old_build(&fixtures).await;
    register(&nodes[0], "a").await;
    let new = Command::DeregisterCounted { id: "a".into() };
    let once = Command::Once { key: "k".into(), fingerprint: [0; 16], command: Box::new(new.clone()) };
    for command in [new.clone(), once] {
        let Err(ProposeError::NotDone { reason }) = nodes[0].propose(command, TIMEOUT).await else {
            panic!("the command was proposed in an older format")
        };
        let needed = format!("needs format {FORMAT}");
        assert!(reason.contains(&needed) && reason.contains("update all nodes"), "{reason}");
    }
    nodes[0].linearizable(TIMEOUT).await.unwrap();
    assert!(has_instance(&nodes[0], "a"));
    nodes.remove(2).shutdown().await;
    nodes.push(fixtures[2].start(&fixtures).await.unwrap());
    wait_for_format(&nodes, FORMAT).await;
    let outcome = nodes[0].propose(new, TIMEOUT).await.unwrap();
    assert!(matches!(outcome, Outcome::Deregistered { .. }), "{outcome:?}");
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_build_neither_starts_on_newer_data_nor_changes_it() {
    let fixtures = node_fixtures(3);
    let mut nodes = start_all(&fixtures).await;
    wait_for_format(&nodes, FORMAT).await;
    register(&nodes[0], "a").await;
    let snapshots = nodes[0].snapshot_all(TIMEOUT).await;
    assert!(snapshots.iter().all(|(_, index)| index.is_some()), "{snapshots:?}");
    nodes.remove(0).shutdown().await;
    let before = read_all_files(&fixtures[0].data_dir());
    let refused = start_with_format(&fixtures[0], &fixtures, OLDEST, false).await.err().unwrap();
    let message = refused.to_string();
    let directory = fixtures[0].data_dir().display().to_string();
    for part in [directory.as_str(), &format!("format {FORMAT}"), "install gogate", "nothing was changed"] {
        assert!(message.contains(part), "{message}");
    }
    assert!(read_all_files(&fixtures[0].data_dir()) == before, "the folder was changed");
    // The current build still starts normally on the same directory.
    let back = fixtures[0].start(&fixtures).await.unwrap();
    back.linearizable(TIMEOUT).await.unwrap();
    assert!(has_instance(&back, "a"));
    nodes.push(back);
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_does_not_support_the_clusters_format_cannot_join() {
    let all = node_fixtures(4);
    let (founders, other) = all.split_at(3);
    let nodes = start_all(founders).await;
    wait_for_format(&nodes, FORMAT).await;
    for learner in [false, true] {
        let refused =
            start_with_format(&other[0], founders, OLDEST, learner).await.err().unwrap().to_string();
        assert!(refused.contains(&format!("the cluster writes format {FORMAT}")), "{refused}");
        assert!(refused.contains("install the gogate that the other nodes run"), "{refused}");
        other[0].wipe_data_dir();
    }
    assert_eq!(nodes[0].status().members.len(), 3);
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_learner_blocks_the_format_upgrade_even_while_it_is_down() {
    let all = node_fixtures(4);
    let (founders, others) = all.split_at(3);
    // Include an older build from the start, so that the format stays low enough for the old learner to join.
    let mut nodes = start_with_one_old_build(founders).await;
    let learner = start_with_format(&others[0], founders, OLDEST, true).await.unwrap();
    nodes.remove(2).shutdown().await;
    nodes.push(founders[2].start(founders).await.unwrap());
    let stays = async |nodes: &[Cluster]| {
        let until = Instant::now() + FORMAT_POLL_WAIT;
        while Instant::now() < until {
            assert!(nodes.iter().all(|node| storage_format(node) == OLDEST));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    stays(&nodes).await;
    let id = learner.node_id();
    learner.shutdown().await;
    stays(&nodes).await;
    assert_eq!(nodes[0].remove_member(id, TIMEOUT).await, Ok(id));
    wait_for_format(&nodes, FORMAT).await;
    shutdown_all(nodes).await;
}
