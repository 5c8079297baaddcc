//! Takes and restores backups.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use futures_util::future::BoxFuture;

use super::Cluster;
use crate::{
    error::ManageError,
    node::{
        backup::Backup,
        restore::{self, RestoreOptions, RestoreProgress, RestoreTimeout, RestoredUsage, RunningRestore},
    },
};

impl Cluster {
    /// Returns a backup of the local state. `made_at_ms` is the caller's wall-clock time.
    pub fn backup(&self, made_at_ms: u64) -> Backup {
        self.backup_with_versions(made_at_ms, usize::MAX)
    }

    /// Like [`Self::backup`], with only the newest `versions_max` versions of the document.
    #[doc(hidden)]
    pub fn backup_with_versions(&self, made_at_ms: u64, versions_max: usize) -> Backup {
        let node = self.node();
        node.replica.read_served(|state| Backup::from_state(&node.profile, state, made_at_ms, versions_max))
    }

    /// Returns the size of the encoded state in the newest snapshot.
    #[doc(hidden)]
    pub fn snapshot_bytes(&self) -> u64 {
        self.node().replica.snapshot_bytes.load(Relaxed)
    }

    /// Atomically replaces the cluster's data with a backup. The cluster must be empty unless `force` is set.
    /// Returns the index of the change, after waiting for this node to apply it.
    ///
    /// Below storage format 8, this gives back the access that the cluster has withdrawn since the backup.
    /// [`Self::restore_with`] refuses such a restore.
    pub async fn restore(&self, backup: Backup, force: bool, timeout: Duration) -> Result<u64, ManageError> {
        self.commit_restore(
            backup,
            (RestoreOptions { force, revives_withdrawn: false }, RestoredUsage::OfBackup),
            RestoreTimeout::Total(timeout),
        )
        .await
    }

    /// Like [`Self::restore`], but withdrawn access returns only if `options` ask for it. The caller should first
    /// call [`Self::linearizable`], because the local state determines whether the restore is refused.
    pub async fn restore_with(
        &self,
        backup: Backup,
        options: RestoreOptions,
        timeout: RestoreTimeout,
    ) -> Result<u64, ManageError> {
        self.restore_with_usage(backup, options, RestoredUsage::OfBackup, timeout).await
    }

    /// Like [`Self::restore_with`], with a choice of the usage that consumers have afterwards.
    #[doc(hidden)]
    pub async fn restore_with_usage(
        &self,
        backup: Backup,
        options: RestoreOptions,
        usage: RestoredUsage,
        timeout: RestoreTimeout,
    ) -> Result<u64, ManageError> {
        if !options.revives_withdrawn {
            restore::check_withdrawals_can_be_kept(&self.node(), &backup)?;
        }
        self.commit_restore(backup, (options, usage), timeout).await
    }

    fn commit_restore(
        &self,
        backup: Backup,
        options: (RestoreOptions, RestoredUsage),
        timeout: RestoreTimeout,
    ) -> BoxFuture<'_, Result<u64, ManageError>> {
        Box::pin(async move {
            let running = self.begin_restore();
            let report = |progress| running.report(progress);
            let index = restore::restore(&self.node(), backup, options, timeout, report).await?;
            // Wait for the local replica too, so that the caller's next read on this node sees the restored data.
            let mut applied = self.node().replica.served();
            let seen = applied.wait_for(|_| self.read(|state| state.index() >= index));
            let _ = tokio::time::timeout(timeout.duration(), seen).await;
            Ok(index)
        })
    }

    /// Marks a restore as running, so that it is reported while the caller still receives or checks the backup.
    #[must_use]
    pub fn begin_restore(&self) -> RunningRestore {
        self.inner.restore.begin()
    }

    /// Returns the progress of the restore that runs through this node, if there is one.
    pub fn restore_progress(&self) -> Option<RestoreProgress> {
        self.inner.restore.progress()
    }
}
