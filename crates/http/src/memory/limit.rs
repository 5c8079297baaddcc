//! Detects how much memory the process may use, and who imposes that limit.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use gogate_telemetry::process::statistic;

#[derive(Debug)]
pub(super) struct Limit {
    bytes: AtomicUsize,
    pub(super) scope: Scope,
}

/// The processes that share a limit. Each variant holds the path of the file that reports their memory.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Scope {
    Machine(PathBuf),
    CgroupV1(PathBuf),
    CgroupV2(PathBuf),
}

impl Limit {
    pub(super) fn new(bytes: usize, scope: Scope) -> Self {
        Self { bytes: AtomicUsize::new(bytes), scope }
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Adopts a limit that was changed at run time, as `docker update` does. The limit stays if its cgroup cannot be read, for
    /// example because no file descriptor is left.
    pub(super) fn refresh(&self, root: &Path) {
        let (bytes, scope) = detect_limit(root);
        if scope == self.scope && !matches!(scope, Scope::Machine(_)) {
            self.bytes.store(bytes, Ordering::Relaxed);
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
        let (bytes, scope) = detect_limit(Path::new("/"));
        Limit::new(bytes, scope)
    })
}

fn detect_limit(root: &Path) -> (usize, Scope) {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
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
        for group in Path::new(own.trim_start_matches('/')).ancestors() {
            let directory = root.join(mount).join(group);
            // The file of an unlimited cgroup contains `max`, which fails to parse and is ignored.
            let bounds = files.iter().filter_map(|file| read(&directory.join(file)).trim().parse().ok());
            if let Some(bytes) = bounds.min().filter(|bytes| *bytes < lowest.0) {
                lowest = (bytes, scope(directory.join("memory.stat")));
            }
        }
    }
    lowest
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
            detect_limit(root.path())
        };
        assert_eq!(detect_limit(root.path()).0, usize::MAX);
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
        assert_eq!(write("sys/fs/cgroup/memory/memory.limit_in_bytes", "134217728\n").0, 128 << 20);
        let (bytes, scope) = write("sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes", "67108864\n");
        assert_eq!(
            (bytes, &scope),
            (64 << 20, &Scope::CgroupV1(at("sys/fs/cgroup/memory/docker/1/memory.stat")))
        );

        let limit = Limit::new(bytes, scope);
        for text in ["33554432\n", "unreadable"] {
            write("sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes", text);
            limit.refresh(root.path());
            assert_eq!(limit.bytes(), 32 << 20);
        }
    }
}
