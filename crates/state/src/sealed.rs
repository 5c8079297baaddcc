//! The cluster's encrypted secrets, and the wrapped copies of their encryption key.
//!
//! This module stores only ciphertext; `gogate_control::secrets` does the cryptography. All values are
//! encrypted with one key, and revisions are never reused. Each member has its own wrapped copies of the key,
//! so that nodes with different secret files do not overwrite each other's. The last wrapped copy is removed
//! only together with the key.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    command::{Refusal, Seal},
    members::Members,
    types::NodeId,
};

/// Maximum size of one value, which is 64 KiB plus the encryption overhead.
const SECRET_BYTES_MAX: usize = (64 << 10) + 64;

const SECRET_NAME_BYTES_MAX: usize = 300;

const SECRETS_MAX: usize = 20_000;

/// Maximum total size of all values.
const TOTAL_SECRET_BYTES_MAX: usize = 32 << 20;

/// The cluster's secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    revision: u64,
    key: Option<u64>,
    holders: BTreeMap<NodeId, KeyHolder>,
    values: BTreeMap<Arc<str>, SealedValue>,
    /// The encrypted secrets of a backup, buffered until its restore finishes.
    restored: BTreeMap<Arc<str>, Bytes>,
}

/// One node's encrypted copies of the cluster's encryption key, and its pending request for that key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyHolder {
    /// Copies of the cluster's encryption key, each encrypted with one of the secrets that the node is
    /// configured with.
    pub wraps: Vec<Bytes>,
    /// The public key with which the node has requested the encryption key.
    pub request: Option<Bytes>,
    /// The encryption key, wrapped for the public key in `request`.
    pub grant: Option<Bytes>,
}

/// An encrypted secret and its revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedValue {
    /// The revision at which the secret last changed.
    pub revision: u64,
    /// The ciphertext.
    pub bytes: Bytes,
    is_backed_up: bool,
}

/// Secrets in a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedBackup {
    /// The id of the encryption key.
    pub key: u64,
    /// All wrapped copies of the encryption key.
    pub wraps: Vec<Bytes>,
    /// The name and the ciphertext of each secret.
    pub values: Vec<(Arc<str>, Bytes)>,
}

impl Sealed {
    /// Returns the revision of the last change, or 0 if there was none.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the id of the encryption key, or `None` if no key has been created.
    #[must_use]
    pub fn key(&self) -> Option<u64> {
        self.key
    }

    /// Returns the nodes that have the cluster's encryption key or have requested it.
    #[must_use]
    pub fn holders(&self) -> &BTreeMap<NodeId, KeyHolder> {
        &self.holders
    }

    /// Iterates over all nodes' wrapped copies of the encryption key.
    pub fn wraps(&self) -> impl Iterator<Item = &Bytes> {
        self.holders.values().flat_map(|holder| &holder.wraps)
    }

    /// Returns the encrypted secrets by name.
    #[must_use]
    pub fn values(&self) -> &BTreeMap<Arc<str>, SealedValue> {
        &self.values
    }

    /// Returns the number of bytes that further values may have together.
    #[doc(hidden)]
    #[must_use]
    pub fn free_bytes(&self) -> usize {
        TOTAL_SECRET_BYTES_MAX.saturating_sub(self.values.values().map(|value| value.bytes.len()).sum())
    }

    /// Returns whether replacing the key would destroy long-lived secrets, meaning those that backups
    /// include.
    #[must_use]
    pub fn has_backed_up_values(&self) -> bool {
        !self.restored.is_empty() || self.values.values().any(|value| value.is_backed_up)
    }

    /// Returns the secrets to include in a backup, or `None` if there are none.
    #[must_use]
    pub fn backup(&self) -> Option<SealedBackup> {
        let lasting = self.values.iter().filter(|(_, value)| value.is_backed_up);
        let values: Vec<_> = lasting.map(|(name, value)| (name.clone(), value.bytes.clone())).collect();
        let mut wraps: Vec<Bytes> = self.wraps().cloned().collect();
        wraps.sort();
        wraps.dedup();
        self.key.filter(|_| !values.is_empty()).map(|key| SealedBackup { key, wraps, values })
    }

    /// Applies a change to the secrets or their encryption key, and returns the new revision.
    pub(super) fn apply(&mut self, change: Seal, members: &Members) -> Result<u64, Refusal> {
        let revision = self.revision + 1;
        match change {
            Seal::Put { key, name, bytes, is_backed_up, expected } => {
                self.require_current_key(key)?;
                self.check_revision(&name, expected)?;
                let others = self.values.iter().filter(|(other, _)| **other != name);
                check_size_limits(others.map(|(name, value)| (name, &value.bytes)).chain([(&name, &bytes)]))?;
                self.values.insert(name, SealedValue { revision, bytes, is_backed_up });
            }
            Seal::Remove { name, expected } => {
                self.check_revision(&name, expected)?;
                self.values.remove(&name);
            }
            Seal::NewKey { key, node, wraps, expected } => {
                if expected != self.revision {
                    return Err(Refusal::SealedChanged { current: self.revision });
                }
                let holders = [(node, KeyHolder { wraps, ..KeyHolder::default() })].into();
                *self = Self { key: Some(key), holders, ..Self::default() };
            }
            Seal::Wrap { key, node, wraps } => {
                self.require_current_key_and_member(key, node, members)?;
                self.holders.retain(|holder, _| members.has(*holder));
                self.holders.insert(node, KeyHolder { wraps, ..KeyHolder::default() });
            }
            Seal::Request { key, node, public } => {
                self.require_current_key_and_member(key, node, members)?;
                // Keep the node's existing encrypted copies of the key. The node cannot decrypt them now, but
                // the operator may still restore the secret that does.
                let holder = self.holders.entry(node).or_default();
                if holder.request.as_ref() != Some(&public) {
                    (holder.request, holder.grant) = (Some(public), None);
                }
            }
            Seal::Grant { key, node, public, wrap } => {
                self.require_current_key_and_member(key, node, members)?;
                let holder = self.holders.get_mut(&node);
                if let Some(holder) = holder.filter(|holder| holder.request == Some(public)) {
                    holder.grant = Some(wrap);
                }
            }
        }
        self.revision = revision;
        Ok(revision)
    }

    /// Buffers secrets of a backup until the restore finishes.
    pub(super) fn buffer_restored_secrets(
        &mut self,
        key: u64,
        values: Vec<(Arc<str>, Bytes)>,
    ) -> Result<(), Refusal> {
        self.require_current_key(key)?;
        self.restored.extend(values);
        let others = self.values.iter().filter(|(name, _)| !self.restored.contains_key(*name));
        check_size_limits(others.map(|(name, value)| (name, &value.bytes)).chain(&self.restored))
    }

    /// Discards the buffered secrets that `filter` rejects. It receives a secret's name, and whether the cluster has
    /// a secret of that name.
    pub(super) fn filter_restored(&mut self, mut filter: impl FnMut(&Arc<str>, bool) -> bool) {
        self.restored.retain(|name, _| filter(name, self.values.contains_key(name)));
    }

    /// Stores the buffered secrets, replacing those with the same names. Other secrets are retained, so that
    /// a certificate that the backup lacks need not be ordered again.
    pub(super) fn finish_restore(&mut self) {
        for (name, bytes) in std::mem::take(&mut self.restored) {
            self.revision += 1;
            self.values.insert(name, SealedValue { revision: self.revision, bytes, is_backed_up: true });
        }
    }

    pub(super) fn discard_restore(&mut self) {
        self.restored.clear();
    }

    fn require_current_key(&self, key: u64) -> Result<(), Refusal> {
        if self.key == Some(key) { Ok(()) } else { Err(Refusal::OtherKey) }
    }

    fn require_current_key_and_member(
        &self,
        key: u64,
        node: NodeId,
        members: &Members,
    ) -> Result<(), Refusal> {
        self.require_current_key(key)?;
        if members.has(node) { Ok(()) } else { Err(Refusal::UnknownNode { node }) }
    }

    fn check_revision(&self, name: &str, expected: Option<u64>) -> Result<(), Refusal> {
        let current = self.values.get(name).map_or(0, |value| value.revision);
        match expected {
            Some(expected) if expected != current => Err(Refusal::SealedChanged { current }),
            _ => Ok(()),
        }
    }
}

fn check_size_limits<'a>(values: impl Iterator<Item = (&'a Arc<str>, &'a Bytes)>) -> Result<(), Refusal> {
    let mut total = 0;
    for (before, (name, bytes)) in values.enumerate() {
        total += bytes.len();
        let is_too_large = name.len() > SECRET_NAME_BYTES_MAX || bytes.len() > SECRET_BYTES_MAX;
        if is_too_large || before >= SECRETS_MAX || total > TOTAL_SECRET_BYTES_MAX {
            return Err(Refusal::SealedFull);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{
        super::{Command, FORMAT, NewNode, Outcome, RestoreStep, State},
        *,
    };

    const KEY_ID: u64 = 7;

    fn apply_secret_change(state: &mut State, change: Seal) -> Result<u64, Refusal> {
        let mut changes = Vec::new();
        let outcome = state.apply(Command::Seal(change), 0, &mut changes);
        assert_eq!(changes, [], "watchers are not notified of secrets");
        match outcome {
            Outcome::Sealed { revision } => Ok(revision),
            Outcome::Refused(refusal) => Err(refusal),
            other => panic!("{other:?}"),
        }
    }

    fn put_secret(name: &str, bytes: impl Into<Bytes>, expected: Option<u64>) -> Seal {
        Seal::Put { key: KEY_ID, name: name.into(), bytes: bytes.into(), is_backed_up: true, expected }
    }

    fn store_wrapped_key(node: NodeId, wrap: &'static str) -> Seal {
        Seal::Wrap { key: KEY_ID, node, wraps: vec![wrap.into()] }
    }

    fn state_with_two_members_and_key() -> State {
        let mut state = State::default();
        state.apply(Command::RaiseFormat { to: FORMAT }, 0, &mut Vec::new());
        for incarnation in [1, 2] {
            let node = NewNode { name: format!("n{incarnation}"), incarnation, id: None };
            state.apply(Command::AdmitNode(node), 0, &mut Vec::new());
        }
        apply_secret_change(
            &mut state,
            Seal::NewKey { key: KEY_ID, node: 1, wraps: vec!["one".into()], expected: 0 },
        )
        .unwrap();
        state
    }

    fn apply_restore_step(state: &mut State, restore: u64, part: u64, step: RestoreStep) -> Outcome {
        let outcome = state.apply(Command::Restore { restore, part, step }, 0, &mut Vec::new());
        assert_eq!(crate::decode_state(&crate::encode_state(&state.freeze())).as_ref(), Ok(&*state));
        outcome
    }

    #[test]
    fn a_conditional_write_requires_the_expected_revision() {
        let mut state = state_with_two_members_and_key();
        let first = apply_secret_change(&mut state, put_secret("a", "1", Some(0))).unwrap();
        let changed = Err(Refusal::SealedChanged { current: first });
        assert_eq!(apply_secret_change(&mut state, put_secret("a", "2", Some(0))), changed);
        assert_eq!(
            apply_secret_change(&mut state, Seal::Remove { name: "a".into(), expected: Some(first + 1) }),
            changed
        );
        apply_secret_change(&mut state, Seal::Remove { name: "a".into(), expected: Some(first) }).unwrap();
        assert_eq!(
            apply_secret_change(&mut state, put_secret("a", "3", Some(first))),
            Err(Refusal::SealedChanged { current: 0 })
        );
        assert!(apply_secret_change(&mut state, put_secret("a", "4", None)).unwrap() > first);
    }

    #[test]
    fn a_new_key_requires_the_current_revision_and_invalidates_the_old_key() {
        let mut state = state_with_two_members_and_key();
        let new = |expected| Seal::NewKey { key: 8, node: 2, wraps: vec!["two".into()], expected };
        assert_eq!(apply_secret_change(&mut state, new(0)), Err(Refusal::SealedChanged { current: 1 }));
        let revision = apply_secret_change(&mut state, put_secret("a", "1", None)).unwrap();
        assert_eq!(apply_secret_change(&mut state, new(revision)), Ok(revision + 1));
        assert!(state.sealed().values().is_empty());
        assert_eq!(apply_secret_change(&mut state, put_secret("a", "1", None)), Err(Refusal::OtherKey));
        assert_eq!(apply_secret_change(&mut state, store_wrapped_key(1, "one")), Err(Refusal::OtherKey));
    }

    #[test]
    fn a_removed_nodes_wrapped_key_is_retained_until_a_member_stores_one() {
        let mut state = state_with_two_members_and_key();
        apply_secret_change(&mut state, Seal::Request { key: KEY_ID, node: 1, public: "public".into() })
            .unwrap();
        state.apply(Command::RetireNode { node: 1 }, 0, &mut Vec::new());
        assert_eq!(
            apply_secret_change(&mut state, store_wrapped_key(1, "late")),
            Err(Refusal::UnknownNode { node: 1 })
        );
        assert_eq!(state.sealed().wraps().collect::<Vec<_>>(), ["one"]);
        apply_secret_change(&mut state, store_wrapped_key(2, "two")).unwrap();
        assert_eq!(state.sealed().wraps().collect::<Vec<_>>(), ["two"]);
    }

    #[test]
    fn secrets_are_limited_in_individual_and_total_size() {
        let mut state = state_with_two_members_and_key();
        let large = Bytes::from(vec![0; SECRET_BYTES_MAX]);
        assert_eq!(
            apply_secret_change(&mut state, put_secret("a", vec![0; SECRET_BYTES_MAX + 1], None)),
            Err(Refusal::SealedFull)
        );
        assert_eq!(
            apply_secret_change(&mut state, put_secret(&"n".repeat(301), "", None)),
            Err(Refusal::SealedFull)
        );
        for number in 0..TOTAL_SECRET_BYTES_MAX / SECRET_BYTES_MAX {
            apply_secret_change(&mut state, put_secret(&number.to_string(), large.clone(), None)).unwrap();
        }
        assert_eq!(
            apply_secret_change(&mut state, put_secret("more", large.clone(), None)),
            Err(Refusal::SealedFull)
        );
        apply_secret_change(&mut state, put_secret("0", large, None)).unwrap();
    }

    #[test]
    fn restored_secrets_appear_only_when_their_restore_finishes() {
        let mut state = state_with_two_members_and_key();
        apply_secret_change(&mut state, put_secret("stays", "own", None)).unwrap();
        let before = apply_secret_change(&mut state, put_secret("both", "own", None)).unwrap();
        let secret_step =
            |key, name: &str| RestoreStep::Sealed { key, values: vec![(name.into(), "backup".into())] };
        let begin = || RestoreStep::Begin { force: true };
        let finish = || RestoreStep::Finish { instances: 0, versions: 0, index: 1 };
        apply_restore_step(&mut state, 1, 0, begin());
        assert_eq!(
            apply_restore_step(&mut state, 1, 1, secret_step(8, "other")),
            Outcome::Refused(Refusal::OtherKey)
        );
        assert_eq!(apply_restore_step(&mut state, 1, 2, finish()), Outcome::Refused(Refusal::RestoreLost));
        apply_restore_step(&mut state, 2, 0, begin());
        apply_restore_step(&mut state, 2, 1, secret_step(KEY_ID, "unfinished"));
        apply_restore_step(&mut state, 3, 0, begin());
        apply_restore_step(&mut state, 3, 1, secret_step(KEY_ID, "both"));
        apply_restore_step(&mut state, 3, 0, begin());
        assert_eq!(state.sealed().values()["both"].bytes, "own");
        assert!(matches!(apply_restore_step(&mut state, 3, 2, finish()), Outcome::Restored { .. }));
        let values = state.sealed().values();
        let found: Vec<_> = values.iter().map(|(name, value)| (&**name, &value.bytes[..])).collect();
        assert_eq!(found, [("both", &b"backup"[..]), ("stays", b"own")]);
        assert!(values["both"].revision > before);
    }
}
