//! How much memory this process may use, and how much of it connections have.
//!
//! Job: [`memory_max`] says what the machine has, or the control group that the process runs in, as containers and systemd
//! units do. Bounds on what strangers can make the process hold are derived from it. [`UsedMemory`] counts what connections
//! hold; the more that is, the less of a body is read at once ([`read_max`]), and before the system would end the process,
//! clients are refused ([`is_spent`]).

use std::{
    fs,
    path::Path,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

/// What connections may have of the memory: one part in so many. The system counts its own buffers for them, too.
const SHARE: usize = 2;
/// For so many slow clients there is enough of it.
const SLOW_CLIENTS: usize = 2_048;
/// What is read of a body at once however little there is.
const READ_MIN: usize = 4 << 10;
/// The smallest buffer that is counted.
const COUNTED_MIN: usize = 4 << 10;

/// What connections have, of all workers.
static USED: AtomicUsize = AtomicUsize::new(0);

/// Memory that a connection or a piece of a body has, counted as long as it has it.
#[derive(Debug, Default)]
pub(crate) struct UsedMemory(usize);

// === impl UsedMemory ===

impl UsedMemory {
    pub(crate) fn new(bytes: usize) -> Self {
        USED.fetch_add(bytes, Ordering::Relaxed);
        Self(bytes)
    }

    /// Changes the number of counted bytes.
    pub(crate) fn resize(&mut self, bytes: usize) {
        if bytes != self.0 {
            // The addition wraps, so it also subtracts.
            USED.fetch_add(bytes.wrapping_sub(self.0), Ordering::Relaxed);
            self.0 = bytes;
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0
    }
}

impl Drop for UsedMemory {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Returns how many bytes of a buffer to count. Small buffers are left out, so that small requests do not contend for the
/// counter that all workers share.
pub(crate) fn counted(bytes: usize) -> usize {
    if bytes < COUNTED_MIN { 0 } else { bytes }
}

// === what is left ===

/// Whether what can do with less should.
pub(crate) fn is_tight() -> bool {
    USED.load(Ordering::Relaxed) > connections_max() / 2
}

/// Returns how many more bytes connections can use before memory is tight.
pub(crate) fn spare() -> usize {
    (connections_max() / 2).saturating_sub(USED.load(Ordering::Relaxed))
}

/// Whether a new client gets memory only in the place of one that waits.
pub(crate) fn is_scarce() -> bool {
    USED.load(Ordering::Relaxed) > connections_max() / 4 * 3
}

/// Whether there is none for another request.
pub(crate) fn is_spent() -> bool {
    USED.load(Ordering::Relaxed) > connections_max()
}

/// Returns whether even running requests must not buffer more. Refusing new requests usually prevents this.
pub(crate) fn is_exhausted() -> bool {
    USED.load(Ordering::Relaxed) > connections_max() / 16 * 17
}

/// How much of a body may be read at once: it is held as long as its receiver is slow.
pub(crate) fn read_max() -> usize {
    read_max_of(connections_max(), USED.load(Ordering::Relaxed))
}

/// How much may wait in one place for a slow client, beside what was read of a body.
pub(crate) fn waiting_max() -> u32 {
    u32::try_from(read_max_of(connections_max(), 0)).unwrap_or(u32::MAX)
}

fn read_max_of(max: usize, used: usize) -> usize {
    (max.saturating_sub(used) / SLOW_CLIENTS).max(READ_MIN)
}

fn connections_max() -> usize {
    memory_max() / SHARE
}

/// Tells the log when memory becomes scarce, and not again before that is over.
pub(crate) fn report() {
    static IS_TOLD: AtomicBool = AtomicBool::new(false);
    if !is_scarce() {
        IS_TOLD.store(false, Ordering::Relaxed);
    } else if !IS_TOLD.swap(true, Ordering::Relaxed) {
        tracing::warn!(
            memory_max = memory_max(),
            "clients use most of the memory that they may: idle ones are closed for new ones, and if that is not enough, requests get 503; raise the limit of the container or service"
        );
    }
}

// === what there is ===

/// Bytes that this process may use, before the system ends it.
pub fn memory_max() -> usize {
    static MAX: OnceLock<usize> = OnceLock::new();
    *MAX.get_or_init(|| found(Path::new("/")))
}

fn found(root: &Path) -> usize {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let machine = read(Path::new("proc/meminfo"));
    let machine = machine.lines().find_map(|line| {
        let kib = line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?;
        Some(kib.parse::<usize>().ok()? << 10)
    });
    let mut max = machine.unwrap_or(usize::MAX);
    // cgroups(7): number, controllers (none in version 2) and path.
    for line in read(Path::new("proc/self/cgroup")).lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(own)) = (parts.next(), parts.next()) else { continue };
        let (folder, file) = match controllers {
            "" => ("sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        // The groups around it have bounds, too. A container sees its own group as the root.
        for group in Path::new(own.trim_start_matches('/')).ancestors() {
            // `max` is no number.
            let bound = read(&Path::new(folder).join(group).join(file)).trim().parse();
            max = max.min(bound.unwrap_or(usize::MAX));
        }
    }
    max
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_of_machine_and_control_groups_counts() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        assert_eq!(found(root.path()), usize::MAX);
        write("proc/meminfo", "MemTotal:        2097152 kB\nMemFree: 1 kB\n");
        assert_eq!(found(root.path()), 2 << 30);
        write("proc/self/cgroup", "5:cpu,memory:/docker/1\n0::/system.slice/gogate.service\n");
        write("sys/fs/cgroup/system.slice/gogate.service/memory.max", "max\n");
        assert_eq!(found(root.path()), 2 << 30);
        write("sys/fs/cgroup/system.slice/gogate.service/memory.max", "536870912\n");
        assert_eq!(found(root.path()), 512 << 20);
        write("sys/fs/cgroup/system.slice/memory.max", "268435456\n");
        assert_eq!(found(root.path()), 256 << 20);
        write("sys/fs/cgroup/memory/memory.limit_in_bytes", "134217728\n");
        assert_eq!(found(root.path()), 128 << 20);
        write("sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes", "67108864\n");
        assert_eq!(found(root.path()), 64 << 20);
    }

    #[test]
    fn thousands_of_slow_clients_fit_into_a_small_container() {
        let max = 32 << 20;
        let mut used = 0;
        for _ in 0..4_000 {
            used += read_max_of(max, used);
        }
        assert!(used <= max, "{used}");
        assert_eq!(read_max_of(max, 2 * max), READ_MIN);
        assert!(read_max_of(256 << 20, 0) >= 128 << 10, "nothing is smaller where there is enough");
    }
}
