//! The standard `process_*` metrics of Prometheus' client libraries.
//!
//! The collector of the `prometheus` crate is not used, because it rounds the CPU time down to whole seconds.

use std::{fs, sync::LazyLock, time::Duration};

use prometheus::proto::{Counter, Metric, MetricFamily, MetricType};
use rustix::{
    process::{Resource, getrlimit},
    time::{ClockId, clock_gettime},
};

use crate::metrics::{family, gauge};

/// The unit of times in /proc, which Linux fixes at this value (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;

static START_TIME_SECONDS: LazyLock<Option<f64>> = LazyLock::new(|| {
    let boot_time = statistic(&fs::read_to_string("/proc/stat").ok()?, "btime")?;
    // The start time is the 20th field after the program's name, which may itself contain spaces. See proc_pid_stat(5).
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let ticks: f64 = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()?;
    Some(boot_time as f64 + ticks / TICKS_PER_SECOND)
});

/// Parses the statistic `name` from the text of a kernel file, such as `anon 4096` in `memory.stat` or `VmRSS: 4 kB` in
/// `/proc/self/status`. A value in kB is converted to bytes. Returns `None` if the statistic is missing or is not a number.
pub fn statistic(text: &str, name: &str) -> Option<usize> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix([':', ' ']))?.trim();
    match rest.strip_suffix(" kB") {
        Some(kib) => kib.parse::<usize>().ok()?.checked_mul(1024),
        None => rest.parse().ok(),
    }
}

/// Returns the metrics of this process. A metric is missing if the kernel does not report it.
pub fn metric_families() -> Vec<MetricFamily> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let from_status = |name| statistic(&status, name).map(|value| value as f64);
    let files_max = getrlimit(Resource::Nofile).current;
    let gauges = [
        ("process_resident_memory_bytes", "resident memory", from_status("VmRSS")),
        ("process_virtual_memory_bytes", "virtual memory", from_status("VmSize")),
        ("process_threads", "threads", from_status("Threads")),
        ("process_open_fds", "open file descriptors", open_descriptors().map(|count| count as f64)),
        ("process_max_fds", "the limit of open file descriptors", files_max.map(|count| count as f64)),
        ("process_start_time_seconds", "the Unix time at which the process started", *START_TIME_SECONDS),
    ];
    let gauges =
        gauges.into_iter().filter_map(|(name, help, value)| Some(gauge(name, help, [(Vec::new(), value?)])));
    gauges.chain([cpu_time_family()]).collect()
}

fn open_descriptors() -> Option<u64> {
    // Linux 6.2 and later report the number as the directory's size, which is much faster than listing the directory.
    match fs::metadata("/proc/self/fd").ok()?.len() {
        0 => Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64),
        count => Some(count),
    }
}

fn cpu_time_family() -> MetricFamily {
    let time = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
    let mut counter = Counter::default();
    counter.set_value(time.as_secs_f64());
    let mut metric = Metric::default();
    metric.set_counter(counter);
    family("process_cpu_seconds_total", "user and system CPU time", MetricType::COUNTER, [metric])
}
