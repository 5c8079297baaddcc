//! The versioned binary encoding for the disk and the network.
//!
//! Every encoded value begins with its format number. Batches and states use the format recorded in the
//! replicated state, which every member supports, and all other values use the oldest format. Data that cannot be
//! decoded is an error that stops the node, and is never skipped.

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    command::Command,
    format::{FORMAT, OLDEST},
};

/// An error while decoding a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The data was written by a newer build, in a format that this build cannot read.
    #[error("format {found} is newer than this build's {FORMAT}: run the newer build")]
    Newer {
        /// The format version of the encoded data.
        found: u8,
    },
    /// The data was written in a format that this build no longer supports.
    #[error(
        "format {found} is older than {OLDEST}, the oldest that this build reads: start with an empty data folder"
    )]
    Older {
        /// The format version of the encoded data.
        found: u8,
    },
    /// The bytes are not a valid encoding.
    #[error("cannot be read as {what}: {problem}")]
    Malformed {
        /// The name of the expected type.
        what: &'static str,
        /// The decoder's error message.
        problem: String,
    },
}

/// The commands of one log entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The time from the leader's last update of the replicated clock until it created this batch.
    pub since_tick_ms: u64,
    /// The commands, in the order in which they are applied.
    pub commands: Vec<Command>,
}

/// Encodes `value`, prefixed with the oldest format version. Use this for types whose encoding never changes,
/// such as votes, log positions, commands and outcomes.
pub fn encode<T: Serialize>(value: &T) -> Bytes {
    encode_in(OLDEST, value)
}

/// Encodes `value`, prefixed with the number `format`.
pub fn encode_in<T: Serialize>(format: u8, value: &T) -> Bytes {
    Bytes::from(append_encoded(vec![format], value))
}

/// Appends the result of [`encode`] to `bytes`. The vector grows only once, with `spare` bytes of further capacity, because each
/// growth of a large vector needs memory for a second copy.
#[doc(hidden)]
pub fn encode_after<T: Serialize>(mut bytes: Vec<u8>, value: &T, spare: usize) -> Vec<u8> {
    let size = postcard::serialized_size(value);
    bytes.reserve_exact(1 + size.unwrap_or(0) + spare);
    bytes.push(OLDEST);
    append_encoded(bytes, value)
}

pub(crate) fn append_encoded<T: Serialize>(mut bytes: Vec<u8>, value: &T) -> Vec<u8> {
    postcard::to_extend(value, &mut bytes).expect("serializing these types into a Vec cannot fail");
    bytes
}

/// Decodes a value that [`encode`] wrote. Trailing bytes are an error.
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    let rest = strip_format_byte(what, bytes)?;
    let (value, left) = decode_prefix(what, rest)?;
    check_no_trailing_bytes(what, left)?;
    Ok(value)
}

/// Like [`decode`], but ignores trailing bytes.
pub fn decode_start<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    decode_prefix(what, strip_format_byte(what, bytes)?).map(|(value, _)| value)
}

/// Returns the format number of an encoded value, or 0 if `bytes` is empty.
pub fn format_of(bytes: &[u8]) -> u8 {
    bytes.first().copied().unwrap_or(0)
}

/// Checks that this build supports the format number, and returns the bytes after it.
pub(crate) fn strip_format_byte<'a>(what: &'static str, bytes: &'a [u8]) -> Result<&'a [u8], CodecError> {
    match bytes.split_first() {
        None => Err(CodecError::Malformed { what, problem: "it is empty".to_owned() }),
        Some((&found, _)) if found > FORMAT => Err(CodecError::Newer { found }),
        Some((&found, _)) if found < OLDEST => Err(CodecError::Older { found }),
        Some((_, rest)) => Ok(rest),
    }
}

pub(crate) fn decode_prefix<'a, T: DeserializeOwned>(
    what: &'static str,
    bytes: &'a [u8],
) -> Result<(T, &'a [u8]), CodecError> {
    postcard::take_from_bytes(bytes)
        .map_err(|error| CodecError::Malformed { what, problem: error.to_string() })
}

pub(crate) fn check_no_trailing_bytes(what: &'static str, left: &[u8]) -> Result<(), CodecError> {
    match left.len() {
        0 => Ok(()),
        len => Err(CodecError::Malformed { what, problem: format!("{len} bytes are left over") }),
    }
}
