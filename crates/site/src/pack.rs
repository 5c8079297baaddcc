//! The stream in which contents travel in uploads, between nodes and in backups.
//!
//! A pack is a sequence of entries. An entry consists of the content's SHA-256 hash, its size as eight
//! big-endian bytes, and the content.

use std::{collections::VecDeque, fs::File, io, os::unix::fs::FileExt, path::PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Buf, Bytes};

use super::manifest::{Content, ContentHash, FILES_MAX, SITE_BYTES_MAX};

const HEADER_BYTES: usize = 32 + 8;

/// The size of a chunk, small enough not to delay Raft's messages on a shared connection.
pub const CHUNK_BYTES: usize = 256 << 10;

/// The size of a pack with the largest possible site.
pub const SITE_PACK_BYTES_MAX: u64 = SITE_BYTES_MAX + (FILES_MAX * HEADER_BYTES) as u64;

/// Returns the size of the pack that holds `contents`.
pub fn pack_size(contents: impl IntoIterator<Item = Content>) -> u64 {
    contents
        .into_iter()
        .map(|content| content.size.saturating_add(HEADER_BYTES as u64))
        .fold(0, u64::saturating_add)
}

/// Reads files and yields the chunks of their pack.
pub struct PackEncoder {
    entries: VecDeque<(Content, PathBuf)>,
    /// The position of the next chunk, relative to the first of `entries`.
    offset: u64,
}

impl PackEncoder {
    /// Creates an encoder that omits the first `offset` bytes of the pack.
    pub fn new(entries: impl IntoIterator<Item = (Content, PathBuf)>, offset: u64) -> Self {
        Self { entries: entries.into_iter().collect(), offset }
    }

    /// Returns the number of bytes that remain to be encoded.
    pub fn bytes_left(&self) -> u64 {
        pack_size(self.entries.iter().map(|(content, _)| *content)).saturating_sub(self.offset)
    }

    fn read_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let mut chunk = Vec::new();
        while let Some((content, path)) = self.entries.front().filter(|_| chunk.len() < CHUNK_BYTES) {
            let (start, entry_size) = (chunk.len(), pack_size([*content]));
            if self.offset >= entry_size {
                self.offset -= entry_size;
                self.entries.pop_front();
            } else if let Some(position) = self.offset.checked_sub(HEADER_BYTES as u64) {
                chunk.resize(start + (content.size - position).min((CHUNK_BYTES - start) as u64) as usize, 0);
                let read =
                    File::open(path).and_then(|file| file.read_exact_at(&mut chunk[start..], position));
                read.map_err(|error| io::Error::other(format!("cannot read {}: {error}", path.display())))?;
            } else {
                chunk.extend(
                    content.hash.0.into_iter().chain(content.size.to_be_bytes()).skip(self.offset as usize),
                );
            }
            self.offset += (chunk.len() - start) as u64;
        }
        Ok((!chunk.is_empty()).then(|| chunk.into()))
    }
}

impl Iterator for PackEncoder {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read_chunk().transpose()
    }
}

/// A step in decoding an entry.
pub enum PackEvent<'a> {
    /// An entry begins.
    Begin,
    /// The next bytes of the entry's content.
    Data(&'a [u8]),
    /// The entry is complete and matches this hash.
    End(ContentHash),
}

/// Parses and verifies a pack. It reports an invalid pack as [`io::ErrorKind::InvalidData`].
#[derive(Default)]
pub struct PackDecoder {
    header: Vec<u8>,
    entry: Option<PartialEntry>,
}

struct PartialEntry {
    expected: ContentHash,
    bytes_left: u64,
    hasher: Context,
}

fn invalid(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}

impl PackDecoder {
    /// Consumes the start of `input`. Returns `None` if more input is required.
    pub fn next_event<'a>(&mut self, input: &mut &'a [u8]) -> io::Result<Option<PackEvent<'a>>> {
        if let Some(PartialEntry { expected, hasher, .. }) = self.entry.take_if(|entry| entry.bytes_left == 0)
        {
            if ContentHash::finish(hasher) != expected {
                return Err(invalid(format!(
                    "a file does not match its hash {expected}: it was changed or is damaged"
                )));
            }
            return Ok(Some(PackEvent::End(expected)));
        }
        let wanted =
            self.entry.as_ref().map_or(HEADER_BYTES - self.header.len(), |entry| entry.bytes_left as usize);
        let (data, rest) = input.split_at(wanted.min(input.len()));
        *input = rest;
        if let Some(entry) = &mut self.entry {
            entry.hasher.update(data);
            entry.bytes_left -= data.len() as u64;
            return Ok((!data.is_empty()).then_some(PackEvent::Data(data)));
        }
        self.header.extend_from_slice(data);
        let Some((hash, mut size)) = self.header.split_first_chunk().filter(|_| data.len() == wanted) else {
            return Ok(None);
        };
        let entry = PartialEntry {
            expected: ContentHash(*hash),
            bytes_left: size.get_u64(),
            hasher: Context::new(&SHA256),
        };
        if entry.bytes_left > SITE_BYTES_MAX {
            return Err(invalid("a file is larger than a site can be"));
        }
        self.header.clear();
        self.entry = Some(entry);
        Ok(Some(PackEvent::Begin))
    }

    /// Checks that the pack does not end within an entry.
    pub fn finish(&self) -> io::Result<()> {
        if self.entry.is_some() || !self.header.is_empty() {
            Err(invalid("the last file is truncated"))
        } else {
            Ok(())
        }
    }
}
