//! Parses the `Range` header (RFC 9110, section 14.2).

use std::ops::Range;

use http::HeaderValue;

/// Parses a single byte range, and limits it to `size`. Returns `None` for anything else, including a list of
/// ranges, which a server may ignore.
pub fn parse_range(value: &HeaderValue, size: u64) -> Option<Range<u64>> {
    let (_, range) =
        value.to_str().ok()?.split_once('=').filter(|(unit, _)| unit.eq_ignore_ascii_case("bytes"))?;
    let number = |text: &str| {
        (!text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()))
            .then(|| text.parse().unwrap_or(u64::MAX))
    };
    Some(match range.trim().split_once('-')? {
        ("", length) => size.saturating_sub(number(length)?)..size,
        (first, "") => number(first)?..size,
        (first, last) => number(first)?..number(last)?.saturating_add(1).min(size),
    })
}
