//! Runs openraft's storage test suite against the in-memory log and the sled log.

use std::sync::Arc;

use openraft::{
    StorageError,
    testing::{StoreBuilder, Suite},
};
use tokio::sync::watch;

use super::{RaftLog, Replica, StateMachine, TypeConfig, convert};
use crate::{
    state::NodeId,
    storage::{Formats, LogStore, MemoryLog, SledLog, Snapshots, codec},
};

/// Builds a new store for each test, in a temporary directory that lives as long as the returned guard.
struct TestStoreBuilder {
    sled: bool,
}

impl StoreBuilder<TypeConfig, RaftLog, StateMachine, tempfile::TempDir> for TestStoreBuilder {
    async fn build(&self) -> Result<(tempfile::TempDir, RaftLog, StateMachine), StorageError<NodeId>> {
        let folder = tempfile::tempdir().map_err(|error| convert::storage_write_error(&error))?;
        let log: Arc<dyn LogStore> = match self.sled {
            true => {
                let log = SledLog::open(&folder.path().join("log"));
                Arc::new(log.map_err(|error| convert::storage_write_error(&error))?)
            }
            false => Arc::new(MemoryLog::default()),
        };
        let snapshots = Snapshots::open(&folder.path().join("snapshots"));
        let snapshots = Arc::new(snapshots.map_err(|error| convert::storage_write_error(&error))?);
        // Pretend that a snapshot covers every index, because the suite purges entries without taking a
        // snapshot.
        let (_, covered) = watch::channel(Some(u64::MAX));
        let formats = Formats::open(folder.path(), codec::FORMAT);
        let formats = Arc::new(formats.map_err(|error| convert::storage_read_error(&error))?);
        let (log, _writer) = RaftLog::open(log, formats.clone(), Arc::default(), Arc::default(), covered)
            .map_err(|error| convert::storage_write_error(&error))?;
        let machine = StateMachine::open(Arc::new(Replica::new(Default::default())), snapshots, formats)
            .map_err(|error| convert::storage_write_error(&error))?;
        Ok((folder, log, machine))
    }
}

#[test]
fn the_memory_log_passes_the_openraft_storage_suite() {
    Suite::test_all(TestStoreBuilder { sled: false }).unwrap();
}

#[test]
fn the_sled_log_passes_the_openraft_storage_suite() {
    Suite::test_all(TestStoreBuilder { sled: true }).unwrap();
}
