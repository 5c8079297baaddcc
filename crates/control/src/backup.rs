//! Offline operations on backup files and data directories, for the command line, which may not import the
//! cluster crate.

use std::{fmt::Write, path::Path};

use gogate_cluster::{Backup, Survivor};
use serde_json::{Value, json};

/// Maximum size in bytes of a backup file that can be restored.
pub const BYTES_MAX: usize = 256 << 20;

/// Returns a summary of the contents of a backup file.
///
/// # Errors
/// Fails if the bytes are not a valid backup.
pub fn inspect(bytes: &[u8]) -> Result<Value, String> {
    let backup = Backup::decode_known_state(bytes)?;
    Ok(json!({
        "cluster": backup.cluster,
        "node": backup.node,
        "made_at_ms": backup.made_at_ms,
        "index": backup.index,
        "instances": backup.instances.len(),
        "versions": backup.versions.len(),
        "version": backup.versions.last().map_or(0, |version| version.version),
        "secrets": backup.sealed.as_ref().map_or(0, |sealed| sealed.values.len()),
        "bytes": bytes.len(),
    }))
}

/// Previews [`recover`] for the data directory of a stopped node. Returns the cluster's name and a
/// description for the operator.
///
/// # Errors
/// Fails if the directory cannot be recovered.
pub fn survivor(data_dir: &Path) -> Result<(String, String), String> {
    let survivor = gogate_cluster::survivor(data_dir).map_err(|error| error.to_string())?;
    let mut description = describe_surviving_node(&survivor);
    if !gogate_cluster::has_ever_caught_up(data_dir) {
        description.push_str(
            "warning: this node never caught up with its cluster, so its state may be very old and accept keys that \
             were revoked; recover from another node if you can\n",
        );
    }
    Ok((survivor.cluster, description))
}

/// Makes the node of this data directory the only member of a new cluster.
///
/// # Errors
/// Fails if the recovery did not complete. It is safe to repeat the call.
pub fn recover(data_dir: &Path) -> Result<String, String> {
    let recovered = gogate_cluster::recover(data_dir).map_err(|error| error.to_string())?;
    Ok(format!(
        "node {} (`{}`) is the only member of a new cluster named `{}`, uuid {}\n",
        recovered.node, recovered.name, recovered.cluster, recovered.cluster_uuid
    ))
}

fn describe_surviving_node(survivor: &Survivor) -> String {
    let Survivor { cluster, cluster_uuid, name, node, last_log, committed, instances, version, others } =
        survivor;
    let mut text = format!(
        "cluster `{cluster}`, uuid {cluster_uuid}\n\
         node {node} (`{name}`): log up to index {last_log}, known to be committed up to {committed}\n\
         {instances} instances, document version {version}\n"
    );
    for (id, name) in others {
        let _ = writeln!(text, "gone for good: node {id} (`{name}`)");
    }
    text
}
