//! How much of the disk this node's store takes, for a scrape.
//!
//! Invariant: a disk that hangs holds one thread, and delays a scrape by [`DISK_TIMEOUT`] at the most.

use std::{fs, io, path::Path, time::Duration};

use tokio::sync::Semaphore;

/// How long a scrape waits for the disk.
const DISK_TIMEOUT: Duration = Duration::from_millis(500);

/// Bytes of all files in the folder; none: the disk does not respond.
pub(crate) async fn store_size(folder: &Path) -> Option<u64> {
    /// Held until the disk has responded.
    static TURN: Semaphore = Semaphore::const_new(1);
    let turn = TURN.try_acquire().ok()?;
    let folder = folder.to_owned();
    let look = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        bytes_below(&folder)
    });
    tokio::time::timeout(DISK_TIMEOUT, look).await.ok()?.ok()?.ok()
}

fn bytes_below(folder: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        sum += match fs::symlink_metadata(&path) {
            Ok(about) if about.is_dir() => bytes_below(&path)?,
            Ok(about) => about.len(),
            // Snapshots and parts of the log come and go meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            Err(error) => return Err(error),
        };
    }
    Ok(sum)
}
