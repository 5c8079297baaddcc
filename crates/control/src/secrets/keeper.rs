//! Maintains this node's access to the key that encrypts the cluster's secrets.
//!
//! The cluster stores that key wrapped (encrypted) with each node's key files, and [`keep`] wraps it again
//! when those files change. If the operator has configured no key file, each node generates its own, and a
//! new node obtains the encryption key from a peer. A node with a configured key file never sends the key to
//! a peer, because the peer's data directory alone would then be enough to decrypt the secrets.
//!
//! Persistent secrets are deleted only if the operator sets `secrets.start_over` and no live node has the
//! key.

use std::time::Duration;

use bytes::Bytes;
use gogate_cluster::state::{Seal, State};
use tokio::time::Instant;
use tracing::{error, info, warn};

use super::{
    key::{Key, derive_public_key},
    store::{OPERATION_TIMEOUT, SecretError, Secrets},
};

/// Retry interval for obtaining or storing the cluster's encryption key.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a node may lack the cluster's encryption key before it reports an error. Its replica may be
/// lagging, or another node may be about to send the key.
const MISSING_KEY_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// Length of the probe that a node sends to find out whether any peer has the cluster's encryption key. Peers
/// distinguish it by its length from a real key request, and acknowledge it without sending the key.
const KEY_PROBE_BYTES: usize = 8;

/// How long to wait for another node to confirm that it has the cluster's encryption key.
const KEY_PROBE_TIMEOUT: Duration = Duration::from_secs(10);

struct KeyMaintainer {
    secrets: Secrets,
    /// Whether this node may delete secrets that no node can decrypt (`secrets.start_over`). It is cleared
    /// once this node has obtained the encryption key.
    may_start_over: bool,
    locked_since: Option<Instant>,
    /// The last logged problem, to avoid logging it again.
    logged: Option<String>,
}

/// Maintains this node's access to the cluster's encryption key until dropped. With `may_start_over`, secrets
/// that no live node can decrypt at startup are deleted.
pub async fn keep(secrets: Secrets, may_start_over: bool) {
    let mut changes = secrets.cluster.sealed_changes();
    let mut keeper =
        KeyMaintainer { secrets: secrets.clone(), may_start_over, locked_since: None, logged: None };
    // Notify subscribers of changed secrets concurrently with the key maintenance loop, because that loop may
    // block waiting for a quorum.
    let notify = async {
        loop {
            secrets.changes.send_replace(());
            tokio::select! {
                () = changes.next() => {}
                () = secrets.files.changed.notified() => {}
            }
        }
    };
    tokio::join!(notify, keeper.run());
}

impl KeyMaintainer {
    async fn run(&mut self) {
        let mut changes = self.secrets.changes();
        loop {
            let result = self.maintain_encryption_key().await;
            if let Err(error) = &result {
                tracing::debug!(%error, "cannot obtain or store the encryption key of the cluster's secrets; retrying");
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if result.is_err() || self.locked_since.is_some() => {}
            }
        }
    }

    async fn maintain_encryption_key(&mut self) -> Result<(), SecretError> {
        let Secrets { cluster, .. } = &self.secrets;
        let found = cluster.read(|state| Some((state.sealed().key()?, self.secrets.key(state.sealed()))));
        match found {
            None => Ok(()),
            Some((_, Some(key))) => {
                (self.may_start_over, self.locked_since) = (false, None);
                if self.logged.take().is_some() {
                    info!("this node obtained the encryption key and can decrypt the cluster's secrets now");
                }
                self.store_and_share_wrapped_key(&key).await
            }
            Some((id, None)) => {
                let since = *self.locked_since.get_or_insert_with(Instant::now);
                let requested = self.request_key_from_peers(id).await;
                if since.elapsed() >= MISSING_KEY_GRACE_PERIOD {
                    if self.may_start_over && self.another_node_has_key(id).await? {
                        self.may_start_over = false;
                        error!(
                            "`secrets.start_over` is ignored, because another node has the encryption key; copy that node's key files to this node"
                        );
                    }
                    self.handle_missing_key(requested.as_ref().err()).await?;
                }
                requested
            }
        }
    }

    async fn store_and_share_wrapped_key(&self, key: &Key) -> Result<(), SecretError> {
        let Secrets { cluster, files, .. } = &self.secrets;
        let node = cluster.node_id();
        let secrets = self.secrets.key_wrapping_secrets().await?;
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
            info!(
                secrets = secrets.len(),
                "re-encrypted the cluster's encryption key with this node's current key files"
            );
        }
        for (node, public) in requests {
            let wrap = match public.len() {
                KEY_PROBE_BYTES => Some(Bytes::new()),
                _ if files.has_configured_wrapping_secret() => None,
                _ => key.wrap_for_public_key(&public),
            };
            if let Some(wrap) = wrap {
                self.secrets.propose(Seal::Grant { key: key.id(), node, public, wrap }).await?;
            }
        }
        Ok(())
    }

    async fn request_key_from_peers(&self, key: u64) -> Result<(), SecretError> {
        let Secrets { cluster, files, .. } = &self.secrets;
        if files.has_configured_wrapping_secret() {
            return Ok(());
        }
        let node = cluster.node_id();
        let public = derive_public_key(self.secrets.key_wrapping_secrets().await?[0].as_bytes());
        let is_done = |state: &State| {
            let own = state.sealed().holders().get(&node);
            !state.members().has(node) || own.is_some_and(|own| own.request.as_ref() == Some(&public))
        };
        if !cluster.read(is_done) {
            self.secrets.propose(Seal::Request { key, node, public }).await?;
        }
        Ok(())
    }

    async fn another_node_has_key(&self, key: u64) -> Result<bool, SecretError> {
        let Secrets { cluster, .. } = &self.secrets;
        if cluster.read(|state| state.members().count()) == 1 {
            return Ok(false);
        }
        let (node, public) =
            (cluster.node_id(), Bytes::from(rand::random::<[u8; KEY_PROBE_BYTES]>().to_vec()));
        self.secrets.propose(Seal::Request { key, node, public }).await?;
        let has_response =
            |state: &State| state.sealed().holders().get(&node).is_some_and(|own| own.grant.is_some());
        let sent_at = Instant::now();
        while !cluster.read(has_response) && sent_at.elapsed() < KEY_PROBE_TIMEOUT {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        // Catch up with the leader before concluding that no peer has the encryption key, because a
        // partitioned node would have missed their responses.
        cluster.linearizable(OPERATION_TIMEOUT).await.map_err(|error| SecretError::NotDone(error.reason))?;
        Ok(cluster.read(has_response))
    }

    /// Handles a missing encryption key. Generates a new key if all stored secrets can be regenerated or the
    /// operator has set `secrets.start_over`, and logs an error otherwise.
    async fn handle_missing_key(&mut self, cause: Option<&SecretError>) -> Result<(), SecretError> {
        let Secrets { cluster, .. } = &self.secrets;
        let is_current = cluster.linearizable(OPERATION_TIMEOUT).await.is_ok();
        let locked = cluster.read(|state| {
            let sealed = state.sealed();
            self.secrets.key(sealed).is_none().then(|| (sealed.revision(), sealed.has_backed_up_values()))
        });
        let Some((revision, has_lasting)) = locked else { return Ok(()) };
        // Unless `secrets.start_over` is set, only the leader generates a new encryption key. Otherwise,
        // nodes with different key files would keep replacing each other's keys.
        let leads = cluster.leads();
        if is_current && (self.may_start_over || (leads && !has_lasting)) {
            self.secrets.replace_key(revision).await?;
            if has_lasting {
                warn!(
                    "deleted the cluster's secrets because `secrets.start_over` is set; remove that setting now"
                );
            }
            return Ok(());
        }
        let problem = self.secrets.problem();
        if let Some(new) = problem.as_ref().filter(|_| problem != self.logged) {
            error!(cause = cause.map(tracing::field::display), "cannot decrypt the cluster's secrets: {new}");
            self.logged = problem;
        }
        Ok(())
    }
}
