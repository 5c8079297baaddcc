//! A simulated disk that can be slowed down or lose power. It is an in-memory file system that the node
//! accesses through FUSE.
//!
//! The disk is mounted over the node's data directory in a mount namespace private to the node's process. The
//! mount therefore disappears with that process, however it or the harness exits, and the kernel caches
//! nothing across restarts. The harness itself sees the real directory underneath.

mod files;
mod fuse;
pub mod mount;

use std::{
    fs::File,
    io::{self, Read, Write},
    path::Path,
    sync::{Arc, Condvar, Mutex, MutexGuard},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use rand::rngs::StdRng;
use rustix::io::Errno;

pub use self::files::LostChanges;
use self::{files::Files, fuse::Request};

/// The number of unsynced sectors (512 KiB) from which a sync counts as large.
const LARGE_SYNC_SECTORS_MIN: usize = 1024;

const LOCK_NOT_POISONED_MESSAGE: &str = "no thread panics while it holds a disk";

/// The simulated disk of one node, which persists across restarts.
#[derive(Default)]
pub struct Disk {
    shared: Arc<SharedDisk>,
    server: Option<JoinHandle<()>>,
}

/// Selects the sync at which the disk blocks before a power cut. A cut at a random moment would rarely find
/// unsynced data.
#[derive(Debug, Clone, Copy)]
pub struct StallPlan {
    /// The number of matching syncs that succeed before the disk blocks.
    pub after: usize,
    pub filter: SyncFilter,
}

/// The kinds of syncs at which the disk may block. Without a filter, the frequent small syncs of the Raft log
/// would almost always be chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncFilter {
    All,
    /// Only `fsync` calls, not `fdatasync`.
    Full,
    /// Only syncs while at least [`LARGE_SYNC_SECTORS_MIN`] sectors are unsynced.
    Large,
}

#[derive(Default)]
struct SharedDisk {
    drive: Mutex<DiskState>,
    changed: Condvar,
}

#[derive(Default)]
struct DiskState {
    files: Files,
    power: PowerState,
    sync_delay: Duration,
    delayed_syncs: u64,
}

#[derive(Default)]
enum PowerState {
    #[default]
    On,
    Failing(StallPlan),
    /// A sync is blocked, and so are all later requests.
    Stalled,
    /// The process was killed. Its requests fail, because it cannot exit until they complete.
    Off,
}

impl Disk {
    /// Creates a disk with the contents of `directory`, all marked as synced.
    pub fn load(directory: &Path) -> io::Result<Self> {
        let disk = Self::default();
        disk.shared.lock_state().files = Files::load(directory)?;
        Ok(disk)
    }

    /// Copies the current contents of the disk, including unsynced data, into `directory`.
    pub fn store(&self, directory: &Path) -> io::Result<()> {
        self.shared.lock_state().files.store(directory)
    }

    /// Returns the contents of the files in the root directory whose names begin with `prefix`.
    pub fn read_files(&self, prefix: &str) -> io::Result<Vec<Vec<u8>>> {
        Ok(self.shared.lock_state().files.read_files(prefix)?)
    }

    /// Makes every later sync take `delay`.
    pub fn set_sync_delay(&self, delay: Duration) {
        self.shared.lock_state().sync_delay = delay;
    }

    /// Returns the number of syncs that have been delayed so far.
    pub fn delayed_syncs(&self) -> u64 {
        self.shared.lock_state().delayed_syncs
    }

    /// Starts a thread that serves FUSE requests until the file system is unmounted.
    pub fn attach(&mut self, device: File) {
        let shared = self.shared.clone();
        self.server = Some(thread::spawn(move || shared.serve_fuse_requests(&device)));
    }

    /// Fails the pending requests of a killed process and waits for the unmount. Unsynced data stays
    /// unsynced.
    pub fn detach(&mut self) -> io::Result<()> {
        self.shared.lock_state().power = PowerState::Off;
        self.shared.changed.notify_all();
        if let Some(server) = self.server.take() {
            server.join().map_err(|_| io::Error::other("the file system of the harness failed"))?;
        }
        let mut drive = self.shared.lock_state();
        drive.files.free_unlinked();
        drive.power = PowerState::On;
        Ok(())
    }

    pub fn schedule_sync_stall(&self, stall: StallPlan) {
        self.shared.lock_state().power = PowerState::Failing(stall);
    }

    /// Waits until the disk blocks in a sync, or until `deadline`.
    pub fn await_stalled_sync(&self, deadline: Instant) {
        let left = deadline.saturating_duration_since(Instant::now());
        let runs = |drive: &mut DiskState| !matches!(drive.power, PowerState::Stalled);
        drop(
            self.shared
                .changed
                .wait_timeout_while(self.shared.lock_state(), left, runs)
                .expect(LOCK_NOT_POISONED_MESSAGE),
        );
    }

    /// Discards a random part of the unsynced changes. The disk must be detached.
    pub fn cut_power(&self, rng: &mut StdRng) -> LostChanges {
        self.shared.lock_state().files.cut_power(rng)
    }
}

impl SharedDisk {
    fn lock_state(&self) -> MutexGuard<'_, DiskState> {
        self.drive.lock().expect(LOCK_NOT_POISONED_MESSAGE)
    }

    fn serve_fuse_requests(&self, mut device: &File) {
        let mut buffer = vec![0; fuse::REQUEST_BYTES_MAX];
        thread::scope(|scope| {
            loop {
                let length = match device.read(&mut buffer) {
                    Ok(length) => length,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    // The file system was unmounted.
                    Err(_) => return,
                };
                let request = Request::parse(&buffer[..length]);
                if !request.needs_response() {
                    continue;
                }
                let response = request.response(self.execute(&request));
                // Ignore a write error, which means that the process has been killed.
                let mut respond = move || drop(device.write(&response));
                if request.is_sync() && !self.lock_state().sync_delay.is_zero() {
                    // Delay the response on another thread, because a slow sync does not block the rest of a
                    // real file system.
                    scope.spawn(move || {
                        self.delay_sync();
                        respond();
                    });
                } else {
                    respond();
                }
            }
        });
    }

    /// Sleeps for the simulated duration of a slow fsync. Returns early if the node is killed, because a
    /// process cannot exit while its FUSE request is unanswered.
    fn delay_sync(&self) {
        let mut drive = self.lock_state();
        drive.delayed_syncs += 1;
        let (delay, runs) =
            (drive.sync_delay, |drive: &mut DiskState| !matches!(drive.power, PowerState::Off));
        drop(self.changed.wait_timeout_while(drive, delay, runs).expect(LOCK_NOT_POISONED_MESSAGE));
    }

    fn execute(&self, request: &Request<'_>) -> Result<Vec<u8>, Errno> {
        let mut drive = self.lock_state();
        let DiskState { files, power, .. } = &mut *drive;
        if let PowerState::Failing(stall) = power
            && request.is_sync()
            && match stall.filter {
                SyncFilter::All => true,
                SyncFilter::Full => !request.is_data_sync(),
                SyncFilter::Large => files.unsynced_change_count() >= LARGE_SYNC_SECTORS_MIN,
            }
        {
            match stall.after.checked_sub(1) {
                Some(after) => stall.after = after,
                None => *power = PowerState::Stalled,
            }
            self.changed.notify_all();
        }
        drive = self
            .changed
            .wait_while(drive, |drive| matches!(drive.power, PowerState::Stalled))
            .expect(LOCK_NOT_POISONED_MESSAGE);
        match drive.power {
            PowerState::Off => Err(Errno::IO),
            _ => request.execute(&mut drive.files),
        }
    }
}
