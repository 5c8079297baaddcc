//! Parses query strings as `application/x-www-form-urlencoded`.
//!
//! Routing and authentication share this parser, so that they agree on every spelling of a parameter. A
//! request target is never rebuilt from decoded values.

use std::borrow::Cow;

use gogate_config::percent::split_escape;
use http::{Uri, uri::PathAndQuery};

/// Iterates over the names and values of a query without decoding them.
pub fn parameters(query: &str) -> impl Iterator<Item = (&str, &str)> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

/// Decodes form encoding once. `+` becomes a space, and a `%` without two hex digits is left unchanged.
pub fn decoded(text: &str) -> impl Iterator<Item = u8> {
    let mut rest = text.as_bytes();
    std::iter::from_fn(move || {
        let byte;
        (byte, rest) = match rest.split_first()? {
            (b'+', after) => (b' ', after),
            (b'%', after) => split_escape(rest).unwrap_or((b'%', after)),
            (byte, after) => (*byte, after),
        };
        Some(byte)
    })
}

/// Like [`decoded`], but returns a slice, which is borrowed if nothing needs decoding.
pub fn decode_to_bytes(text: &str) -> Cow<'_, [u8]> {
    if text.bytes().any(|byte| matches!(byte, b'+' | b'%')) {
        decoded(text).collect::<Vec<u8>>().into()
    } else {
        text.as_bytes().into()
    }
}

/// Removes the query parameters whose raw `name=value` text satisfies `should_remove`.
pub fn remove_parameters(uri: &mut Uri, should_remove: impl Fn(&str) -> bool) {
    let Some(query) = uri.query() else { return };
    if !query.split('&').any(&should_remove) {
        return;
    }
    let kept: Vec<&str> = query.split('&').filter(|pair| !should_remove(pair)).collect();
    let (path, kept) = (uri.path(), kept.join("&"));
    let target = if kept.is_empty() { path.to_owned() } else { format!("{path}?{kept}") };
    // This cannot fail, because a valid target stays valid when parameters are removed.
    if let Ok(target) = PathAndQuery::try_from(target) {
        let mut parts = std::mem::take(uri).into_parts();
        parts.path_and_query = Some(target);
        *uri = Uri::from_parts(parts).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_decoded_once_and_invalid_escapes_are_preserved() {
        for (text, expected) in
            [("a", "a"), ("%41%2b+b", "A+ b"), ("%2541", "%41"), ("%4", "%4"), ("%zz%41", "%zzA"), ("%", "%")]
        {
            assert!(decoded(text).eq(expected.bytes()), "{text}");
            assert_eq!(&*decode_to_bytes(text), expected.as_bytes());
        }
    }
}
