//! Keeps a node that was recognised as a clone from replacing its original.
//!
//! A clone cannot tell whether its original has stopped permanently or only restarts. The clone therefore stops
//! requesting the move, also after its own restart, until the operator names it with `gogate cluster add` or a leader
//! replicates to it.

use crate::{membership::bootstrap::NodeIdentity, node::Node, storage::marker::Marker};

/// Records that the member whose data this node has runs as another process. `reason` names its address.
pub(super) fn mark(node_identity: &NodeIdentity, node: &Node, reason: &str) {
    // An operator's earlier confirmation assumed that the original does not run.
    node_identity.cancel_operator_confirmation();
    let address = &node.profile.configured.advertise;
    let is_voter = node.group.core.state_watcher().membership().is_voter(node.id);
    let flag = if is_voter || !node.profile.configured.learner { "" } else { " --learner" };
    let reason = format!(
        "{reason}; to make this node the member instead, stop the other one and run `gogate cluster add {address}{flag}`"
    );
    tracing::error!(%reason, "this node takes no part in the cluster, because its data directory is a copy of a running member's");
    if let Err(error) = Marker::Clone.create(&node.data_dir, &reason) {
        tracing::warn!(%error, "cannot save that this node is a copy; after a restart, it may replace the stopped original");
    }
    node.copied.send_replace(Some(reason));
}

/// Records that this node is the member, and not a clone.
pub(super) fn unmark(node: &Node) {
    if node.copied.send_if_modified(|reason| reason.take().is_some())
        && let Err(error) = Marker::Clone.remove(&node.data_dir)
    {
        tracing::warn!(%error, "cannot save that this node is no longer a copy");
    }
}

/// Returns whether this node is a known clone that the operator has not made the member.
pub(super) fn needs_operator(node_identity: &NodeIdentity, node: &Node) -> bool {
    if node_identity.is_new_address_confirmed_by_operator() {
        unmark(node);
    }
    node.copied.borrow().is_some()
}
