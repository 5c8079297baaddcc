//! Stores the contents of a pack. The files are synced in batches, so that the time depends on their bytes and not on their number.

use std::{
    fs::File,
    io::{self, Write},
    path::Path,
};

use bytes::Bytes;
use gogate_site::{
    manifest::ContentHash,
    pack::{PackDecoder, PackEvent},
};
use tempfile::{NamedTempFile, TempPath};
use tokio::{runtime::Handle, task::spawn_blocking};

use super::store::ContentStore;

/// The limits of a batch. They bound the time for which a sync competes with the Raft log for the disk.
const BATCH_FILES_MAX: usize = 4096;
const BATCH_BYTES_MAX: usize = 32 << 20;

/// The number of files that are synced concurrently, which lets the file system combine their barriers.
const SYNC_THREADS_MAX: usize = 16;

/// The magic numbers of ext4, XFS, Btrfs, F2FS, ZFS and tmpfs, on which `syncfs` makes all files durable. FUSE, for
/// example, ignores that call, and an overlay may lie on top of FUSE.
const FILE_SYSTEMS_WITH_SYNCFS: [u32; 6] =
    [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x2fc1_2fc1, 0x0102_1994];

/// Stores the contents of a pack as its chunks arrive. If the writer is dropped early, the complete files are still stored,
/// so that the next attempt need not transfer them again.
pub struct PackWriter {
    store: ContentStore,
    decoder: PackDecoder,
    file: Option<NamedTempFile>,
    /// The verified files that have not been synced.
    batch: Vec<(TempPath, ContentHash)>,
    batch_bytes: usize,
}

impl PackWriter {
    /// Creates a writer for one pack.
    pub fn new(store: ContentStore) -> Self {
        Self { store, decoder: PackDecoder::default(), file: None, batch: Vec::new(), batch_bytes: 0 }
    }

    /// Stores the next chunk of the pack.
    pub async fn write(mut self, chunk: Bytes) -> io::Result<Self> {
        let write = move || match self.write_blocking(&chunk) {
            Ok(()) => Ok(self),
            Err(error) => self.commit().and(Err(error)),
        };
        spawn_blocking(write).await?
    }

    /// Stores the complete files, and fails if the pack ends within a file.
    pub async fn finish(mut self) -> io::Result<()> {
        spawn_blocking(move || self.commit().and_then(|()| self.decoder.finish())).await?
    }

    fn write_blocking(&mut self, mut chunk: &[u8]) -> io::Result<()> {
        self.store.prepare_for_writing()?;
        self.batch_bytes += chunk.len();
        while let Some(event) = self.decoder.next_event(&mut chunk)? {
            match event {
                PackEvent::Begin => self.file = Some(NamedTempFile::new_in(&self.store.directory)?),
                PackEvent::Data(data) => self.file.as_mut().map_or(Ok(()), |file| file.write_all(data))?,
                PackEvent::End(hash) => {
                    self.batch.extend(self.file.take().map(|file| (file.into_temp_path(), hash)));
                }
            }
        }
        if self.batch.len() >= BATCH_FILES_MAX
            || (self.batch_bytes >= BATCH_BYTES_MAX && !self.batch.is_empty())
        {
            self.commit()?;
        }
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        self.batch_bytes = 0;
        commit_batch(&self.store, std::mem::take(&mut self.batch))
    }
}

impl Drop for PackWriter {
    fn drop(&mut self) {
        if let Some(runtime) = Handle::try_current().ok().filter(|_| !self.batch.is_empty()) {
            let (store, batch) = (self.store.clone(), std::mem::take(&mut self.batch));
            // Ignore a failure, because the files are then transferred again.
            runtime.spawn_blocking(move || drop(commit_batch(&store, batch)));
        }
    }
}

fn commit_batch(store: &ContentStore, batch: Vec<(TempPath, ContentHash)>) -> io::Result<()> {
    sync_files(&store.directory, &batch.iter().map(|(file, _)| &**file).collect::<Vec<_>>())?;
    batch.into_iter().try_for_each(|(file, hash)| store.persist(file, hash))
}

/// Makes the contents of `files` durable. A few files are synced one by one, because `syncfs` also waits for the writes of
/// other programs.
fn sync_files(directory: &Path, files: &[&Path]) -> io::Result<()> {
    if files.len() > SYNC_THREADS_MAX {
        let directory = File::open(directory)?;
        if FILE_SYSTEMS_WITH_SYNCFS.contains(&(rustix::fs::fstatfs(&directory)?.f_type as u32)) {
            return Ok(rustix::fs::syncfs(&directory)?);
        }
    }
    std::thread::scope(|scope| {
        let sync_share = |share: &[&Path]| share.iter().try_for_each(|file| File::open(file)?.sync_data());
        let shares = files.chunks(files.len().div_ceil(SYNC_THREADS_MAX).max(1));
        let threads =
            shares.map(|share| std::thread::Builder::new().spawn_scoped(scope, move || sync_share(share)));
        let threads = threads.collect::<io::Result<Vec<_>>>()?;
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| io::Error::other("a sync has panicked"))?)
    })
}
