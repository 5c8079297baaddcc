//! Runs openraft's storage test suite against the in-memory log and the sled log.

use std::{error::Error, sync::Arc};

use openraft::{
    StorageError,
    testing::log::{StoreBuilder, Suite},
};
use tokio::sync::watch;

use super::{RaftLog, Replica, StateMachineAdapter, TypeConfig};
use crate::{
    replicated_state::Subscriptions,
    state::State,
    storage::{Formats, LogStore, MemoryLog, SledLog, Snapshots, codec},
};

/// Builds a new store for each test, in a temporary directory that lives as long as the returned guard.
struct TestStoreBuilder {
    sled: bool,
}

type Stores = (tempfile::TempDir, RaftLog, StateMachineAdapter<State>);

impl StoreBuilder<TypeConfig, RaftLog, StateMachineAdapter<State>, tempfile::TempDir> for TestStoreBuilder {
    async fn build(&self) -> Result<Stores, StorageError<TypeConfig>> {
        Ok(self.open_stores().unwrap())
    }
}

impl TestStoreBuilder {
    fn open_stores(&self) -> Result<Stores, Box<dyn Error>> {
        let folder = tempfile::tempdir()?;
        let log: Arc<dyn LogStore> = match self.sled {
            true => {
                let log = SledLog::open(&folder.path().join("log"));
                Arc::new(log?)
            }
            false => Arc::new(MemoryLog::default()),
        };
        let snapshots = Snapshots::open(&folder.path().join("snapshots"));
        let snapshots = Arc::new(snapshots?);
        // Pretend that a snapshot covers every index, because the suite purges entries without taking a
        // snapshot.
        let (_, covered) = watch::channel(Some(u64::MAX));
        let formats = Formats::open(folder.path(), codec::FORMAT);
        let formats = Arc::new(formats?);
        let (log, _writer) = RaftLog::open(
            log,
            formats.clone(),
            Arc::default(),
            Arc::default(),
            covered,
            super::LogSpace::default(),
            watch::channel(false).1,
        )?;
        let machine = StateMachineAdapter::open(
            Arc::new(Replica::new(Subscriptions::new(Default::default()))),
            snapshots,
            formats,
            Box::new(|| Ok(())),
        )?;
        Ok((folder, log, machine))
    }
}

#[tokio::test]
async fn the_memory_log_passes_the_openraft_storage_suite() {
    Suite::test_all(TestStoreBuilder { sled: false }).await.unwrap();
}

#[tokio::test]
async fn the_sled_log_passes_the_openraft_storage_suite() {
    Suite::test_all(TestStoreBuilder { sled: true }).await.unwrap();
}

#[test]
fn a_watcher_can_read_the_state_while_it_borrows_the_served_index() {
    let replica = Arc::new(Replica::<State>::new(Subscriptions::new(Default::default())));
    let (served, applied, (sender, result)) =
        (replica.served(), replica.applied(), std::sync::mpsc::channel());
    let _borrowed = served.borrow();
    let writer = Arc::clone(&replica);
    std::thread::spawn(move || writer.replace_state(State::default(), None));
    std::thread::spawn(move || {
        while !applied.has_changed().unwrap() {
            std::thread::yield_now();
        }
        sender.send(replica.read_served(State::index))
    });
    assert_eq!(result.recv_timeout(std::time::Duration::from_secs(60)), Ok(0));
}
