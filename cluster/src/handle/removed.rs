//! Lets a removed node hand its last usage reports to the cluster, although it no longer follows a leader.

use std::time::Duration;

use futures_util::future::select_ok;
use gogate_proto::v1;

use super::Cluster;
use crate::{state::Command, storage::codec};

impl Cluster {
    /// Sends a command to all members that this node knew, and returns whether one of them has committed it as the leader. The
    /// command must have no effect when it is repeated.
    pub(crate) async fn propose_at_former_members(&self, command: &Command, timeout: Duration) -> bool {
        let node = self.node();
        let request = v1::ProposeRequest {
            commands: vec![codec::encode_in(command.format(), command)],
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
        };
        let membership = node.group.core.state_watcher().membership();
        let others = membership.nodes.iter().filter(|(id, _)| **id != node.id);
        let calls: Vec<_> = others
            .map(|(id, record)| (node.group.links.member(*id, record), request.clone()))
            .map(|(link, request)| {
                Box::pin(async move { link.client().propose(link.request(request, Some(timeout))).await })
            })
            .collect();
        !calls.is_empty() && select_ok(calls).await.is_ok()
    }
}
