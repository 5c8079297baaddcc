//! Carries the usage that a stopping process could not report over to the node's next process.
//!
//! During a binary upgrade, the old process serves requests after it has left the cluster, and the last node of a cluster stops
//! without a majority. Both write their remaining reports to the data directory. A report keeps its sequence number, so
//! submitting a file again counts nothing twice. A process that is killed during a partition leaves a checkpoint instead.

mod checkpoint;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use gogate_cluster::{Metering, storage::codec};
use gogate_consumers::{UsageBatch, UsageReport, internal::BatchWithTargets};
use tracing::warn;

use self::checkpoint::Checkpoint;
use crate::atomic_file;

/// The extension of a file with [`UsageReport`]s, which release 0.4.0 can read too.
const REPORTS_EXTENSION: &str = "usage";

/// The extension of a file with [`UsageBatch`]es.
const BATCHES_EXTENSION: &str = "batches";

/// The extension of a file with [`BatchWithTargets`], which is written only since storage format 9.
const TARGETS_EXTENSION: &str = "targets";

/// How long a stopping node tries to report its usage before it writes the file instead.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval between checks for files. The previous process may write its file long after this process has started.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The files with unreported usage in a node's data directory.
#[derive(Clone)]
pub struct UsageSpool {
    metering: Arc<Metering>,
    directory: PathBuf,
    checkpoint: Arc<Checkpoint>,
}

impl UsageSpool {
    /// Creates the spool that saves the unconfirmed reports of `metering` in `directory`.
    #[must_use]
    pub fn new(metering: Arc<Metering>, directory: PathBuf) -> Self {
        let checkpoint = Arc::new(Checkpoint::new(Arc::clone(&metering), &directory));
        Self { metering, directory, checkpoint }
    }

    /// Reports the usage of this process and of earlier processes, until the future is dropped.
    pub async fn run(self) {
        tokio::join!(self.metering.run(), self.submit_files(), self.checkpoint.run());
    }

    /// Reports the latest counts, if the cluster responds promptly.
    pub async fn flush(self) {
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, self.metering.flush()).await;
    }

    /// Writes the unreported counts to a file. Call this after the last request.
    pub async fn save(self) {
        let batches = self.metering.unconfirmed_batches_with_targets();
        match write_batches(&self.directory, &batches) {
            Ok(()) => self.checkpoint.remove(),
            Err(error) => {
                warn!(%error, "cannot save the unreported usage of consumers; these requests are not counted");
            }
        }
    }

    async fn submit_files(&self) {
        loop {
            let spool = self.clone();
            let read = move || read_file(spool.next_file()?);
            if let Ok(Some((file, batches))) = tokio::task::spawn_blocking(read).await {
                for batch in batches {
                    while self.metering.submit_with_targets(batch.clone()).await.is_err() {
                        tokio::time::sleep(CHECK_INTERVAL).await;
                    }
                }
                // A file that cannot be removed is submitted again, which has no effect.
                let _ = tokio::fs::remove_file(file).await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns a file of an earlier process. Checkpoints come last, because a process's final file has more recent counts
    /// under the same sequence numbers.
    fn next_file(&self) -> Option<PathBuf> {
        let files: Vec<_> = fs::read_dir(&self.directory).ok()?.flatten().map(|entry| entry.path()).collect();
        let extensions = [REPORTS_EXTENSION, BATCHES_EXTENSION, TARGETS_EXTENSION];
        let final_file =
            files.iter().find(|file| extensions.iter().any(|extension| has_extension(file, extension)));
        let checkpoints = files.iter().filter(|file| has_extension(file, checkpoint::EXTENSION));
        final_file.or_else(|| self.checkpoint.find_abandoned(checkpoints)).cloned()
    }
}

fn has_extension(file: &Path, wanted: &str) -> bool {
    file.extension().is_some_and(|extension| extension == wanted)
}

fn write_batches(directory: &Path, usage: &[BatchWithTargets]) -> io::Result<()> {
    let batches: Vec<_> = usage.iter().map(|usage| &usage.batch).collect();
    let Some(first) = batches.first() else { return Ok(()) };
    let (extension, bytes) = if usage.iter().any(BatchWithTargets::has_targets) {
        (TARGETS_EXTENSION, codec::encode(&usage))
    } else if batches.iter().any(|batch| batch.details.is_some()) {
        (BATCHES_EXTENSION, codec::encode(&batches))
    } else {
        (REPORTS_EXTENSION, codec::encode(&batches.iter().map(|batch| &batch.report).collect::<Vec<_>>()))
    };
    let file = directory.join(format!("{:016x}.{extension}", first.report.reporter.process));
    atomic_file::replace(&file, &bytes)
}

fn read_file(file: PathBuf) -> Option<(PathBuf, Vec<BatchWithTargets>)> {
    let bytes = fs::read(&file).ok()?;
    let has_targets = has_extension(&file, TARGETS_EXTENSION) || has_extension(&file, checkpoint::EXTENSION);
    let decoded: Result<Vec<BatchWithTargets>, _> = if has_targets {
        codec::decode("unreported usage", &bytes)
    } else if has_extension(&file, BATCHES_EXTENSION) {
        codec::decode("unreported usage", &bytes)
            .map(|batches: Vec<UsageBatch>| batches.into_iter().map(BatchWithTargets::from).collect())
    } else {
        codec::decode("unreported usage", &bytes).map(|reports: Vec<UsageReport>| {
            reports
                .into_iter()
                .map(|report| BatchWithTargets::from(UsageBatch { report, details: None }))
                .collect()
        })
    };
    let batches = decoded.unwrap_or_else(|error| {
        warn!(file = %file.display(), %error, "discarding a damaged file with unreported usage of consumers");
        Vec::new()
    });
    Some((file, batches))
}
