//! A node's copy of the sites' contents, with one file for each hash.
//!
//! A file gets its name only after it has been verified and synced, so every named file is complete.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use gogate_site::{
    manifest::{Content, ContentHash, Manifest},
    pack::{PackDecoder, PackEncoder, PackEvent},
};
use parking_lot::Mutex;
use tempfile::NamedTempFile;
use tokio::task::spawn_blocking;

/// The disk space that sites leave free, because the Raft log shares the disk.
const DISK_RESERVE_BYTES: u64 = 128 << 20;

/// How long an unreferenced file is retained, because a publication or a backup may be using it.
const UNREFERENCED_LIFETIME: Duration = Duration::from_secs(3600);

/// The methods that are not `async` block, and are called through [`Self::run`].
#[derive(Debug, Clone)]
pub struct ContentStore {
    pub(super) directory: Arc<Path>,
    /// Prevents the removal of a file between the check of its age and a concurrent reservation.
    removal: Arc<Mutex<()>>,
}

/// Stores the contents of a pack as its chunks arrive.
pub struct PackWriter {
    store: ContentStore,
    decoder: PackDecoder,
    file: Option<NamedTempFile>,
}

impl ContentStore {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory: directory.into(), removal: Arc::default() }
    }

    /// Runs `work` on a blocking thread.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let store = self.clone();
        spawn_blocking(move || work(&store)).await?
    }

    pub(super) fn contains(&self, content: Content) -> bool {
        fs::metadata(content.hash.path_in(&self.directory)).is_ok_and(|file| file.len() == content.size)
    }

    /// Protects `contents` from removal for an hour, and returns those that are missing.
    pub fn reserve(&self, contents: &BTreeSet<Content>) -> Vec<Content> {
        let _no_removal = self.removal.lock();
        for content in contents {
            // Ignore errors, because nothing is removed from a read-only disk either.
            let _ = File::open(content.hash.path_in(&self.directory))
                .and_then(|file| file.set_modified(SystemTime::now()));
        }
        contents.iter().copied().filter(|content| !self.contains(*content)).collect()
    }

    pub(super) fn read_manifest(&self, manifest: Content) -> io::Result<Manifest> {
        Ok(serde_json::from_slice(&fs::read(manifest.hash.path_in(&self.directory))?)?)
    }

    pub fn write_manifest(&self, manifest: &Manifest) -> io::Result<Content> {
        let json = serde_json::to_vec(manifest)?;
        let (content, mut file) = (Content::from_bytes(&json), self.create_temporary()?);
        append(&mut file, &json)?;
        self.persist(file, content.hash).map(|()| content)
    }

    /// Returns `manifests` and all contents that they refer to.
    pub fn referenced_contents(
        &self,
        manifests: impl IntoIterator<Item = Content>,
    ) -> io::Result<BTreeSet<Content>> {
        let mut contents = BTreeSet::new();
        for manifest in manifests {
            contents.extend(self.read_manifest(manifest)?.contents());
            contents.insert(manifest);
        }
        Ok(contents)
    }

    pub fn pack_encoder(&self, contents: impl IntoIterator<Item = Content>, offset: u64) -> PackEncoder {
        PackEncoder::new(
            contents.into_iter().map(|content| (content, content.hash.path_in(&self.directory))),
            offset,
        )
    }

    pub fn pack_writer(&self) -> PackWriter {
        PackWriter { store: self.clone(), decoder: PackDecoder::default(), file: None }
    }

    /// Makes the names of all stored files durable.
    pub(super) fn sync_names(&self) -> io::Result<()> {
        File::open(&self.directory)?.sync_all()?;
        File::open(self.directory.join(".."))?.sync_all()
    }

    /// Removes the old files that none of `manifests` refers to, including those of interrupted transfers.
    pub(super) fn remove_unreferenced(&self, manifests: BTreeSet<Content>) -> io::Result<()> {
        let referenced: BTreeSet<_> =
            self.referenced_contents(manifests)?.iter().map(|content| content.hash).collect();
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            let hash = ContentHash::try_from(entry.file_name().to_string_lossy().into_owned());
            let _no_reservation = self.removal.lock();
            if !hash.is_ok_and(|hash| referenced.contains(&hash))
                && entry.metadata()?.modified()?.elapsed().is_ok_and(|age| age > UNREFERENCED_LIFETIME)
            {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    fn create_temporary(&self) -> io::Result<NamedTempFile> {
        fs::create_dir_all(&self.directory)?;
        NamedTempFile::new_in(&self.directory)
    }

    fn persist(&self, file: NamedTempFile, hash: ContentHash) -> io::Result<()> {
        file.as_file().sync_data()?;
        file.persist(hash.path_in(&self.directory))?;
        Ok(())
    }
}

fn append(file: &mut NamedTempFile, data: &[u8]) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(file.as_file())?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < DISK_RESERVE_BYTES {
        let problem =
            format!("the data directory has less than {} MiB of free space", DISK_RESERVE_BYTES >> 20);
        return Err(io::Error::new(ErrorKind::StorageFull, problem));
    }
    file.write_all(data)
}

impl PackWriter {
    pub async fn write(mut self, chunk: Bytes) -> io::Result<Self> {
        spawn_blocking(move || self.write_blocking(&chunk).map(|()| self)).await?
    }

    fn write_blocking(&mut self, mut chunk: &[u8]) -> io::Result<()> {
        while let Some(event) = self.decoder.next_event(&mut chunk)? {
            match event {
                PackEvent::Begin => self.file = Some(self.store.create_temporary()?),
                PackEvent::Data(data) => self.file.as_mut().map_or(Ok(()), |file| append(file, data))?,
                PackEvent::End(hash) => {
                    self.file.take().map_or(Ok(()), |file| self.store.persist(file, hash))?;
                }
            }
        }
        Ok(())
    }

    pub fn finish(self) -> io::Result<()> {
        self.decoder.finish()
    }
}
