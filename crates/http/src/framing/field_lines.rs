//! A fast path for response headers that the proxy forwards without inspecting them.
//!
//! [`FieldLines`] stores such headers as raw lines, because building and serializing a header map costs a
//! third of a request's instructions. The lines are validated, and identical to what [`write_field`] would
//! produce.

use crate::{framing::line::is_token_byte, net::sending::write_field};

/// The initial buffer capacity, enough for the headers of a typical response.
const INITIAL_CAPACITY: usize = 512;

/// Serialized header lines with lower-case names, each ending in CRLF.
#[derive(Debug)]
pub struct FieldLines {
    bytes: Vec<u8>,
    /// Whether one of the lines is a `Date` header.
    pub has_date: bool,
}

impl FieldLines {
    /// Parses header lines up to the blank line, and copies each line for which `filter` returns
    /// `Some(true)`. Returns `None` if `filter` returns `None`, the input is incomplete, or a line is not
    /// exactly `name: value\r\n`.
    pub(super) fn parse<'a>(
        bytes: &mut &'a [u8],
        mut filter: impl FnMut(&[u8], &'a [u8]) -> Option<bool>,
    ) -> Option<Self> {
        let (mut lines, mut has_date) = (Vec::with_capacity(INITIAL_CAPACITY), false);
        loop {
            let colon = bytes.iter().position(|byte| !is_token_byte(*byte))?;
            if colon == 0 {
                *bytes = bytes.strip_prefix(b"\r\n")?;
                return Some(Self { bytes: lines, has_date });
            }
            let rest = bytes[colon..].strip_prefix(b": ")?;
            let (value, rest) = rest.split_at(find_control_character(rest)?);
            let rest = rest.strip_prefix(b"\r\n")?;
            if matches!(value, [b' ', ..] | [.., b' ']) {
                return None;
            }
            let begin = lines.len();
            lines.extend_from_slice(&bytes[..bytes.len() - rest.len()]);
            let name = &mut lines[begin..begin + colon];
            name.make_ascii_lowercase();
            has_date |= name == b"date";
            if !filter(name, value)? {
                lines.truncate(begin);
            }
            *bytes = rest;
        }
    }

    pub(crate) fn add(&mut self, name: &str, value: &[u8]) {
        write_field(&mut self.bytes, name, value);
    }

    /// Returns the lines as they are sent, each with its CRLF.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns the index of the first ASCII control character, scanning eight bytes at a time.
fn find_control_character(bytes: &[u8]) -> Option<usize> {
    const ONE_IN_EACH_BYTE: u64 = u64::from_le_bytes([1; 8]);
    // Tests eight bytes at once for a value below `bound`. Subtracting `bound` from each byte underflows in
    // the first such byte, which sets that byte's top bit.
    let below =
        |word: u64, bound: u64| word.wrapping_sub(ONE_IN_EACH_BYTE * bound) & !word & (ONE_IN_EACH_BYTE << 7);
    let (words, rest) = bytes.as_chunks();
    for (index, word) in words.iter().map(|word| u64::from_le_bytes(*word)).enumerate() {
        let found = below(word, 0x20) | below(word ^ (ONE_IN_EACH_BYTE * 0x7f), 1);
        if found != 0 {
            return Some(8 * index + found.trailing_zeros() as usize / 8);
        }
    }
    Some(8 * words.len() + rest.iter().position(u8::is_ascii_control)?)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::{HeaderMap, HeaderName, header};

    use super::*;
    use crate::framing::response::{ResponseFraming, ResponseKind, ResponsePart};

    #[test]
    fn control_characters_are_found_at_every_offset() {
        for (byte, index) in (0..=255).flat_map(|byte| (0..20).map(move |index| (byte, index))) {
            for others in [b' ', b'~', 0x80, 0xff] {
                let mut bytes = [others; 20];
                bytes[index] = byte;
                assert_eq!(
                    find_control_character(&bytes),
                    byte.is_ascii_control().then_some(index),
                    "{bytes:?}"
                );
            }
        }
    }

    /// Returns whether the fast path handles `response`, and if so asserts that the general parser agrees.
    fn compare_fast_path_with_full_parser(response: &[u8]) -> bool {
        let [(mut quick, mut rest), (mut usual, mut usual_rest)] = [(); 2].map(|()| {
            let mut framing = ResponseFraming::default();
            framing.begin(ResponseKind::Response);
            (framing, Bytes::copy_from_slice(response))
        });
        let Some(read) = quick.next_head_fast(&mut rest, |name, _| name == b"x-read") else {
            assert_eq!(rest, response);
            return false;
        };
        let ((mut head, lines), mut expected) = match (read, usual.next(&mut usual_rest)) {
            (Ok(read), Ok(Some(ResponsePart::Head(expected)))) => (read, expected),
            (read, expected) => {
                assert_eq!(read.unwrap_err(), expected.unwrap_err());
                return true;
            }
        };
        assert_eq!(lines.has_date, expected.headers.contains_key(header::DATE));
        let mut raw_headers = HeaderMap::new();
        for line in lines.as_bytes().split_inclusive(|byte| *byte == b'\n') {
            let (name, value) = line.split_at(memchr::memchr(b':', line).unwrap());
            raw_headers.append(
                HeaderName::from_lowercase(name).unwrap(),
                value[2..value.len() - 2].try_into().unwrap(),
            );
        }
        assert!(!raw_headers.contains_key("x-read"));
        head.headers.extend(raw_headers);
        for name in [header::CONNECTION, header::CONTENT_LENGTH, header::TRANSFER_ENCODING] {
            expected.headers.remove(name);
        }
        assert_eq!(
            (head.status, head.version, head.headers),
            (expected.status, expected.version, expected.headers)
        );
        assert_eq!(
            (rest, quick.data_left(), quick.is_persistent()),
            (usual_rest, usual.data_left(), usual.is_persistent())
        );
        true
    }

    #[test]
    fn the_fast_path_handles_only_typical_response_heads() {
        for (fields, expected) in [
            (
                "Date: now\r\nSet-Cookie: a\r\nX-Read: 1\r\nset-cookie: b\r\nContent-Length: 1\r\nConnection: keep-alive\r\n\r\nx",
                true,
            ),
            ("Transfer-Encoding: chunked\r\nConnection: Close\r\nX: \r\n\r\n", true),
            ("Connection: x\r\n\r\n", false),
            ("Content-Length: 1\r\nContent-Length: 1\r\n\r\n", false),
            ("X:1\r\n\r\n", false),
            ("X: 1\n\n", false),
            ("X: 1\r\n", false),
        ] {
            assert_eq!(
                compare_fast_path_with_full_parser(format!("HTTP/1.1 200 OK\r\n{fields}").as_bytes()),
                expected,
                "{fields:?}"
            );
        }
    }

    #[test]
    fn no_input_parses_differently_on_the_fast_path() {
        const STATUS_LINES: [&str; 5] =
            ["1.1 200 OK", "1.1 302 ", "1.1 304 No", "1.0 200 OK", "1.1 103 Hints"];
        const HEADER_NAMES: [&str; 8] =
            ["Content-Length", "transfer-encoding", "Connection", "Date", "X-Read", "X", "x", ""];
        const HEADER_VALUES: [&str; 8] =
            ["1", "01", "chunked", "close", "Keep-Alive", "x, close", "", "a longer \u{e4} value"];
        bolero::check!().for_each(|choices: &[u8]| {
            let [status, index, byte, fields @ ..] = choices else { return };
            let mut response = format!("HTTP/{}\r\n", STATUS_LINES[usize::from(status % 5)]);
            for choice in fields.iter().take(usize::from(status / 40)) {
                response += &format!(
                    "{}: {}\r\n",
                    HEADER_NAMES[usize::from(choice % 8)],
                    HEADER_VALUES[usize::from(choice / 8 % 8)]
                );
            }
            let mut response = (response + "\r\n1\r\nx").into_bytes();
            compare_fast_path_with_full_parser(&response);
            let index = usize::from(*index) % response.len();
            response[index] = *byte;
            compare_fast_path_with_full_parser(&response);
        });
    }
}
