//! The header of a backup that includes published sites.
//!
//! Such a backup consists of this header, the backup of the replicated state, and a pack with the contents.
//! A backup without sites consists of the state alone, so that earlier releases can read it.

use bytes::Buf;

const MAGIC: &[u8] = b"gogatebs";

/// The header of a backup that contains the files of sites after the cluster's state.
#[derive(Debug, Clone, Copy)]
pub struct BackupHeader {
    /// The size of the cluster's state.
    pub state_bytes: u64,
    /// The size of the pack with the files.
    pub pack_bytes: u64,
}

impl BackupHeader {
    /// The size of the encoded header.
    pub const BYTES: usize = MAGIC.len() + 16;

    /// Returns the bytes with which the backup begins.
    pub fn encode(self) -> Vec<u8> {
        [MAGIC, &self.state_bytes.to_be_bytes(), &self.pack_bytes.to_be_bytes()].concat()
    }

    /// Splits the start of a backup into the header, the state and the start of the pack. Returns `None` if the
    /// backup has no sites, or if `start` does not contain the whole state yet.
    pub fn split(start: &[u8]) -> Option<(Self, &[u8], &[u8])> {
        let (header, rest) = start.split_at_checked(Self::BYTES)?;
        let mut sizes = header.strip_prefix(MAGIC)?;
        let header = Self { state_bytes: sizes.get_u64(), pack_bytes: sizes.get_u64() };
        let (state, pack) = rest.split_at_checked(usize::try_from(header.state_bytes).ok()?)?;
        Some((header, state, pack))
    }

    /// Fails with a message for the operator if the pack does not have the announced size.
    pub fn check_pack_size(self, found: u64) -> Result<(), String> {
        if found == self.pack_bytes {
            return Ok(());
        }
        Err(format!(
            "its sites have {found} bytes instead of {}: it is truncated or was appended to",
            self.pack_bytes
        ))
    }
}
