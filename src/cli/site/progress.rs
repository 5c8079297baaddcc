//! The progress bar of an upload, which is drawn only if standard error is a terminal.

use std::io::{IsTerminal, stderr};

const WIDTH: usize = 30;

pub(super) struct ProgressBar {
    total: u64,
    done: u64,
    is_visible: bool,
}

pub(super) fn format_size(bytes: u64) -> String {
    match bytes {
        0..1024 => format!("{bytes} B"),
        1024..1_048_576 => format!("{:.1} KiB", bytes as f64 / 1024.0),
        _ => format!("{:.1} MiB", bytes as f64 / 1_048_576.0),
    }
}

impl ProgressBar {
    pub(super) fn new(total: u64) -> Self {
        Self { total: total.max(1), done: 0, is_visible: stderr().is_terminal() }
    }

    pub(super) fn advance(&mut self, bytes: u64) {
        self.done += bytes;
        if self.is_visible {
            let percent = (self.done * 100 / self.total) as usize;
            eprint!("\r[{:<WIDTH$}] {percent:>3} %", "#".repeat(percent * WIDTH / 100));
        }
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        if self.is_visible {
            eprintln!();
        }
    }
}
