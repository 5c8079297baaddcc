//! Percent-decoding that the `percent-encoding` crate does not offer: of a single escape, strict, and repeated.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// Decodes a pair of hexadecimal digits.
#[inline]
pub(crate) fn hex_byte(high: u8, low: u8) -> Option<u8> {
    let digit = |digit: u8| char::from(digit).to_digit(16);
    u8::try_from(digit(high)? << 4 | digit(low)?).ok()
}

/// Decodes the `%XX` escape at the start of `bytes`, and returns its value and the remaining bytes.
#[inline]
#[must_use]
pub fn split_escape(bytes: &[u8]) -> Option<(u8, &[u8])> {
    let [b'%', high, low, rest @ ..] = bytes else { return None };
    Some((hex_byte(*high, *low)?, rest))
}

/// Yields the value of each `%XX` escape in `text`, and `None` for each `%` without two hexadecimal digits.
pub fn escapes(text: &str) -> impl Iterator<Item = Option<u8>> {
    text.match_indices('%').map(|(index, _)| Some(split_escape(&text.as_bytes()[index..])?.0))
}

/// Percent-decodes `text` once. Returns `None` if an escape is malformed or the result is not UTF-8.
#[must_use]
pub fn decode_strict(text: &str) -> Option<Cow<'_, str>> {
    percent_decode_str(text).decode_utf8().ok().filter(|_| escapes(text).all(|byte| byte.is_some()))
}

/// Percent-decodes `text` until no escape is left, in linear time. For example, `%252e` becomes `.`.
#[must_use]
pub fn decoded_fully(text: &str) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(text.len());
    for byte in text.bytes() {
        decoded.push(byte);
        while let Some((byte, _)) = decoded.last_chunk::<3>().and_then(|tail| split_escape(tail)) {
            decoded.truncate(decoded.len() - 3);
            decoded.push(byte);
        }
    }
    decoded
}
