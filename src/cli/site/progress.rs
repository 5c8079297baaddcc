//! The progress of a publication. A terminal gets one line that is redrawn, and a log gets a new line now and then.

use std::{
    io::{IsTerminal, stderr},
    time::{Duration, Instant},
};

const BAR_WIDTH: usize = 30;
const LOG_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Progress {
    is_terminal: bool,
    has_open_line: bool,
    logged_at: Instant,
}

pub(super) fn format_size(bytes: u64) -> String {
    match bytes {
        0..1024 => format!("{bytes} B"),
        1024..1_048_576 => format!("{:.1} KiB", bytes as f64 / 1024.0),
        _ => format!("{:.1} MiB", bytes as f64 / 1_048_576.0),
    }
}

impl Progress {
    pub(super) fn new() -> Self {
        Self { is_terminal: stderr().is_terminal(), has_open_line: false, logged_at: Instant::now() }
    }

    pub(super) fn show_share(&mut self, done: u64, total: u64) {
        let percent = (done * 100 / total.max(1)) as usize;
        self.show(&format!("[{:<BAR_WIDTH$}] {percent:>3} %", "#".repeat(percent * BAR_WIDTH / 100)));
    }

    pub(super) fn show(&mut self, text: &str) {
        if self.is_terminal {
            // The escape sequence erases the rest of a longer line.
            eprint!("\r{text}\x1b[K");
            self.has_open_line = true;
        } else if self.logged_at.elapsed() >= LOG_INTERVAL {
            eprintln!("{text}");
            self.logged_at = Instant::now();
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.has_open_line {
            eprintln!();
        }
    }
}
