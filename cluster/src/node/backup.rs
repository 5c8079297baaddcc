//! The backup file format, and restoring a backup through the log.
//!
//! A [`Backup`] holds the instances, the document versions and the encrypted secrets. It omits the members,
//! so that it can be restored into another cluster. [`restore`] commits it in chunks, and it takes effect
//! atomically with the last chunk.
//!
//! A file consists of a magic number, a version, the body length, the body, and a CRC-32C of all these. The
//! checksum is verified before the body is decoded.
//!
//! A new file version may only append to the body of the previous version, because the command line of an older
//! release decodes the start of the body to verify and describe the file. The commands that predate this rule
//! receive a [`PortableBackup`](crate::PortableBackup).

use std::{sync::Arc, time::Duration};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use gogate_consumers::{Catalog, RestoreItem};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    consensus::batch::{health_checks_size, instance_size},
    error::{ManageError, ProposeError},
    node::Node,
    platform,
    profile::NodeProfile,
    state::{
        Checks, Command, ConsulDetailsList, Instance, Outcome, RecordWrite, Refusal, RestoreStep,
        RestoreTerms, STORED_SECRET_PREFIX, SealedBackup, State, Version, WITHDRAWALS_SINCE,
    },
    storage::codec,
};

const MAGIC: &[u8; 8] = b"gogatebk";
pub(super) const VERSION: u8 = 1;
/// The format version of a backup file that contains secrets. A backup without secrets or health checks uses
/// version 1, so that older builds can read it.
const VERSION_WITH_SECRETS: u8 = 2;
/// The file version of a backup with health checks, which are stored after the optional secrets.
const VERSION_WITH_HEALTH_CHECKS: u8 = 3;
/// The file version of a backup with state of storage format 7, which is stored after the health checks.
const VERSION_WITH_RECORDS: u8 = 4;
pub(super) const HEADER_BYTES: usize = 8 + 1 + 8;
pub(super) const CHECKSUM_BYTES: usize = 4;

/// The size of one restore chunk, small enough to replicate within a heartbeat interval.
const RESTORE_CHUNK_BYTES: usize = 512 << 10;

/// Maximum number of secrets in one restore chunk. Each secret has up to 64 KiB.
const SECRETS_PER_CHUNK: usize = 8;

const RESTORE_CHUNK_TIMEOUT: Duration = Duration::from_secs(5);

const RESTORE_RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A backup of the cluster's instances, documents and secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's uuid.
    pub cluster_uuid: String,
    /// The name of the node that made the backup.
    pub node: String,
    /// The creation time in milliseconds since the Unix epoch. It is for display only.
    pub made_at_ms: u64,
    /// The index of the last change that the backup contains.
    pub index: u64,
    /// The instances, ordered by id.
    pub instances: Vec<Arc<Instance>>,
    /// The retained versions of the gateway document, oldest first.
    pub versions: Vec<Arc<Version>>,
    /// The encrypted secrets, if any. Before a restore, they must be encrypted with the target cluster's key.
    #[serde(skip)]
    pub sealed: Option<SealedBackup>,
    /// The health checks, by instance id.
    #[serde(skip)]
    pub checks: Vec<(Arc<str>, Checks)>,
    /// The instances' Consul attributes.
    #[serde(skip)]
    pub consul: ConsulDetailsList,
    /// The writes that recreate the record tables.
    #[serde(skip)]
    pub records: Vec<RecordWrite>,
    /// The consumers with their usage, and the bans.
    #[serde(skip)]
    pub consumers: Catalog,
}

/// The operator's choices for a restore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// Whether existing instances and documents may be overwritten.
    pub force: bool,
    /// Whether consumers, keys, bans and stored secrets return to the backup's state even if that gives access back.
    pub revives_withdrawn: bool,
}

/// The treatment of a file whose version is newer than this build.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NewerVersions {
    Refuse,
    SkipAdditions,
}

pub(super) fn file_header(version: u8, body_bytes: u64) -> Vec<u8> {
    [&MAGIC[..], &[version], &body_bytes.to_le_bytes()].concat()
}

impl Backup {
    /// Returns a backup of `state`. `made_at_ms` is the caller's wall clock.
    pub(crate) fn from_state(profile: &NodeProfile, state: &State, made_at_ms: u64) -> Self {
        let configured = &profile.configured;
        Self {
            cluster: configured.cluster_name.clone(),
            cluster_uuid: profile.identity().cluster_uuid.clone(),
            node: configured.name.clone(),
            made_at_ms,
            index: state.index(),
            instances: state.registry().iter().cloned().collect(),
            consul: state.registry().consul_details(),
            versions: state.documents().iter().cloned().collect(),
            sealed: state.sealed().backup(),
            records: state.records_for_backup(),
            consumers: state.consumers().catalog().clone(),
            checks: state.registry().all_checks().map(|(id, checks)| (id.clone(), checks.clone())).collect(),
        }
    }

    /// Returns the oldest file version that can hold the backup.
    pub(super) fn file_version(&self) -> u8 {
        let has_consumer_state = self.consumers.restore_items().next().is_some();
        if has_consumer_state || !self.records.is_empty() || !self.consul.is_empty() {
            VERSION_WITH_RECORDS
        } else if !self.checks.is_empty() {
            VERSION_WITH_HEALTH_CHECKS
        } else if self.sealed.is_some() {
            VERSION_WITH_SECRETS
        } else {
            VERSION
        }
    }

    /// Serializes the backup into a binary file.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let version = self.file_version();
        let body = match (version, &self.sealed) {
            (VERSION, _) => codec::encode(self),
            (VERSION_WITH_SECRETS, Some(sealed)) => codec::encode(&(self, sealed)),
            (VERSION_WITH_HEALTH_CHECKS, sealed) => codec::encode(&(self, sealed, &self.checks)),
            (_, sealed) => {
                codec::encode(&(self, sealed, &self.checks, &self.consul, &self.records, &self.consumers))
            }
        };
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES + body.len() + CHECKSUM_BYTES);
        bytes.put_slice(&file_header(version, body.len() as u64));
        bytes.put_slice(&body);
        let checksum = crc32c::crc32c(&bytes);
        bytes.put_u32_le(checksum);
        bytes.freeze()
    }

    /// Validates and parses a binary file.
    pub(super) fn decode_binary(bytes: &[u8], newer: NewerVersions) -> Result<Self, String> {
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
        if version < VERSION || (version > VERSION_WITH_RECORDS && newer == NewerVersions::Refuse) {
            return Err(format!("its version is {version}, this build reads up to {VERSION_WITH_RECORDS}"));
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
        let with_records = |(rest, sealed, checks, consul, records, consumers): (Self, _, _, _, _, _)| Self {
            sealed,
            checks,
            consul,
            records,
            consumers,
            ..rest
        };
        let decoded =
            match version {
                VERSION => codec::decode("a backup", body),
                VERSION_WITH_SECRETS => codec::decode("a backup", body)
                    .map(|(rest, sealed)| Self { sealed: Some(sealed), ..rest }),
                VERSION_WITH_HEALTH_CHECKS => codec::decode("a backup", body)
                    .map(|(rest, sealed, checks)| Self { sealed, checks, ..rest }),
                VERSION_WITH_RECORDS => codec::decode("a backup", body).map(with_records),
                _ => codec::decode_start("a backup", body).map(with_records),
            };
        decoded.map_err(|error| error.to_string())
    }

    fn was_made_by_cluster_of(&self, node: &Node) -> bool {
        self.cluster_uuid == node.profile.identity().cluster_uuid
    }

    /// Splits the backup into the steps that a restore commits in order.
    fn into_restore_steps(self, force: bool) -> Vec<RestoreStep> {
        let (instances, versions) = (self.instances.len() as u64, self.versions.len() as u64);
        let index = self.index;
        let mut steps = vec![RestoreStep::Begin { force }];
        let owned_instances = self.instances.into_iter().map(Arc::unwrap_or_clone);
        steps.extend(split_into_chunks(owned_instances, instance_size).map(RestoreStep::Instances));
        let checks = split_into_chunks(self.checks, |(id, checks)| health_checks_size(id, checks));
        steps.extend(checks.map(RestoreStep::Checks));
        let consul = split_into_chunks(self.consul, |(id, details)| id.len() + details.size());
        steps.extend(consul.map(RestoreStep::ConsulDetails));
        steps.extend(split_into_chunks(self.records, RecordWrite::size).map(RestoreStep::Records));
        steps.extend(
            split_into_chunks(self.consumers.restore_items(), RestoreItem::bytes).map(RestoreStep::Consumers),
        );
        for version in self.versions {
            for content in split_text_into_chunks(&version.content) {
                steps.push(RestoreStep::Document(Version {
                    content: content.into(),
                    ..Version::clone(&version)
                }));
            }
        }
        if let Some(SealedBackup { key, values, .. }) = self.sealed {
            let parts = values.chunks(SECRETS_PER_CHUNK);
            steps.extend(parts.map(|values| RestoreStep::Sealed { key, values: values.to_vec() }));
        }
        steps.push(RestoreStep::Finish { instances, versions, index });
        steps
    }
}

/// Groups `items` into chunks. A chunk ends with the item by which it reaches [`RESTORE_CHUNK_BYTES`].
fn split_into_chunks<T>(
    items: impl IntoIterator<Item = T>,
    size: impl Fn(&T) -> usize,
) -> impl Iterator<Item = Vec<T>> {
    let mut items = items.into_iter().fuse();
    std::iter::from_fn(move || {
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        while bytes < RESTORE_CHUNK_BYTES
            && let Some(item) = items.next()
        {
            bytes += size(&item);
            chunk.push(item);
        }
        (!chunk.is_empty()).then_some(chunk)
    })
}

/// Splits `text` at character boundaries into chunks of at most [`RESTORE_CHUNK_BYTES`]. An empty text yields
/// one empty chunk.
fn split_text_into_chunks(mut text: &str) -> Vec<&str> {
    let mut chunks = Vec::new();
    while text.len() > RESTORE_CHUNK_BYTES {
        // A UTF-8 character has at most four bytes, so one of these offsets is a boundary.
        let end =
            (RESTORE_CHUNK_BYTES - 3..=RESTORE_CHUNK_BYTES).rev().find(|end| text.is_char_boundary(*end));
        let (chunk, rest) = text.split_at(end.unwrap_or(text.len()));
        chunks.push(chunk);
        text = rest;
    }
    chunks.push(text);
    chunks
}

/// Fails if the cluster's storage format cannot keep withdrawals, and the cluster may have made some.
///
/// Any past change of consumers or bans counts, because an older format does not remember deletions, and because a
/// key can be revoked between this check and the end of the restore.
pub(crate) fn check_withdrawals_can_be_kept(node: &Node, backup: &Backup) -> Result<(), ManageError> {
    let is_own_backup = backup.was_made_by_cluster_of(node);
    let mut secrets = backup.sealed.iter().flat_map(|sealed| &sealed.values).map(|(name, _)| name);
    node.replica.read(|state| {
        let format = state.format();
        let may_revive_secret = secrets.any(|name| {
            name.starts_with(STORED_SECRET_PREFIX) && (is_own_backup || state.sealed().values().contains_key(name))
        });
        if format >= WITHDRAWALS_SINCE || (state.consumers().revision() == 0 && !may_revive_secret) {
            return Ok(());
        }
        Err(ManageError::Refused(format!(
            "in storage format {format}, a restore undoes every revocation, ban and deletion since the backup: \
             upgrade every node and run `gogate cluster upgrade --finish` first, or accept that with \
             --revive-withdrawn (HTTP: ?revive_withdrawn)"
        )))
    })
}

/// Atomically replaces the cluster's data with `backup`, and returns the index of that change.
pub(crate) async fn restore(
    node: &Node,
    backup: Backup,
    RestoreOptions { force, revives_withdrawn }: RestoreOptions,
    timeout: Duration,
) -> Result<u64, ManageError> {
    let terms = RestoreTerms { revives_withdrawn, is_own_backup: backup.was_made_by_cluster_of(node) };
    let mut steps = backup.into_restore_steps(force);
    if node.replica.read(State::format) >= WITHDRAWALS_SINCE {
        steps.insert(1, RestoreStep::Terms(terms));
    }
    let propose = |command, timeout| node.proposer.propose(command, timeout);
    commit_restore_steps(steps, Instant::now() + timeout, propose).await
}

/// Commits the restore steps one after another, retrying each until `deadline`.
async fn commit_restore_steps<P: Future<Output = Result<Outcome, ProposeError>>>(
    steps: Vec<RestoreStep>,
    deadline: Instant,
    propose: impl Fn(Command, Duration) -> P,
) -> Result<u64, ManageError> {
    let restore = platform::random();
    let last = steps.len() as u64 - 1;
    for (part, step) in (0..).zip(steps) {
        let command = Command::Restore { restore, part, step };
        // Set once an attempt at the final step has an unknown outcome. The restore may then have happened,
        // even if later attempts fail.
        let mut may_be_done = false;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match propose(command.clone(), left.min(RESTORE_CHUNK_TIMEOUT)).await {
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
            if left <= RESTORE_RETRY_PAUSE {
                let late = format!("no response to part {part} of {last} in time");
                return Err(if may_be_done {
                    ManageError::Unknown(late)
                } else {
                    ManageError::NotDone(late)
                });
            }
            // Retrying is safe, because restore steps are idempotent.
            tokio::time::sleep(RESTORE_RETRY_PAUSE).await;
        }
    }
    Err(ManageError::Unknown("the leader did not confirm the last part".to_owned()))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn sample_backup() -> Backup {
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
            versions: vec![version(3, "routes: []"), version(4, &"ä".repeat(RESTORE_CHUNK_BYTES))],
            sealed: None,
            checks: Vec::new(),
            consul: Vec::new(),
            records: Vec::new(),
            consumers: Catalog::default(),
        }
    }

    #[test]
    fn decoding_detects_bit_flips_and_truncation() {
        let mut small = sample_backup();
        small.versions.pop();
        let intact = small.encode();
        assert_eq!(Backup::decode(&intact), Ok(small));
        for at in 0..intact.len() {
            let mut damaged = intact.to_vec();
            damaged[at] ^= 0x10;
            assert!(Backup::decode(&damaged).is_err(), "flipped at {at}");
            assert!(Backup::decode(&intact[..at]).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn only_a_backup_with_secrets_has_a_version_that_older_builds_refuse() {
        let sealed =
            SealedBackup { key: 7, wraps: vec!["wrap".into()], values: vec![("a".into(), "b".into())] };
        let with = Backup { sealed: Some(sealed), ..sample_backup() };
        assert_eq!([sample_backup().encode()[MAGIC.len()], with.encode()[MAGIC.len()]], [1, 2]);
        assert_eq!(Backup::decode(&with.encode()), Ok(with));
    }

    #[test]
    fn a_large_document_is_split_at_character_boundaries() {
        let steps = sample_backup().into_restore_steps(false);
        let contents: Vec<_> = steps
            .iter()
            .filter_map(|step| match step {
                RestoreStep::Document(version) if version.version == 4 => Some(&*version.content),
                _ => None,
            })
            .collect();
        assert!(contents.len() > 1 && contents.iter().all(|content| content.len() <= RESTORE_CHUNK_BYTES));
        assert_eq!(contents.concat(), *sample_backup().versions[1].content);
    }

    #[tokio::test(start_paused = true)]
    async fn a_restore_has_an_unknown_outcome_if_its_last_step_ever_timed_out() {
        let last = sample_backup().into_restore_steps(false).len() as u64 - 1;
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
            let deadline = Instant::now() + 2 * RESTORE_CHUNK_TIMEOUT;
            let restored =
                commit_restore_steps(sample_backup().into_restore_steps(false), deadline, propose).await;
            assert_eq!(matches!(restored, Err(ManageError::Unknown(_))), may_be_done, "{restored:?}");
        }
    }
}
