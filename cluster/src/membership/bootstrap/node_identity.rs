//! This node's persistent identity, and the handlers of the peer calls that work before it is a member.
//!
//! An identity is written to disk before any peer sees it. Once the node has a vote or a log, no peer can
//! change its identity.

use std::{sync::Arc, time::Duration};

use gogate_proto::v1;
use parking_lot::{Mutex, RwLock};
use tokio::{sync::watch, time::Instant};
use tonic::Status;

use crate::{
    error::StartError,
    node::{Node, topics::Topics},
    platform,
    profile::{NodeProfile, NodeSettings, role_name},
    raft::PeerLinks,
    state::NodeId,
    storage::{DataDir, Identity, StorageError, codec::NodeRecord},
};

const STOPPED_MESSAGE: &str = "this node has stopped";

/// How long an operator's confirmation of this node's new address is valid. It expires so that it cannot
/// authorize a later address change.
const OPERATOR_CONFIRMATION_TTL: Duration = Duration::from_secs(60);

pub(crate) struct NodeIdentity {
    pub(crate) profile: Arc<NodeProfile>,
    pub(crate) links: PeerLinks,
    pub(crate) topics: Arc<Topics>,
    /// The open data directory, or `None` once the node has stopped.
    dir: Mutex<Option<DataDir>>,
    node: RwLock<Option<Arc<Node>>>,
    /// The address of the member that last invited this node to join.
    inviter_address: Mutex<Option<String>>,
    /// The time at which the operator last confirmed that this node has moved.
    move_confirmed_at: Mutex<Option<Instant>>,
    /// A counter that wakes the startup loop when the identity changes or an invitation arrives.
    pub(super) changes: watch::Sender<u64>,
}

impl NodeIdentity {
    pub(crate) fn new(configured: NodeSettings, links: PeerLinks, dir: DataDir) -> Self {
        let profile = Arc::new(NodeProfile::new(configured, &dir.identity));
        if let Some(uuid) = &dir.identity.cluster_uuid {
            links.set_cluster_uuid(uuid);
        }
        links.set_confirmed_address_changes(dir.identity.moves.clone());
        let (changes, _) = watch::channel(0);
        Self {
            profile,
            links,
            topics: Arc::default(),
            dir: Mutex::new(Some(dir)),
            node: RwLock::default(),
            inviter_address: Mutex::default(),
            move_confirmed_at: Mutex::default(),
            changes,
        }
    }

    /// Returns the running node, or `None` before it has started and after it has stopped.
    pub(crate) fn node(&self) -> Option<Arc<Node>> {
        self.node.read().clone()
    }

    pub(crate) fn set_running_node(&self, node: Arc<Node>) {
        *self.node.write() = Some(node);
    }

    /// Stops serving peer calls, and returns the data directory.
    pub(crate) fn close(&self) -> Option<DataDir> {
        // Clear the data directory before the running node. Otherwise a concurrent peer call could fall back
        // to the directory's state at startup, and wrongly report that this node has never voted.
        let dir = self.dir.lock().take();
        *self.node.write() = None;
        dir
    }

    /// Installs the reopened data directory after [`Self::close`]. Another node's directory is refused.
    pub(crate) fn reopen(&self, dir: DataDir) -> Result<(), String> {
        if dir.identity.incarnation != self.profile.identity().incarnation {
            return Err("the data folder now holds another node's data: restart this node".to_owned());
        }
        // Refresh the in-memory identity, because `gogate cluster recover` may have changed the cluster UUID
        // while the directory was closed.
        self.update_cached_identity(&dir.identity);
        *self.dir.lock() = Some(dir);
        Ok(())
    }

    /// Returns whether this node has neither a vote nor a log. Before Raft runs, the answer comes from the
    /// data directory.
    async fn has_no_vote_or_log(&self) -> Result<bool, String> {
        if let Some(node) = self.node() {
            return Ok(node.group.core.has_no_vote_or_log().await);
        }
        match self.dir.lock().as_ref() {
            Some(dir) => Ok(!dir.used),
            None => Err(STOPPED_MESSAGE.to_owned()),
        }
    }

    /// Returns the identity that is stored on disk, or `None` if the node has stopped.
    pub(crate) fn stored_identity(&self) -> Option<Identity> {
        self.dir.lock().as_ref().map(|dir| dir.identity.clone())
    }

    /// Applies `change` to the identity, and returns when the result is on disk.
    pub(in crate::membership) fn update<E: From<String>>(
        &self,
        change: impl FnOnce(&mut Identity) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut dir = self.dir.lock();
        let Some(dir) = dir.as_mut() else { return Err(STOPPED_MESSAGE.to_owned().into()) };
        let mut identity = dir.identity.clone();
        change(&mut identity)?;
        if identity == dir.identity {
            return Ok(());
        }
        dir.save_identity(identity).map_err(|error| error.to_string())?;
        self.update_cached_identity(&dir.identity);
        self.changes.send_modify(|changes| *changes += 1);
        Ok(())
    }

    /// Persists whether this node blocks upgrades of the cluster's data format.
    pub(crate) fn set_format_upgrade_blocked(&self, hold: bool) -> Result<(), String> {
        self.update(|identity| {
            identity.holds_format = hold;
            Ok(())
        })
    }

    /// Persists the log index that this node must reach before it may vote.
    pub(crate) fn save_log_index_required_to_vote(&self, index: u64) -> Result<(), String> {
        self.update(|identity| {
            identity.votes_from = index;
            Ok(())
        })
    }

    /// Returns whether the data directory records that this node has caught up with its cluster. Returns false if
    /// the node has stopped.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.dir.lock().as_ref().is_some_and(DataDir::has_caught_up)
    }

    /// Persists that this node has caught up with its cluster.
    pub(crate) fn mark_caught_up(&self) -> Result<(), String> {
        let mut dir = self.dir.lock();
        dir.as_mut().ok_or(STOPPED_MESSAGE)?.mark_caught_up().map_err(|error| error.to_string())
    }

    /// If this node is behind, persists that it has only replayed the stored state. That is checked under the lock, so that
    /// [`Self::has_caught_up`] reports the result once the node is no longer behind.
    pub(crate) fn mark_replayed(&self, is_behind: &watch::Receiver<bool>) -> Result<(), StorageError> {
        let stopped = || StorageError::Io {
            path: "catching-up".into(),
            source: std::io::Error::other(STOPPED_MESSAGE),
        };
        let mut dir = self.dir.lock();
        if *is_behind.borrow() { dir.as_mut().ok_or_else(stopped)?.mark_replayed() } else { Ok(()) }
    }

    /// Updates the in-memory copies of the identity that incoming and outgoing peer calls use.
    fn update_cached_identity(&self, identity: &Identity) {
        if let Some(uuid) = &identity.cluster_uuid {
            self.links.set_cluster_uuid(uuid);
        }
        self.links.set_confirmed_address_changes(identity.moves.clone());
        self.profile.set_identity(identity);
    }

    /// Handles a peer's `Identify` request. Fails once this node has stopped.
    pub(crate) async fn handle_identify_request(&self) -> Result<v1::IdentifyReply, Status> {
        let pristine = self.has_no_vote_or_log().await.map_err(Status::unavailable)?;
        let current = self.profile.identity();
        Ok(v1::IdentifyReply {
            name: self.profile.configured.name.clone(),
            cluster_name: self.profile.configured.cluster_name.clone(),
            peer: self.profile.configured.advertise.clone(),
            admin: self.profile.configured.admin.clone(),
            incarnation: current.incarnation,
            cluster_uuid: current.cluster_uuid.clone(),
            node: current.node,
            pristine,
            role: role_name(self.profile.configured.learner).to_owned(),
            process: self.profile.process,
        })
    }

    /// Validates and persists the cluster UUID and node id that the bootstrap coordinator has assigned.
    pub(crate) async fn adopt_cluster_identity(&self, request: v1::AdoptRequest) -> Result<(), String> {
        let pristine = self.has_no_vote_or_log().await?;
        let name = &self.profile.configured.name;
        if request.cluster_name != self.profile.configured.cluster_name {
            return Err(format!(
                "node `{name}` belongs to cluster `{}`, not to `{}`",
                self.profile.configured.cluster_name, request.cluster_name
            ));
        }
        let founders: Vec<_> = request.founders.into_iter().map(initial_member_from_message).collect();
        let in_order = founders.iter().zip(1..).all(|((id, _), expected)| *id == expected)
            && founders.windows(2).all(|pair| pair[0].1.peer < pair[1].1.peer);
        if founders.len() != self.profile.configured.expect || !in_order {
            return Err(format!(
                "node `{name}` expects {} founding nodes, not {}: give all nodes the same `cluster.expect` and `cluster.peers`",
                self.profile.configured.expect,
                founders.len()
            ));
        }
        self.update(|identity| {
            let own = founders.iter().find(|(_, record)| record.incarnation == identity.incarnation);
            let Some((id, _)) = own else {
                return Err(format!(
                    "node `{name}` changed its data folder while the cluster was being formed"
                ));
            };
            let same_id = identity.node.is_none_or(|known| known == *id);
            let same_uuid = identity.cluster_uuid.as_ref().is_none_or(|uuid| *uuid == request.cluster_uuid);
            let coordinator_was_wiped = match (identity.founders.first(), founders.first()) {
                (Some((_, old)), Some((_, new))) => {
                    old.peer == new.peer && old.incarnation != new.incarnation
                }
                // A node with an id but no list of initial members has joined an existing cluster, and must
                // not bootstrap another.
                _ => identity.node.is_none(),
            };
            // Refuse the bootstrap request if it conflicts with the stored identity, or if this node has
            // already voted. Bootstrap ends before the first election, so a later request means that the
            // sender's disk was restored.
            if !same_id || !pristine || !(same_uuid || coordinator_was_wiped) {
                return Err(format!("node `{name}` is already part of a cluster"));
            }
            identity.node = Some(*id);
            identity.cluster_uuid = Some(request.cluster_uuid.clone());
            identity.founders.clone_from(&founders);
            Ok(())
        })
    }

    /// Handles an invitation to join a cluster. This node then contacts the inviting member in addition to
    /// the configured peers.
    pub(crate) fn handle_invitation(&self, request: v1::InviteRequest) -> Result<(), String> {
        let name = &self.profile.configured.name;
        if request.cluster_name != self.profile.configured.cluster_name {
            return Err(format!(
                "node `{name}` belongs to cluster `{}`, not to `{}`",
                self.profile.configured.cluster_name, request.cluster_name
            ));
        }
        *self.inviter_address.lock() = Some(request.address);
        if request.confirms_move {
            *self.move_confirmed_at.lock() = Some(Instant::now());
        }
        self.changes.send_modify(|changes| *changes += 1);
        Ok(())
    }

    /// Returns whether the operator has recently confirmed that this node has moved.
    pub(crate) fn is_new_address_confirmed_by_operator(&self) -> bool {
        let confirmed_at = *self.move_confirmed_at.lock();
        confirmed_at.is_some_and(|at| at.elapsed() < OPERATOR_CONFIRMATION_TTL)
    }

    pub(crate) fn cancel_operator_confirmation(&self) {
        *self.move_confirmed_at.lock() = None;
    }

    pub(crate) fn inviter_address(&self) -> Option<String> {
        self.inviter_address.lock().clone()
    }

    /// Returns the address of a random configured peer other than this node.
    pub(crate) fn random_peer(&self) -> Option<String> {
        let others: Vec<_> = self
            .profile
            .configured
            .peers
            .iter()
            .filter(|peer| **peer != self.profile.configured.advertise)
            .collect();
        others.get(platform::random_range(0..others.len().max(1))).map(|peer| (*peer).clone())
    }

    pub(super) fn bootstrap_error(&self, problem: String) -> StartError {
        StartError::Bootstrap { cluster: self.profile.configured.cluster_name.clone(), problem }
    }
}

fn initial_member_from_message(message: v1::Founder) -> (NodeId, NodeRecord) {
    let v1::Founder { node, name, peer, admin, incarnation } = message;
    (node, NodeRecord { name, peer, admin, incarnation })
}

pub(super) fn initial_member_to_message((id, record): &(NodeId, NodeRecord)) -> v1::Founder {
    let NodeRecord { name, peer, admin, incarnation } = record.clone();
    v1::Founder { node: *id, name, peer, admin, incarnation }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::{
        state::FORMAT,
        storage::{Meta, Owner},
    };

    fn open_data_dir(folder: &tempfile::TempDir) -> DataDir {
        let owner =
            Owner { cluster_name: "demo", name: "n2", learner: false, temporary: false, format: FORMAT };
        DataDir::open(folder.path(), owner).unwrap()
    }

    fn node_identity(dir: DataDir) -> NodeIdentity {
        let configured = NodeSettings {
            name: "n2".to_owned(),
            cluster_name: "demo".to_owned(),
            expect: 2,
            peers: vec!["a:1".to_owned(), "b:1".to_owned()],
            learner: false,
            advertise: "b:1".to_owned(),
            admin: String::new(),
            secret: None,
            format: FORMAT,
        };
        NodeIdentity::new(configured, PeerLinks::new(None, None, "b:1"), dir)
    }

    fn adopt_request(uuid: &str, own: u64) -> v1::AdoptRequest {
        let member = |node, peer: &str, incarnation| v1::Founder {
            node,
            peer: peer.to_owned(),
            incarnation,
            ..v1::Founder::default()
        };
        v1::AdoptRequest {
            cluster_name: "demo".to_owned(),
            cluster_uuid: uuid.to_owned(),
            founders: vec![member(1, "a:1", 77), member(2, "b:1", own)],
        }
    }

    #[tokio::test]
    async fn a_restarting_node_with_a_saved_vote_refuses_a_new_bootstrap() {
        let folder = tempfile::tempdir().unwrap();
        let fresh = node_identity(open_data_dir(&folder));
        assert!(fresh.handle_identify_request().await.unwrap().pristine);
        let own = fresh.profile.identity().incarnation;
        fresh.adopt_cluster_identity(adopt_request("5eed", own)).await.unwrap();
        let closed = fresh.close().unwrap();
        // Simulate a node that votes and is then killed.
        closed.log.put(Meta::Vote, Some(b"a vote")).unwrap();
        closed.log.barrier().unwrap();
        drop(closed);

        let member = node_identity(open_data_dir(&folder));
        let reply = member.handle_identify_request().await.unwrap();
        assert_eq!((reply.node, reply.pristine), (2, false));
        let refusal = member.adopt_cluster_identity(adopt_request("other", own)).await.unwrap_err();
        assert!(refusal.contains("already part of a cluster"), "{refusal}");
        assert_eq!(member.stored_identity().unwrap().cluster_uuid.as_deref(), Some("5eed"));
    }

    #[tokio::test]
    async fn bootstrap_changes_the_cluster_uuid_only_if_the_coordinator_lost_its_disk() {
        let folder = tempfile::tempdir().unwrap();
        let adopted = node_identity(open_data_dir(&folder));
        let own = adopted.profile.identity().incarnation;
        adopted.adopt_cluster_identity(adopt_request("5eed", own)).await.unwrap();
        adopted.adopt_cluster_identity(adopt_request("5eed", own)).await.unwrap();
        let uuid = || adopted.stored_identity().unwrap().cluster_uuid.unwrap();
        // A different coordinator, with another peer list, is refused.
        let mut other = adopt_request("other", own);
        other.founders[0].peer = "0:1".to_owned();
        adopted.adopt_cluster_identity(other).await.unwrap_err();
        // The same coordinator cannot change the UUID unless it has a new data directory.
        adopted.adopt_cluster_identity(adopt_request("other", own)).await.unwrap_err();
        assert_eq!(uuid(), "5eed");
        let mut anew = adopt_request("anew", own);
        anew.founders[0].incarnation += 1;
        adopted.adopt_cluster_identity(anew).await.unwrap();
        assert_eq!(uuid(), "anew");
    }

    #[tokio::test]
    async fn reopening_a_recovered_directory_publishes_its_new_cluster_uuid() {
        let folder = tempfile::tempdir().unwrap();
        let node_identity = node_identity(open_data_dir(&folder));
        node_identity
            .adopt_cluster_identity(adopt_request("5eed", node_identity.profile.identity().incarnation))
            .await
            .unwrap();
        let mut closed = node_identity.close().unwrap();
        let recovered = Identity { cluster_uuid: Some("anew".to_owned()), ..closed.identity.clone() };
        closed.save_identity(recovered).unwrap();
        node_identity.reopen(closed).unwrap();
        assert_eq!(
            (&*node_identity.profile.identity().cluster_uuid, node_identity.profile.identity().node),
            ("anew", 2)
        );
        let another = tempfile::tempdir().unwrap();
        node_identity.reopen(open_data_dir(&another)).unwrap_err();
    }

    #[tokio::test]
    async fn a_stopped_node_refuses_bootstrap_rpcs() {
        let folder = tempfile::tempdir().unwrap();
        let stopped = node_identity(open_data_dir(&folder));
        let own = stopped.profile.identity().incarnation;
        stopped.close();
        assert_eq!(stopped.handle_identify_request().await.unwrap_err().code(), Code::Unavailable);
        stopped.adopt_cluster_identity(adopt_request("5eed", own)).await.unwrap_err();
    }
}
