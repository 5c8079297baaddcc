//! Writes the error output of a FastCGI application to the diagnostic log, at a limited rate.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

/// The period in which at most [`BYTES_PER_PERIOD_MAX`] are logged, so that a script in a loop cannot fill the disk quickly.
const PERIOD: Duration = Duration::from_secs(10);
const BYTES_PER_PERIOD_MAX: usize = 1 << 20;
/// The approximate size of a log line without the application's text.
const LINE_OVERHEAD_BYTES: usize = 128;

/// One worker's rate limit for the error output of one endpoint.
#[derive(Debug, Default)]
pub(crate) struct StderrLog {
    period_start: Cell<Option<Instant>>,
    logged_bytes: Cell<usize>,
    /// The number of messages that were not logged since the last one that was.
    skipped: Cell<u64>,
}

impl StderrLog {
    pub(crate) fn write(&self, endpoint: &str, output: &[u8]) {
        let Some(skipped) = self.admit(output.len(), Instant::now()) else {
            if self.skipped.get() == 1 {
                tracing::warn!(
                    endpoint,
                    "a FastCGI application writes too much to stderr; skipping its output for up to 10 s"
                );
            }
            return;
        };
        let output = String::from_utf8_lossy(output.trim_ascii());
        // The output may quote a client's input, which must not begin a log line or control a terminal.
        let text = output.replace(char::is_control, " ");
        let skipped = Some(skipped).filter(|skipped| *skipped > 0);
        tracing::warn!(endpoint, text, skipped, "a FastCGI application wrote to stderr");
    }

    /// Returns the number of skipped messages if another message may be logged at `now`.
    fn admit(&self, bytes: usize, now: Instant) -> Option<u64> {
        if self.period_start.get().is_none_or(|start| now >= start + PERIOD) {
            self.period_start.set(Some(now));
            self.logged_bytes.set(0);
        }
        if self.logged_bytes.get() >= BYTES_PER_PERIOD_MAX {
            self.skipped.set(self.skipped.get() + 1);
            return None;
        }
        self.logged_bytes.set(self.logged_bytes.get() + bytes + LINE_OVERHEAD_BYTES);
        Some(self.skipped.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_messages_are_counted_in_the_next_period() {
        let (log, start) = (StderrLog::default(), Instant::now());
        assert_eq!((0..25).filter_map(|_| log.admit(BYTES_PER_PERIOD_MAX / 20, start)).count(), 20);
        assert_eq!([log.admit(1, start + PERIOD), log.admit(1, start + PERIOD)], [Some(5), Some(0)]);
    }
}
