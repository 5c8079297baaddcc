//! The frame around each stored value, with a version, a length and a CRC32C of the key and the payload.
//!
//! The frame detects a value that was truncated, modified or stored under another key.

use bytes::{BufMut, Bytes, BytesMut};

/// The version of the frame layout. The payload is versioned separately.
const VERSION: u8 = 1;

/// The size of the frame header, which holds the version, the length and the checksum.
const HEADER_BYTES: usize = 1 + 4 + 4;

/// The size of the previous record's checksum, with which the payload of each log record begins.
pub(super) const PREVIOUS_CHECKSUM_BYTES: usize = 4;

/// Concatenates `parts` into a frame whose checksum also covers `key`.
pub(super) fn encode_frame(key: &[u8], parts: &[&[u8]]) -> Bytes {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    let len = u32::try_from(len).expect("stored values come from messages far below 4 GiB");
    let crc = parts.iter().fold(crc32c::crc32c(key), |crc, part| crc32c::crc32c_append(crc, part));
    let mut sealed = BytesMut::with_capacity(HEADER_BYTES + len as usize);
    sealed.put_u8(VERSION);
    sealed.put_u32_le(len);
    sealed.put_u32_le(crc);
    parts.iter().for_each(|part| sealed.put_slice(part));
    sealed.freeze()
}

/// Verifies a frame that was stored under `key`, and returns its payload.
pub(super) fn decode_frame<'a>(key: &[u8], sealed: &'a [u8]) -> Result<&'a [u8], String> {
    let Some((header, payload)) = sealed.split_at_checked(HEADER_BYTES) else {
        return Err(format!("the value is truncated after {} bytes", sealed.len()));
    };
    if header[0] != VERSION {
        return Err(format!("its version is {}, this build reads {VERSION}", header[0]));
    }
    let len = u32_at(header, 1);
    if len as usize != payload.len() {
        return Err(format!("the value has {} bytes, expected {len}", payload.len()));
    }
    if crc32c::crc32c_append(crc32c::crc32c(key), payload) != u32_at(header, 5) {
        return Err("its checksum does not match".to_owned());
    }
    Ok(payload)
}

/// Returns whether a frame is shorter than its header specifies.
pub(super) fn is_truncated(sealed: &[u8]) -> bool {
    sealed.len() < HEADER_BYTES || sealed.len() - HEADER_BYTES < u32_at(sealed, 1) as usize
}

/// Returns the checksum in a frame's header, or 0 if the header is incomplete.
pub(super) fn checksum(sealed: &[u8]) -> u32 {
    if sealed.len() < HEADER_BYTES { 0 } else { u32_at(sealed, 5) }
}

/// Returns the checksum of the previous log record, which is stored at the start of each record's payload.
pub(super) fn previous_checksum(sealed: &[u8]) -> Result<u32, String> {
    if sealed.len() < HEADER_BYTES + PREVIOUS_CHECKSUM_BYTES {
        return Err("the record is too short".to_owned());
    }
    Ok(u32_at(sealed, HEADER_BYTES))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}
