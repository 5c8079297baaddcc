//! The text of a document version, stored in chunks that other versions share.
//!
//! The boundaries of the chunks depend only on the text near them. Equal texts therefore have equal chunks, however they
//! were produced, and an edit replaces only the chunks around it. The history's size limit counts chunks, so the rule for
//! boundaries is part of the effect of commands, and must not change.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Range,
    sync::Arc,
};

use aws_lc_rs::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

const CHUNK_BYTES_MIN: usize = 8 << 10;

/// Beyond this size, a chunk ends at the next line break.
const CHUNK_BYTES_MAX: usize = 128 << 10;

/// The average number of bytes by which a chunk exceeds its minimum size.
const BOUNDARY_DISTANCE: usize = 8 << 10;

/// The number of bytes before a line break that decide whether a chunk ends there. Single lines repeat too often.
const WINDOW_BYTES: usize = 256;

/// An immutable text that is cheap to clone, edit and compare with its relatives.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SharedText {
    len: usize,
    chunks: Arc<[Arc<Chunk>]>,
}

#[derive(PartialEq, Eq)]
struct Chunk {
    checksum: u32,
    text: Arc<str>,
}

/// The replacement of a range of bytes by another text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Splice {
    /// The replaced bytes of the original text.
    pub range: Range<usize>,
    /// The new text.
    pub text: String,
}

/// Cuts text into chunks as it is appended.
#[derive(Default)]
struct Chunker {
    chunks: Vec<Arc<Chunk>>,
    pending: String,
}

/// Returns the length of the first chunk of `text`, or `None` if the text ends before a boundary.
fn first_boundary(text: &str) -> Option<usize> {
    let bytes = text.as_bytes();
    let mut end = CHUNK_BYTES_MIN;
    for line in bytes.get(end..)?.split_inclusive(|byte| *byte == b'\n') {
        end += line.len();
        let distance = || crc32c::crc32c(&bytes[end - WINDOW_BYTES..end]) as usize % BOUNDARY_DISTANCE;
        if line.ends_with(b"\n") && (end >= CHUNK_BYTES_MAX || distance() < line.len()) {
            return Some(end);
        }
    }
    None
}

/// Returns the splice that replaces `old`, which begins at `offset`, with `new`. Equal lines at both ends are left out.
fn trimmed_splice(offset: usize, old: &str, new: &str) -> Splice {
    fn lines(text: &str) -> impl DoubleEndedIterator<Item = &str> {
        text.split_inclusive('\n')
    }
    let is_equal = |(old, new): &(&str, &str)| old == new;
    let start: usize = lines(old).zip(lines(new)).take_while(is_equal).map(|(line, _)| line.len()).sum();
    let (old, new) = (&old[start..], &new[start..]);
    let ends = lines(old).rev().zip(lines(new).rev());
    let end: usize = ends.take_while(is_equal).map(|(line, _)| line.len()).sum();
    Splice {
        range: offset + start..offset + start + old.len() - end,
        text: new[..new.len() - end].to_owned(),
    }
}

fn concatenate(chunks: &[Arc<Chunk>]) -> String {
    chunks.iter().map(|chunk| &*chunk.text).collect::<Vec<_>>().concat()
}

impl Chunk {
    fn new(text: &str) -> Arc<Self> {
        Arc::new(Self { checksum: crc32c::crc32c(text.as_bytes()), text: text.into() })
    }

    fn fingerprint(&self) -> (u32, usize) {
        (self.checksum, self.text.len())
    }
}

impl Chunker {
    /// Moves the complete chunks at the start of `text` to the result, and returns the rest.
    fn cut<'a>(&mut self, mut text: &'a str) -> &'a str {
        while let Some((chunk, rest)) = first_boundary(text).map(|end| text.split_at(end)) {
            self.chunks.push(Chunk::new(chunk));
            text = rest;
        }
        text
    }

    fn cut_pending(&mut self) {
        let pending = std::mem::take(&mut self.pending);
        self.pending = self.cut(&pending).to_owned();
    }

    fn finish(mut self) -> SharedText {
        self.cut_pending();
        self.chunks.extend((!self.pending.is_empty()).then(|| Chunk::new(&self.pending)));
        SharedText { len: self.chunks.iter().map(|chunk| chunk.text.len()).sum(), chunks: self.chunks.into() }
    }
}

impl SharedText {
    /// Stores `text`, and shares the chunks that `relative` has too.
    #[must_use]
    pub fn new(text: &str, relative: &Self) -> Self {
        let mut chunker = Chunker::default();
        chunker.pending = chunker.cut(text).to_owned();
        let known: BTreeMap<_, _> = relative.chunks.iter().map(|chunk| (chunk.checksum, chunk)).collect();
        let Self { len, chunks } = chunker.finish();
        let shared = chunks.iter().map(|chunk| {
            Arc::clone(known.get(&chunk.checksum).copied().filter(|known| *known == chunk).unwrap_or(chunk))
        });
        Self { len, chunks: shared.collect() }
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the text is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Copies the text into one string.
    #[must_use]
    pub fn render(&self) -> Arc<str> {
        match &*self.chunks {
            [only] => Arc::clone(&only.text),
            chunks => concatenate(chunks).into(),
        }
    }

    /// Returns a checksum of the text, without reading the text. It detects accidents, but not forgeries.
    #[must_use]
    pub fn checksum(&self) -> u32 {
        self.chunks.iter().fold(0, |sum, chunk| crc32c::crc32c_append(sum, &chunk.checksum.to_le_bytes()))
    }

    /// Returns the SHA-256 of the text in hexadecimal.
    pub(super) fn sha256(&self) -> String {
        let mut context = Context::new(&SHA256);
        self.chunks.iter().for_each(|chunk| context.update(chunk.text.as_bytes()));
        context.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Returns the size of the chunks that `other` does not have.
    pub(super) fn bytes_not_in(&self, other: &Self) -> usize {
        let known: BTreeSet<_> = other.chunks.iter().map(|chunk| chunk.fingerprint()).collect();
        let own = self.chunks.iter().filter(|chunk| !known.contains(&chunk.fingerprint()));
        own.map(|chunk| chunk.text.len()).sum()
    }

    /// Returns the text after `splices`. Returns `None` unless their ranges are in ascending order, do not overlap, and
    /// begin and end between characters.
    #[must_use]
    pub fn spliced(&self, splices: &[Splice]) -> Option<Self> {
        let (mut chunker, mut splices) = (Chunker::default(), splices.iter().peekable());
        // `next` is the first byte of the original text that has been neither copied nor replaced.
        let (mut start, mut next) = (0, 0);
        for chunk in &*self.chunks {
            let end = start + chunk.text.len();
            let is_untouched = next == start && splices.peek().is_none_or(|splice| splice.range.start >= end);
            // The last chunk may have ended without a boundary, so it is cut again.
            if is_untouched && chunker.pending.is_empty() && end < self.len {
                chunker.chunks.push(Arc::clone(chunk));
            } else {
                while let Some(Splice { range, text }) = splices.next_if(|splice| splice.range.start < end) {
                    chunker.pending +=
                        chunk.text.get(next.checked_sub(start)?..range.start.checked_sub(start)?)?;
                    chunker.pending += text;
                    next = Some(range.end).filter(|next| *next >= range.start)?;
                }
                if next < end {
                    chunker.pending += chunk.text.get(next.checked_sub(start)?..)?;
                }
                chunker.cut_pending();
            }
            (start, next) = (end, next.max(end));
        }
        for Splice { range, text } in splices {
            chunker.pending += (*range == (self.len..self.len)).then_some(text)?;
        }
        (next == self.len).then(|| chunker.finish().sharing_last_chunk_of(self))
    }

    fn sharing_last_chunk_of(mut self, relative: &Self) -> Self {
        if let Some(last) = Arc::get_mut(&mut self.chunks).and_then(<[_]>::last_mut)
            && let Some(same) = relative.chunks.last().filter(|same| *same == last)
        {
            *last = Arc::clone(same);
        }
        self
    }

    /// Returns splices of whole lines that turn `old` into this text. They need not be minimal.
    #[must_use]
    pub fn splices_from(&self, old: &Self) -> Vec<Splice> {
        let positions: BTreeSet<_> = old.chunks.iter().map(|chunk| chunk.checksum).zip(0..).collect();
        let (mut splices, mut offset) = (Vec::new(), 0);
        let (mut next_old, mut next_new) = (0, 0);
        let mut replace = |removed: &[Arc<Chunk>], inserted: &[Arc<Chunk>], kept_bytes: usize| {
            let removed = concatenate(removed);
            if !removed.is_empty() || !inserted.is_empty() {
                splices.push(trimmed_splice(offset, &removed, &concatenate(inserted)));
            }
            offset += removed.len() + kept_bytes;
        };
        for (position, chunk) in self.chunks.iter().enumerate() {
            let candidate = positions.range((chunk.checksum, next_old)..).next().map(|(_, index)| *index);
            if let Some(same) = candidate.filter(|index| old.chunks[*index] == *chunk) {
                replace(&old.chunks[next_old..same], &self.chunks[next_new..position], chunk.text.len());
                (next_old, next_new) = (same + 1, position + 1);
            }
        }
        replace(&old.chunks[next_old..], &self.chunks[next_new..], 0);
        splices
    }
}

/// Omits the text, which may contain secrets.
impl fmt::Debug for SharedText {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "SharedText({} bytes, checksum {:08x})", self.len, self.checksum())
    }
}
