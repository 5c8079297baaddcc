//! A document takes effect everywhere or nowhere (P7): on the leader, from staged to activated or refused.
//!
//! Job: [`Activation`] asks every member whether it can run the staged document, and proposes what follows: all that
//! live are ready, it is activated; one cannot, it is refused in that one's words. [`dry_run`] asks the same of a
//! document that nobody proposed.
//!
//! Invariants: only nodes that respond are waited for, and none for longer than [`READY_TIMEOUT`]; nothing is kept but
//! what is staged in the state, so a new leader begins anew; a leader that was deposed proposes in vain.
//! Neighbours: `state::config` stages, `readiness` is a node's own response.

use std::{sync::Arc, time::Duration};

use gogate_proto::v1;
use tokio::time::Instant;

use crate::{
    node::{
        Node,
        live_members::wait_for_live,
        status::{self, Member},
    },
    state::{Command, NodeId, Outcome, State},
    storage::codec::NodeRecord,
};

/// How long a node that responds may take to know whether it can run a document.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// How often a node that does not know yet says so: whoever is silent for longer is not alive.
const QUESTION_WAIT: Duration = Duration::from_millis(500);

/// How long a node may take to say anything before it counts as dead, and is not waited for.
const ALIVE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Between two tries to propose what was decided.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How long a proposal may take.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Characters of a refusal's reason.
const REASON_MAX: usize = 4096;

/// The leader's side; idle on every other node.
pub(crate) struct Activation {
    node: Arc<Node>,
}

// === impl Activation ===

impl Activation {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self { node }
    }

    /// Decides on every document that is staged while this node leads. Ends by being dropped.
    pub(crate) async fn run(self) {
        let mut roles = self.node.group.core.roles();
        let mut applied = self.node.replica.applied();
        loop {
            let staged = self.node.replica.read(staged);
            if let Some(version) = staged.filter(|_| roles.leading().is_some()) {
                self.decide(version).await;
                continue;
            }
            tokio::select! {
                changed = applied.changed() => if changed.is_err() { return },
                runs = roles.changed() => if !runs { return },
            }
        }
    }

    async fn decide(&self, version: u64) {
        let command = match self.ask_all(version).await {
            Ok(()) => Command::ActivateDocument { version },
            Err(reason) => {
                let reason: String = reason.chars().take(REASON_MAX).collect();
                tracing::warn!(version, %reason, "document refused");
                Command::RefuseDocument { version, reason }
            }
        };
        let timeout = self.node.group.latency().extend(PROPOSE_TIMEOUT);
        match self.node.proposer.propose_as_leader(vec![command], timeout).await.as_deref() {
            Ok([Outcome::Documented { .. }]) => {}
            // Whoever leads now decides; here the state may only be behind.
            _ => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }

    /// Whether all that live can run `version`; else who cannot, and why.
    async fn ask_all(&self, version: u64) -> Result<(), String> {
        let members = self.node.group.core.roles().membership();
        let calls = members.nodes.iter().map(|(id, record)| (*id, self.ask(*id, record, version)));
        for (name, reply) in
            wait_for_live(&self.node.group, calls, |(_, reply)| reply.is_err()).await.into_values()
        {
            reply.map_err(|reason| format!("{name}: {reason}"))?;
        }
        Ok(())
    }

    /// Asks one member until it knows. One that does not respond is not alive, which is as good as ready.
    async fn ask<'a>(
        &self,
        id: NodeId,
        record: &'a NodeRecord,
        version: u64,
    ) -> (&'a str, Result<(), String>) {
        let deadline = Instant::now() + READY_TIMEOUT;
        while Instant::now() < deadline {
            let reply = if id == self.node.id {
                self.node.readiness.of(version, QUESTION_WAIT).await
            } else {
                match self.ask_once(id, record, version).await {
                    Ok(reply) => reply,
                    Err(problem) => {
                        tracing::info!(node = id, name = record.name, %problem, "node does not respond: the document is activated without it");
                        return (&record.name, Ok(()));
                    }
                }
            };
            if let Some(reply) = reply {
                return (&record.name, reply);
            }
        }
        let reason =
            format!("it did not report within {} s whether it can run the document", READY_TIMEOUT.as_secs());
        (&record.name, Err(reason))
    }

    async fn ask_once(
        &self,
        id: NodeId,
        record: &NodeRecord,
        version: u64,
    ) -> Result<Option<Result<(), String>>, String> {
        let link = self.node.group.links.member(id, record);
        let wait_ms = u64::try_from(QUESTION_WAIT.as_millis()).unwrap_or(u64::MAX);
        let message = v1::ReadinessRequest { version, wait_ms };
        let mut client = link.client();
        let timeout = ALIVE_TIMEOUT + 2 * self.node.group.latency().round_trip();
        let call = client.readiness(link.request(message, Some(timeout)));
        match tokio::time::timeout(timeout, call).await {
            Err(_) => Err("no response in time".to_owned()),
            Ok(Err(status)) => Err(status.message().to_owned()),
            Ok(Ok(reply)) => Ok(readiness(reply.into_inner())),
        }
    }
}

/// Whether each member could run a document that nobody proposed. `None`: it did not say so in `timeout`, or is of a build
/// that cannot be asked.
pub(crate) async fn dry_run(
    node: &Node,
    content: &Arc<str>,
    timeout: Duration,
) -> Vec<(Member, Option<Result<(), String>>)> {
    status::ask_members(node, timeout, node.readiness.dry_run(content.clone()), |link| async move {
        let message = v1::DryRunRequest { content: content.to_string() };
        let link = link.for_message(content.len());
        let reply = link.client().dry_run(link.request(message, None)).await;
        readiness(reply.ok()?.into_inner())
    })
    .await
}

/// What a node tells a peer that asked.
pub(crate) fn reply(said: Option<Result<(), String>>) -> v1::ReadinessReply {
    let ready = matches!(said, Some(Ok(())));
    v1::ReadinessReply { ready, refused: said.and_then(Result::err).unwrap_or_default() }
}

fn readiness(reply: v1::ReadinessReply) -> Option<Result<(), String>> {
    match reply {
        v1::ReadinessReply { ready: true, .. } => Some(Ok(())),
        v1::ReadinessReply { refused, .. } if !refused.is_empty() => Some(Err(refused)),
        v1::ReadinessReply { .. } => None,
    }
}

/// The longest that a question may be kept waiting on behalf of a peer.
pub(crate) fn wait(wait_ms: u64) -> Duration {
    Duration::from_millis(wait_ms).min(QUESTION_WAIT)
}

fn staged(state: &State) -> Option<u64> {
    state.documents().staged().map(|staged| staged.version)
}
