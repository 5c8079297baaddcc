//! HPACK header compression (RFC 7541).
//!
//! [`Decoder`] and [`Encoder`] each have a dynamic table of at most [`DYNAMIC_TABLE_BYTES_MAX`] bytes. Table entries own
//! their bytes, so that they do not keep a read buffer alive.

use std::collections::VecDeque;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, StatusCode, header};

use crate::framing::{http2::huffman, line::is_token_byte};

/// Maximum size of a dynamic table. The client may choose a smaller size.
const DYNAMIC_TABLE_BYTES_MAX: usize = 4096;
/// The size that HPACK adds to each entry's name and value (RFC 7541, section 4.1).
const ENTRY_OVERHEAD_BYTES: usize = 32;

/// The layout of the first byte of an HPACK representation: the high bits that identify its type, and the
/// number of low bits that start an integer (RFC 7541, section 6).
pub(crate) type IntegerPrefix = (u8, u32);
const INDEXED: IntegerPrefix = (0x80, 7);
const INCREMENTAL_INDEXING: IntegerPrefix = (0x40, 6);
const TABLE_SIZE_UPDATE: IntegerPrefix = (0x20, 5);
const NEVER_INDEXED: IntegerPrefix = (0x10, 4);
const LITERAL_WITHOUT_INDEXING: IntegerPrefix = (0x00, 4);
const HUFFMAN_STRING: IntegerPrefix = (0x80, 7);
const RAW_STRING: IntegerPrefix = (0x00, 7);

/// Headers whose values rarely repeat. Indexing them would evict useful table entries.
static HEADERS_NOT_WORTH_INDEXING: [HeaderName; 6] = [
    header::CONTENT_LENGTH,
    header::ETAG,
    header::LAST_MODIFIED,
    header::AGE,
    header::CONTENT_RANGE,
    header::LOCATION,
];

/// The static table (RFC 7541, appendix A).
static STATIC_TABLE: [Field; 61] = [
    pseudo_header(PseudoHeader::Authority, ""),
    pseudo_header(PseudoHeader::Method, "GET"),
    pseudo_header(PseudoHeader::Method, "POST"),
    pseudo_header(PseudoHeader::Path, "/"),
    pseudo_header(PseudoHeader::Path, "/index.html"),
    pseudo_header(PseudoHeader::Scheme, "http"),
    pseudo_header(PseudoHeader::Scheme, "https"),
    pseudo_header(PseudoHeader::Status, "200"),
    pseudo_header(PseudoHeader::Status, "204"),
    pseudo_header(PseudoHeader::Status, "206"),
    pseudo_header(PseudoHeader::Status, "304"),
    pseudo_header(PseudoHeader::Status, "400"),
    pseudo_header(PseudoHeader::Status, "404"),
    pseudo_header(PseudoHeader::Status, "500"),
    regular_header("accept-charset", ""),
    regular_header("accept-encoding", "gzip, deflate"),
    regular_header("accept-language", ""),
    regular_header("accept-ranges", ""),
    regular_header("accept", ""),
    regular_header("access-control-allow-origin", ""),
    regular_header("age", ""),
    regular_header("allow", ""),
    regular_header("authorization", ""),
    regular_header("cache-control", ""),
    regular_header("content-disposition", ""),
    regular_header("content-encoding", ""),
    regular_header("content-language", ""),
    regular_header("content-length", ""),
    regular_header("content-location", ""),
    regular_header("content-range", ""),
    regular_header("content-type", ""),
    regular_header("cookie", ""),
    regular_header("date", ""),
    regular_header("etag", ""),
    regular_header("expect", ""),
    regular_header("expires", ""),
    regular_header("from", ""),
    regular_header("host", ""),
    regular_header("if-match", ""),
    regular_header("if-modified-since", ""),
    regular_header("if-none-match", ""),
    regular_header("if-range", ""),
    regular_header("if-unmodified-since", ""),
    regular_header("last-modified", ""),
    regular_header("link", ""),
    regular_header("location", ""),
    regular_header("max-forwards", ""),
    regular_header("proxy-authenticate", ""),
    regular_header("proxy-authorization", ""),
    regular_header("range", ""),
    regular_header("referer", ""),
    regular_header("refresh", ""),
    regular_header("retry-after", ""),
    regular_header("server", ""),
    regular_header("set-cookie", ""),
    regular_header("strict-transport-security", ""),
    regular_header("transfer-encoding", ""),
    regular_header("user-agent", ""),
    regular_header("vary", ""),
    regular_header("via", ""),
    regular_header("www-authenticate", ""),
];
/// The index of `:status: 200` in the static table.
const STATUS_200_INDEX: usize = 8;

/// A decoded header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Field {
    Pseudo(PseudoHeader, Bytes),
    Regular(HeaderName, HeaderValue),
    /// A header whose name or value is invalid in HTTP. It still occupies an entry of the HPACK dynamic
    /// table, because a later header may refer to its name.
    Invalid {
        name: Bytes,
        value_length: u32,
    },
}

/// The name of a pseudo-header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PseudoHeader {
    Method,
    Scheme,
    Authority,
    Path,
    Protocol,
    Status,
}

/// An HPACK dynamic table, with the newest entry first.
#[derive(Debug)]
struct DynamicTable {
    fields: VecDeque<Field>,
    size: usize,
    size_max: usize,
}

#[derive(Debug, Default)]
pub(super) struct Decoder(DynamicTable);

#[derive(Debug, Default)]
pub(super) struct Encoder {
    table: DynamicTable,
    /// Whether the next header block must start with a table size update.
    is_resized: bool,
}

pub(crate) const fn pseudo_header(name: PseudoHeader, value: &'static str) -> Field {
    Field::Pseudo(name, Bytes::from_static(value.as_bytes()))
}

pub(crate) const fn regular_header(name: &'static str, value: &'static str) -> Field {
    Field::Regular(HeaderName::from_static(name), HeaderValue::from_static(value))
}

impl PseudoHeader {
    pub(super) const ALL: [Self; 6] =
        [Self::Method, Self::Scheme, Self::Authority, Self::Path, Self::Protocol, Self::Status];

    fn name(self) -> &'static str {
        [":method", ":scheme", ":authority", ":path", ":protocol", ":status"][self as usize]
    }
}

impl Field {
    pub(crate) fn from_name(name: &[u8]) -> Self {
        let field = if name.iter().all(|byte| is_token_byte(*byte) && !byte.is_ascii_uppercase()) {
            HeaderName::from_bytes(name).ok().map(|name| Self::Regular(name, HeaderValue::from_static("")))
        } else {
            PseudoHeader::ALL
                .into_iter()
                .find(|entry| entry.name().as_bytes() == name)
                .map(|name| pseudo_header(name, ""))
        };
        field.unwrap_or_else(|| Self::invalid(name, b""))
    }

    /// Returns a copy of this header with its value replaced by `value`.
    pub(crate) fn with_value(&self, value: &[u8]) -> Self {
        match self {
            Self::Regular(name, _) => match HeaderValue::from_bytes(value) {
                Ok(value) => Self::Regular(name.clone(), value),
                Err(_) => Self::invalid(name.as_ref(), value),
            },
            Self::Pseudo(name, _) => {
                let is_valid = match name {
                    PseudoHeader::Method => Method::from_bytes(value).is_ok(),
                    _ => str::from_utf8(value).is_ok(),
                };
                if is_valid {
                    Self::Pseudo(*name, Bytes::copy_from_slice(value))
                } else {
                    Self::invalid(name.name().as_bytes(), value)
                }
            }
            Self::Invalid { name, .. } => match Self::from_name(name) {
                Self::Invalid { .. } => Self::invalid(name, value),
                valid => valid.with_value(value),
            },
        }
    }

    #[cold]
    fn invalid(name: &[u8], value: &[u8]) -> Self {
        Self::Invalid { name: Bytes::copy_from_slice(name), value_length: value.len() as u32 }
    }

    /// Returns the size that counts against the dynamic table and the header list limit.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Pseudo(name, value) => ENTRY_OVERHEAD_BYTES + name.name().len() + value.len(),
            Self::Regular(name, value) => ENTRY_OVERHEAD_BYTES + name.as_str().len() + value.len(),
            Self::Invalid { name, value_length } => {
                ENTRY_OVERHEAD_BYTES + name.len() + *value_length as usize
            }
        }
    }
}

impl Default for DynamicTable {
    fn default() -> Self {
        Self { fields: VecDeque::new(), size: 0, size_max: DYNAMIC_TABLE_BYTES_MAX }
    }
}

impl DynamicTable {
    fn get(&self, index: usize) -> Option<&Field> {
        let offset = index.checked_sub(1)?;
        STATIC_TABLE.get(offset).or_else(|| self.fields.get(offset - STATIC_TABLE.len()))
    }

    /// Inserts an entry. An entry larger than the table empties the table (RFC 7541, section 4.4).
    fn add(&mut self, field: Field) {
        self.size += field.size();
        self.fields.push_front(field);
        self.resize(self.size_max);
    }

    fn resize(&mut self, size_max: usize) {
        self.size_max = size_max;
        while self.size > size_max
            && let Some(oldest) = self.fields.pop_back()
        {
            self.size -= oldest.size();
        }
    }
}

impl Decoder {
    /// Decodes a complete header block and passes each header to `on_header`. Returns `None` if the block is
    /// malformed or `on_header` returns false; the dynamic table is then out of sync with the client.
    pub(super) fn decode_block(
        &mut self,
        mut block: &[u8],
        mut on_header: impl FnMut(Field) -> bool,
    ) -> Option<()> {
        let (table, block, mut scratch) = (&mut self.0, &mut block, Vec::new());
        while has_type_prefix(block, TABLE_SIZE_UPDATE) {
            table.resize(
                read_integer(block, TABLE_SIZE_UPDATE).filter(|size| *size <= DYNAMIC_TABLE_BYTES_MAX)?,
            );
        }
        while !block.is_empty() {
            let forms = [INDEXED, INCREMENTAL_INDEXING, LITERAL_WITHOUT_INDEXING, NEVER_INDEXED];
            let form = forms.into_iter().find(|form| has_type_prefix(block, *form))?;
            let field = match read_integer(block, form)? {
                index if form == INDEXED => table.get(index)?.clone(),
                0 => Field::from_name(read_string(block, &mut scratch)?)
                    .with_value(read_string(block, &mut scratch)?),
                index => table.get(index)?.with_value(read_string(block, &mut scratch)?),
            };
            if form == INCREMENTAL_INDEXING {
                table.add(field.clone());
            }
            on_header(field).then_some(())?;
        }
        Some(())
    }
}

pub(crate) fn has_type_prefix(block: &[u8], (mark, bits): IntegerPrefix) -> bool {
    block.first().is_some_and(|first| first >> bits == mark >> bits)
}

/// Decodes an integer (RFC 7541, section 5.1). Four continuation bytes suffice for any valid length or index.
pub(crate) fn read_integer(block: &mut &[u8], (_, bits): IntegerPrefix) -> Option<usize> {
    let prefix_max = (1 << bits) - 1;
    let mut value = usize::from(*block.split_off_first()?) & prefix_max;
    if value < prefix_max {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Decodes a string literal (RFC 7541, section 5.2).
pub(crate) fn read_string<'a, 'b: 'a>(block: &mut &'b [u8], scratch: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    let is_coded = has_type_prefix(block, HUFFMAN_STRING);
    let length = read_integer(block, RAW_STRING)?;
    read_string_of_length(block, length, is_coded, scratch)
}

/// Reads `length` bytes, and decodes them if they are Huffman coded.
#[inline]
pub(crate) fn read_string_of_length<'a, 'b: 'a>(
    block: &mut &'b [u8],
    length: usize,
    is_coded: bool,
    scratch: &'a mut Vec<u8>,
) -> Option<&'a [u8]> {
    let bytes = block.split_off(..length)?;
    if !is_coded {
        return Some(bytes);
    }
    scratch.clear();
    scratch.reserve(2 * length);
    huffman::decode(bytes, scratch)?;
    Some(scratch)
}

impl Encoder {
    /// Applies the client's SETTINGS_HEADER_TABLE_SIZE.
    pub(super) fn set_table_size(&mut self, size: usize) {
        let size_max = size.min(DYNAMIC_TABLE_BYTES_MAX);
        if size_max != self.table.size_max {
            (self.table, self.is_resized) = (DynamicTable { size_max, ..DynamicTable::default() }, true);
        }
    }

    /// Starts a header block. `status` is `None` for trailers.
    pub(super) fn start_header_block(&mut self, out: &mut Vec<u8>, status: Option<StatusCode>) {
        if std::mem::take(&mut self.is_resized) {
            // Announce a table size of 0, then the new size. RFC 7541, section 4.2 requires announcing the
            // smallest size since the previous header block, and 0 avoids tracking that minimum.
            write_integer(out, TABLE_SIZE_UPDATE, 0);
            write_integer(out, TABLE_SIZE_UPDATE, self.table.size_max);
        }
        match status {
            Some(StatusCode::OK) => write_integer(out, INDEXED, STATUS_200_INDEX),
            Some(status) => {
                write_integer(out, LITERAL_WITHOUT_INDEXING, STATUS_200_INDEX);
                write_string(out, status.as_str().as_bytes());
            }
            None => {}
        }
    }

    pub(super) fn write(&mut self, out: &mut Vec<u8>, name: &HeaderName, value: &HeaderValue) {
        let form = match name {
            // Never index secrets, because an attacker who shares the connection could guess them from
            // response sizes (RFC 7541, section 7.1).
            _ if value.is_sensitive() || name == header::SET_COOKIE || name == header::AUTHORIZATION => {
                NEVER_INDEXED
            }
            _ if HEADERS_NOT_WORTH_INDEXING.contains(name) => LITERAL_WITHOUT_INDEXING,
            _ if ENTRY_OVERHEAD_BYTES + name.as_str().len() + value.len() > self.table.size_max / 4 * 3 => {
                LITERAL_WITHOUT_INDEXING
            }
            _ => INCREMENTAL_INDEXING,
        };
        let is_same = |field: &Field| matches!(field, Field::Regular(entry, entry_value) if entry == name && entry_value == value);
        if form == INCREMENTAL_INDEXING
            && let Some(offset) = self.table.fields.iter().position(is_same)
        {
            return write_integer(out, INDEXED, 1 + STATIC_TABLE.len() + offset);
        }
        let has_name = |field: &Field| matches!(field, Field::Regular(entry, _) if entry == name);
        let index =
            STATIC_TABLE.iter().chain(&self.table.fields).position(has_name).map_or(0, |offset| 1 + offset);
        write_integer(out, form, index);
        if index == 0 {
            write_string(out, name.as_str().as_bytes());
        }
        write_string(out, value.as_bytes());
        if form == INCREMENTAL_INDEXING {
            // Copy the value, because it would otherwise keep its whole read buffer alive.
            let copy = HeaderValue::from_bytes(value.as_bytes()).unwrap_or_else(|_| value.clone());
            self.table.add(Field::Regular(name.clone(), copy));
        }
    }
}

pub(crate) fn write_integer(out: &mut Vec<u8>, (mark, bits): IntegerPrefix, value: usize) {
    let prefix_max = (1 << bits) - 1;
    out.push(mark | value.min(prefix_max) as u8);
    let Some(mut rest) = value.checked_sub(prefix_max) else { return };
    while rest >= 0x80 {
        out.push(0x80 | rest as u8);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Writes a string without Huffman coding, to save CPU time. Repeated values are compressed by the table
/// anyway.
pub(crate) fn write_string(out: &mut Vec<u8>, text: &[u8]) {
    write_integer(out, RAW_STRING, text.len());
    out.extend_from_slice(text);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode_to_vec(decoder: &mut Decoder, block: &[u8]) -> Option<Vec<Field>> {
        let mut fields = Vec::new();
        let read = decoder.decode_block(block, |field| {
            fields.push(field);
            true
        });
        read.map(|()| fields)
    }

    /// The examples are from RFC 7541, appendix C.4.
    #[test]
    fn the_rfc_example_requests_are_decoded() {
        let mut decoder = Decoder::default();
        let first = b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        let mut expected = vec![
            pseudo_header(PseudoHeader::Method, "GET"),
            pseudo_header(PseudoHeader::Scheme, "http"),
            pseudo_header(PseudoHeader::Path, "/"),
            pseudo_header(PseudoHeader::Authority, "www.example.com"),
        ];
        assert_eq!(decode_to_vec(&mut decoder, first).unwrap(), expected);
        expected.push(regular_header("cache-control", "no-cache"));
        assert_eq!(
            decode_to_vec(&mut decoder, b"\x82\x86\x84\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf").unwrap(),
            expected
        );
        assert_eq!(decoder.0.size, 110);
    }

    #[test]
    fn a_field_that_repeats_takes_one_byte_unless_it_is_a_secret() {
        for (name, length) in [("server", 1), ("x-own", 1), ("set-cookie", 8)] {
            let (mut encoder, mut block) = (Encoder::default(), Vec::new());
            for _ in 0..2 {
                block.clear();
                encoder.write(&mut block, &HeaderName::from_static(name), &HeaderValue::from_static("value"));
            }
            assert_eq!(block.len(), length, "{name}");
        }
    }

    proptest! {
        #[test]
        fn headers_round_trip_at_any_table_size(
            blocks in prop::collection::vec(
                (prop::option::weighted(0.2, 0..5000_usize), prop::collection::vec((0..4_usize, 0..12_usize), 0..20)),
                0..20,
            ),
        ) {
            let (mut encoder, mut decoder) = (Encoder::default(), Decoder::default());
            for (size, choices) in blocks {
                size.into_iter().for_each(|size| encoder.set_table_size(size));
                let (mut block, mut expected) = (Vec::new(), vec![pseudo_header(PseudoHeader::Status, "404")]);
                encoder.start_header_block(&mut block, Some(StatusCode::NOT_FOUND));
                for (name, length) in choices {
                    let name = HeaderName::from_static(["server", "etag", "x-a", "x-b"][name]);
                    let value = HeaderValue::try_from("v".repeat((1 << length) - 1)).unwrap();
                    encoder.write(&mut block, &name, &value);
                    expected.push(Field::Regular(name, value));
                }
                prop_assert_eq!(decode_to_vec(&mut decoder, &block), Some(expected));
                prop_assert_eq!(&decoder.0.fields, &encoder.table.fields);
                prop_assert!(decoder.0.size <= decoder.0.size_max);
            }
        }
    }
}
