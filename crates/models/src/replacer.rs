//! Replaces a text, such as the provider's key, in a body that arrives in chunks.

use std::fmt;

use bytes::Bytes;
use gogate_http::memory::{Kind, ReservedVec};

/// Replaces every occurrence of one text in a body, even if the text spans several chunks.
pub struct Replacer {
    text: Box<[u8]>,
    /// Without a replacement, each byte of the text becomes an asterisk.
    replacement: Option<String>,
    /// The length of the start of the text with which the last chunk ended. These bytes have been withheld.
    matched: usize,
}

impl Replacer {
    /// Creates a replacer for `text`, which is masked with asterisks if there is no `replacement`.
    pub fn new(text: &str, replacement: Option<String>) -> Self {
        Self { text: text.as_bytes().into(), replacement, matched: 0 }
    }

    /// Withholds the end of the chunk if the text may begin there, unless the chunk `is_last`.
    pub fn apply(&mut self, chunk: Bytes, is_last: bool) -> Bytes {
        let text = &*self.text;
        if self.matched == 0 && find_whole_or_start(text, &chunk).is_none() {
            return chunk;
        }
        let input = [&text[..std::mem::take(&mut self.matched)], &chunk].concat();
        let (mut rest, mut output) = (&input[..], Vec::with_capacity(input.len()));
        while let Some(found) = find_whole_or_start(text, rest) {
            let Some(after) = rest.get(found + text.len()..) else {
                self.matched = if is_last { 0 } else { rest.len() - found };
                break;
            };
            output.extend_from_slice(&rest[..found]);
            match &self.replacement {
                Some(replacement) => output.extend_from_slice(replacement.as_bytes()),
                None => output.resize(output.len() + text.len(), b'*'),
            }
            rest = after;
        }
        output.extend_from_slice(&rest[..rest.len() - self.matched]);
        ReservedVec::from_vec(Kind::Bodies, output).freeze()
    }
}

impl fmt::Debug for Replacer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Replacer").finish_non_exhaustive()
    }
}

/// Returns the position of the first `text` in `bytes`, or of a start of `text` with which `bytes` end. It does not use `memmem`, whose
/// preparation of a long text costs more than the search in an event of a stream.
fn find_whole_or_start(text: &[u8], bytes: &[u8]) -> Option<usize> {
    memchr::memchr_iter(*text.first()?, bytes)
        .find(|start| bytes[*start..].iter().zip(text).all(|(one, other)| one == other))
}
