//! Checks the files to which a diverged node saves its state before adopting the majority's state (guarantee
//! P2 in docs/design/guarantees.md).

use std::{collections::BTreeMap, fs, io};

use super::{await_serving, context::FaultContext};
use crate::{
    client::{Client, Instance, Timeouts},
    processes::Processes,
};

/// The name prefix of the backup files that a node writes before it discards a diverged state.
const FILE_PREFIX: &str = "set-aside";

/// The file name prefix of saved uncommitted writes. Raft may overwrite such writes after any failover.
const UNCOMMITTED_PREFIX: &str = "set-aside-uncommitted";

const REPLICA_DIFFERENCES_METRIC: &str = "\ngogate_replica_differences_total ";

/// The backup files that one node has written so far, each before discarding a state that diverged from the
/// majority.
pub struct SavedStates {
    node: usize,
    /// The contents of the saved state files. Names cannot identify the files, because a node whose disk was
    /// restored reuses file names.
    files: Vec<Vec<u8>>,
    times_logged: usize,
}

impl SavedStates {
    /// Reads the states that `node` has saved so far.
    pub fn read_from_node(processes: &Processes, node: usize) -> io::Result<Self> {
        let files = processes.read_files(node, FILE_PREFIX)?;
        Ok(Self { node, files, times_logged: processes.times_logged(node, FILE_PREFIX) })
    }

    /// Returns whether the node has replaced its state with the majority's since its backup files were read.
    pub fn has_discarded_state(&self, processes: &Processes) -> io::Result<bool> {
        let new_files = self.new_files(processes)?;
        let uncommitted = processes.read_files(self.node, UNCOMMITTED_PREFIX)?;
        Ok(new_files.iter().any(|file| !uncommitted.contains(file)))
    }

    /// Returns the contents of the files that the node has saved since this value was created.
    fn new_files(&self, processes: &Processes) -> io::Result<Vec<Vec<u8>>> {
        let mut files = processes.read_files(self.node, FILE_PREFIX)?;
        files.retain(|file| !self.files.contains(file));
        Ok(files)
    }

    /// Checks that the node saved all `lost` writes to a backup file when it adopted the majority's state.
    /// The node must also report the divergence in its log, its metrics and the cluster status.
    pub(super) fn verify_lost_writes_were_saved(
        &self,
        context: &FaultContext<'_>,
        lost: &[Instance],
    ) -> io::Result<()> {
        let (node, files) = (self.node, self.new_files(context.processes)?);
        let mut saved = BTreeMap::new();
        for file in &files {
            saved.extend(self.restore(context, file)?);
        }
        let missing = lost.iter().filter(|write| saved.get(&write.id) != Some(&write.content_hash())).count();
        if missing > 0 {
            let (lost, files) = (lost.len(), files.len());
            let problem =
                format!("the node discarded {missing} of {lost} acknowledged writes without saving them");
            context.record_violation(node, &format!("{problem} (new files: {files})"));
            return Ok(());
        }
        let (mut probe, name) = (context.probe_client(), context.processes.name(node));
        context.wait_for(node, "the node's log does not name the saved state", || {
            context.processes.times_logged(node, FILE_PREFIX) > self.times_logged
        });
        context.wait_for(node, "the node's metrics report no divergence", || {
            let (_, metrics) = probe.send_unrecorded(node, "GET", "/metrics", None).unwrap_or_default();
            metrics.split_once(REPLICA_DIFFERENCES_METRIC).is_some_and(|(_, value)| !value.starts_with('0'))
        });
        context.wait_for(node, "the cluster status reports no divergence", || {
            probe.fetch_member_status(context.other_nodes(node)[0], name)["difference"].is_string()
        });
        Ok(())
    }

    /// Restores a saved state into a new cluster of one, as an operator would, and returns its instances.
    fn restore(&self, context: &FaultContext<'_>, file: &[u8]) -> io::Result<BTreeMap<String, String>> {
        let dir = context.processes.dir(self.node).join("restored");
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        let mut cluster = Processes::create(context.processes.program(self.node), &dir, 1, 0, false)?;
        let backup = dir.join("backup");
        fs::write(&backup, file)?;
        cluster.start(0)?;
        let timeouts = Timeouts { server: None, client: super::RECOVERY_TIMEOUT };
        let mut client =
            Client::new("restore".into(), cluster.admin_addresses(), context.recorder.clone(), timeouts);
        if await_serving(&mut cluster, context.recorder, &mut client, &[0])
            && let Err(error) = cluster.restore(0, &backup)
        {
            context
                .record_violation(self.node, &format!("the node's saved state cannot be restored: {error}"));
        }
        Ok(client.fetch_instance_hashes(0).unwrap_or_default())
    }
}
