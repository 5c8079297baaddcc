//! A replicated key-value store that encrypts values on write and decrypts them on read.

use std::{ops::Bound, sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_cluster::{
    Cluster, ProposeError,
    state::{
        Command, Outcome, Refusal, SEALED_SINCE, STORED_SECRET_PREFIX, Seal, Sealed, SealedBackup, State,
    },
};
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};

use super::{key::Key, key_files::KeyFiles};
use crate::records::{RecordValue, Stored, Unreadable};

/// The name of the store in messages about unreadable records.
const STORE_NAME: &str = "encrypted store";

/// Timeout for writing a secret to the cluster. The same timeout applies to waiting for the encryption key.
pub(super) const OPERATION_TIMEOUT: Duration = Duration::from_secs(5);

const STORAGE_FORMAT_TOO_OLD_MESSAGE: &str = "the cluster's storage format cannot hold secrets yet: upgrade all nodes, \
    and if the format is held, run `gogate cluster upgrade --finish`";

const WRONG_KEY_MESSAGE: &str = "this node has no key for the cluster's secrets: give it the `secrets.key_file` or \
    `peer.secret_file` of the other nodes, or name a file with the former secret as `secrets.old_key_file`; \
    if that is lost, `secrets.start_over: true` deletes the secrets";

const AWAITING_KEY_MESSAGE: &str = "this node waits for the key of the cluster's secrets: start a node that has it, put back `secrets.key` \
    in the data folder, or give this node the `secrets.key_file` or `peer.secret_file` that the others have or had; if the key is lost, \
    `secrets.start_over: true` deletes the secrets";

const UNDECRYPTABLE_BACKUP_MESSAGE: &str = "the backup's certificates and secrets are encrypted with a key that this node does not have: \
    set `secrets.old_key_file` on this node to the old cluster's `secrets.key_file`, else its `peer.secret_file`, else \
    `secrets.key` from one of its data folders; or restore with --without-secrets (HTTP: ?without_secrets), \
    and new certificates are ordered, also that of the internal CA, and every stored secret must be set again";

/// This node's handle to the cluster's secrets. Cheap to clone.
#[derive(Clone)]
pub struct Secrets {
    pub(super) cluster: Cluster,
    pub(super) files: Arc<KeyFiles>,
    /// The cluster's encryption key, cached so that it is still available for re-wrapping after the operator
    /// replaces the key file that protected it.
    key: Arc<Mutex<Option<Key>>>,
    pub(super) changes: watch::Sender<()>,
}

/// An error from writing or removing a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// The secret does not have the expected revision.
    #[error("another node has changed the secret meanwhile")]
    Conflict {
        /// The secret's current revision, or 0 if it does not exist.
        current: u64,
    },
    /// The outcome is unknown; the change may still be applied.
    #[error("{0}")]
    Unknown(String),
    /// The change was not applied.
    #[error("{0}")]
    NotDone(String),
}

/// Decodes the revision and the decrypted bytes of the secret `name`, if the secret exists.
pub(crate) fn decode_secret<V: RecordValue>(
    name: &str,
    secret: Option<(u64, Bytes)>,
) -> Result<Option<Stored<V>>, Unreadable> {
    secret.map(|(revision, bytes)| Stored::decode(STORE_NAME, name, revision, &bytes)).transpose()
}

/// Logs that the content of the secret `name` is unreadable, and returns the error.
pub(crate) fn unreadable_secret(name: &str, revision: u64) -> Unreadable {
    Unreadable::new(STORE_NAME, name, revision).logged()
}

impl SecretError {
    /// Returns whether the store has reached its limit, so that the write can succeed only after a deletion.
    #[doc(hidden)]
    #[must_use]
    pub fn is_store_full(&self) -> bool {
        matches!(self, Self::NotDone(reason) if *reason == Refusal::SealedFull.to_string())
    }
}

impl Secrets {
    /// Creates the handle. The caller must also run the [`keep`](super::keep) task.
    #[must_use]
    pub fn new(cluster: Cluster, files: Arc<KeyFiles>) -> Self {
        Self { cluster, files, key: Arc::default(), changes: watch::Sender::new(()) }
    }

    /// Stores up to 64 KiB and returns the new revision once this node has applied it. If `expected` is set,
    /// the secret must have that revision, where 0 means that it must not exist.
    pub async fn put(&self, name: &str, clear: &[u8], expected: Option<u64>) -> Result<u64, SecretError> {
        self.encrypt_and_store(name, clear, expected, true).await
    }

    /// Like [`Self::put`], but excludes the secret from backups. Use it for values that can be regenerated.
    pub async fn put_transient(
        &self,
        name: &str,
        clear: &[u8],
        expected: Option<u64>,
    ) -> Result<u64, SecretError> {
        self.encrypt_and_store(name, clear, expected, false).await
    }

    /// Removes a secret. If `expected` is set, the secret must have that revision.
    pub async fn remove(&self, name: &str, expected: Option<u64>) -> Result<(), SecretError> {
        self.propose(Seal::Remove { name: name.into(), expected }).await.map(drop)
    }

    /// Reads a secret and its revision from the local replica. Returns `None` if it does not exist or cannot
    /// be decrypted; see [`Self::problem`].
    #[must_use]
    pub fn get(&self, name: &str) -> Option<(u64, Bytes)> {
        let (key, value) = self.cluster.read(|state| {
            let value = state.sealed().values().get(name)?;
            Some((self.key(state.sealed())?, value.clone()))
        })?;
        Some((value.revision, key.decrypt(name, &value.bytes)?))
    }

    /// Reads a secret from the local replica, and decodes it. Returns `None` if it does not exist.
    pub(crate) fn read<V: RecordValue>(&self, name: &str) -> Result<Option<Stored<V>>, Unreadable> {
        let found = self.cluster.read(|state| {
            let value = state.sealed().values().get(name)?;
            Some((self.key(state.sealed()), value.clone()))
        });
        let Some((key, value)) = found else { return Ok(None) };
        // A missing key is not logged for each secret, because `problem` reports it for the whole node.
        let key = key.ok_or_else(|| Unreadable::new(STORE_NAME, name, value.revision))?;
        let bytes = key.decrypt(name, &value.bytes).ok_or_else(|| unreadable_secret(name, value.revision))?;
        decode_secret(name, Some((value.revision, bytes)))
    }

    /// Returns the revision of a secret, even if this node cannot decrypt it.
    #[must_use]
    pub fn revision(&self, name: &str) -> Option<u64> {
        self.cluster.read(|state| Some(state.sealed().values().get(name)?.revision))
    }

    /// The names that begin with `prefix`, in order, each with its revision.
    #[must_use]
    pub fn names(&self, prefix: &str) -> Vec<(String, u64)> {
        self.cluster.read(|state| {
            let from = state.sealed().values().range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
            let found = from.take_while(|(name, _)| name.starts_with(prefix));
            found.map(|(name, value)| (name.to_string(), value.revision)).collect()
        })
    }

    /// Returns a channel that is notified when a secret or [`Self::problem`] may have changed.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Returns an explanation for the operator if this node can neither read nor store secrets.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.cluster.read(|state| self.usable_key(state).err().map(str::to_owned))
    }

    /// Re-encrypts the secrets of a backup with this cluster's key. If the backup comes from this same
    /// cluster, secrets that still exist are skipped, because a certificate may have been renewed or revoked
    /// since the backup.
    pub async fn adopt(&self, backup: SealedBackup) -> Result<SealedBackup, SecretError> {
        self.reencrypt(backup, |name, _, is_same_key| is_same_key && self.revision(name).is_some()).await
    }

    /// Like [`Self::adopt`], but skips an operator's stored secret only if this cluster has the same value. The
    /// restore then decides whether a replaced value returns, and reports it.
    pub async fn adopt_with_replaced(&self, backup: SealedBackup) -> Result<SealedBackup, SecretError> {
        self.reencrypt(backup, |name, clear, is_same_key| match name.starts_with(STORED_SECRET_PREFIX) {
            true => self.get(name).is_some_and(|(_, current)| current == clear),
            false => is_same_key && self.revision(name).is_some(),
        })
        .await
    }

    /// `is_skipped` receives a secret's name and value, and whether the backup has this cluster's encryption key.
    async fn reencrypt(
        &self,
        backup: SealedBackup,
        is_skipped: impl Fn(&str, &[u8], bool) -> bool + Send,
    ) -> Result<SealedBackup, SecretError> {
        let cached = self.cluster.read(|state| self.key(state.sealed())).filter(|key| key.id() == backup.key);
        let theirs = cached.or_else(|| self.unwrap_key(backup.key, &backup.wraps));
        let theirs = theirs.ok_or_else(|| SecretError::NotDone(UNDECRYPTABLE_BACKUP_MESSAGE.to_owned()))?;
        let ours = self.get_or_create_key().await?;
        let mut values = Vec::with_capacity(backup.values.len());
        for (name, sealed) in backup.values {
            let damaged = || SecretError::NotDone(format!("the backup's secret {name:?} is damaged"));
            let clear = theirs.decrypt(&name, &sealed).ok_or_else(damaged)?;
            if !is_skipped(&name, &clear, theirs.id() == ours.id()) {
                let bytes = ours.encrypt(&name, &clear);
                values.push((name, bytes));
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(SealedBackup { key: ours.id(), wraps: Vec::new(), values })
    }

    async fn encrypt_and_store(
        &self,
        name: &str,
        clear: &[u8],
        expected: Option<u64>,
        is_backed_up: bool,
    ) -> Result<u64, SecretError> {
        let key = self.get_or_create_key().await?;
        let bytes = key.encrypt(name, clear);
        self.propose(Seal::Put { key: key.id(), name: name.into(), bytes, is_backed_up, expected }).await
    }

    /// Returns the cluster's encryption key, generating it on first use. May wait briefly for a new cluster
    /// to upgrade to a storage format that supports secrets.
    async fn get_or_create_key(&self) -> Result<Key, SecretError> {
        let mut changes = self.changes();
        loop {
            match self.cluster.read(|state| (self.usable_key(state), state.sealed().revision())) {
                (Ok(Some(key)), _) => return Ok(key),
                (Ok(None), revision) => match self.replace_key(revision).await {
                    Ok(()) => {}
                    Err(SecretError::Conflict { current }) if self.has_applied_revision(current) => {}
                    // Creating the encryption key failed before the caller's secret was sent to the cluster,
                    // so the secret was definitely not stored.
                    Err(error) => return Err(SecretError::NotDone(error.to_string())),
                },
                (Err(problem), _) => {
                    let changed = timeout(OPERATION_TIMEOUT, changes.changed()).await;
                    changed.map(drop).map_err(|_| SecretError::NotDone(problem.to_owned()))?;
                }
            }
        }
    }

    /// Replaces the cluster's key and deletes all secrets, unless they have changed since the revision
    /// `expected`.
    pub(super) async fn replace_key(&self, expected: u64) -> Result<(), SecretError> {
        let key = Key::generate();
        let wraps =
            self.key_wrapping_secrets().await?.iter().map(|secret| key.wrap(secret.as_bytes())).collect();
        let node = self.cluster.node_id();
        self.propose(Seal::NewKey { key: key.id(), node, wraps, expected }).await.map(drop)
    }

    /// Returns the secrets that this node wraps the key with, generating one if there are none.
    pub(super) async fn key_wrapping_secrets(&self) -> Result<Vec<String>, SecretError> {
        loop {
            if let Some(secrets) = self.files.key_wrapping_secrets() {
                return Ok(secrets);
            }
            let files = self.files.clone();
            let made = tokio::task::spawn_blocking(move || files.load_or_generate_secret()).await;
            made.unwrap_or_else(|error| Err(error.to_string())).map_err(SecretError::NotDone)?;
        }
    }

    /// Proposes a change and waits until this node has applied either it or the conflicting change.
    pub(super) async fn propose(&self, change: Seal) -> Result<u64, SecretError> {
        // An idempotency key lets the cluster retry the command until its outcome is known.
        let key = format!("secret {:032x}", rand::random::<u128>()).into();
        let command = Command::Once { key, fingerprint: [0; 16], command: Box::new(Command::Seal(change)) };
        match self.cluster.propose(command, OPERATION_TIMEOUT).await {
            Ok(Outcome::Sealed { revision }) => match self.wait_for_revision(revision).await {
                true => Ok(revision),
                false => {
                    Err(SecretError::Unknown("the secret is stored, but this node is behind".to_owned()))
                }
            },
            Ok(Outcome::Refused(Refusal::SealedChanged { current })) => {
                self.wait_for_revision(current).await;
                Err(SecretError::Conflict { current })
            }
            Ok(Outcome::Refused(refusal)) => Err(SecretError::NotDone(refusal.to_string())),
            Ok(other) => Err(SecretError::Unknown(format!("unexpected response from the leader: {other:?}"))),
            Err(error @ ProposeError::NotDone { .. }) => Err(SecretError::NotDone(error.to_string())),
            Err(error @ ProposeError::Unknown { .. }) => Err(SecretError::Unknown(error.to_string())),
        }
    }

    /// Waits until this node has applied `revision`. Returns `false` on timeout.
    async fn wait_for_revision(&self, revision: u64) -> bool {
        let mut changes = self.cluster.sealed_changes();
        let reached = async {
            while !self.has_applied_revision(revision) {
                changes.next().await;
            }
        };
        timeout(OPERATION_TIMEOUT, reached).await.is_ok()
    }

    fn has_applied_revision(&self, revision: u64) -> bool {
        self.cluster.read(|state| state.sealed().revision() >= revision)
    }

    /// Returns the encryption key, or `Ok(None)` if the cluster has not generated one yet.
    fn usable_key(&self, state: &State) -> Result<Option<Key>, &'static str> {
        if state.format() < SEALED_SINCE {
            return Err(STORAGE_FORMAT_TOO_OLD_MESSAGE);
        }
        match self.key(state.sealed()) {
            None if state.sealed().key().is_some() => Err(if self.files.has_configured_wrapping_secret() {
                WRONG_KEY_MESSAGE
            } else {
                AWAITING_KEY_MESSAGE
            }),
            key => Ok(key),
        }
    }

    /// Returns the encryption key, or `None` if the cluster has none or no local secret unwraps it.
    pub(super) fn key(&self, sealed: &Sealed) -> Option<Key> {
        let id = sealed.key()?;
        let mut cached = self.key.lock();
        if cached.as_ref().is_none_or(|key| key.id() != id) {
            *cached = self.unwrap_key(id, sealed.wraps()).or_else(|| {
                let grant = sealed.holders().get(&self.cluster.node_id())?.grant.as_ref()?;
                self.files
                    .key_unwrapping_secrets()
                    .iter()
                    .find_map(|secret| Key::unwrap_key_sent_by_peer(id, grant, secret.as_bytes()))
            });
        }
        cached.clone()
    }

    fn unwrap_key<'a>(&self, id: u64, wraps: impl IntoIterator<Item = &'a Bytes>) -> Option<Key> {
        let secrets = self.files.key_unwrapping_secrets();
        let unwrap = |wrap: &Bytes| {
            secrets.iter().find_map(|secret| Key::from_wrapped_key(id, wrap, secret.as_bytes()))
        };
        wraps.into_iter().find_map(unwrap)
    }
}
