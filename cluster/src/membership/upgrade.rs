//! Upgrades the cluster's data format once every member supports a newer one.
//!
//! On the leader, [`DataFormatUpgrader`] queries all voters and learners and proposes `Command::RaiseFormat`
//! with the newest format that all support. Until then, `compatibility` keeps new commands out of the log.
//!
//! - The format never decreases, and an unresponsive member blocks the upgrade.
//! - No member receives a format that it does not support. Upgrades and joins take the same lock
//!   (`NodeAdmission::try_lock_membership`), and a joining node is checked again after its id is committed, when all earlier
//!   upgrades are applied.
//! - `RaiseFormat` is itself encoded in the new format. A node that was downgraded too late stops before it
//!   writes that entry (`storage::formats`).
//!
//! Nodes can be rolled back to their old build only until the format is raised. An operator can therefore
//! hold the format (`NodeIdentity::set_format_upgrade_blocked`) while testing a new build.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::{
    compatibility::format_version_from_message,
    membership::members::query_statuses,
    node::Node,
    state::{Command, NodeId, Outcome, State},
};

/// The interval at which the members are polled while this build supports a newer format than the cluster
/// uses.
const FORMAT_SUPPORT_POLL_PERIOD: Duration = Duration::from_secs(1);

/// The first data format whose builds support the shared-secret handshake.
const FIRST_FORMAT_WITH_HANDSHAKE: u8 = 5;

/// Timeout for committing a format upgrade.
const FORMAT_UPGRADE_TIMEOUT: Duration = Duration::from_secs(2);

/// The task that upgrades the cluster's data format. It proposes an upgrade only while this node is the
/// leader.
pub(crate) struct DataFormatUpgrader {
    node: Arc<Node>,
    /// The last logged reason why the format cannot be upgraded.
    logged_reason: String,
}

impl DataFormatUpgrader {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self { node, logged_reason: String::new() }
    }

    /// Raises the cluster's data format whenever all members support a newer one. Runs until Raft stops.
    pub(crate) async fn run(mut self) {
        let mut roles = self.node.group.core.state_watcher();
        loop {
            self.update_legacy_peers();
            let is_newest = self.node.replica.read(State::format) >= self.node.newest_supported_format();
            if roles.term_if_leader_with_quorum().is_some() && !is_newest {
                self.try_upgrade_data_format().await;
            }
            // Poll, because no event notifies the leader that a member has restarted with a new build.
            let again = tokio::time::sleep(FORMAT_SUPPORT_POLL_PERIOD);
            tokio::select! {
                runs = roles.changed() => if !runs { return },
                () = again, if !is_newest => {}
            }
        }
    }

    /// Lets members skip the shared-secret handshake as long as the cluster's data format is old enough for
    /// builds that do not implement the handshake.
    fn update_legacy_peers(&self) {
        let members = match self.node.replica.read(State::format) {
            ..FIRST_FORMAT_WITH_HANDSHAKE => self.node.group.core.state_watcher().membership().nodes.clone(),
            FIRST_FORMAT_WITH_HANDSHAKE.. => BTreeMap::new(),
        };
        self.node.group.links.set_legacy_peers(members.into_values().map(|record| record.peer).collect());
    }

    async fn try_upgrade_data_format(&mut self) {
        // Query the members' supported formats before taking the membership lock. Otherwise an unreachable
        // member would make every attempt block membership changes until its timeout.
        if let Err(reason) = self.newest_common_format().await {
            if reason != self.logged_reason {
                tracing::info!("storage format upgrade is blocked: {reason}");
                self.logged_reason = reason;
            }
            return;
        }
        // If a membership change is in progress, retry in the next period.
        let Some(_membership_lock) = self.node.admission.try_lock_membership() else { return };
        let Ok(format) = self.newest_common_format().await else { return };
        let command = vec![Command::RaiseFormat { to: format }];
        let raised = self
            .node
            .proposer
            .propose_as_leader(command, self.node.group.latency().extend_timeout(FORMAT_UPGRADE_TIMEOUT))
            .await;
        if let Ok([Outcome::Raised { format }]) = raised.as_deref() {
            tracing::info!(
                format,
                "upgraded the cluster's storage format, because all nodes support the new one; older builds can no longer start"
            );
        }
    }

    /// Returns the newest format that all members support, or the reason why the cluster must keep its
    /// current format.
    async fn newest_common_format(&self) -> Result<u8, String> {
        let membership = self.node.group.core.state_watcher().membership();
        let replies = query_statuses(&self.node, &membership, membership.nodes.keys().copied()).await;
        let current = self.node.replica.read(State::format);
        if let Some((id, reply)) = replies.iter().find(|(_, reply)| reply.holds_format) {
            return Err(format!(
                "the cluster keeps format {current}, because node {id} (`{}`) holds it: `gogate cluster upgrade --finish` lets it rise",
                reply.name
            ));
        }
        let understands =
            |id: &NodeId| replies.get(id).map(|reply| format_version_from_message(reply.format));
        let newest = membership.nodes.keys().map(understands).min().flatten().unwrap_or(current);
        if newest > current {
            return Ok(newest.min(self.node.newest_supported_format()));
        }
        let blockers = membership.nodes.iter().filter_map(|(id, record)| match understands(id) {
            None => Some(format!("node {id} (`{}`) does not respond", record.name)),
            Some(format) if format <= current => {
                Some(format!("node {id} (`{}`) understands formats up to {format}", record.name))
            }
            Some(_) => None,
        });
        let blockers: Vec<_> = blockers.collect();
        Err(format!(
            "the cluster keeps format {current} and does not use {} yet: {}",
            self.node.newest_supported_format(),
            blockers.join(", ")
        ))
    }
}
