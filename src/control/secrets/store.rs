//! Secrets by name, in clear text for the caller and encrypted for the cluster.

use std::{ops::Bound, sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_cluster::{
    Cluster, ProposeError,
    state::{Command, Outcome, Refusal, SEALED_SINCE, Seal, Sealed, SealedBackup, State},
};
use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};

use super::{key::Key, key_files::KeyFiles};

/// How long a change may take, and the wait for the key before it.
pub(super) const DEADLINE: Duration = Duration::from_secs(5);

const OLD_FORMAT: &str = "the cluster's storage format cannot hold secrets yet: upgrade all nodes, \
    and if the format is held, run `gogate cluster upgrade --finish`";

const WRONG_KEY: &str = "this node has no key for the cluster's secrets: give it the `secrets.key_file` or \
    `peer.secret_file` of the other nodes, or name a file with the former secret as `secrets.old_key_file`; \
    if that is lost, `secrets.start_over: true` deletes the secrets";

const NOT_GRANTED: &str = "this node waits for the key of the cluster's secrets: start a node that has it, put back `secrets.key` \
    in the data folder, or give this node the `secrets.key_file` or `peer.secret_file` that the others have or had; if the key is lost, \
    `secrets.start_over: true` deletes the secrets";

const FOREIGN_BACKUP: &str = "the backup's certificates are encrypted with a key that this node does not have: \
    set `secrets.old_key_file` on this node to the old cluster's `secrets.key_file`, else its `peer.secret_file`, else \
    `secrets.key` from one of its data folders; or restore with --without-secrets (HTTP: ?without_secrets), \
    and new certificates are ordered, also that of the internal CA";

/// The cluster's secrets, as this node can read them. Cheap to clone.
#[derive(Clone)]
pub struct Secrets {
    pub(super) cluster: Cluster,
    pub(super) files: Arc<KeyFiles>,
    /// Stays when the secret that unwrapped it leaves its file, to be wrapped with the next one.
    key: Arc<Mutex<Option<Key>>>,
    pub(super) changes: watch::Sender<()>,
}

/// Why a secret was not changed, or may not have been.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// It does not have the revision that was expected.
    #[error("another node has changed the secret meanwhile")]
    Conflict {
        /// The revision that it has; 0: it is absent.
        current: u64,
    },
    /// It may have been changed, or may yet be.
    #[error("{0}")]
    Unknown(String),
    /// It was not changed.
    #[error("{0}")]
    NotDone(String),
}

// === impl Secrets ===

impl Secrets {
    /// [`keep`](super::keep) must run beside it.
    #[must_use]
    pub fn new(cluster: Cluster, files: Arc<KeyFiles>) -> Self {
        Self { cluster, files, key: Arc::default(), changes: watch::Sender::new(()) }
    }

    /// Stores up to 64 KiB, and returns their revision once this node has them. `expected`: the revision that the name must
    /// have; 0: it must be absent.
    pub async fn put(&self, name: &str, clear: &[u8], expected: Option<u64>) -> Result<u64, SecretError> {
        self.store(name, clear, expected, true).await
    }

    /// As [`Self::put`], for what is made anew if it is lost: no backup has it.
    pub async fn put_transient(
        &self,
        name: &str,
        clear: &[u8],
        expected: Option<u64>,
    ) -> Result<u64, SecretError> {
        self.store(name, clear, expected, false).await
    }

    /// `expected`: as of [`Self::put`].
    pub async fn remove(&self, name: &str, expected: Option<u64>) -> Result<(), SecretError> {
        self.propose(Seal::Remove { name: name.into(), expected }).await.map(drop)
    }

    /// The revision and the content, as this node last knew them. None: it is absent, or there is a [`Self::problem`].
    #[must_use]
    pub fn get(&self, name: &str) -> Option<(u64, Bytes)> {
        let (key, value) = self.cluster.read(|state| {
            let value = state.sealed().values().get(name)?;
            Some((self.key(state.sealed())?, value.clone()))
        })?;
        Some((value.revision, key.decrypt(name, &value.bytes)?))
    }

    /// Also of what this node cannot decrypt.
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

    /// Tells when a secret or the [`Self::problem`] may have changed.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Why this node can neither read nor store secrets, and what to do.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.cluster.read(|state| self.usable_key(state).err().map(str::to_owned))
    }

    /// The secrets of a backup, encrypted with this cluster's key. Of its own backup the cluster takes only what it
    /// lacks: a certificate may have been renewed or revoked since.
    pub async fn adopt(&self, backup: SealedBackup) -> Result<SealedBackup, SecretError> {
        let known = self.cluster.read(|state| self.key(state.sealed())).filter(|key| key.id() == backup.key);
        let theirs = known.or_else(|| self.unwrapped(backup.key, &backup.wraps));
        let theirs = theirs.ok_or_else(|| SecretError::NotDone(FOREIGN_BACKUP.to_owned()))?;
        let ours = self.key_to_store().await?;
        let mut values = Vec::with_capacity(backup.values.len());
        for (name, sealed) in backup.values {
            if theirs.id() == ours.id() && self.revision(&name).is_some() {
                continue;
            }
            let damaged = || SecretError::NotDone(format!("the backup's secret {name:?} is damaged"));
            let bytes = ours.encrypt(&name, &theirs.decrypt(&name, &sealed).ok_or_else(damaged)?);
            values.push((name, bytes));
            tokio::task::coop::consume_budget().await;
        }
        Ok(SealedBackup { key: ours.id(), wraps: Vec::new(), values })
    }

    async fn store(
        &self,
        name: &str,
        clear: &[u8],
        expected: Option<u64>,
        is_backed_up: bool,
    ) -> Result<u64, SecretError> {
        let key = self.key_to_store().await?;
        let bytes = key.encrypt(name, clear);
        self.propose(Seal::Put { key: key.id(), name: name.into(), bytes, is_backed_up, expected }).await
    }

    /// The cluster's key, which is made for its first secret. A new cluster takes a moment to have the format for it.
    async fn key_to_store(&self) -> Result<Key, SecretError> {
        let mut changes = self.changes();
        loop {
            match self.cluster.read(|state| (self.usable_key(state), state.sealed().revision())) {
                (Ok(Some(key)), _) => return Ok(key),
                (Ok(None), revision) => match self.replace_key(revision).await {
                    Ok(()) => {}
                    Err(SecretError::Conflict { current }) if self.has_reached(current) => {}
                    // Of the caller's secret nothing was proposed.
                    Err(error) => return Err(SecretError::NotDone(error.to_string())),
                },
                (Err(problem), _) => {
                    let changed = timeout(DEADLINE, changes.changed()).await;
                    changed.map(drop).map_err(|_| SecretError::NotDone(problem.to_owned()))?;
                }
            }
        }
    }

    /// Gives the cluster a new key, and deletes its secrets, unless they have changed since the revision `expected`.
    pub(super) async fn replace_key(&self, expected: u64) -> Result<(), SecretError> {
        let key = Key::generate();
        let wraps = self.wrapping().await?.iter().map(|secret| key.wrap(secret.as_bytes())).collect();
        let node = self.cluster.node_id();
        self.propose(Seal::NewKey { key: key.id(), node, wraps, expected }).await.map(drop)
    }

    /// The secrets that this node wraps the key with; at least one.
    pub(super) async fn wrapping(&self) -> Result<Vec<String>, SecretError> {
        loop {
            if let Some(secrets) = self.files.wrapping() {
                return Ok(secrets);
            }
            let files = self.files.clone();
            let made = tokio::task::spawn_blocking(move || files.make_own()).await;
            made.unwrap_or_else(|error| Err(error.to_string())).map_err(SecretError::NotDone)?;
        }
    }

    /// Returns once this node has applied the change, or the one that it is in conflict with.
    pub(super) async fn propose(&self, change: Seal) -> Result<u64, SecretError> {
        // With a key the cluster repeats it until its outcome is known.
        let key = format!("secret {:032x}", rand::random::<u128>()).into();
        let command = Command::Once { key, fingerprint: [0; 16], command: Box::new(Command::Seal(change)) };
        match self.cluster.propose(command, DEADLINE).await {
            Ok(Outcome::Sealed { revision }) => match self.reaches(revision).await {
                true => Ok(revision),
                false => {
                    Err(SecretError::Unknown("the secret is stored, but this node is behind".to_owned()))
                }
            },
            Ok(Outcome::Refused(Refusal::SealedChanged { current })) => {
                self.reaches(current).await;
                Err(SecretError::Conflict { current })
            }
            Ok(Outcome::Refused(refusal)) => Err(SecretError::NotDone(refusal.to_string())),
            Ok(other) => Err(SecretError::Unknown(format!("unexpected response from the leader: {other:?}"))),
            Err(error @ ProposeError::NotDone { .. }) => Err(SecretError::NotDone(error.to_string())),
            Err(error @ ProposeError::Unknown { .. }) => Err(SecretError::Unknown(error.to_string())),
        }
    }

    /// False: not in time.
    async fn reaches(&self, revision: u64) -> bool {
        let mut changes = self.cluster.sealed_changes();
        let reached = async {
            while !self.has_reached(revision) {
                changes.next().await;
            }
        };
        timeout(DEADLINE, reached).await.is_ok()
    }

    fn has_reached(&self, revision: u64) -> bool {
        self.cluster.read(|state| state.sealed().revision() >= revision)
    }

    /// None: the cluster has none yet.
    fn usable_key(&self, state: &State) -> Result<Option<Key>, &'static str> {
        if state.format() < SEALED_SINCE {
            return Err(OLD_FORMAT);
        }
        match self.key(state.sealed()) {
            None if state.sealed().key().is_some() => {
                Err(if self.files.is_configured() { WRONG_KEY } else { NOT_GRANTED })
            }
            key => Ok(key),
        }
    }

    /// None: there is none, or nothing that this node has unwraps it.
    pub(super) fn key(&self, sealed: &Sealed) -> Option<Key> {
        let id = sealed.key()?;
        let mut known = self.key.lock();
        if known.as_ref().is_none_or(|key| key.id() != id) {
            *known = self.unwrapped(id, sealed.wraps()).or_else(|| {
                let grant = sealed.holders().get(&self.cluster.node_id())?.grant.as_ref()?;
                self.files.all().iter().find_map(|secret| Key::from_grant(id, grant, secret.as_bytes()))
            });
        }
        known.clone()
    }

    fn unwrapped<'a>(&self, id: u64, wraps: impl IntoIterator<Item = &'a Bytes>) -> Option<Key> {
        let secrets = self.files.all();
        let unwrap =
            |wrap: &Bytes| secrets.iter().find_map(|secret| Key::from_wrap(id, wrap, secret.as_bytes()));
        wraps.into_iter().find_map(unwrap)
    }
}
