//! The temporary files of the spool, and the limit on their disk space. A file has no name, so the kernel removes it after a crash.

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    ops::Range,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use gogate_http::{
    memory::{
        Kind, Reservation, SMALL_BUFFER_BYTES,
        pressure::{self, Relief},
    },
    worker::{descriptors::UsedDescriptors, disk::DiskQueue, warnings::WarningLimiter},
};
use rustix::fs::{FsWord, Mode, OFlags};

/// The disk space that always stays free for the cluster's store.
const FREE_BYTES_MIN: u64 = 128 << 20;
/// The usual size of one read or write.
pub(super) const CHUNK_BYTES: usize = 256 << 10;
const TMPFS_MAGIC: FsWord = 0x0102_1994;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The disk space that all bodies of a node share.
#[derive(Debug, Default)]
pub(crate) struct SpoolSpace {
    directory: OnceLock<PathBuf>,
    used_bytes: AtomicU64,
    disk: DiskQueue,
    warnings: WarningLimiter,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Request,
    Response,
}

/// The file of one body, which is created by the first write. Do not write again after an error other than a full disk, because a
/// write that has timed out may still be running.
#[derive(Debug)]
pub(super) struct SpoolFile {
    shared: Arc<SharedFile>,
    descriptor: UsedDescriptors,
}

/// The part of a [`SpoolFile`] that blocking threads use.
#[derive(Debug)]
struct SharedFile {
    space: Arc<SpoolSpace>,
    direction: Direction,
    file: OnceLock<File>,
    length: AtomicU64,
}

pub(super) type PendingRead = LocalBoxFuture<'static, io::Result<Bytes>>;

/// Returns how many bytes of one body may stay in memory now, if `usual` bytes may on an idle node.
pub(super) fn memory_allowance(usual: usize) -> usize {
    let is_scarce =
        Relief::Shrink.is_needed() || Kind::Buffer.reserved_bytes() > pressure::share_of(Kind::Buffer) / 2;
    if is_scarce { SMALL_BUFFER_BYTES } else { usual }
}

fn create_unnamed_file(directory: &Path) -> io::Result<File> {
    if let Ok(file) =
        rustix::fs::open(directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)
    {
        return Ok(file.into());
    }
    // Some file systems lack `O_TMPFILE`. The file has a name only while it is empty.
    let path = directory.join(format!("spool-{:016x}", rand::random::<u64>()));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(path).map(|()| file)
}

impl SpoolSpace {
    pub(crate) fn set_directory(&self, directory: PathBuf) {
        self.directory.get_or_init(|| directory);
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Relaxed)
    }

    fn directory(&self) -> &Path {
        self.directory.get_or_init(std::env::temp_dir)
    }

    /// Fails unless the spool may grow by `bytes`. It takes at most half of the space that would be free without it. This blocks.
    fn check_capacity(&self, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::statfs(self.directory())?;
        let free =
            disk.f_bavail.saturating_mul(u64::try_from(disk.f_frsize).unwrap_or(0)).saturating_sub(bytes);
        let used = self.used_bytes().saturating_add(bytes);
        let exceeds_memory = disk.f_type == TMPFS_MAGIC && used > pressure::share_of(Kind::Buffer) as u64;
        if free < used.max(FREE_BYTES_MIN) || exceeds_memory {
            Err(ErrorKind::StorageFull.into())
        } else {
            Ok(())
        }
    }

    async fn run<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.disk.clone().run(call).await.inspect_err(|error| {
            if self.warnings.admit(WARNING_INTERVAL) {
                let (directory, used_bytes) = (self.directory().display(), self.used_bytes());
                tracing::warn!(%directory, used_bytes, %error, "cannot spool a body to disk; check that the disk works, and has enough free space");
            }
        })
    }
}

impl SpoolFile {
    pub(super) fn new(space: &Arc<SpoolSpace>, direction: Direction) -> Self {
        let shared = SharedFile {
            space: Arc::clone(space),
            direction,
            file: OnceLock::new(),
            length: AtomicU64::new(0),
        };
        Self { shared: Arc::new(shared), descriptor: UsedDescriptors::default() }
    }

    /// Fails if the disk cannot take `bytes` now. Nothing is reserved, because a client can announce any length.
    pub(super) async fn check_capacity(&self, bytes: u64) -> io::Result<()> {
        let space = Arc::clone(&self.shared.space);
        self.shared.space.run(move || space.check_capacity(bytes)).await
    }

    pub(super) async fn write_at(&self, offset: u64, data: Bytes) -> io::Result<()> {
        self.descriptor.add(1 - self.descriptor.get());
        let shared = Arc::clone(&self.shared);
        self.shared.space.run(move || shared.write_at(offset, &data)).await
    }

    /// Reads the first chunk of `range`.
    pub(super) fn read(&self, range: Range<u64>) -> PendingRead {
        let size = (range.end - range.start).min(CHUNK_BYTES.min(pressure::read_bytes_max()) as u64) as usize;
        let (shared, space, mut chunk) =
            (Arc::clone(&self.shared), Arc::clone(&self.shared.space), vec![0; size]);
        let memory = Reservation::new(Kind::Bodies, size);
        let read = move || {
            shared
                .file
                .get()
                .ok_or(ErrorKind::UnexpectedEof)?
                .read_exact_at(&mut chunk, range.start)
                .map(|()| chunk)
        };
        Box::pin(async move { Ok(memory.attach_to(space.run(read).await?.into())) })
    }
}

impl SharedFile {
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let growth = (offset + data.len() as u64).saturating_sub(self.length.load(Relaxed));
        match self.direction {
            _ if growth == 0 => {}
            Direction::Request => self.space.check_capacity(growth)?,
            // Responses leave as much space as the spool already uses, because a response can wait and an upload cannot.
            Direction::Response => self.space.check_capacity(2 * growth + self.space.used_bytes())?,
        }
        let file = match self.file.get() {
            Some(file) => file,
            None => create_unnamed_file(self.space.directory()).map(|new| self.file.get_or_init(|| new))?,
        };
        self.length.fetch_add(growth, Relaxed);
        self.space.used_bytes.fetch_add(growth, Relaxed);
        file.write_all_at(data, offset)
    }
}

impl Drop for SharedFile {
    fn drop(&mut self) {
        if let Some(file) = self.file.take() {
            self.space.used_bytes.fetch_sub(*self.length.get_mut(), Relaxed);
            self.space.disk.close(file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_leave_space_for_uploads() {
        let space = Arc::new(SpoolSpace::default());
        // Pretend that the spool is more than half full. The disk itself stays empty.
        while space.check_capacity(space.used_bytes() * 3 / 4).is_ok() {
            space.used_bytes.store(space.used_bytes() * 11 / 10 + 1_000, Relaxed);
        }
        let may_grow = |direction| SpoolFile::new(&space, direction).shared.write_at(0, b"x").is_ok();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let _context = runtime.enter();
        assert_eq!([Direction::Response, Direction::Request].map(may_grow), [false, true]);
    }
}
