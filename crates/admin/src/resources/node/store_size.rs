//! Measures the disk usage of this node's store for `/metrics`.
//!
//! A hung disk blocks at most one thread, and delays a scrape by at most [`DISK_TIMEOUT`].

use std::{fs, io, path::Path, time::Duration};

use tokio::sync::Semaphore;

/// How long a scrape waits for the disk.
const DISK_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the total size in bytes of the files in the directory, or `None` if the disk fails or does not
/// respond.
pub(crate) async fn store_size(directory: &Path) -> Option<u64> {
    /// The permit is held until the scan ends, so that a hung disk blocks only one thread.
    static CONCURRENCY_LIMIT: Semaphore = Semaphore::const_new(1);
    let permit = CONCURRENCY_LIMIT.try_acquire().ok()?;
    let directory = directory.to_owned();
    let scan = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        directory_size(&directory)
    });
    tokio::time::timeout(DISK_TIMEOUT, scan).await.ok()?.ok()?.ok()
}

fn directory_size(directory: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        sum += match fs::symlink_metadata(&path) {
            Ok(metadata) if metadata.is_dir() => directory_size(&path)?,
            Ok(metadata) => metadata.len(),
            // Snapshots and log segments can be deleted during the scan.
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            Err(error) => return Err(error),
        };
    }
    Ok(sum)
}
