//! Runs commands as a user does, in a temporary directory that is also the home directory.

use std::{fs, path::PathBuf, process::Command};

use parking_lot::Mutex;
use tempfile::TempDir;

use crate::harness::{TestCluster, gogate, run};

/// Held while a test runs `gogate dev`, because two clusters that start together would choose the same ports.
pub(super) static DEV_PORTS: Mutex<()> = Mutex::new(());

pub(super) struct Shell {
    home: TempDir,
}

impl Shell {
    pub(super) fn new() -> Self {
        Self { home: tempfile::tempdir().unwrap() }
    }

    /// Creates a shell whose current context, `test`, calls `cluster`.
    pub(super) fn with_context_of(cluster: &TestCluster) -> Self {
        let shell = Self::new();
        shell.ok(&format!("context create test --admin {}", cluster.admin_urls()));
        shell.ok("context use test");
        shell
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    pub(super) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Returns the command for `line`, which has the arguments of `gogate` after any number of `NAME=VALUE`.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = gogate();
        command.env_clear().env("HOME", self.home.path()).current_dir(self.home.path());
        command.envs(line.split_whitespace().map_while(|word| word.split_once('=')));
        command.args(line.split_whitespace().skip_while(|word| word.contains('=')));
        command
    }

    /// Runs `line`, checks its exit code, and returns its stdout and stderr.
    #[track_caller]
    pub(super) fn exits(&self, expected_code: i32, line: &str) -> (String, String) {
        let (code, stdout, stderr) = run(&mut self.command(line));
        assert_eq!(code, Some(expected_code), "{line}: {stdout}{stderr}");
        (stdout, stderr)
    }

    /// Runs `line`, which must succeed, and returns its stdout.
    #[track_caller]
    pub(super) fn ok(&self, line: &str) -> String {
        self.exits(0, line).0
    }

    #[track_caller]
    pub(super) fn json(&self, line: &str) -> serde_json::Value {
        serde_json::from_str(&self.ok(&format!("{line} -o json"))).unwrap()
    }
}
