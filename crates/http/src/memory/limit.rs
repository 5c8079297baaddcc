//! Detects how much memory the process may use, and who imposes that limit.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use gogate_telemetry::process::statistic;
use parking_lot::Mutex;

#[derive(Debug)]
pub(super) struct Limit {
    bytes: AtomicUsize,
    scope: Mutex<Scope>,
}

struct DetectedLimit {
    bytes: usize,
    scope: Scope,
    /// Whether every file that exists could be read.
    is_complete: bool,
}

/// The processes that share a limit. Each variant holds the path of the file that reports their memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Scope {
    Machine(PathBuf),
    CgroupV1(PathBuf),
    CgroupV2(PathBuf),
}

impl Limit {
    pub(super) fn new(bytes: usize, scope: Scope) -> Self {
        Self { bytes: AtomicUsize::new(bytes), scope: Mutex::new(scope) }
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn scope(&self) -> Scope {
        self.scope.lock().clone()
    }

    /// Adopts a limit that was added, changed or removed at run time, as `docker update` does. A limit does not count as removed if
    /// a file cannot be read, for example because no file descriptor is left.
    pub(super) fn refresh(&self, root: &Path) {
        let DetectedLimit { bytes, scope, is_complete } = detect_limit(root);
        let mut current = self.scope.lock();
        let is_same_cgroup = scope == *current && !matches!(scope, Scope::Machine(_));
        if is_complete || is_same_cgroup || bytes < self.bytes() {
            self.bytes.store(bytes, Ordering::Relaxed);
            *current = scope;
        }
    }
}

/// Returns the process's memory limit in bytes, which is the lower of the machine's memory and its cgroup
/// limits.
#[inline]
pub fn memory_max() -> usize {
    limit().bytes()
}

#[inline]
pub(super) fn limit() -> &'static Limit {
    static LIMIT: OnceLock<Limit> = OnceLock::new();
    LIMIT.get_or_init(|| {
        let DetectedLimit { bytes, scope, .. } = detect_limit(Path::new("/"));
        Limit::new(bytes, scope)
    })
}

fn detect_limit(root: &Path) -> DetectedLimit {
    let mut is_complete = true;
    let mut read = |path: &Path| {
        let text = fs::read_to_string(path);
        text.inspect_err(|error| is_complete &= error.kind() == ErrorKind::NotFound).unwrap_or_default()
    };
    let meminfo = root.join("proc/meminfo");
    let bytes = statistic(&read(&meminfo), "MemTotal").unwrap_or(usize::MAX);
    let mut lowest = (bytes, Scope::Machine(meminfo));
    // Each line is `id:controllers:path`, with no controllers in cgroup v2. See cgroups(7).
    for line in read(&root.join("proc/self/cgroup")).lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(own)) = (parts.next(), parts.next()) else { continue };
        let (mount, files, scope): (_, &[_], fn(_) -> _) = match controllers {
            // The kernel throttles the whole process above `memory.high`, which is as bad as killing it.
            "" => ("sys/fs/cgroup", &["memory.max", "memory.high"], Scope::CgroupV2),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"], Scope::CgroupV1)
            }
            _ => continue,
        };
        // The limits of ancestor cgroups apply too. A container sees its own cgroup as the root.
        let mut top = PathBuf::new();
        for group in Path::new(own.trim_start_matches('/')).ancestors() {
            let directory = root.join(mount).join(group);
            // The file of an unlimited cgroup contains `max`, which fails to parse and is ignored.
            let bounds = files.iter().filter_map(|file| read(&directory.join(file)).trim().parse().ok());
            if let Some(bytes) = bounds.min().filter(|bytes| *bytes < lowest.0) {
                lowest = (bytes, scope(directory.join("memory.stat")));
            }
            top = directory.join("memory.stat");
        }
        // Version 1 also reports the lowest limit of the ancestors that a container cannot see.
        if !controllers.is_empty()
            && let Some(bytes) =
                statistic(&read(&top), "hierarchical_memory_limit").filter(|bytes| *bytes < lowest.0)
        {
            lowest = (bytes, scope(top));
        }
    }
    DetectedLimit { bytes: lowest.0, scope: lowest.1, is_complete }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_the_lowest_of_machine_and_cgroups() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        let write = |path: &str, text: &str| {
            fs::create_dir_all(at(path).parent().unwrap()).unwrap();
            fs::write(at(path), text).unwrap();
            let detected = detect_limit(root.path());
            (detected.bytes, detected.scope)
        };
        assert_eq!(detect_limit(root.path()).bytes, usize::MAX);
        let machine = (2 << 30, Scope::Machine(at("proc/meminfo")));
        assert_eq!(write("proc/meminfo", "MemTotal:        2097152 kB\nMemFree: 1 kB\n"), machine);
        write("proc/self/cgroup", "5:cpu,memory:/docker/1\n0::/system.slice/gogate.service\n");
        assert_eq!(write("sys/fs/cgroup/system.slice/gogate.service/memory.max", "max\n"), machine);
        assert_eq!(write("sys/fs/cgroup/system.slice/gogate.service/memory.max", "536870912\n").0, 512 << 20);
        assert_eq!(
            write("sys/fs/cgroup/system.slice/gogate.service/memory.high", "402653184\n").0,
            384 << 20
        );
        assert_eq!(
            write("sys/fs/cgroup/system.slice/memory.max", "268435456\n"),
            (256 << 20, Scope::CgroupV2(at("sys/fs/cgroup/system.slice/memory.stat")))
        );
        assert_eq!(
            write("sys/fs/cgroup/memory/memory.stat", "cache 1\nhierarchical_memory_limit 201326592\n").0,
            192 << 20
        );
        assert_eq!(write("sys/fs/cgroup/memory/memory.limit_in_bytes", "134217728\n").0, 128 << 20);
        let (bytes, scope) = write("sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes", "67108864\n");
        assert_eq!(
            (bytes, &scope),
            (64 << 20, &Scope::CgroupV1(at("sys/fs/cgroup/memory/docker/1/memory.stat")))
        );
    }

    #[test]
    fn a_limit_can_be_added_changed_and_removed_but_stays_while_it_is_unreadable() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        ["proc/self", "sys/fs/cgroup"].map(at).iter().for_each(|path| fs::create_dir_all(path).unwrap());
        fs::write(at("proc/meminfo"), "MemTotal: 1 kB\n").unwrap();
        fs::write(at("proc/self/cgroup"), "0::/\n").unwrap();
        let (machine, cgroup) =
            (Scope::Machine(at("proc/meminfo")), Scope::CgroupV2(at("sys/fs/cgroup/memory.stat")));
        let limit = Limit::new(1024, machine.clone());
        // Reading fails for bytes that are not UTF-8.
        for (content, bytes, scope) in [
            (&b"128"[..], 128, &cgroup),
            (b"256", 256, &cgroup),
            (b"\xff", 256, &cgroup),
            (b"max", 1024, &machine),
        ] {
            fs::write(at("sys/fs/cgroup/memory.max"), content).unwrap();
            limit.refresh(root.path());
            assert_eq!((limit.bytes(), &limit.scope()), (bytes, scope), "{content:?}");
        }
    }
}
