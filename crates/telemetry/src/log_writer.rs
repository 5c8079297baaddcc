//! Writes the diagnostic log to stderr from a background thread.
//!
//! Logging never waits for the log's reader. Lines are buffered in memory, and are dropped and counted when
//! the buffer is full. Audit lines have a higher limit. stderr is left in blocking mode, because other
//! processes may share it.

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

/// The tracing target of the audit log, which records the admin API's changes and rejected calls. It is
/// enabled at every log level, unless the log filter sets a level for `audit` explicitly.
pub const AUDIT: &str = "audit";

/// Maximum number of buffered log bytes.
const BUFFER_BYTES_MAX: usize = 1 << 20;

/// The higher buffer limit for audit lines and panics, so that they are dropped last.
const AUDIT_BYTES_MAX: usize = 2 * BUFFER_BYTES_MAX;

/// Timeout for the final flush, so that a blocked pipe cannot delay the exit.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of log lines that this process has dropped.
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// A handle to the log's buffer and writer thread.
#[derive(Clone, Default)]
pub struct LogWriter(Arc<SharedLogBuffer>);

#[derive(Default)]
struct SharedLogBuffer {
    waiting: Mutex<LineBuffer>,
    changed: Condvar,
}

#[derive(Default)]
struct LineBuffer {
    lines: Vec<u8>,
    /// Whether the writer thread has taken lines that it has not finished writing.
    is_writing: bool,
    /// The number of lines dropped since the last warning.
    lost: u64,
}

/// The writer for a single log event.
pub struct Line<'a> {
    shared: &'a SharedLogBuffer,
    bytes_max: usize,
}

/// Returns the number of log lines that were dropped because the buffer was full.
#[must_use]
pub fn dropped() -> u64 {
    DROPPED_LINES.load(Ordering::Relaxed)
}

impl LogWriter {
    /// Starts the writer thread, and installs a panic hook that logs through it.
    pub(super) fn start() -> io::Result<Self> {
        let log = Self::default();
        let shared = Arc::clone(&log.0);
        thread::Builder::new().name("log".to_owned()).spawn(move || shared.write_to(&mut stderr()))?;
        let shared = Arc::clone(&log.0);
        panic::set_hook(Box::new(move |panic| shared.add(format_panic(panic).as_bytes(), AUDIT_BYTES_MAX)));
        Ok(log)
    }

    /// Waits up to a second for all buffered lines to be written.
    pub fn flush(&self) {
        let waits = |waiting: &mut LineBuffer| waiting.is_writing || !waiting.lines.is_empty();
        self.0.changed.wait_while_for(&mut self.0.lock(), waits, CLOSE_TIMEOUT);
    }
}

impl<'a> MakeWriter<'a> for LogWriter {
    type Writer = Line<'a>;

    fn make_writer(&'a self) -> Line<'a> {
        Line { shared: &self.0, bytes_max: BUFFER_BYTES_MAX }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Line<'a> {
        let bytes_max = if event.target() == AUDIT { AUDIT_BYTES_MAX } else { BUFFER_BYTES_MAX };
        Line { shared: &self.0, bytes_max }
    }
}

/// Formats a panic like the standard library's default hook.
fn format_panic(panic: &PanicHookInfo<'_>) -> String {
    let thread = thread::current();
    let backtrace = Backtrace::capture();
    let mut report = format!("\nthread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
    if backtrace.status() == BacktraceStatus::Captured {
        report.push_str(&format!("stack backtrace:\n{backtrace}"));
    }
    report
}

impl SharedLogBuffer {
    fn lock(&self) -> MutexGuard<'_, LineBuffer> {
        self.waiting.lock()
    }

    fn add(&self, line: &[u8], bytes_max: usize) {
        let mut waiting = self.lock();
        if waiting.lines.len() + line.len() > bytes_max {
            waiting.lost += 1;
            DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
            return;
        }
        waiting.lines.extend_from_slice(line);
        self.changed.notify_all();
    }

    /// Writes buffered lines to `output` forever.
    fn write_to(&self, output: &mut impl Write) {
        let mut lines = Vec::new();
        loop {
            let is_idle = |waiting: &mut LineBuffer| waiting.lines.is_empty();
            let mut waiting = self.lock();
            self.changed.wait_while(&mut waiting, is_idle);
            std::mem::swap(&mut lines, &mut waiting.lines);
            waiting.is_writing = true;
            drop(waiting);
            // Ignore write errors, such as a full disk, because there is nowhere else to report them.
            let _ = output.write_all(&lines);
            lines.clear();
            lines.shrink_to(BUFFER_BYTES_MAX / 16);
            let mut waiting = self.lock();
            waiting.is_writing = false;
            let lost = std::mem::take(&mut waiting.lost);
            drop(waiting);
            self.changed.notify_all();
            if lost > 0 {
                tracing::warn!(lost, "log lines were dropped because stderr was blocked");
            }
        }
    }
}

impl Write for Line<'_> {
    /// Buffers one line. `tracing_subscriber` passes each event in a single call.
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
    fn a_stalled_reader_drops_ordinary_lines_before_audit_lines() {
        let (mut reader, mut writer) = io::pipe().unwrap();
        let log = LogWriter::default();
        let shared = Arc::clone(&log.0);
        thread::spawn(move || shared.write_to(&mut writer));
        let line = [vec![b'x'; 999], vec![b'\n']].concat();
        // Overflow the log. That takes more than the capacity of the pipe plus two buffers, because the
        // writer thread may hold one full buffer while another fills.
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
