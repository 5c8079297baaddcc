//! Backups: what a cluster agreed on, as one checked file, and the way back into another cluster.
//!
//! Job: [`Backup`] is the file; [`restore`] carries it through the log in parts (`state::restore`). A backup holds the
//! instances, the document's versions and the secrets, encrypted. It does not hold the members: who is part of a cluster, and under which
//! ids, is that cluster's own. Invariants: what is read from a file was checked whole; a restore takes place at one
//! index or not at all. Neighbours: `control::admin::backup` is the way in and out.
//!
//! File: magic, version, length of the body; the body; crc32c over all.

use std::{sync::Arc, time::Duration};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    consensus::batch::{checks_weight, instance_weight},
    error::{ManageError, ProposeError},
    node::Node,
    platform,
    profile::Profile,
    state::{Checks, Command, Instance, Outcome, Refusal, RestoreStep, SealedBackup, State, Version},
    storage::codec,
};

const MAGIC: &[u8; 8] = b"gogatebk";
const VERSION: u8 = 1;
/// Only of a backup that has secrets, which follow all else: older builds read the others.
const VERSION_SEALED: u8 = 2;
/// Only of a backup that has checks, which follow the secrets, if there are any.
const VERSION_CHECKS: u8 = 3;
const HEADER_BYTES: usize = 8 + 1 + 8;
const CHECKSUM_BYTES: usize = 4;

/// Bytes of one part: well within what reaches a follower in a heartbeat.
const PART_BYTES: usize = 512 << 10;

/// Secrets of one part, which have up to 64 KiB each.
const PART_SECRETS: usize = 8;

/// One attempt of one part.
const PART_TIMEOUT: Duration = Duration::from_secs(5);

/// Between two attempts of one part.
const AGAIN_PAUSE: Duration = Duration::from_millis(50);

/// What a cluster agreed on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's uuid.
    pub cluster_uuid: String,
    /// The node that made it.
    pub node: String,
    /// Its wall clock, milliseconds since 1970: shown, never computed with.
    pub made_at_ms: u64,
    /// The index that it stands at: all changes up to it are in it, and none after.
    pub index: u64,
    /// The instances, ordered by id.
    pub instances: Vec<Arc<Instance>>,
    /// The document's versions that were kept, oldest first.
    pub versions: Vec<Arc<Version>>,
    /// The secrets, if there are any. To be restored, they must be encrypted with the key of that cluster.
    #[serde(skip)]
    pub sealed: Option<SealedBackup>,
    /// The checks of the instances that have any, by their ids.
    #[serde(skip)]
    pub checks: Vec<(Arc<str>, Checks)>,
}

// === impl Backup ===

impl Backup {
    /// Returns a backup of `state`. `made_at_ms` is the caller's wall clock.
    pub(crate) fn of(profile: &Profile, state: &State, made_at_ms: u64) -> Self {
        let configured = &profile.configured;
        Self {
            cluster: configured.cluster_name.clone(),
            cluster_uuid: profile.identity().cluster_uuid.clone(),
            node: configured.name.clone(),
            made_at_ms,
            index: state.index(),
            instances: state.registry().iter().cloned().collect(),
            versions: state.documents().iter().cloned().collect(),
            sealed: state.sealed().backup(),
            checks: state.registry().all_checks().map(|(id, checks)| (id.clone(), checks.clone())).collect(),
        }
    }

    /// As a file has it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let (version, body) = match &self.sealed {
            sealed if !self.checks.is_empty() => {
                (VERSION_CHECKS, codec::encode(&(self, sealed, &self.checks)))
            }
            None => (VERSION, codec::encode(self)),
            Some(sealed) => (VERSION_SEALED, codec::encode(&(self, sealed))),
        };
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES + body.len() + CHECKSUM_BYTES);
        bytes.put_slice(MAGIC);
        bytes.put_u8(version);
        bytes.put_u64_le(body.len() as u64);
        bytes.put_slice(&body);
        let checksum = crc32c::crc32c(&bytes);
        bytes.put_u32_le(checksum);
        bytes.freeze()
    }

    /// What a file holds, or why it cannot be used.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        if !bytes.starts_with(MAGIC) {
            return Err("it is not a gogate backup".to_owned());
        }
        if bytes.len() < HEADER_BYTES + CHECKSUM_BYTES {
            return Err(format!("it is truncated after {} bytes", bytes.len()));
        }
        let (checked, mut checksum) = bytes.split_at(bytes.len() - CHECKSUM_BYTES);
        let (mut header, body) = checked.split_at(HEADER_BYTES);
        header.advance(MAGIC.len());
        let version = header.get_u8();
        if !matches!(version, VERSION | VERSION_SEALED | VERSION_CHECKS) {
            return Err(format!("its version is {version}, this build reads up to {VERSION_CHECKS}"));
        }
        let len = header.get_u64_le();
        if len != body.len() as u64 {
            return Err(format!(
                "it has {} bytes instead of {len}: it is truncated or was appended to",
                body.len()
            ));
        }
        if checksum.get_u32_le() != crc32c::crc32c(checked) {
            return Err("its checksum does not match: it is damaged".to_owned());
        }
        let decoded = match version {
            VERSION => codec::decode("a backup", body),
            VERSION_CHECKS => {
                codec::decode("a backup", body).map(|(rest, sealed, checks)| Self { sealed, checks, ..rest })
            }
            _ => codec::decode("a backup", body).map(|(rest, sealed)| Self { sealed: Some(sealed), ..rest }),
        };
        decoded.map_err(|error| error.to_string())
    }

    /// Its parts, in order.
    fn steps(self, force: bool) -> Vec<RestoreStep> {
        let (instances, versions) = (self.instances.len() as u64, self.versions.len() as u64);
        let index = self.index;
        let mut steps = vec![RestoreStep::Begin { force }];
        let mut part = Vec::new();
        let mut bytes = 0;
        for instance in self.instances {
            bytes += instance_weight(&instance);
            part.push(Arc::unwrap_or_clone(instance));
            if bytes >= PART_BYTES {
                steps.push(RestoreStep::Instances(std::mem::take(&mut part)));
                bytes = 0;
            }
        }
        if !part.is_empty() {
            steps.push(RestoreStep::Instances(part));
        }
        let (mut part, mut bytes) = (Vec::new(), 0);
        let mut checks = self.checks.into_iter().peekable();
        while let Some((id, own)) = checks.next() {
            bytes += checks_weight(&id, &own);
            part.push((id, own));
            if bytes >= PART_BYTES || checks.peek().is_none() {
                steps.push(RestoreStep::Checks(std::mem::take(&mut part)));
                bytes = 0;
            }
        }
        for version in self.versions {
            for content in pieces(&version.content) {
                steps.push(RestoreStep::Document(Version {
                    content: content.into(),
                    ..Version::clone(&version)
                }));
            }
        }
        if let Some(SealedBackup { key, values, .. }) = self.sealed {
            let parts = values.chunks(PART_SECRETS);
            steps.extend(parts.map(|values| RestoreStep::Sealed { key, values: values.to_vec() }));
        }
        steps.push(RestoreStep::Finish { instances, versions, index });
        steps
    }
}

/// A text in pieces of at most about [`PART_BYTES`]; one even if it is empty.
fn pieces(mut text: &str) -> Vec<&str> {
    let mut pieces = Vec::new();
    while text.len() > PART_BYTES {
        // A character has at most four bytes.
        let end = (PART_BYTES - 3..=PART_BYTES).rev().find(|end| text.is_char_boundary(*end));
        let (piece, rest) = text.split_at(end.unwrap_or(text.len()));
        pieces.push(piece);
        text = rest;
    }
    pieces.push(text);
    pieces
}

/// Puts a backup in the place of what the cluster has; returns the index of that change. `force`: also when the
/// cluster has instances or a document. Until the last part nothing can be seen of it.
pub(crate) async fn restore(
    node: &Node,
    backup: Backup,
    force: bool,
    timeout: Duration,
) -> Result<u64, ManageError> {
    let propose = |command, timeout| node.proposer.propose(command, timeout);
    carry(backup.steps(force), Instant::now() + timeout, propose).await
}

/// Has each of the steps agreed on, the next one once the one before is.
async fn carry<P: Future<Output = Result<Outcome, ProposeError>>>(
    steps: Vec<RestoreStep>,
    deadline: Instant,
    propose: impl Fn(Command, Duration) -> P,
) -> Result<u64, ManageError> {
    let restore = platform::random();
    let last = steps.len() as u64 - 1;
    for (part, step) in (0..).zip(steps) {
        let command = Command::Restore { restore, part, step };
        // Whether the backup may be in its place though nobody said so: no later try can take that back.
        let mut may_be_done = false;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match propose(command.clone(), left.min(PART_TIMEOUT)).await {
                Ok(Outcome::Gathered) => break,
                Ok(Outcome::Restored { index }) => return Ok(index),
                Ok(Outcome::Refused(refusal @ Refusal::NotEmpty { .. })) => {
                    return Err(ManageError::Refused(refusal.to_string()));
                }
                Ok(Outcome::Refused(refusal)) => return Err(ManageError::NotDone(refusal.to_string())),
                Ok(other) => {
                    return Err(ManageError::Unknown(format!(
                        "unexpected response from the leader: {other:?}"
                    )));
                }
                Err(error) => may_be_done |= part == last && matches!(error, ProposeError::Unknown { .. }),
            }
            if left <= AGAIN_PAUSE {
                let late = format!("no response to part {part} of {last} in time");
                return Err(if may_be_done {
                    ManageError::Unknown(late)
                } else {
                    ManageError::NotDone(late)
                });
            }
            // A part that is repeated changes nothing.
            tokio::time::sleep(AGAIN_PAUSE).await;
        }
    }
    Err(ManageError::Unknown("the leader did not confirm the last part".to_owned()))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn backup() -> Backup {
        let version = |version, content: &str| {
            Arc::new(Version {
                version,
                content: content.into(),
                sha256: "ab".to_owned(),
                by: "a test".to_owned(),
                at_ms: 7,
            })
        };
        Backup {
            cluster: "demo".to_owned(),
            cluster_uuid: "5eed".to_owned(),
            node: "n1".to_owned(),
            made_at_ms: 1,
            index: 9,
            instances: Vec::new(),
            versions: vec![version(3, "routes: []"), version(4, &"ä".repeat(PART_BYTES))],
            sealed: None,
            checks: Vec::new(),
        }
    }

    #[test]
    fn any_flipped_bit_or_cut_is_found() {
        let mut small = backup();
        small.versions.pop();
        let sound = small.encode();
        assert_eq!(Backup::decode(&sound), Ok(small));
        for at in 0..sound.len() {
            let mut damaged = sound.to_vec();
            damaged[at] ^= 0x10;
            assert!(Backup::decode(&damaged).is_err(), "flipped at {at}");
            assert!(Backup::decode(&sound[..at]).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn only_a_backup_with_secrets_has_a_version_that_older_builds_refuse() {
        let sealed =
            SealedBackup { key: 7, wraps: vec!["wrap".into()], values: vec![("a".into(), "b".into())] };
        let with = Backup { sealed: Some(sealed), ..backup() };
        assert_eq!([backup().encode()[MAGIC.len()], with.encode()[MAGIC.len()]], [1, 2]);
        assert_eq!(Backup::decode(&with.encode()), Ok(with));
    }

    #[test]
    fn a_large_text_goes_in_pieces_of_whole_characters() {
        let steps = backup().steps(false);
        let contents: Vec<_> = steps
            .iter()
            .filter_map(|step| match step {
                RestoreStep::Document(version) if version.version == 4 => Some(&*version.content),
                _ => None,
            })
            .collect();
        assert!(contents.len() > 1 && contents.iter().all(|content| content.len() <= PART_BYTES));
        assert_eq!(contents.concat(), *backup().versions[1].content);
    }

    #[tokio::test(start_paused = true)]
    async fn a_restore_whose_last_part_was_once_not_answered_may_have_been_done() {
        let last = backup().steps(false).len() as u64 - 1;
        for (unanswered, may_be_done) in [(0, false), (last, true)] {
            let tries = Cell::new(0);
            let tries = &tries;
            let propose = |command, timeout| async move {
                let Command::Restore { part, .. } = command else { panic!("{command:?}") };
                if part == unanswered && tries.replace(tries.get() + 1) == 0 {
                    tokio::time::sleep(timeout).await;
                    return Err(ProposeError::Unknown { waited_ms: 0 });
                }
                match part == last {
                    true => Err(ProposeError::NotDone { reason: "no leader is known".to_owned() }),
                    false => Ok(Outcome::Gathered),
                }
            };
            let deadline = Instant::now() + 2 * PART_TIMEOUT;
            let restored = carry(backup().steps(false), deadline, propose).await;
            assert_eq!(matches!(restored, Err(ManageError::Unknown(_))), may_be_done, "{restored:?}");
        }
    }
}
