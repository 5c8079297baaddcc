//! Keeps the cluster's key within this node's reach.
//!
//! Job: [`keep`] wraps the key anew when this node's files change. Where the operator has given the nodes no secret, each has
//! its own: one that lacks the key requests it, and another one grants it. Invariants: a node with an operator's secret grants
//! nothing, because the key would then lie beside the data; lasting secrets are deleted only if the operator says so, and
//! no live node has their key.

use std::time::Duration;

use bytes::Bytes;
use gogate_cluster::state::{Seal, State};
use tokio::time::Instant;
use tracing::{error, info, warn};

use super::{
    key::{Key, public_key},
    store::{DEADLINE, SecretError, Secrets},
};

/// Between two attempts, and between two looks at a key that this node lacks.
const RETRY: Duration = Duration::from_secs(1);

/// For how long a node may lack the key before that is a problem: its state may be behind, or a grant under way.
const PATIENCE: Duration = Duration::from_secs(3);

/// A request of this length is no public key, but asks who has the key: every such node responds with an empty grant.
const QUESTION_BYTES: usize = 8;

/// How long they have for it.
const QUESTION_TIME: Duration = Duration::from_secs(10);

struct Keeper {
    secrets: Secrets,
    /// `secrets.start_over`, until this node has had a key.
    may_start_over: bool,
    locked_since: Option<Instant>,
    /// What was logged last, so that it is logged once.
    logged: Option<String>,
}

/// Runs until it is dropped. `may_start_over`: whether secrets that this node cannot decrypt when it starts are deleted.
pub async fn keep(secrets: Secrets, may_start_over: bool) {
    let mut changes = secrets.cluster.sealed_changes();
    let mut keeper = Keeper { secrets: secrets.clone(), may_start_over, locked_since: None, logged: None };
    // Beside the keeper, which may wait for a quorum.
    let tell = async {
        loop {
            secrets.changes.send_replace(());
            tokio::select! {
                () = changes.next() => {}
                () = secrets.files.changed.notified() => {}
            }
        }
    };
    tokio::join!(tell, keeper.run());
}

// === impl Keeper ===

impl Keeper {
    async fn run(&mut self) {
        let mut changes = self.secrets.changes();
        loop {
            let result = self.look().await;
            if let Err(error) = &result {
                tracing::debug!(%error, "the key of the cluster's secrets is not wrapped yet");
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep(RETRY), if result.is_err() || self.locked_since.is_some() => {}
            }
        }
    }

    async fn look(&mut self) -> Result<(), SecretError> {
        let Secrets { cluster, .. } = &self.secrets;
        let found = cluster.read(|state| Some((state.sealed().key()?, self.secrets.key(state.sealed()))));
        match found {
            None => Ok(()),
            Some((_, Some(key))) => {
                (self.may_start_over, self.locked_since) = (false, None);
                if self.logged.take().is_some() {
                    info!("this node has the key of the cluster's secrets now");
                }
                self.wrap(&key).await
            }
            Some((id, None)) => {
                let since = *self.locked_since.get_or_insert_with(Instant::now);
                let requested = self.request(id).await;
                if since.elapsed() >= PATIENCE {
                    if self.may_start_over && self.is_held_elsewhere(id).await? {
                        self.may_start_over = false;
                        error!(
                            "`secrets.start_over` is ignored, because another node has the key: give this one its files"
                        );
                    }
                    self.give_up(requested.as_ref().err()).await?;
                }
                requested
            }
        }
    }

    async fn wrap(&self, key: &Key) -> Result<(), SecretError> {
        let Secrets { cluster, files, .. } = &self.secrets;
        let node = cluster.node_id();
        let secrets = self.secrets.wrapping().await?;
        let wraps: Vec<_> = secrets.iter().map(|secret| key.wrap(secret.as_bytes())).collect();
        let (is_current, requests) = cluster.read(|state| {
            let holders = state.sealed().holders();
            let is_current =
                holders.get(&node).is_some_and(|own| own.wraps == wraps && own.request.is_none())
                    && holders.keys().all(|holder| state.members().has(*holder));
            let open = holders.iter().filter(|(holder, other)| **holder != node && other.grant.is_none());
            let requests = open.filter_map(|(holder, other)| Some((*holder, other.request.clone()?)));
            (is_current || !state.members().has(node), requests.collect::<Vec<_>>())
        });
        if !is_current {
            self.secrets.propose(Seal::Wrap { key: key.id(), node, wraps }).await?;
            info!(secrets = secrets.len(), "the key of the cluster's secrets is wrapped anew");
        }
        for (node, public) in requests {
            let wrap = match public.len() {
                QUESTION_BYTES => Some(Bytes::new()),
                _ if files.is_configured() => None,
                _ => key.grant(&public),
            };
            if let Some(wrap) = wrap {
                self.secrets.propose(Seal::Grant { key: key.id(), node, public, wrap }).await?;
            }
        }
        Ok(())
    }

    async fn request(&self, key: u64) -> Result<(), SecretError> {
        let Secrets { cluster, files, .. } = &self.secrets;
        if files.is_configured() {
            return Ok(());
        }
        let node = cluster.node_id();
        let public = public_key(self.secrets.wrapping().await?[0].as_bytes());
        let is_done = |state: &State| {
            let own = state.sealed().holders().get(&node);
            !state.members().has(node) || own.is_some_and(|own| own.request.as_ref() == Some(&public))
        };
        if !cluster.read(is_done) {
            self.secrets.propose(Seal::Request { key, node, public }).await?;
        }
        Ok(())
    }

    async fn is_held_elsewhere(&self, key: u64) -> Result<bool, SecretError> {
        let Secrets { cluster, .. } = &self.secrets;
        if cluster.read(|state| state.members().count()) == 1 {
            return Ok(false);
        }
        let (node, public) =
            (cluster.node_id(), Bytes::from(rand::random::<[u8; QUESTION_BYTES]>().to_vec()));
        self.secrets.propose(Seal::Request { key, node, public }).await?;
        let has_response =
            |state: &State| state.sealed().holders().get(&node).is_some_and(|own| own.grant.is_some());
        let asked = Instant::now();
        while !cluster.read(has_response) && asked.elapsed() < QUESTION_TIME {
            tokio::time::sleep(RETRY).await;
        }
        // A node that is cut off has heard nothing.
        cluster.linearizable(DEADLINE).await.map_err(|error| SecretError::NotDone(error.reason))?;
        Ok(cluster.read(has_response))
    }

    /// Says that this node lacks the key, or replaces it if nothing is lost by that or the operator has accepted the loss.
    async fn give_up(&mut self, cause: Option<&SecretError>) -> Result<(), SecretError> {
        let Secrets { cluster, .. } = &self.secrets;
        let is_current = cluster.linearizable(DEADLINE).await.is_ok();
        let locked = cluster.read(|state| {
            let sealed = state.sealed();
            self.secrets.key(sealed).is_none().then(|| (sealed.revision(), sealed.has_lasting_values()))
        });
        let Some((revision, has_lasting)) = locked else { return Ok(()) };
        // Only the leader: nodes with different secrets would take turns for ever.
        let leads = cluster.leads();
        if is_current && (self.may_start_over || (leads && !has_lasting)) {
            self.secrets.replace_key(revision).await?;
            if has_lasting {
                warn!("the cluster's secrets are deleted, as `secrets.start_over` says: remove that key now");
            }
            return Ok(());
        }
        let problem = self.secrets.problem();
        if let Some(new) = problem.as_ref().filter(|_| problem != self.logged) {
            error!(cause = cause.map(tracing::field::display), "{new}");
            self.logged = problem;
        }
        Ok(())
    }
}
