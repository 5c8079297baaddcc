//! Carries the usage that a stopping process could not report over to the node's next process.
//!
//! During a binary upgrade, the old process serves requests after it has left the cluster, and the last node of a cluster stops
//! without a majority. Both write their remaining reports to the data directory. A report keeps its sequence number, so
//! submitting a file again counts nothing twice.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use gogate_cluster::{Metering, storage::codec};
use gogate_consumers::UsageReport;
use tracing::warn;

const EXTENSION: &str = "usage";

/// How long a stopping node tries to report its usage before it writes the file instead.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval between checks for files. The previous process may write its file long after this process has started.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The files with unreported usage in a node's data directory.
#[derive(Clone)]
pub struct UsageSpool {
    /// The source of the unconfirmed reports.
    pub metering: Arc<Metering>,
    /// The directory in which the reports are saved.
    pub directory: PathBuf,
}

impl UsageSpool {
    /// Reports the usage of this process and of earlier processes, until the future is dropped.
    pub async fn run(self) {
        tokio::join!(self.metering.run(), self.submit_files());
    }

    /// Reports the latest counts, if the cluster responds promptly.
    pub async fn flush(self) {
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, self.metering.flush()).await;
    }

    /// Writes the unreported counts to a file. Call this after the last request.
    pub async fn save(self) {
        let reports = self.metering.unconfirmed_reports();
        if let Err(error) = write_reports(&self.directory, &reports) {
            warn!(%error, "cannot save the unreported usage of consumers; these requests are not counted");
        }
    }

    async fn submit_files(&self) {
        loop {
            let directory = self.directory.clone();
            if let Ok(Some((file, reports))) =
                tokio::task::spawn_blocking(move || read_any_file(&directory)).await
            {
                for report in reports {
                    while self.metering.submit(report.clone()).await.is_err() {
                        tokio::time::sleep(CHECK_INTERVAL).await;
                    }
                }
                // A file that cannot be removed is submitted again, which has no effect.
                let _ = tokio::fs::remove_file(file).await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

fn write_reports(directory: &Path, reports: &[UsageReport]) -> io::Result<()> {
    let Some(first) = reports.first() else { return Ok(()) };
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(&codec::encode(&reports))?;
    file.as_file().sync_all()?;
    file.persist(directory.join(format!("{:016x}.{EXTENSION}", first.reporter.process)))?;
    Ok(())
}

fn read_any_file(directory: &Path) -> Option<(PathBuf, Vec<UsageReport>)> {
    let mut files = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
    let file = files.find(|file| file.extension().is_some_and(|extension| extension == EXTENSION))?;
    let reports = codec::decode("unreported usage", &fs::read(&file).ok()?).unwrap_or_else(|error| {
        warn!(file = %file.display(), %error, "discarding a damaged file with unreported usage of consumers");
        Vec::new()
    });
    Some((file, reports))
}
