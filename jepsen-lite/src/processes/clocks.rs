//! Skews the wall clocks of nodes with libfaketime.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

/// The paths at which Debian's package `faketime` installs its library.
const LIBFAKETIME_PATHS: [&str; 2] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
];

/// The files through which a node's wall clock is set.
pub(super) struct FakeClock {
    library: PathBuf,
    /// The file from which libfaketime reads the clock's offset.
    offset_file: PathBuf,
}

impl FakeClock {
    /// Creates a clock without an offset in `node_dir`. Returns `None` if libfaketime is not installed.
    pub(super) fn create(node_dir: &Path) -> io::Result<Option<Self>> {
        let Some(library) = LIBFAKETIME_PATHS.iter().map(Path::new).find(|path| path.exists()) else {
            return Ok(None);
        };
        let clock = Self { library: library.to_owned(), offset_file: node_dir.join("clock") };
        clock.set(0)?;
        Ok(Some(clock))
    }

    pub(super) fn set(&self, offset_s: i64) -> io::Result<()> {
        fs::write(&self.offset_file, format!("{offset_s:+}s\n"))
    }

    /// Makes the process that `command` starts use this clock.
    pub(super) fn preload(&self, command: &mut Command) {
        command
            .env("LD_PRELOAD", &self.library)
            .env("FAKETIME_TIMESTAMP_FILE", &self.offset_file)
            .env("FAKETIME_NO_CACHE", "1")
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    }

    /// Returns whether the process has loaded libfaketime.
    pub(super) fn is_loaded_in(&self, pid: u32) -> io::Result<bool> {
        let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
        Ok(maps.lines().any(|line| line.ends_with(&*self.library.to_string_lossy())))
    }
}
