//! Measures the memory that counts against the node's limit. The page cache does not count, because the kernel reclaims it.

use std::{
    fs::File,
    os::unix::fs::FileExt,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
};

use gogate_telemetry::process::statistic;
use parking_lot::Mutex;

use super::limit::{Limit, Scope};

/// The kernel's stack and task structure of one thread.
const KERNEL_BYTES_PER_THREAD: usize = 24 << 10;
/// Without a cgroup limit, other processes count up to the machine's memory divided by this number. A database that fills its
/// machine on purpose must not make a small gateway beside it refuse requests.
const NEIGHBOUR_MACHINE_DIVISOR: usize = 2;
/// The kernel's memory for other processes counts up to this multiple of their resident memory. Any more is assumed to be caches.
const NEIGHBOUR_KERNEL_FACTOR: usize = 2;
/// Every statistic that is used lies within this many bytes from the start of its file.
const FILE_BYTES_MAX: usize = 16 << 10;

/// The reserved bytes, by where their memory is.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Reserved {
    pub(super) in_process: usize,
    pub(super) sockets: usize,
    pub(super) pipes: usize,
}

/// Reads the kernel's statistics. The files stay open, so that measuring works when no file descriptor is left.
#[derive(Debug)]
pub(super) struct Meter {
    limit: &'static Limit,
    process_file: Option<File>,
    scope_files: Mutex<ScopeFiles>,
    /// The lowest resident memory so far, which is about what the program needs without traffic.
    program_bytes: AtomicUsize,
    /// The percentage of the estimated kernel memory that counts against the limit. It is below 100 if the cgroup reports less
    /// than the estimate, as on kernels that do not charge accepted sockets to the cgroup.
    charged_kernel_percent: AtomicUsize,
    socket_queue_bytes: AtomicUsize,
    neighbour_bytes: AtomicUsize,
}

#[derive(Debug)]
struct ScopeFiles {
    scope: Scope,
    statistics: Option<File>,
    /// Version 1 of cgroups reports the kernel's memory in a file of its own.
    kernel: Option<File>,
}

struct ProcessMemory {
    /// The resident memory without mapped files. It includes the free pages that the allocator retains.
    resident: usize,
    /// An estimate of the kernel's memory for the page tables, threads and sockets of the process.
    kernel: usize,
}

impl ScopeFiles {
    fn open(scope: Scope) -> Self {
        let (Scope::Machine(path) | Scope::CgroupV1(path) | Scope::CgroupV2(path)) = &scope;
        let (statistics, kernel) =
            (File::open(path).ok(), File::open(path.with_file_name("memory.kmem.usage_in_bytes")).ok());
        Self { scope, statistics, kernel }
    }
}

impl Meter {
    pub(super) fn new(limit: &'static Limit, process_status: &Path) -> Self {
        Self {
            limit,
            process_file: File::open(process_status).ok(),
            scope_files: Mutex::new(ScopeFiles::open(limit.scope())),
            program_bytes: AtomicUsize::new(usize::MAX),
            charged_kernel_percent: AtomicUsize::new(100),
            socket_queue_bytes: AtomicUsize::new(0),
            neighbour_bytes: AtomicUsize::new(0),
        }
    }

    /// Returns the memory of the process, plus what [`Self::measure_scope`] last found outside it.
    pub(super) fn measure(&self, reserved: Reserved) -> Option<usize> {
        let ProcessMemory { resident, kernel } = self.measure_process(reserved)?;
        let program = self.program_bytes.fetch_min(resident, Ordering::Relaxed).min(resident);
        // Reserved memory may not be resident yet, such as a window that a service is about to fill.
        let own = resident.max(program + reserved.in_process);
        let kernel = kernel * self.charged_kernel_percent.load(Ordering::Relaxed) / 100 + reserved.pipes;
        Some(own + kernel + self.socket_queue_bytes() + self.neighbour_bytes.load(Ordering::Relaxed))
    }

    /// Measures the data in socket queues, and the memory of the other processes that share the limit, such as the old process
    /// during an upgrade. This can take milliseconds on a host with many cgroups, so a worker must not call it.
    pub(super) fn measure_scope(&self, reserved: Reserved) {
        let Some(own) = self.measure_process(reserved) else { return };
        let (scope, mut files) = (self.limit.scope(), self.scope_files.lock());
        if files.scope != scope {
            *files = ScopeFiles::open(scope);
        }
        let measured = read(files.statistics.as_ref(), |text| {
            let get = |name| statistic(text, name);
            Some(match files.scope {
                Scope::Machine(_) => {
                    let unavailable = get("MemTotal")?.saturating_sub(get("MemAvailable")?);
                    (unavailable.saturating_sub(own.kernel), None, 0)
                }
                // Version 1 does not count socket queues against the limit.
                Scope::CgroupV1(_) => {
                    let kernel = read(files.kernel.as_ref(), |text| text.trim().parse().ok());
                    (get("total_rss")? + get("total_shmem").unwrap_or(0), kernel, 0)
                }
                Scope::CgroupV2(_) => (get("anon")? + get("shmem")?, get("kernel"), get("sock")?),
            })
        });
        let Some((resident, kernel, socket_queues)) = measured else { return };
        let others = resident.saturating_sub(own.resident);
        let neighbours = match files.scope {
            Scope::Machine(_) => others.min(self.limit.bytes() / NEIGHBOUR_MACHINE_DIVISOR),
            _ => {
                others
                    + kernel
                        .unwrap_or(0_usize)
                        .saturating_sub(own.kernel)
                        .min(NEIGHBOUR_KERNEL_FACTOR * others)
            }
        };
        self.neighbour_bytes.store(neighbours, Ordering::Relaxed);
        self.socket_queue_bytes.store(socket_queues, Ordering::Relaxed);
        // The cgroup's figure must not raise the estimate, because that figure includes caches that the kernel can reclaim.
        let percent = kernel.map_or(100, |charged| (charged * 100).div_ceil(own.kernel.max(1)).min(100));
        self.charged_kernel_percent.store(percent, Ordering::Relaxed);
    }

    fn measure_process(&self, reserved: Reserved) -> Option<ProcessMemory> {
        read(self.process_file.as_ref(), |text| {
            let threads = statistic(text, "Threads")? * KERNEL_BYTES_PER_THREAD;
            let kernel = statistic(text, "VmPTE")? + threads + reserved.sockets;
            Some(ProcessMemory { resident: statistic(text, "RssAnon")?, kernel })
        })
    }

    /// Returns the data in the kernel's socket queues, as of the last call of [`Self::measure_scope`].
    pub(super) fn socket_queue_bytes(&self) -> usize {
        self.socket_queue_bytes.load(Ordering::Relaxed)
    }
}

/// The buffer is on the stack, so that measuring does not change what is measured.
fn read<T>(file: Option<&File>, parse: impl FnOnce(&str) -> Option<T>) -> Option<T> {
    let mut buffer = [0; FILE_BYTES_MAX];
    let length = file?.read_at(&mut buffer, 0).ok()?;
    parse(&String::from_utf8_lossy(&buffer[..length]))
}

#[cfg(test)]
mod tests {
    use std::{fs, path::PathBuf};

    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns the measured MiB of a process with 20 MiB of resident memory and 1 MiB in the kernel, within a limit of 100 MiB.
    fn measured_mib(scope: fn(PathBuf) -> Scope, statistics: &str, reserved: Reserved) -> usize {
        let directory = tempfile::tempdir().unwrap();
        let (status, stat) = (directory.path().join("status"), directory.path().join("stat"));
        let process = "RssAnon:\t20480 kB\nRssFile:\t50000 kB\nVmPTE:\t976 kB\nThreads:\t2\n";
        fs::write(&status, process).unwrap();
        fs::write(&stat, statistics).unwrap();
        let meter = Meter::new(Box::leak(Box::new(Limit::new(100 * MIB, scope(stat)))), &status);
        meter.measure_scope(reserved);
        meter.measure(reserved).unwrap() / MIB
    }

    fn cgroup_v2(anon: usize, shmem: usize, sock: usize) -> usize {
        let [anon, shmem, sock, file] = [anon, shmem, sock, 70].map(|mib| mib * MIB);
        let statistics = format!("anon_thp 0\nanon {anon}\nfile {file}\nsock {sock}\nshmem {shmem}\n");
        measured_mib(Scope::CgroupV2, &statistics, Reserved::default())
    }

    #[test]
    fn socket_queues_and_shared_memory_count_but_the_page_cache_does_not() {
        assert_eq!([cgroup_v2(20, 0, 0), cgroup_v2(20, 5, 0), cgroup_v2(20, 0, 60)], [21, 26, 81]);
        let version_1 =
            format!("rss 1\ntotal_cache {}\ntotal_rss {}\ntotal_shmem {MIB}\n", 70 * MIB, 20 * MIB);
        assert_eq!(measured_mib(Scope::CgroupV1, &version_1, Reserved::default()), 22);
    }

    #[test]
    fn other_processes_of_a_cgroup_count_with_their_kernel_memory() {
        assert_eq!([cgroup_v2(50, 0, 0), cgroup_v2(90, 0, 0)], [51, 91]);
        let statistics = format!("anon {}\nshmem 0\nsock 0\nkernel {}\n", 50 * MIB, 21 * MIB);
        assert_eq!(measured_mib(Scope::CgroupV2, &statistics, Reserved::default()), 71);
    }

    #[test]
    fn other_processes_of_a_machine_count_up_to_half_of_its_memory() {
        let with_available = |mib: usize| {
            let meminfo = format!("MemTotal: 102400 kB\nMemAvailable: {} kB\n", mib * 1024);
            measured_mib(Scope::Machine, &meminfo, Reserved::default())
        };
        assert_eq!([70, 1].map(with_available), [30, 71]);
    }

    #[test]
    fn sockets_count_as_the_lower_of_their_estimate_and_the_charged_kernel_memory() {
        let with_kernel = |mib: usize| {
            let statistics = format!("anon 0\nshmem 0\nsock 0\nkernel {}\n", mib * MIB);
            measured_mib(Scope::CgroupV2, &statistics, Reserved { sockets: 19 * MIB, ..Reserved::default() })
        };
        assert_eq!([10, 70].map(with_kernel), [30, 40]);
    }

    #[test]
    fn reserved_memory_counts_before_it_is_resident() {
        let reserved = Reserved { in_process: 30 * MIB, sockets: 0, pipes: 5 * MIB };
        assert_eq!(measured_mib(Scope::CgroupV2, "", reserved), 56);
    }
}
