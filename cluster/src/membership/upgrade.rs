//! The cluster's format: raised when every member understands a newer one.
//!
//! Job: [`Upgrade`] asks, on the leader, which format each member understands, voters and learners alike, and proposes
//! to raise the cluster's to the newest that all of them do (`Command::RaiseFormat`). Until then `compatibility` keeps
//! out of the log what is new.
//!
//! Invariants:
//! - The format never falls. A member that does not respond keeps it where it is.
//! - No member meets what it does not understand. The raise is itself of the new format; it is proposed, and a
//!   node added, under one lock (`Admission::claim`), and who joins is checked once more after its id was agreed on:
//!   then every raise that is ahead of it in the log is in the state.
//! - If one does all the same (a build that was taken back too late), it stops before it writes anything of it
//!   (`storage::formats`).
//!
//! Until the raise every node can be taken back to its old build; after it none. So an operator may have the members hold the
//! format (`NodeIdentity::hold_format`) until the new build has proved itself. Neighbours: `state::format` has
//! the list, `storage::codec` writes it before everything.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::{
    compatibility::said,
    membership::manage::ask,
    node::Node,
    state::{Command, NodeId, Outcome, State},
};

/// Between two questions to the members, while there is a newer format than the cluster's.
const PERIOD: Duration = Duration::from_secs(1);

/// The first format of a build that proves to know the secret before it is told anything.
const PROVEN: u8 = 5;

/// How long a raise may take.
const RAISE_TIMEOUT: Duration = Duration::from_secs(2);

/// Raises the cluster's format while this node leads; idle on every other one.
pub(crate) struct Upgrade {
    node: Arc<Node>,
    /// What keeps the format where it is, as it was said last.
    told: String,
}

// === impl Upgrade ===

impl Upgrade {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self { node, told: String::new() }
    }

    /// Ends with the core.
    pub(crate) async fn run(mut self) {
        let mut roles = self.node.group.core.roles();
        loop {
            self.allow_unproven();
            let is_newest = self.node.replica.read(State::format) >= self.node.format();
            if roles.leading().is_some() && !is_newest {
                self.raise().await;
            }
            // On the leader a new member or a new build shows by its responses only.
            let again = tokio::time::sleep(PERIOD);
            tokio::select! {
                runs = roles.changed() => if !runs { return },
                () = again, if !is_newest => {}
            }
        }
    }

    /// Members may be of a build that cannot prove to know the secret while the cluster writes what that one reads.
    fn allow_unproven(&self) {
        let members = match self.node.replica.read(State::format) {
            ..PROVEN => self.node.group.core.roles().membership().nodes.clone(),
            PROVEN.. => BTreeMap::new(),
        };
        self.node.group.links.set_unproven(members.into_values().map(|record| record.peer).collect());
    }

    async fn raise(&mut self) {
        // Asked once without the lock, which a member that is away would keep from others for as long as it is.
        if let Err(reason) = self.common().await {
            if reason != self.told {
                tracing::info!("{reason}");
                self.told = reason;
            }
            return;
        }
        // Somebody who joins just now is asked next time.
        let Some(_nobody_joins) = self.node.admission.claim() else { return };
        let Ok(format) = self.common().await else { return };
        let command = vec![Command::RaiseFormat { to: format }];
        let raised = self
            .node
            .proposer
            .propose_as_leader(command, self.node.group.latency().extend(RAISE_TIMEOUT))
            .await;
        if let Ok([Outcome::Raised { format }]) = raised.as_deref() {
            tracing::info!(
                format,
                "every node understands this format, and the cluster uses it from now on: older builds can no longer start"
            );
        }
    }

    /// The newest format that all members understand, if the cluster does not write it yet; else why not.
    async fn common(&self) -> Result<u8, String> {
        let membership = self.node.group.core.roles().membership();
        let replies = ask(&self.node, &membership, membership.nodes.keys().copied()).await;
        let current = self.node.replica.read(State::format);
        if let Some((id, reply)) = replies.iter().find(|(_, reply)| reply.holds_format) {
            return Err(format!(
                "the cluster keeps format {current}, because node {id} (`{}`) holds it: `gogate cluster upgrade --finish` lets it rise",
                reply.name
            ));
        }
        let understands = |id: &NodeId| replies.get(id).map(|reply| said(reply.format));
        let newest = membership.nodes.keys().map(understands).min().flatten().unwrap_or(current);
        if newest > current {
            return Ok(newest.min(self.node.format()));
        }
        let slow = membership.nodes.iter().filter_map(|(id, record)| match understands(id) {
            None => Some(format!("node {id} (`{}`) does not respond", record.name)),
            Some(format) if format <= current => {
                Some(format!("node {id} (`{}`) understands formats up to {format}", record.name))
            }
            Some(_) => None,
        });
        let slow: Vec<_> = slow.collect();
        Err(format!(
            "the cluster keeps format {current} and does not use {} yet: {}",
            self.node.format(),
            slow.join(", ")
        ))
    }
}
