//! The building blocks of cluster-wide features: replicated records, calls between nodes, and waiting until
//! all nodes enforce a change.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use gogate_proto::v1;
use tokio::sync::watch;

use super::Cluster;
use crate::{
    error::{ProposeError, RecordError},
    node::{
        status::{self, Member},
        topics::ENFORCEMENT_POLL_WAIT,
    },
    raft::PeerLink,
    state::{Command, NodeId, Outcome, RecordWrite, Refusal},
};

/// How long a responsive node may take to enforce a change.
const ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// A node that replies to a poll this much too late counts as unreached.
const POLL_REPLY_MARGIN: Duration = Duration::from_millis(1500);

impl Cluster {
    /// Commits all `writes` or none, and returns their revision. This node's own state may reach that revision
    /// slightly later.
    pub async fn write_records(
        &self,
        writes: Vec<RecordWrite>,
        timeout: Duration,
    ) -> Result<u64, RecordError> {
        match self.propose(Command::WriteRecords(writes), timeout).await? {
            Outcome::RecordsWritten { revision } => Ok(revision),
            Outcome::Refused(Refusal::Record(refusal)) => Err(refusal.into()),
            other => Err(ProposeError::NotDone { reason: format!("the leader replied {other:?}") }.into()),
        }
    }

    /// Watches the revision of this node's records. The revision decreases only if the node replaces its
    /// state, for example after a disk failure.
    pub fn record_revisions(&self) -> watch::Receiver<u64> {
        self.node().replica.subscriptions.record_revision.subscribe()
    }

    /// Sets the handler for calls of `topic` at this node. Requests and replies must be smaller than 16 MiB.
    /// The handler's future is dropped if the caller gives up.
    pub fn serve_calls<F: Future<Output = Bytes> + Send + 'static>(
        &self,
        topic: &'static str,
        handler: impl Fn(Bytes) -> F + Send + Sync + 'static,
    ) {
        self.node().topics.set_handler(topic, Arc::new(move |request| handler(request).boxed()));
    }

    /// Keeps serving the calls of `topic` while this node has left the consensus, for example with a full disk.
    #[doc(hidden)]
    pub fn serve_calls_while_absent(&self, topic: &'static str) {
        self.node().topics.mark_permanent(topic);
    }

    /// Calls the handler of `topic` at the member `id`, which may be this node. Returns `None` if the member
    /// has no such handler or does not reply in time. The handler may have run in the second case.
    pub async fn call_member(
        &self,
        id: NodeId,
        topic: &str,
        request: Bytes,
        timeout: Duration,
    ) -> Option<Bytes> {
        self.boxed_call_member(id, topic, request, timeout).await
    }

    fn boxed_call_member<'a>(
        &'a self,
        id: NodeId,
        topic: &'a str,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Option<Bytes>> {
        Box::pin(async move {
            let node = self.node();
            let call = async {
                if id == node.id {
                    node.topics.handle(topic, request).await
                } else {
                    call_peer(node.group.link_to_member(id)?, topic, request).await
                }
            };
            tokio::time::timeout(timeout, call).await.ok().flatten()
        })
    }

    /// Like [`Self::call_member`] for all members at once, including this node. Does not wait for members
    /// that the leader knows to be unresponsive.
    pub async fn call_live_members(
        &self,
        topic: &str,
        request: Bytes,
        timeout: Duration,
    ) -> Vec<(Member, Option<Bytes>)> {
        self.boxed_call_live_members(topic, request, timeout).await
    }

    fn boxed_call_live_members<'a>(
        &'a self,
        topic: &'a str,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Vec<(Member, Option<Bytes>)>> {
        Box::pin(async move {
            let node = self.node();
            let local = node.topics.handle(topic, request.clone());
            status::query_members(&node, timeout, local, |link| call_peer(link, topic, request.clone())).await
        })
    }

    /// Records that this node's request handling reflects all changes of `topic` up to `revision`.
    pub fn mark_enforced(&self, topic: &'static str, revision: u64) {
        self.node().topics.mark_enforced(topic, revision);
    }

    /// Waits until every live member has called [`Self::mark_enforced`] with at least `revision`. Returns the
    /// names of the members that did not confirm it.
    pub async fn wait_until_enforced(&self, topic: &str, revision: u64) -> Vec<String> {
        self.boxed_wait_until_enforced(topic, revision).await
    }

    fn boxed_wait_until_enforced<'a>(&'a self, topic: &'a str, revision: u64) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            let node = self.node();
            let local = async {
                while !node.topics.poll_enforced(topic, revision).await {}
                Some(())
            };
            let poll_timeout =
                status::extend_timeout_for_connection_setup(&node, ENFORCEMENT_POLL_WAIT + POLL_REPLY_MARGIN);
            let remote = |link| poll_until_enforced(link, topic, revision, poll_timeout);
            let replies = status::query_members(&node, ENFORCEMENT_TIMEOUT, local, remote).await;
            replies.into_iter().filter(|(_, reply)| reply.is_none()).map(|(member, _)| member.name).collect()
        })
    }
}

async fn call_peer(link: PeerLink, topic: &str, body: Bytes) -> Option<Bytes> {
    let link = link.for_message_size(body.len());
    let request = link.request(v1::TopicRequest { topic: topic.to_owned(), body }, None);
    Some(link.client().call_topic(request).await.ok()?.into_inner().body)
}

/// Returns `None` as soon as the peer fails to reply to a poll.
async fn poll_until_enforced(
    link: PeerLink,
    topic: &str,
    revision: u64,
    poll_timeout: Duration,
) -> Option<()> {
    loop {
        let request = link.request(v1::EnforcementRequest { topic: topic.to_owned(), revision }, None);
        let reply =
            tokio::time::timeout(poll_timeout, link.client().enforcement(request)).await.ok()?.ok()?;
        if reply.into_inner().enforced {
            return Some(());
        }
    }
}
