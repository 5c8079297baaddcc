//! Detects how much memory the process may use.

use std::{fs, path::Path, sync::OnceLock};

/// Returns the process's memory limit in bytes, which is the lower of the machine's memory and its cgroup
/// limits.
#[inline]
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
}
