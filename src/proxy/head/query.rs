//! The parameters of a query, as those who read forms take them apart.
//!
//! Job: one reading for routing and for keys, so that no spelling of a name is a parameter to one and not to the
//! other. A target is never written anew from what is decoded here. Neighbours: `route_match`, `policy::api_key`,
//! `policy::credentials`.

use std::borrow::Cow;

use http::{Uri, uri::PathAndQuery};

use crate::config::percent::split_escape;

/// Names and values as they were sent.
pub(crate) fn parameters(query: &str) -> impl Iterator<Item = (&str, &str)> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

/// Decoded once, as forms are encoded: `+` is a space, and a `%` without two digits stands for itself.
pub(crate) fn decoded(text: &str) -> impl Iterator<Item = u8> {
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

/// The same in one piece.
pub(crate) fn whole(text: &str) -> Cow<'_, [u8]> {
    if text.bytes().any(|byte| matches!(byte, b'+' | b'%')) {
        decoded(text).collect::<Vec<u8>>().into()
    } else {
        text.as_bytes().into()
    }
}

/// Takes parameters out of a target: those that `goes` says, each as it was sent. The others stay as they are.
pub(crate) fn leave_out(uri: &mut Uri, goes: impl Fn(&str) -> bool) {
    let Some(query) = uri.query() else { return };
    if !query.split('&').any(&goes) {
        return;
    }
    let kept: Vec<&str> = query.split('&').filter(|pair| !goes(pair)).collect();
    let (path, kept) = (uri.path(), kept.join("&"));
    let target = if kept.is_empty() { path.to_owned() } else { format!("{path}?{kept}") };
    // What is left of a valid target is one.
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
    fn what_is_encoded_is_decoded_once_and_what_is_broken_is_left() {
        for (text, expected) in
            [("a", "a"), ("%41%2b+b", "A+ b"), ("%2541", "%41"), ("%4", "%4"), ("%zz%41", "%zzA"), ("%", "%")]
        {
            assert!(decoded(text).eq(expected.bytes()), "{text}");
            assert_eq!(&*whole(text), expected.as_bytes());
        }
    }
}
