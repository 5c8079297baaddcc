//! Memory accounting for connections.
//!
//! [`memory_max`] is the machine's memory or the cgroup limit, and bounds what clients can make the process
//! hold. [`UsedMemory`] counts what connections hold. As usage grows, reads become smaller ([`read_bytes_max`]),
//! and requests are refused ([`is_over_limit`]) before the kernel would kill the process.

use std::{
    fs,
    path::Path,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

/// Connections may use only half of the process's memory limit, because the kernel's socket buffers count
/// against that limit too.
const CONNECTION_MEMORY_DIVISOR: usize = 2;
/// The free memory is divided by this number to get the read size, so that this many slow clients can each
/// hold one chunk.
const ASSUMED_SLOW_CLIENTS: usize = 2_048;
/// The minimum read size, even when memory is exhausted.
const READ_BYTES_MIN: usize = 4 << 10;
/// Buffers smaller than this are not counted against the memory limit.
const TRACKED_BUFFER_BYTES_MIN: usize = 4 << 10;

/// The bytes that connections hold, across all workers.
static USED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Counts bytes against the connection memory limit until it is dropped.
#[derive(Debug, Default)]
pub struct UsedMemory(usize);

impl UsedMemory {
    /// Counts `bytes` as used until the value is dropped.
    pub fn new(bytes: usize) -> Self {
        USED_BYTES.fetch_add(bytes, Ordering::Relaxed);
        Self(bytes)
    }

    /// Changes the number of counted bytes.
    pub fn resize(&mut self, bytes: usize) {
        if bytes != self.0 {
            // Add the size difference to the global total. Wrapping arithmetic makes this a subtraction when
            // the size shrinks.
            USED_BYTES.fetch_add(bytes.wrapping_sub(self.0), Ordering::Relaxed);
            self.0 = bytes;
        }
    }

    /// Returns the number of bytes that this value counts.
    pub fn accounted_bytes(&self) -> usize {
        self.0
    }
}

impl Drop for UsedMemory {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Returns how many bytes of a buffer count against the memory limit. Small buffers count as 0, so that small
/// requests do not contend for the global atomic counter.
pub fn accounted_bytes(bytes: usize) -> usize {
    if bytes < TRACKED_BUFFER_BYTES_MIN { 0 } else { bytes }
}

/// Returns the number of bytes that all [`UsedMemory`] values count.
pub fn used_bytes() -> usize {
    USED_BYTES.load(Ordering::Relaxed)
}

// === Memory pressure ===

/// Returns whether half of the connection memory is used, so that optional buffers should be avoided.
pub fn is_half_of_limit_used() -> bool {
    USED_BYTES.load(Ordering::Relaxed) > connection_memory_max() / 2
}

/// Returns how many more bytes connections can allocate before they use half of their memory limit.
pub(crate) fn spare_bytes() -> usize {
    (connection_memory_max() / 2).saturating_sub(USED_BYTES.load(Ordering::Relaxed))
}

/// Returns whether memory is so scarce that a new client must evict an idle connection.
pub fn is_scarce() -> bool {
    USED_BYTES.load(Ordering::Relaxed) > connection_memory_max() / 4 * 3
}

/// Returns whether new requests must be refused for lack of memory.
pub fn is_over_limit() -> bool {
    USED_BYTES.load(Ordering::Relaxed) > connection_memory_max()
}

/// Returns whether memory use is so far over the limit that requests in progress must stop buffering. This is
/// rare, because new requests are refused earlier.
pub fn is_exhausted() -> bool {
    USED_BYTES.load(Ordering::Relaxed) > connection_memory_max() / 16 * 17
}

/// Returns the maximum size of one body read. It shrinks under memory pressure, because a slow receiver keeps
/// the chunk allocated.
pub fn read_bytes_max() -> usize {
    read_size_for_usage(connection_memory_max(), USED_BYTES.load(Ordering::Relaxed))
}

/// Returns the maximum size of one output buffer for a slow peer.
pub fn output_buffer_bytes_max() -> u32 {
    u32::try_from(read_size_for_usage(connection_memory_max(), 0)).unwrap_or(u32::MAX)
}

fn read_size_for_usage(max: usize, used: usize) -> usize {
    (max.saturating_sub(used) / ASSUMED_SLOW_CLIENTS).max(READ_BYTES_MIN)
}

fn connection_memory_max() -> usize {
    memory_max() / CONNECTION_MEMORY_DIVISOR
}

/// Logs one warning each time memory becomes scarce.
pub fn warn_if_scarce() {
    static HAS_WARNED: AtomicBool = AtomicBool::new(false);
    if !is_scarce() {
        HAS_WARNED.store(false, Ordering::Relaxed);
    } else if !HAS_WARNED.swap(true, Ordering::Relaxed) {
        tracing::warn!(
            memory_max = memory_max(),
            "connection memory is nearly exhausted: closing idle connections, and requests may get 503; raise the memory limit of the container or service"
        );
    }
}

// === Detecting the memory limit ===

/// Returns the process's memory limit in bytes, which is the lower of the machine's memory and its cgroup
/// limits.
pub fn memory_max() -> usize {
    static MEMORY_LIMIT_BYTES: OnceLock<usize> = OnceLock::new();
    *MEMORY_LIMIT_BYTES.get_or_init(|| detect_memory_limit(Path::new("/")))
}

fn detect_memory_limit(root: &Path) -> usize {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let machine = read(Path::new("proc/meminfo"));
    let machine = machine.lines().find_map(|line| {
        let kib = line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?;
        Some(kib.parse::<usize>().ok()? << 10)
    });
    let mut max = machine.unwrap_or(usize::MAX);
    // Each line is `id:controllers:path`, with no controllers in cgroup v2. See cgroups(7).
    for line in read(Path::new("proc/self/cgroup")).lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(own)) = (parts.next(), parts.next()) else { continue };
        let (directory, file) = match controllers {
            "" => ("sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        // The limits of ancestor cgroups apply too. A container sees its own cgroup as the root.
        for group in Path::new(own.trim_start_matches('/')).ancestors() {
            // Read the cgroup's memory limit. An unlimited cgroup contains `max`, which fails to parse and is
            // ignored.
            let bound = read(&Path::new(directory).join(group).join(file)).trim().parse();
            max = max.min(bound.unwrap_or(usize::MAX));
        }
    }
    max
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_the_lowest_of_machine_and_cgroups() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        assert_eq!(detect_memory_limit(root.path()), usize::MAX);
        write("proc/meminfo", "MemTotal:        2097152 kB\nMemFree: 1 kB\n");
        assert_eq!(detect_memory_limit(root.path()), 2 << 30);
        write("proc/self/cgroup", "5:cpu,memory:/docker/1\n0::/system.slice/gogate.service\n");
        write("sys/fs/cgroup/system.slice/gogate.service/memory.max", "max\n");
        assert_eq!(detect_memory_limit(root.path()), 2 << 30);
        write("sys/fs/cgroup/system.slice/gogate.service/memory.max", "536870912\n");
        assert_eq!(detect_memory_limit(root.path()), 512 << 20);
        write("sys/fs/cgroup/system.slice/memory.max", "268435456\n");
        assert_eq!(detect_memory_limit(root.path()), 256 << 20);
        write("sys/fs/cgroup/memory/memory.limit_in_bytes", "134217728\n");
        assert_eq!(detect_memory_limit(root.path()), 128 << 20);
        write("sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes", "67108864\n");
        assert_eq!(detect_memory_limit(root.path()), 64 << 20);
    }

    #[test]
    fn thousands_of_slow_clients_fit_into_a_small_container() {
        let max = 32 << 20;
        let mut used = 0;
        for _ in 0..4_000 {
            used += read_size_for_usage(max, used);
        }
        assert!(used <= max, "{used}");
        assert_eq!(read_size_for_usage(max, 2 * max), READ_BYTES_MIN);
        assert!(
            read_size_for_usage(256 << 20, 0) >= 128 << 10,
            "reads have their full size with ample memory"
        );
    }
}
