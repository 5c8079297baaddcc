//! Encodes a document as its differences from the current version, so that a small change to a large document is a small
//! log entry.

use std::{collections::BTreeMap, ops::Range};

use serde::{Deserialize, Serialize};

use super::types::Version;

/// The first storage format version that supports deltas.
pub const DELTAS_SINCE: u8 = 7;

/// The text of a document, as a sequence of new text and ranges of another version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentDelta {
    base_sha256: String,
    segments: Vec<Segment>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Segment {
    /// A range of bytes of the base version.
    Copied(Range<usize>),
    Inserted(String),
}

impl DocumentDelta {
    /// Compares `content` with `base` line by line. The result need not be minimal.
    #[must_use]
    pub fn new(base: &Version, content: &str) -> Self {
        let offsets = unique_line_offsets(&base.content);
        let mut segments = Vec::new();
        for line in content.split_inclusive('\n') {
            if let Some(Segment::Copied(range)) = segments.last_mut()
                && base.content[range.end..].starts_with(line)
            {
                range.end += line.len();
                continue;
            }
            match (offsets.get(line).copied().flatten(), segments.last_mut()) {
                (Some(start), _) => segments.push(Segment::Copied(start..start + line.len())),
                (None, Some(Segment::Inserted(text))) => text.push_str(line),
                (None, _) => segments.push(Segment::Inserted(line.to_owned())),
            }
        }
        Self { base_sha256: base.sha256.clone(), segments }
    }

    /// Returns the document, or `None` if the delta was made for another base.
    pub(super) fn apply_to(&self, base: &Version) -> Option<String> {
        if base.sha256 != self.base_sha256 {
            return None;
        }
        let texts = self.segments.iter().map(|segment| match segment {
            Segment::Copied(range) => base.content.get(range.clone()),
            Segment::Inserted(text) => Some(text.as_str()),
        });
        Some(texts.collect::<Option<Vec<_>>>()?.concat())
    }

    /// Estimates the size of the delta in the log, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        const SEGMENT_OVERHEAD_BYTES: usize = 10;
        let sizes = self.segments.iter().map(|segment| match segment {
            Segment::Copied(_) => SEGMENT_OVERHEAD_BYTES,
            Segment::Inserted(text) => SEGMENT_OVERHEAD_BYTES + text.len(),
        });
        self.base_sha256.len() + sizes.sum::<usize>()
    }
}

/// Maps each line to its offset. A repeated line has `None`, because it does not show where to resume copying.
fn unique_line_offsets(text: &str) -> BTreeMap<&str, Option<usize>> {
    let (mut offsets, mut offset) = (BTreeMap::new(), 0);
    for line in text.split_inclusive('\n') {
        offsets.entry(line).and_modify(|first| *first = None).or_insert(Some(offset));
        offset += line.len();
    }
    offsets
}
