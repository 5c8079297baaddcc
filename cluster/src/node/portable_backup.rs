//! Wraps a backup in a file that the `cluster backup` command of every release accepts.
//!
//! The commands up to release 0.4.0 decode the whole response before they save it, and do not identify themselves.
//! All of them accept file version 1, which has only instances and documents. A portable file therefore has
//! version 1, and carries everything else in the field of the cluster's uuid, which no command shows:
//!
//! ```text
//! uuid "\n" base64(a backup file without instances and documents) "\n" base64(attachment)
//! ```
//!
//! New kinds of state go into the inner file, so this layout never changes.
//!
//! A node of those releases would restore such a file without its bans, consumers and secrets. To prevent that, the
//! list of documents ends with a marker that repeats the last version number. The node then receives fewer versions
//! than the restore has announced, and refuses the restore.

use std::{io, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD as BASE64};
use bytes::Bytes;

use super::backup::{self, Backup, CHECKSUM_BYTES, HEADER_BYTES, NewerVersions};
use crate::{state::Version, storage::codec};

/// The size of the largest response that the commands up to release 0.3.0 read.
const FILE_BYTES_MAX: u64 = 256 << 20;

const SEPARATOR: char = '\n';

/// The author of the marker versions.
const MARKER_AUTHOR: &str = "restore this backup with gogate 0.5.0 or newer";

/// The number of base64 characters that are decoded at a time. It must be a multiple of four.
const ATTACHMENT_CHUNK_BYTES: usize = 256 << 10;

/// Yields the chunks of a portable backup file, and reads the attachment only as far as necessary.
pub struct PortableBackup<A> {
    file_bytes: u64,
    /// The bytes before the attachment, until they were yielded.
    head: std::array::IntoIter<Bytes, 3>,
    attachment: A,
    /// The last bytes of the attachment so far, which do not fill a group of three.
    unencoded: Vec<u8>,
    /// The bytes between the attachment and the checksum, until they were yielded.
    tail: Option<Bytes>,
    checksum: u32,
}

impl<A: Iterator<Item = io::Result<Bytes>>> PortableBackup<A> {
    /// Prepares a file with `backup` and an attachment of `attachment_bytes`. Returns the attachment as the error if
    /// the file would be too large for the older commands.
    pub fn new(backup: &Backup, attachment: A, attachment_bytes: u64) -> Result<Self, A> {
        let is_extended = attachment_bytes > 0 || backup.file_version() > backup::VERSION;
        let (mut text, mut versions) = (backup.cluster_uuid.clone(), backup.versions.clone());
        if is_extended {
            let inner = Backup { instances: Vec::new(), versions: Vec::new(), ..backup.clone() }.encode();
            text.reserve_exact(inner.len().div_ceil(3) * 4 + 2 * SEPARATOR.len_utf8());
            text.push(SEPARATOR);
            BASE64.encode_string(inner, &mut text);
            text.push(SEPARATOR);
            append_markers(&mut versions);
        }
        let encoded_attachment_bytes = attachment_bytes.saturating_mul(4).div_ceil(3);
        // A string is encoded as its length and its bytes, so the attachment can continue the text.
        let start = codec::encode(&(&backup.cluster, text.len() as u64 + encoded_attachment_bytes));
        let other_fields = (&backup.node, backup.made_at_ms, backup.index, &backup.instances, versions);
        let tail = Bytes::from(codec::encode_after(Vec::new(), &other_fields, 0)).slice(1..);
        let body_bytes = (start.len() + text.len() + tail.len()) as u64 + encoded_attachment_bytes;
        let file_bytes = body_bytes + (HEADER_BYTES + CHECKSUM_BYTES) as u64;
        if file_bytes > FILE_BYTES_MAX {
            return Err(attachment);
        }
        let head = [backup::file_header(backup::VERSION, body_bytes).into(), start, text.into()].into_iter();
        let tail = Some(tail);
        Ok(Self { file_bytes, head, attachment, unencoded: Vec::new(), tail, checksum: 0 })
    }

    /// Returns the size of the whole file.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    fn add_to_checksum(&mut self, chunk: Bytes) -> Bytes {
        self.checksum = crc32c::crc32c_append(self.checksum, &chunk);
        chunk
    }
}

impl<A: Iterator<Item = io::Result<Bytes>>> Iterator for PortableBackup<A> {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(head) = self.head.next() {
            return Some(Ok(self.add_to_checksum(head)));
        }
        let tail = self.tail.take()?;
        Some(match self.attachment.next() {
            Some(Ok(chunk)) => {
                self.tail = Some(tail);
                self.unencoded.extend_from_slice(&chunk);
                let whole_groups = self.unencoded.len() / 3 * 3;
                let text = BASE64.encode(&self.unencoded[..whole_groups]);
                self.unencoded.drain(..whole_groups);
                Ok(self.add_to_checksum(text.into()))
            }
            Some(Err(error)) => Err(error),
            None => {
                let rest = BASE64.encode(&self.unencoded);
                let checksum =
                    crc32c::crc32c_append(crc32c::crc32c_append(self.checksum, rest.as_bytes()), &tail);
                Ok([rest.as_bytes(), &tail[..], &checksum.to_le_bytes()].concat().into())
            }
        })
    }
}

fn append_markers(versions: &mut Vec<Arc<Version>>) {
    let marker = Arc::new(Version {
        version: versions.last().map_or(0, |last| last.version),
        content: "".into(),
        sha256: String::new(),
        by: MARKER_AUTHOR.to_owned(),
        at_ms: 0,
    });
    if versions.is_empty() {
        versions.push(marker.clone());
    }
    versions.push(marker);
}

impl Backup {
    /// Validates and parses a backup file.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        decode(bytes, NewerVersions::Refuse).map(|(backup, _)| backup)
    }

    /// Like [`Self::decode`], but skips the state that a newer release has added. The result describes the file, and
    /// must not be restored.
    pub fn decode_known_state(bytes: &[u8]) -> Result<Self, String> {
        decode(bytes, NewerVersions::SkipAdditions).map(|(backup, _)| backup)
    }

    /// Like [`Self::decode`], but also returns the attachment of a [`PortableBackup`], or `None` if there is none.
    pub fn decode_with_attachment(bytes: &[u8]) -> Result<(Self, Option<BackupAttachment>), String> {
        let (backup, text) = decode(bytes, NewerVersions::Refuse)?;
        Ok((backup, (!text.is_empty()).then_some(BackupAttachment(text))))
    }
}

/// Yields the chunks of the attachment of a [`PortableBackup`].
pub struct BackupAttachment(Bytes);

impl Iterator for BackupAttachment {
    type Item = Result<Bytes, String>;

    fn next(&mut self) -> Option<Self::Item> {
        let text = self.0.split_to(ATTACHMENT_CHUNK_BYTES.min(self.0.len()));
        (!text.is_empty()).then(|| decode_base64(&text).map(Bytes::from))
    }
}

/// Parses a binary or a portable file. Also returns the attachment in base64, which may be empty.
fn decode(bytes: &[u8], newer: NewerVersions) -> Result<(Backup, Bytes), String> {
    let mut outer = Backup::decode_binary(bytes, newer)?;
    let text = Bytes::from(std::mem::take(&mut outer.cluster_uuid));
    let mut fields = text.splitn(3, |byte| char::from(*byte) == SEPARATOR);
    let cluster_uuid = String::from_utf8_lossy(fields.next().unwrap_or_default()).into_owned();
    let Some(inner) = fields.next() else { return Ok((Backup { cluster_uuid, ..outer }, Bytes::new())) };
    let inner = Backup::decode_binary(&decode_base64(inner)?, newer)?;
    outer.versions.retain(|version| version.by != MARKER_AUTHOR || !version.sha256.is_empty());
    let attachment = text.slice_ref(fields.next().unwrap_or_default());
    Ok((Backup { instances: outer.instances, versions: outer.versions, ..inner }, attachment))
}

fn decode_base64(text: &[u8]) -> Result<Vec<u8>, String> {
    BASE64.decode(text).map_err(|error| format!("it contains invalid base64: {error}"))
}
