//! Who this node is, for its peers: what it is asked before it is anybody, and what it keeps of the responses.
//!
//! Invariants: an identity is on the disk before anybody hears of it; once something can have been agreed with this
//! node it stays who it is. Neighbours: `bootstrap` says what the calls are for, `peers` serves them from
//! here, `storage` keeps the identity.

use std::{sync::Arc, time::Duration};

use gogate_proto::v1;
use parking_lot::{Mutex, RwLock};
use tokio::{sync::watch, time::Instant};
use tonic::Status;

use crate::{
    error::StartError,
    node::Node,
    platform,
    profile::{NodeSettings, Profile, role_name},
    raft::Links,
    state::NodeId,
    storage::{DataDir, Identity, codec::NodeRecord},
};

const STOPPED: &str = "this node has stopped";

/// How long an operator's confirmation of a move is valid. It expires so that it cannot apply to a later situation.
const OPERATOR_CONFIRMATION_TTL: Duration = Duration::from_secs(60);

pub(crate) struct NodeIdentity {
    pub(crate) profile: Arc<Profile>,
    pub(crate) links: Links,
    /// None once the node has stopped.
    dir: Mutex<Option<DataDir>>,
    node: RwLock<Option<Arc<Node>>>,
    /// Where the last invitation says that a member is.
    invited_to: Mutex<Option<String>>,
    /// The time at which the operator last confirmed that this node has moved.
    move_confirmed_at: Mutex<Option<Instant>>,
    /// Counts changes of the identity.
    pub(super) changes: watch::Sender<u64>,
}

// === impl NodeIdentity ===

impl NodeIdentity {
    pub(crate) fn new(configured: NodeSettings, links: Links, dir: DataDir) -> Self {
        let profile = Arc::new(Profile::new(configured, &dir.identity));
        if let Some(uuid) = &dir.identity.cluster_uuid {
            links.set_cluster(uuid);
        }
        links.set_moves(dir.identity.moves.clone());
        let (changes, _) = watch::channel(0);
        Self {
            profile,
            links,
            dir: Mutex::new(Some(dir)),
            node: RwLock::default(),
            invited_to: Mutex::default(),
            move_confirmed_at: Mutex::default(),
            changes,
        }
    }

    /// The node, once it runs and until it stops.
    pub(crate) fn node(&self) -> Option<Arc<Node>> {
        self.node.read().clone()
    }

    pub(crate) fn open(&self, node: Arc<Node>) {
        *self.node.write() = Some(node);
    }

    /// Lets nobody in any more, and gives the data folder back.
    pub(crate) fn close(&self) -> Option<DataDir> {
        // The folder first: without a node, what lay in it at the start is what `is_pristine` goes by.
        let dir = self.dir.lock().take();
        *self.node.write() = None;
        dir
    }

    /// Takes the data folder again that [`Self::close`] gave back; another node's is refused.
    pub(crate) fn reopen(&self, dir: DataDir) -> Result<(), String> {
        if dir.identity.incarnation != self.profile.identity().incarnation {
            return Err("the data folder now holds another node's data: restart this node".to_owned());
        }
        // It may have been made the first of another group meanwhile.
        self.show(&dir.identity);
        *self.dir.lock() = Some(dir);
        Ok(())
    }

    /// Whether nothing can have been agreed with this node, which before it runs only its disk can tell.
    async fn is_pristine(&self) -> Result<bool, String> {
        if let Some(node) = self.node() {
            return Ok(node.group.core.is_pristine().await);
        }
        match self.dir.lock().as_ref() {
            Some(dir) => Ok(!dir.used),
            None => Err(STOPPED.to_owned()),
        }
    }

    /// What lies on the disk.
    pub(crate) fn kept(&self) -> Option<Identity> {
        self.dir.lock().as_ref().map(|dir| dir.identity.clone())
    }

    /// Keeps what `change` makes of the identity; returns when it is on the disk.
    pub(in crate::membership) fn keep<E: From<String>>(
        &self,
        change: impl FnOnce(&mut Identity) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut dir = self.dir.lock();
        let Some(dir) = dir.as_mut() else { return Err(STOPPED.to_owned().into()) };
        let mut identity = dir.identity.clone();
        change(&mut identity)?;
        if identity == dir.identity {
            return Ok(());
        }
        dir.save_identity(identity).map_err(|error| error.to_string())?;
        self.show(&dir.identity);
        self.changes.send_modify(|changes| *changes += 1);
        Ok(())
    }

    /// Keeps the cluster's format where it is, or lets it rise; returns when that is on the disk.
    pub(crate) fn hold_format(&self, hold: bool) -> Result<(), String> {
        self.keep(|identity| {
            identity.holds_format = hold;
            Ok(())
        })
    }

    /// Keeps how long this node's log has to be for it to vote; returns when that is on the disk.
    pub(crate) fn keep_votes_from(&self, index: u64) -> Result<(), String> {
        self.keep(|identity| {
            identity.votes_from = index;
            Ok(())
        })
    }

    /// From now on this is who the node is, for its peers.
    fn show(&self, identity: &Identity) {
        if let Some(uuid) = &identity.cluster_uuid {
            self.links.set_cluster(uuid);
        }
        self.links.set_moves(identity.moves.clone());
        self.profile.show(identity);
    }

    /// What this node replies when it is asked who it is; nothing once it has stopped.
    pub(crate) async fn identify(&self) -> Result<v1::IdentifyReply, Status> {
        let pristine = self.is_pristine().await.map_err(Status::unavailable)?;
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

    /// Keeps what the founder made, or says why not.
    pub(crate) async fn adopt(&self, request: v1::AdoptRequest) -> Result<(), String> {
        let pristine = self.is_pristine().await?;
        let name = &self.profile.configured.name;
        if request.cluster_name != self.profile.configured.cluster_name {
            return Err(format!(
                "node `{name}` belongs to cluster `{}`, not to `{}`",
                self.profile.configured.cluster_name, request.cluster_name
            ));
        }
        let founders: Vec<_> = request.founders.into_iter().map(founder).collect();
        let in_order = founders.iter().zip(1..).all(|((id, _), expected)| *id == expected)
            && founders.windows(2).all(|pair| pair[0].1.peer < pair[1].1.peer);
        if founders.len() != self.profile.configured.expect || !in_order {
            return Err(format!(
                "node `{name}` expects {} founding nodes, not {}: give all nodes the same `cluster.expect` and `cluster.peers`",
                self.profile.configured.expect,
                founders.len()
            ));
        }
        self.keep(|identity| {
            let own = founders.iter().find(|(_, record)| record.incarnation == identity.incarnation);
            let Some((id, _)) = own else {
                return Err(format!(
                    "node `{name}` changed its data folder while the cluster was being formed"
                ));
            };
            let same_id = identity.node.is_none_or(|known| known == *id);
            let same_uuid = identity.cluster_uuid.as_ref().is_none_or(|uuid| *uuid == request.cluster_uuid);
            let founds_anew = match (identity.founders.first(), founders.first()) {
                (Some((_, old)), Some((_, new))) => {
                    old.peer == new.peer && old.incarnation != new.incarnation
                }
                // It joined: nobody founds with it.
                _ => identity.node.is_none(),
            };
            // Whoever founds has not seen a vote yet: if this node has, the founder's disk was put back.
            if !same_id || !pristine || !(same_uuid || founds_anew) {
                return Err(format!("node `{name}` is already part of a cluster"));
            }
            identity.node = Some(*id);
            identity.cluster_uuid = Some(request.cluster_uuid.clone());
            identity.founders.clone_from(&founders);
            Ok(())
        })
    }

    /// There is a cluster, and a member of it at `address`: asked there from now on, beside the configured peers.
    pub(crate) fn invite(&self, request: v1::InviteRequest) -> Result<(), String> {
        let name = &self.profile.configured.name;
        if request.cluster_name != self.profile.configured.cluster_name {
            return Err(format!(
                "node `{name}` belongs to cluster `{}`, not to `{}`",
                self.profile.configured.cluster_name, request.cluster_name
            ));
        }
        *self.invited_to.lock() = Some(request.address);
        if request.confirms_move {
            *self.move_confirmed_at.lock() = Some(Instant::now());
        }
        self.changes.send_modify(|changes| *changes += 1);
        Ok(())
    }

    /// Returns whether the operator has recently confirmed that this node has moved.
    pub(crate) fn is_move_confirmed_by_operator(&self) -> bool {
        let confirmed_at = *self.move_confirmed_at.lock();
        confirmed_at.is_some_and(|at| at.elapsed() < OPERATOR_CONFIRMATION_TTL)
    }

    pub(crate) fn invited_to(&self) -> Option<String> {
        self.invited_to.lock().clone()
    }

    /// One of the configured peers, by chance.
    pub(crate) fn some_peer(&self) -> Option<String> {
        let others: Vec<_> = self
            .profile
            .configured
            .peers
            .iter()
            .filter(|peer| **peer != self.profile.configured.advertise)
            .collect();
        others.get(platform::random_range(0..others.len().max(1))).map(|peer| (*peer).clone())
    }

    pub(super) fn error(&self, problem: String) -> StartError {
        StartError::Bootstrap { cluster: self.profile.configured.cluster_name.clone(), problem }
    }
}

fn founder(message: v1::Founder) -> (NodeId, NodeRecord) {
    let v1::Founder { node, name, peer, admin, incarnation } = message;
    (node, NodeRecord { name, peer, admin, incarnation })
}

pub(super) fn message((id, record): &(NodeId, NodeRecord)) -> v1::Founder {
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

    fn dir(folder: &tempfile::TempDir) -> DataDir {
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
        NodeIdentity::new(configured, Links::new(None, None, "b:1"), dir)
    }

    fn adoption(uuid: &str, own: u64) -> v1::AdoptRequest {
        let founder = |node, peer: &str, incarnation| v1::Founder {
            node,
            peer: peer.to_owned(),
            incarnation,
            ..v1::Founder::default()
        };
        v1::AdoptRequest {
            cluster_name: "demo".to_owned(),
            cluster_uuid: uuid.to_owned(),
            founders: vec![founder(1, "a:1", 77), founder(2, "b:1", own)],
        }
    }

    #[tokio::test]
    async fn a_member_that_is_just_starting_is_not_pristine() {
        let folder = tempfile::tempdir().unwrap();
        let fresh = node_identity(dir(&folder));
        assert!(fresh.identify().await.unwrap().pristine);
        let own = fresh.profile.identity().incarnation;
        fresh.adopt(adoption("5eed", own)).await.unwrap();
        let closed = fresh.close().unwrap();
        // It votes, and is killed.
        closed.log.put(Meta::Vote, Some(b"a vote")).unwrap();
        closed.log.barrier().unwrap();
        drop(closed);

        let member = node_identity(dir(&folder));
        let reply = member.identify().await.unwrap();
        assert_eq!((reply.node, reply.pristine), (2, false));
        let refusal = member.adopt(adoption("other", own)).await.unwrap_err();
        assert!(refusal.contains("already part of a cluster"), "{refusal}");
        assert_eq!(member.kept().unwrap().cluster_uuid.as_deref(), Some("5eed"));
    }

    #[tokio::test]
    async fn only_a_founder_that_lost_its_disk_is_followed_anew() {
        let folder = tempfile::tempdir().unwrap();
        let adopted = node_identity(dir(&folder));
        let own = adopted.profile.identity().incarnation;
        adopted.adopt(adoption("5eed", own)).await.unwrap();
        adopted.adopt(adoption("5eed", own)).await.unwrap();
        let uuid = || adopted.kept().unwrap().cluster_uuid.unwrap();
        // Somebody else, whose list of peers is another one.
        let mut other = adoption("other", own);
        other.founders[0].peer = "0:1".to_owned();
        adopted.adopt(other).await.unwrap_err();
        // The same incarnation founds once.
        adopted.adopt(adoption("other", own)).await.unwrap_err();
        assert_eq!(uuid(), "5eed");
        let mut anew = adoption("anew", own);
        anew.founders[0].incarnation += 1;
        adopted.adopt(anew).await.unwrap();
        assert_eq!(uuid(), "anew");
    }

    #[tokio::test]
    async fn a_folder_that_was_made_another_groups_meanwhile_makes_its_node_speak_for_that_one() {
        let folder = tempfile::tempdir().unwrap();
        let node_identity = node_identity(dir(&folder));
        node_identity.adopt(adoption("5eed", node_identity.profile.identity().incarnation)).await.unwrap();
        let mut closed = node_identity.close().unwrap();
        let recovered = Identity { cluster_uuid: Some("anew".to_owned()), ..closed.identity.clone() };
        closed.save_identity(recovered).unwrap();
        node_identity.reopen(closed).unwrap();
        assert_eq!(
            (&*node_identity.profile.identity().cluster_uuid, node_identity.profile.identity().node),
            ("anew", 2)
        );
        let another = tempfile::tempdir().unwrap();
        node_identity.reopen(dir(&another)).unwrap_err();
    }

    #[tokio::test]
    async fn a_node_that_has_stopped_says_nothing_of_itself() {
        let folder = tempfile::tempdir().unwrap();
        let stopped = node_identity(dir(&folder));
        let own = stopped.profile.identity().incarnation;
        stopped.close();
        assert_eq!(stopped.identify().await.unwrap_err().code(), Code::Unavailable);
        stopped.adopt(adoption("5eed", own)).await.unwrap_err();
    }
}
