//! The versioned binary encoding for the disk and the network.
//!
//! Every encoded value begins with its format number. Votes, log positions, entry envelopes and peer messages
//! always use the oldest format. Batches and states use the format recorded in the replicated state, which
//! every member supports. Data that cannot be decoded is an error that stops the node, and is never skipped.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::state::{Command, NodeId, State, StateSnapshot};
pub use crate::state::{FORMAT, OLDEST};

const STATE_ERROR_LABEL: &str = "the state";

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

/// The position of an entry in the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The id of the leader that created the entry.
    pub node: NodeId,
    /// The entry's log index.
    pub index: u64,
}

/// The stored form of a Raft vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRecord {
    /// The term of the vote.
    pub term: u64,
    /// The candidate that received the vote.
    pub node: NodeId,
    /// Whether a majority voted for the candidate.
    pub committed: bool,
}

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryRecord {
    /// The entry's position in the log.
    pub position: LogPosition,
    /// The entry's content.
    pub payload: PayloadRecord,
}

/// The content of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PayloadRecord {
    /// The empty entry with which a leader begins its term.
    Blank,
    /// An encoded [`Batch`].
    Batch(Bytes),
    /// A new membership of the Raft group.
    Membership(MembershipRecord),
}

/// The members of the Raft group.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MembershipRecord {
    /// The voters. There are two sets during a membership change (joint consensus).
    pub voters: Vec<BTreeSet<NodeId>>,
    /// All nodes, learners included.
    pub nodes: BTreeMap<NodeId, NodeRecord>,
}

/// The name and the addresses of a member.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The node's stable, unique name.
    pub name: String,
    /// The `host:port` of the node's gRPC service for peers.
    pub peer: String,
    /// The `host:port` of the node's admin API.
    pub admin: String,
    /// The random number that identifies the node's data directory.
    pub incarnation: u64,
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

/// A field of the state that a newer storage format added. Snapshots store it after the older fields.
struct SnapshotSection {
    since: u8,
    write: fn(&StateSnapshot, Vec<u8>) -> Vec<u8>,
    read: SectionDecoder,
}

/// Decodes one section into the state, and returns the state and the remaining bytes.
type SectionDecoder = for<'a> fn(State, &'a [u8]) -> Result<(State, &'a [u8]), CodecError>;

/// The snapshot sections in their stored order. Add new sections at the end.
const SNAPSHOT_SECTIONS: &[SnapshotSection] = &[
    SnapshotSection {
        since: 4,
        write: |state, bytes| append_encoded(bytes, state.budgets()),
        read: |state, bytes| read_section(state, bytes, State::with_budgets),
    },
    SnapshotSection {
        since: 5,
        write: |state, bytes| append_encoded(bytes, &state.registrars_by_instance()),
        read: |state, bytes| read_section(state, bytes, State::with_instance_registrars),
    },
    SnapshotSection {
        since: 6,
        write: |state, bytes| append_encoded(bytes, state.instance_holds()),
        read: |state, bytes| read_section(state, bytes, State::with_holds),
    },
    SnapshotSection {
        since: 6,
        write: |state, bytes| append_encoded(bytes, state.document_hashes()),
        read: |state, bytes| read_section(state, bytes, State::with_document_hashes),
    },
    SnapshotSection {
        since: 6,
        write: |state, bytes| append_encoded(bytes, &state.rolling_log_hash()),
        read: |state, bytes| read_section(state, bytes, State::with_log_hash),
    },
    SnapshotSection {
        since: 6,
        write: |state, bytes| append_encoded(bytes, state.hash_checkpoints()),
        read: |state, bytes| read_section(state, bytes, State::with_hash_checkpoints),
    },
    SnapshotSection {
        since: 6,
        write: |state, bytes| append_encoded(bytes, state.legacy_loopback_instances()),
        read: |state, bytes| read_section(state, bytes, State::with_legacy_loopback_instances),
    },
    SnapshotSection {
        since: 6,
        write: |state, bytes| append_encoded(bytes, state.sealed()),
        read: |state, bytes| read_section(state, bytes, State::with_encrypted_secrets),
    },
    SnapshotSection {
        since: 6,
        write: |state, bytes| append_encoded(bytes, &state.checks()),
        read: |state, bytes| read_section(state, bytes, State::with_checks),
    },
    SnapshotSection {
        since: 7,
        write: |state, bytes| append_encoded(bytes, &state.consul_details()),
        read: |state, bytes| read_section(state, bytes, State::with_consul_details),
    },
    SnapshotSection {
        since: 7,
        write: |state, bytes| append_encoded(bytes, state.records()),
        read: |state, bytes| read_section(state, bytes, State::with_records),
    },
    SnapshotSection {
        since: 7,
        write: |state, bytes| append_encoded(bytes, state.consumers()),
        read: |state, bytes| read_section(state, bytes, State::with_consumers),
    },
    SnapshotSection {
        since: 7,
        write: |state, bytes| append_encoded(bytes, state.rollouts()),
        read: |state, bytes| read_section(state, bytes, State::with_rollouts),
    },
    SnapshotSection {
        since: 7,
        write: |state, bytes| append_encoded(bytes, &state.registration_counts()),
        read: |state, bytes| read_section(state, bytes, State::with_registration_counts),
    },
    SnapshotSection {
        since: 8,
        write: |state, bytes| append_encoded(bytes, state.withdrawals()),
        read: |state, bytes| read_section(state, bytes, State::with_withdrawals),
    },
    #[cfg(feature = "next-format")]
    SnapshotSection {
        since: 9,
        write: |state, bytes| append_encoded(bytes, &state.counted()),
        read: |state, bytes| read_section(state, bytes, State::with_deregistration_count),
    },
];

fn sections_in_format(format: u8) -> impl Iterator<Item = &'static SnapshotSection> {
    SNAPSHOT_SECTIONS.iter().filter(move |section| section.since <= format)
}

/// Decodes the section at the start of `bytes` and adds it to `state`.
fn read_section<T: DeserializeOwned>(
    state: State,
    bytes: &[u8],
    add: fn(State, T) -> State,
) -> Result<(State, &[u8]), CodecError> {
    decode_prefix(STATE_ERROR_LABEL, bytes).map(|(part, left)| (add(state, part), left))
}

/// Encodes the state for a snapshot, in the storage format that the cluster currently uses.
pub fn encode_state(state: &StateSnapshot) -> Bytes {
    let first = append_encoded(vec![state.format()], state);
    Bytes::from(
        sections_in_format(state.format()).fold(first, |bytes, section| (section.write)(state, bytes)),
    )
}

fn append_encoded<T: Serialize>(bytes: Vec<u8>, value: &T) -> Vec<u8> {
    postcard::to_extend(value, bytes).expect("serializing these types into a Vec cannot fail")
}

/// Decodes a value that [`encode`] wrote. Trailing bytes are an error.
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    let rest = strip_format_byte(what, bytes)?;
    let (value, left) = decode_prefix(what, rest)?;
    check_no_trailing_bytes(what, left)?;
    Ok(value)
}

/// Like [`decode`], but ignores trailing bytes.
pub(crate) fn decode_start<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    decode_prefix(what, strip_format_byte(what, bytes)?).map(|(value, _)| value)
}

/// Decodes a state that [`encode_state`] wrote. Trailing bytes are an error.
pub fn decode_state(bytes: &[u8]) -> Result<State, CodecError> {
    let (state, left) =
        decode_prefix::<State>(STATE_ERROR_LABEL, strip_format_byte(STATE_ERROR_LABEL, bytes)?)?;
    let state = state.with_format(format_of(bytes));
    let (state, left) = sections_in_format(state.format())
        .try_fold((state, left), |(state, left), section| (section.read)(state, left))?;
    check_no_trailing_bytes(STATE_ERROR_LABEL, left)?;
    Ok(state)
}

/// Returns the format number of an encoded value, or 0 if `bytes` is empty.
pub fn format_of(bytes: &[u8]) -> u8 {
    bytes.first().copied().unwrap_or(0)
}

/// Checks that this build supports the format number, and returns the bytes after it.
fn strip_format_byte<'a>(what: &'static str, bytes: &'a [u8]) -> Result<&'a [u8], CodecError> {
    match bytes.split_first() {
        None => Err(CodecError::Malformed { what, problem: "it is empty".to_owned() }),
        Some((&found, _)) if found > FORMAT => Err(CodecError::Newer { found }),
        Some((&found, _)) if found < OLDEST => Err(CodecError::Older { found }),
        Some((_, rest)) => Ok(rest),
    }
}

fn decode_prefix<'a, T: DeserializeOwned>(
    what: &'static str,
    bytes: &'a [u8],
) -> Result<(T, &'a [u8]), CodecError> {
    postcard::take_from_bytes(bytes)
        .map_err(|error| CodecError::Malformed { what, problem: error.to_string() })
}

fn check_no_trailing_bytes(what: &'static str, left: &[u8]) -> Result<(), CodecError> {
    match left.len() {
        0 => Ok(()),
        len => Err(CodecError::Malformed { what, problem: format!("{len} bytes are left over") }),
    }
}
