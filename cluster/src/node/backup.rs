//! The backup file format.
//!
//! A [`Backup`] holds the instances, the document versions and the encrypted secrets. It omits the members,
//! so that it can be restored into another cluster.
//!
//! A file consists of a magic number, a version, the body length, the body, and a CRC-32C of all these. The
//! checksum is verified before the body is decoded.
//!
//! A new file version may only append to the body of the previous version, because the command line of an older
//! release decodes the start of the body to verify and describe the file. The commands that predate this rule
//! receive a [`PortableBackup`](crate::PortableBackup).

use std::sync::Arc;

use bytes::{Buf, Bytes};
use gogate_consumers::{Catalog, Ledger, internal::LedgerAdditions};
use serde::{Deserialize, Serialize};

use crate::{
    profile::NodeProfile,
    state::{
        Checks, ConsulDetailsList, Instance, RecordWrite, SealedBackup, State, Table, TaggedAddresses,
        TaggedAddressesList, Version,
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
/// The file version of a backup with the ledger of consumers or with tagged addresses, which are stored in this
/// order after the consumers.
const VERSION_WITH_LEDGER: u8 = 5;
/// The file version of a backup with past withdrawals or with usage by target, which are stored last and in this order. The
/// withdrawals are separate from the other records, because older builds do not know their table.
const VERSION_WITH_WITHDRAWALS: u8 = 6;
pub(super) const HEADER_BYTES: usize = 8 + 1 + 8;
pub(super) const CHECKSUM_BYTES: usize = 4;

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
    /// The newest versions of the gateway document, oldest first.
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

/// The treatment of a file whose version is newer than this build.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NewerVersions {
    Refuse,
    SkipAdditions,
}

pub(super) fn file_header(version: u8, body_bytes: u64) -> Vec<u8> {
    [&MAGIC[..], &[version], &body_bytes.to_le_bytes()].concat()
}

/// Encodes the body of a file, with space for its header and its checksum.
fn encode_body(body: &impl Serialize) -> Vec<u8> {
    codec::encode_after(vec![0; HEADER_BYTES], body, CHECKSUM_BYTES)
}

pub(super) fn is_past_withdrawal(record: &RecordWrite) -> bool {
    record.key_in(Table::PastWithdrawals).is_some()
}

impl Backup {
    /// Returns a backup of `state`. `made_at_ms` is the caller's wall clock. The backup has at most `versions_max` versions of the document.
    pub(crate) fn from_state(
        profile: &NodeProfile,
        state: &State,
        made_at_ms: u64,
        versions_max: usize,
    ) -> Self {
        let omitted = state.documents().stored_recent().count().saturating_sub(versions_max);
        let configured = &profile.configured;
        Self {
            cluster: configured.cluster_name.clone(),
            cluster_uuid: profile.identity().cluster_uuid.clone(),
            node: configured.name.clone(),
            made_at_ms,
            index: state.index(),
            instances: state.registry().iter().cloned().collect(),
            consul: state.registry().consul_details(),
            versions: state.documents().stored_recent().skip(omitted).map(|stored| stored.render()).collect(),
            sealed: state.sealed().backup(),
            records: state.records_for_backup(),
            consumers: state.consumers().catalog().clone(),
            checks: state.registry().all_checks().map(|(id, checks)| (id.clone(), checks.clone())).collect(),
        }
    }

    /// Returns the oldest file version that can hold the backup.
    pub(super) fn file_version(&self) -> u8 {
        let has_consumer_state = self.consumers.restore_items().next().is_some();
        let has_additions = *self.consumers.ledger.additions() != LedgerAdditions::default();
        if has_additions || self.records.iter().any(is_past_withdrawal) {
            VERSION_WITH_WITHDRAWALS
        } else if self.consumers.ledger != Ledger::default()
            || self.consul.iter().any(|(_, details)| !details.tagged_addresses.is_empty())
        {
            VERSION_WITH_LEDGER
        } else if has_consumer_state || !self.records.is_empty() || !self.consul.is_empty() {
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
        let mut bytes = match (version, &self.sealed) {
            (VERSION, _) => encode_body(self),
            (VERSION_WITH_SECRETS, Some(sealed)) => encode_body(&(self, sealed)),
            (VERSION_WITH_HEALTH_CHECKS, sealed) => encode_body(&(self, sealed, &self.checks)),
            (_, sealed) => {
                let (withdrawals, records): (Vec<_>, Vec<_>) =
                    self.records.iter().partition(|record| is_past_withdrawal(record));
                let with_records = (self, sealed, &self.checks, &self.consul, records, &self.consumers);
                let with_ledger =
                    (&with_records, &self.consumers.ledger, TaggedAddresses::extract(&self.consul));
                match version {
                    VERSION_WITH_RECORDS => encode_body(&with_records),
                    VERSION_WITH_LEDGER => encode_body(&with_ledger),
                    _ => encode_body(&(with_ledger, withdrawals, self.consumers.ledger.additions())),
                }
            }
        };
        let header = file_header(version, (bytes.len() - HEADER_BYTES) as u64);
        bytes[..HEADER_BYTES].copy_from_slice(&header);
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes.into()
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
        if version < VERSION || (version > VERSION_WITH_WITHDRAWALS && newer == NewerVersions::Refuse) {
            return Err(format!(
                "its version is {version}, this build reads up to {VERSION_WITH_WITHDRAWALS}"
            ));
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
        let with_ledger = |(rest, ledger, addresses): (_, _, TaggedAddressesList)| {
            let mut backup = with_records(rest);
            backup.consumers.ledger = ledger;
            TaggedAddresses::attach(addresses, &mut backup.consul);
            backup
        };
        let with_withdrawals = |(rest, withdrawals, additions): (_, Vec<RecordWrite>, LedgerAdditions)| {
            let mut backup = with_ledger(rest);
            backup.records.extend(withdrawals);
            backup.consumers.ledger.set_additions(additions);
            backup
        };
        let decoded =
            match version {
                VERSION => codec::decode("a backup", body),
                VERSION_WITH_SECRETS => codec::decode("a backup", body)
                    .map(|(rest, sealed)| Self { sealed: Some(sealed), ..rest }),
                VERSION_WITH_HEALTH_CHECKS => codec::decode("a backup", body)
                    .map(|(rest, sealed, checks)| Self { sealed, checks, ..rest }),
                VERSION_WITH_RECORDS => codec::decode("a backup", body).map(with_records),
                VERSION_WITH_LEDGER => codec::decode("a backup", body).map(with_ledger),
                VERSION_WITH_WITHDRAWALS => codec::decode("a backup", body).map(with_withdrawals),
                _ => codec::decode_start("a backup", body).map(with_ledger),
            };
        decoded.map_err(|error| error.to_string())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::node) fn sample_backup() -> Backup {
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
            versions: vec![version(3, "routes: []"), version(4, &"ä".repeat(1 << 20))],
            sealed: None,
            checks: Vec::new(),
            consul: Vec::new(),
            records: Vec::new(),
            consumers: Catalog::default(),
        }
    }

    #[test]
    fn a_backup_keeps_tagged_addresses() {
        let mut details = crate::state::ConsulDetails::default();
        details.tagged_addresses.service.insert("wan".into(), ("192.0.2.1".into(), 80));
        let backup = Backup { consul: vec![("a".into(), Arc::new(details))], ..sample_backup() };
        assert_eq!(Backup::decode(&backup.encode()), Ok(backup));
    }

    #[test]
    fn a_build_that_does_not_know_past_withdrawals_can_describe_their_backup() {
        let backup = Backup { records: crate::state::withdrawn_by_restore([7], 1), ..sample_backup() };
        let mut file = backup.encode().to_vec();
        assert_eq!(Backup::decode(&file), Ok(backup));
        file.truncate(file.len() - CHECKSUM_BYTES);
        file[MAGIC.len()] = u8::MAX;
        file.extend(crc32c::crc32c(&file).to_le_bytes());
        assert_eq!(Backup::decode_known_state(&file), Ok(sample_backup()));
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
}
