//! The files in which a node saves its state before it takes the majority's state (P2).

use std::{collections::BTreeMap, fs, io};

use super::{serve_again, victims::Victims};
use crate::{
    client::{Client, Instance, Patience},
    processes::Processes,
};

/// The beginning of the name of a saved state, which is a file in the data directory.
const FILE_PREFIX: &str = "set-aside";

/// The beginning of the name of a file with uncommitted writes. Raft replaces such writes after any fail-over.
const UNCOMMITTED_PREFIX: &str = "set-aside-uncommitted";

const METRIC: &str = "\ngogate_replica_differences_total ";

/// The saved states that one node had at a certain moment.
pub struct SavedStates {
    node: usize,
    /// Files are compared by content, because a node whose disk was restored uses a name a second time.
    files: Vec<Vec<u8>>,
    times_logged: usize,
}

impl SavedStates {
    /// Reads the states that `node` has saved so far.
    pub fn of(processes: &Processes, node: usize) -> io::Result<Self> {
        let files = processes.read_files(node, FILE_PREFIX)?;
        Ok(Self { node, files, times_logged: processes.times_logged(node, FILE_PREFIX) })
    }

    /// Returns whether the node has since given up a state that it had applied.
    pub fn has_discarded(&self, processes: &Processes) -> io::Result<bool> {
        let added = self.added(processes)?;
        let uncommitted = processes.read_files(self.node, UNCOMMITTED_PREFIX)?;
        Ok(added.iter().any(|file| !uncommitted.contains(file)))
    }

    /// Returns the contents of the files that the node has saved since.
    fn added(&self, processes: &Processes) -> io::Result<Vec<Vec<u8>>> {
        let mut files = processes.read_files(self.node, FILE_PREFIX)?;
        files.retain(|file| !self.files.contains(file));
        Ok(files)
    }

    /// Checks that the node has since saved all of the `lost` writes, and reports that in its log, in its metrics and in
    /// the cluster status. Call this after the node has taken the majority's state.
    pub(super) fn expect_saved(&self, victims: &Victims<'_>, lost: &[Instance]) -> io::Result<()> {
        let (node, files) = (self.node, self.added(victims.processes)?);
        let mut saved = BTreeMap::new();
        for file in &files {
            saved.extend(self.restore(victims, file)?);
        }
        let missing = lost.iter().filter(|write| saved.get(&write.id) != Some(&write.content())).count();
        if missing > 0 {
            let (lost, files) = (lost.len(), files.len());
            let problem = format!("it discarded {missing} of {lost} acknowledged writes without saving them");
            victims.finding(node, &format!("{problem} (new files: {files})"));
            return Ok(());
        }
        let (mut probe, name) = (victims.probe(), victims.processes.name(node));
        victims.expect(node, "its log does not name the saved state", || {
            victims.processes.times_logged(node, FILE_PREFIX) > self.times_logged
        });
        victims.expect(node, "its metrics report no difference", || {
            let (_, metrics) = probe.unrecorded(node, "GET", "/metrics", None).unwrap_or_default();
            metrics.split_once(METRIC).is_some_and(|(_, value)| !value.starts_with('0'))
        });
        victims.expect(node, "the cluster status reports no difference", || {
            probe.member(victims.others(node)[0], name)["difference"].is_string()
        });
        Ok(())
    }

    /// Restores a saved state into a new cluster of one, as an operator would, and returns its instances.
    fn restore(&self, victims: &Victims<'_>, file: &[u8]) -> io::Result<BTreeMap<String, String>> {
        let dir = victims.processes.dir(self.node).join("restored");
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        let mut cluster = Processes::create(victims.processes.program(self.node), &dir, 1, 0, false)?;
        let backup = dir.join("backup");
        fs::write(&backup, file)?;
        cluster.start(0)?;
        let patience = Patience { asked: None, own: super::SERVES_WITHIN };
        let mut client = Client::new("restore".into(), cluster.admin(), victims.recorder.clone(), patience);
        if serve_again(&mut cluster, victims.recorder, &mut client, &[0])
            && let Err(error) = cluster.restore(0, &backup)
        {
            victims.finding(self.node, &format!("its saved state cannot be restored: {error}"));
        }
        Ok(client.instances(0).unwrap_or_default())
    }
}
