//! Writes the log to stderr, off the threads that log.
//!
//! Job: lines are gathered in memory, and one thread writes them. Invariants: nobody who logs waits for whoever reads the log:
//! lines that do not fit are dropped and counted, those of the audit log last of all; stderr itself stays blocking, since other
//! processes may share it. Neighbours: `telemetry` starts it, `cli::serve` closes it when the node has ended.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io::{self, Write, stderr},
    panic::{self, PanicHookInfo},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

/// What changes and refusals of the admin API are logged as; on unless a directive of its own says otherwise.
pub const AUDIT: &str = "audit";

/// Bytes that may wait.
const BYTES_MAX: usize = 1 << 20;

/// The same with the lines of the audit log.
const AUDIT_BYTES_MAX: usize = 2 * BYTES_MAX;

/// How long the last lines may take: a pipe that nobody reads must not hold up the exit.
const CLOSE_WAIT: Duration = Duration::from_secs(1);

/// Lines of this process that were dropped.
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// The log's end of the thread that writes.
#[derive(Clone, Default)]
pub struct LogWriter(Arc<Shared>);

#[derive(Default)]
struct Shared {
    waiting: Mutex<Waiting>,
    changed: Condvar,
}

#[derive(Default)]
struct Waiting {
    lines: Vec<u8>,
    /// More were taken, and are not written yet.
    is_writing: bool,
    /// Dropped since the last report.
    lost: u64,
}

/// Writes one event.
pub struct Line<'a> {
    shared: &'a Shared,
    bytes_max: usize,
}

/// Lines of the log that were dropped because nobody read it.
#[must_use]
pub fn dropped() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

// === impl LogWriter ===

impl LogWriter {
    /// Starts the thread, and has panics reported by it as well.
    pub(super) fn start() -> io::Result<Self> {
        let log = Self::default();
        let shared = Arc::clone(&log.0);
        thread::Builder::new().name("log".to_owned()).spawn(move || shared.write_to(&mut stderr()))?;
        let shared = Arc::clone(&log.0);
        panic::set_hook(Box::new(move |panic| shared.add(report(panic).as_bytes(), AUDIT_BYTES_MAX)));
        Ok(log)
    }

    /// Returns when all lines are written, or nobody reads them.
    pub fn flush(&self) {
        let waits = |waiting: &mut Waiting| waiting.is_writing || !waiting.lines.is_empty();
        self.0.changed.wait_while_for(&mut self.0.lock(), waits, CLOSE_WAIT);
    }
}

impl<'a> MakeWriter<'a> for LogWriter {
    type Writer = Line<'a>;

    fn make_writer(&'a self) -> Line<'a> {
        Line { shared: &self.0, bytes_max: BYTES_MAX }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Line<'a> {
        let bytes_max = if event.target() == AUDIT { AUDIT_BYTES_MAX } else { BYTES_MAX };
        Line { shared: &self.0, bytes_max }
    }
}

/// As the standard library words it.
fn report(panic: &PanicHookInfo<'_>) -> String {
    let thread = thread::current();
    let backtrace = Backtrace::capture();
    let mut report = format!("\nthread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
    if backtrace.status() == BacktraceStatus::Captured {
        report.push_str(&format!("stack backtrace:\n{backtrace}"));
    }
    report
}

// === impl Shared ===

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }

    fn add(&self, line: &[u8], bytes_max: usize) {
        let mut waiting = self.lock();
        if waiting.lines.len() + line.len() > bytes_max {
            waiting.lost += 1;
            DROPPED.fetch_add(1, Ordering::Relaxed);
            return;
        }
        waiting.lines.extend_from_slice(line);
        self.changed.notify_all();
    }

    /// Never returns.
    fn write_to(&self, output: &mut impl Write) {
        let mut lines = Vec::new();
        loop {
            let is_idle = |waiting: &mut Waiting| waiting.lines.is_empty();
            let mut waiting = self.lock();
            self.changed.wait_while(&mut waiting, is_idle);
            std::mem::swap(&mut lines, &mut waiting.lines);
            waiting.is_writing = true;
            drop(waiting);
            // Lines that cannot be written, as on a full disk, are lost: there is nowhere else to say so.
            let _ = output.write_all(&lines);
            lines.clear();
            lines.shrink_to(BYTES_MAX / 16);
            let mut waiting = self.lock();
            waiting.is_writing = false;
            let lost = std::mem::take(&mut waiting.lost);
            drop(waiting);
            self.changed.notify_all();
            if lost > 0 {
                tracing::warn!(lost, "the log was not read: lines are lost");
            }
        }
    }
}

// === impl Line ===

impl Write for Line<'_> {
    /// An event comes whole.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.shared.add(line, self.bytes_max);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn a_reader_that_stops_costs_lines_and_those_of_the_audit_log_last() {
        let (mut reader, mut writer) = io::pipe().unwrap();
        let log = LogWriter::default();
        let shared = Arc::clone(&log.0);
        thread::spawn(move || shared.write_to(&mut writer));
        let line = [vec![b'x'; 999], vec![b'\n']].concat();
        // More than the pipe and the memory take, which the thread may have emptied once.
        for _ in 0..3000 {
            log.make_writer().write_all(&line).unwrap();
        }
        let lost = log.0.lock().lost;
        assert!(lost > 0);
        Line { shared: &log.0, bytes_max: AUDIT_BYTES_MAX }.write_all(b"who did it\n").unwrap();
        assert_eq!(log.0.lock().lost, lost);
        let read = thread::spawn(move || {
            let mut read = Vec::new();
            let mut buffer = [0; 4096];
            while !read.ends_with(b"who did it\n") {
                let length = reader.read(&mut buffer).unwrap();
                read.extend_from_slice(&buffer[..length]);
            }
            read
        });
        assert_eq!(read.join().unwrap().len(), (3000 - lost as usize) * line.len() + 11);
        log.flush();
        assert!(log.0.lock().lines.is_empty());
    }
}
