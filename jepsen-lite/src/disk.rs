//! A node's disk that can be slowed down or lose its power: a file system in this process's memory, which the node reaches by FUSE.
//!
//! Invariants: it is mounted over the node's data folder in a mount namespace that only the node's process has, so the mount
//! ends with that process, however it or the harness ends, and the kernel caches nothing from one start to the next. This process
//! sees the folder below the mount. Neighbours: `files` decides what survives, `fuse` speaks the kernel's protocol, `mount`
//! connects the two processes.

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

pub use self::files::Loss;
use self::{files::Files, fuse::Request};

/// Half a MiB.
const LARGE_SECTORS: usize = 1024;

/// Why the lock is never poisoned.
const UNBROKEN: &str = "no thread panics while it holds a disk";

/// One node's disk, through all of its starts.
#[derive(Default)]
pub struct Disk {
    shared: Arc<Shared>,
    server: Option<JoinHandle<()>>,
}

/// The sync in which a disk stops. At a random moment there is hardly ever anything to lose.
#[derive(Debug, Clone, Copy)]
pub struct Stall {
    /// So many succeed before it.
    pub after: usize,
    pub counts: Syncs,
}

/// The syncs that count. A log has so many small ones that no other would be hit by chance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syncs {
    All,
    /// Not `fdatasync`.
    Full,
    /// While [`LARGE_SECTORS`] wait for one.
    Large,
}

#[derive(Default)]
struct Shared {
    drive: Mutex<Drive>,
    changed: Condvar,
}

#[derive(Default)]
struct Drive {
    files: Files,
    power: Power,
    sync_delay: Duration,
    delayed_syncs: u64,
}

#[derive(Default)]
enum Power {
    #[default]
    On,
    Failing(Stall),
    /// A sync waits, and everything behind it.
    Stalled,
    /// The process was killed, and needs a response to end.
    Off,
}

// === impl Disk ===

impl Disk {
    /// A disk with what `folder` holds, all of it synced.
    pub fn load(folder: &Path) -> io::Result<Self> {
        let disk = Self::default();
        disk.shared.drive().files = Files::load(folder)?;
        Ok(disk)
    }

    /// Writes what a process would read into `folder`.
    pub fn store(&self, folder: &Path) -> io::Result<()> {
        self.shared.drive().files.store(folder)
    }

    /// Returns the contents of the files in the root directory whose names begin with `prefix`.
    pub fn read_files(&self, prefix: &str) -> io::Result<Vec<Vec<u8>>> {
        Ok(self.shared.drive().files.read_files(prefix)?)
    }

    /// Makes every later sync take `delay`.
    pub fn set_sync_delay(&self, delay: Duration) {
        self.shared.drive().sync_delay = delay;
    }

    /// Returns the number of syncs that have been delayed so far.
    pub fn delayed_syncs(&self) -> u64 {
        self.shared.drive().delayed_syncs
    }

    /// Serves a mount until it is gone.
    pub fn attach(&mut self, device: File) {
        let shared = self.shared.clone();
        self.server = Some(thread::spawn(move || shared.serve(&device)));
    }

    /// Fails the requests of a process that got SIGKILL, and returns when its mount is gone. What was not synced stays so.
    pub fn detach(&mut self) -> io::Result<()> {
        self.shared.drive().power = Power::Off;
        self.shared.changed.notify_all();
        if let Some(server) = self.server.take() {
            server.join().map_err(|_| io::Error::other("the file system of the harness failed"))?;
        }
        let mut drive = self.shared.drive();
        drive.files.forget_removed();
        drive.power = Power::On;
        Ok(())
    }

    pub fn stall(&self, stall: Stall) {
        self.shared.drive().power = Power::Failing(stall);
    }

    /// Returns when the disk has stopped, or at `deadline`.
    pub fn await_stall(&self, deadline: Instant) {
        let left = deadline.saturating_duration_since(Instant::now());
        let runs = |drive: &mut Drive| !matches!(drive.power, Power::Stalled);
        drop(self.shared.changed.wait_timeout_while(self.shared.drive(), left, runs).expect(UNBROKEN));
    }

    /// Loses some or all of what was not synced. The disk is detached.
    pub fn cut_power(&self, rng: &mut StdRng) -> Loss {
        self.shared.drive().files.cut_power(rng)
    }
}

// === impl Shared ===

impl Shared {
    fn drive(&self) -> MutexGuard<'_, Drive> {
        self.drive.lock().expect(UNBROKEN)
    }

    fn serve(&self, mut device: &File) {
        let mut buffer = vec![0; fuse::REQUEST_BYTES_MAX];
        thread::scope(|scope| {
            loop {
                let length = match device.read(&mut buffer) {
                    Ok(length) => length,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    // The mount is gone.
                    Err(_) => return,
                };
                let request = Request::parse(&buffer[..length]);
                if !request.needs_response() {
                    continue;
                }
                let response = request.response(self.execute(&request));
                // An error means that the process was killed meanwhile.
                let mut respond = move || drop(device.write(&response));
                if request.is_sync() && !self.drive().sync_delay.is_zero() {
                    // Another thread waits, because a slow sync does not block the rest of a real file system.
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

    /// Waits for the delay of a sync. A kill ends the wait, because the process cannot exit before it has the response.
    fn delay_sync(&self) {
        let mut drive = self.drive();
        drive.delayed_syncs += 1;
        let (delay, runs) = (drive.sync_delay, |drive: &mut Drive| !matches!(drive.power, Power::Off));
        drop(self.changed.wait_timeout_while(drive, delay, runs).expect(UNBROKEN));
    }

    fn execute(&self, request: &Request<'_>) -> Result<Vec<u8>, Errno> {
        let mut drive = self.drive();
        let Drive { files, power, .. } = &mut *drive;
        if let Power::Failing(stall) = power
            && request.is_sync()
            && match stall.counts {
                Syncs::All => true,
                Syncs::Full => !request.is_data_sync(),
                Syncs::Large => files.unsynced() >= LARGE_SECTORS,
            }
        {
            match stall.after.checked_sub(1) {
                Some(after) => stall.after = after,
                None => *power = Power::Stalled,
            }
            self.changed.notify_all();
        }
        drive =
            self.changed.wait_while(drive, |drive| matches!(drive.power, Power::Stalled)).expect(UNBROKEN);
        match drive.power {
            Power::Off => Err(Errno::IO),
            _ => request.execute(&mut drive.files),
        }
    }
}
