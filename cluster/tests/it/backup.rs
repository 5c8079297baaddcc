//! Tests of taking backups and restoring them.

mod portable;
mod withdrawals;

use std::collections::BTreeMap;

use gogate_cluster::{
    Backup, Cluster, ManageError,
    state::{ChangeKind, Command, FORMAT, Instance, NewDocument, Outcome, Refusal, RestoreStep},
};

use crate::harness::{
    TIMEOUT, eventually, has_instance, node_fixtures, register, registration, shutdown_all, start_all,
    start_with_stable_leader, wait_for_leader,
};

const INSTANCE_COUNT: usize = 40;

async fn put_document(node: &Cluster, content: &str) -> u64 {
    let document = NewDocument { expected: None, content: content.into(), by: "a test".to_owned(), at_ms: 7 };
    let staged = node.propose(Command::PutDocument(document), TIMEOUT).await;
    let Ok(Outcome::Staged { version }) = staged else { panic!("{staged:?}") };
    let activated = node.propose(Command::ActivateDocument { version }, TIMEOUT).await;
    assert!(matches!(activated, Ok(Outcome::Documented { .. })), "{activated:?}");
    version
}

/// Writes two document versions, and enough 60 KiB instances that a restore needs several steps.
async fn write_test_data(node: &Cluster) {
    for at in 0..INSTANCE_COUNT {
        let mut registration = registration(&format!("{at:03}"));
        registration.metadata = BTreeMap::from([("pad".to_owned(), format!("{at:03}").repeat(20 << 10))]);
        registration.ttl_ms = if at % 2 == 0 { 0 } else { 600_000 };
        node.propose(Command::Register(registration), TIMEOUT).await.unwrap();
    }
    put_document(node, "one").await;
    put_document(node, "two").await;
}

fn instances_and_documents(node: &Cluster) -> (Vec<Instance>, Vec<(u64, String)>) {
    node.read(|state| {
        let instances = state.registry().iter().map(|instance| Instance::clone(instance)).collect();
        let versions = state.documents().iter().map(|version| (version.version, version.content.to_string()));
        (instances, versions.collect())
    })
}

/// Waits until all nodes use the newest storage format, because older formats number configuration versions
/// differently after a restore.
async fn wait_for_newest_format(nodes: &[Cluster]) {
    let is_newest = |node: &Cluster| node.read(|state| state.format()) == FORMAT;
    eventually("the newest format is in use", || nodes.iter().all(is_newest).then_some(())).await;
}

async fn backup_of(node: &Cluster) -> Backup {
    node.linearizable(TIMEOUT).await.unwrap();
    let file = node.backup(1).encode();
    Backup::decode(&file).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_reproduces_the_old_cluster_in_one_change() {
    let old_fixtures = node_fixtures(1);
    let old = old_fixtures[0].start(&old_fixtures).await.unwrap();
    write_test_data(&old).await;
    let backup = backup_of(&old).await;
    let (instances, versions) = instances_and_documents(&old);
    assert_eq!((instances.len(), versions.len()), (INSTANCE_COUNT, 2));
    old.shutdown().await;

    let fixtures = node_fixtures(3);
    let nodes = start_with_stable_leader(&fixtures).await;
    let follower = &nodes[(wait_for_leader(&nodes).await + 1) % 3];
    let uuid = follower.status().cluster_uuid;
    wait_for_newest_format(&nodes).await;
    let mut changes = follower.changes();
    let index = follower.restore(backup.clone(), false, TIMEOUT).await.unwrap();
    assert!(instances_and_documents(follower) == (instances, versions));
    assert!(index > backup.index + 1_000_000_000, "the index exceeds any of the old cluster");
    let change = changes.next().await.unwrap();
    assert_eq!(
        (change[0].index, &change[0].kind),
        (index, &ChangeKind::Reset),
        "one change, and no other before"
    );
    assert_eq!(follower.status().cluster_uuid, uuid);
    assert_eq!(follower.status().members.len(), 3);
    let remaining_ms = follower.read(|state| state.expires_in_ms("001")).unwrap();
    assert!(remaining_ms > 590_000, "the TTL restarts: {remaining_ms}");
    // New configuration versions and registrations get higher numbers than any in the old cluster.
    assert_eq!(
        put_document(follower, "three").await,
        1_000_001,
        "no version of the old cluster has this number"
    );
    assert!(register(follower, "new").await.epoch > index);
    for node in &nodes {
        node.linearizable(TIMEOUT).await.unwrap();
    }
    assert!(nodes.iter().all(|node| instances_and_documents(node) == instances_and_documents(follower)));
    shutdown_all(nodes).await;
    // The restored data survives a restart.
    let nodes = start_all(&fixtures).await;
    assert!(has_instance(&nodes[0], "000"));
    shutdown_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_non_empty_cluster_is_overwritten_only_when_forced() {
    let fixtures = node_fixtures(1);
    let node = fixtures[0].start(&fixtures).await.unwrap();
    write_test_data(&node).await;
    wait_for_newest_format(std::slice::from_ref(&node)).await;
    let backup = backup_of(&node).await;
    put_document(&node, "three").await;
    node.propose(Command::Deregister { id: "000".into() }, TIMEOUT).await.unwrap();
    let refused = node.restore(backup.clone(), false, TIMEOUT).await;
    assert!(matches!(&refused, Err(ManageError::Refused(why)) if why.contains("version 3")), "{refused:?}");
    assert!(!has_instance(&node, "000"));
    node.restore(backup, true, TIMEOUT).await.unwrap();
    assert!(has_instance(&node, "000"));
    let (_, versions) = instances_and_documents(&node);
    let expected =
        [(1, "one"), (2, "two"), (1_000_001, "two")].map(|(number, text)| (number, text.to_owned()));
    assert_eq!(versions, expected, "the number never goes down");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unfinished_restore_is_invisible_and_aborted_by_the_next_restore() {
    let fixtures = node_fixtures(1);
    let node = fixtures[0].start(&fixtures).await.unwrap();
    let source = register(&node, "a").await;
    node.propose(Command::Deregister { id: "a".into() }, TIMEOUT).await.unwrap();
    let step = |restore, part, step| node.propose(Command::Restore { restore, part, step }, TIMEOUT);
    let instances = || RestoreStep::Instances(vec![Instance::clone(&source)]);
    let finish = RestoreStep::Finish { instances: 1, versions: 0, index: 1 };
    assert_eq!(step(7, 0, RestoreStep::Begin { force: false }).await, Ok(Outcome::Gathered));
    assert_eq!(step(7, 1, instances()).await, Ok(Outcome::Gathered));
    assert_eq!(step(7, 1, instances()).await, Ok(Outcome::Gathered), "a part that is repeated");
    assert!(!has_instance(&node, "a"));
    assert_eq!(step(8, 0, RestoreStep::Begin { force: false }).await, Ok(Outcome::Gathered));
    let lost = Ok(Outcome::Refused(Refusal::RestoreLost));
    assert_eq!(step(7, 2, finish.clone()).await, lost, "another restore began");
    assert_eq!(step(8, 2, instances()).await, lost, "a part is missing");
    assert_eq!(step(8, 1, instances()).await, Ok(Outcome::Gathered));
    // An instance that registers during the restore must not be overwritten without `force`.
    register(&node, "b").await;
    let refused = step(8, 2, finish.clone()).await;
    assert!(matches!(refused, Ok(Outcome::Refused(Refusal::NotEmpty { .. }))), "{refused:?}");
    assert!(has_instance(&node, "b") && !has_instance(&node, "a"));

    assert_eq!(step(9, 0, RestoreStep::Begin { force: true }).await, Ok(Outcome::Gathered));
    assert_eq!(step(9, 1, instances()).await, Ok(Outcome::Gathered));
    let done = step(9, 2, finish.clone()).await;
    assert!(matches!(done, Ok(Outcome::Restored { .. })), "{done:?}");
    assert_eq!(step(9, 2, finish).await, done, "the last part that is repeated");
    assert!(has_instance(&node, "a") && !has_instance(&node, "b"));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_survives_leadership_transfers() {
    let old_fixtures = node_fixtures(1);
    let old = old_fixtures[0].start(&old_fixtures).await.unwrap();
    write_test_data(&old).await;
    let backup = backup_of(&old).await;
    old.shutdown().await;
    let fixtures = node_fixtures(3);
    let nodes = start_all(&fixtures).await;
    wait_for_leader(&nodes).await;
    let moves = async {
        for _ in 0..4 {
            let _ = nodes[0].transfer_leader(None, TIMEOUT).await;
        }
    };
    let (restored, ()) = tokio::join!(nodes[1].restore(backup, false, TIMEOUT), moves);
    restored.unwrap();
    eventually("all nodes have the restored instances", || {
        nodes.iter().all(|node| has_instance(node, "039")).then_some(())
    })
    .await;
    shutdown_all(nodes).await;
}
