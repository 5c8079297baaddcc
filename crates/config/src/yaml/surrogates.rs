//! Decodes surrogate pair escapes such as `\ud83d\udea7`, which the YAML parser does not support.
//!
//! Only double-quoted scalars are changed, because elsewhere in YAML a backslash does not start an escape.

use std::{borrow::Cow, collections::BTreeSet};

use saphyr_parser::{Event, Parser, ScalarStyle};
use serde::de::IgnoredAny;

use super::closers::indent_closing_brackets;

/// The length of an escaped surrogate pair.
const PAIR_BYTES: usize = 12;

/// A Unicode noncharacter whose escape replaces each pair in a trial parse.
const MARKER: char = '\u{fdd2}';

/// Replaces each escaped surrogate pair in a double-quoted scalar with its character.
pub(super) fn decode_surrogate_pairs(text: &str) -> Cow<'_, str> {
    if !text.contains("\\ud") && !text.contains("\\uD") {
        return Cow::Borrowed(text);
    }
    let mut pairs = find_pairs(text);
    // In JSON every pair is quoted. In invalid YAML all pairs are decoded, so that the real error is reported.
    if !pairs.is_empty()
        && serde_json::from_str::<IgnoredAny>(text).is_err()
        && let Some(quoted) = offsets_in_double_quotes(text, &pairs)
    {
        pairs.retain(|(offset, _)| quoted.contains(offset));
    }
    if pairs.is_empty() {
        return Cow::Borrowed(text);
    }
    Cow::Owned(replace_pairs(text, &pairs, |_, character| character.to_string()))
}

/// Returns the byte offset and the character of each pair whose first backslash is not itself escaped.
fn find_pairs(text: &str) -> Vec<(usize, char)> {
    let (mut pairs, mut next) = (Vec::new(), 0);
    for (offset, _) in text.match_indices('\\') {
        if offset >= next {
            let character = decode_surrogate_pair(&text[offset..]);
            pairs.extend(character.map(|character| (offset, character)));
            next = offset + if character.is_some() { PAIR_BYTES } else { 2 };
        }
    }
    pairs
}

fn replace_pairs(text: &str, pairs: &[(usize, char)], replacement: impl Fn(usize, char) -> String) -> String {
    let (mut replaced, mut done) = (String::with_capacity(text.len()), 0);
    for &(offset, character) in pairs {
        replaced.push_str(&text[done..offset]);
        replaced.push_str(&replacement(offset, character));
        done = offset + PAIR_BYTES;
    }
    replaced + &text[done..]
}

/// Returns the offsets of the pairs that are in double-quoted scalars, or `None` if the text is not valid YAML.
///
/// The text is parsed with an escaped [`MARKER`] and the offset in place of each pair. The parser resolves that escape
/// only in double quotes.
fn offsets_in_double_quotes(text: &str, pairs: &[(usize, char)]) -> Option<BTreeSet<usize>> {
    // A marker in the text itself could select a pair outside of quotes, so nothing is decoded then.
    let lowercase = text.to_ascii_lowercase();
    if text.contains(MARKER) || lowercase.contains("\\ufdd2") || lowercase.contains("\\u0000fdd2") {
        return Some(BTreeSet::new());
    }
    let marked = replace_pairs(text, pairs, |offset, _| format!("\\uFDD2{offset}_"));
    let marked = indent_closing_brackets(&marked);
    let mut offsets = BTreeSet::new();
    for event in Parser::new_from_str(&marked) {
        if let Event::Scalar(scalar, ScalarStyle::DoubleQuoted, ..) = event.ok()?.0 {
            for rest in scalar.split(MARKER).skip(1) {
                offsets.extend(rest.split_once('_').and_then(|(digits, _)| digits.parse::<usize>().ok()));
            }
        }
    }
    Some(offsets)
}

/// Decodes the escaped surrogate pair at the start of `text`.
fn decode_surrogate_pair(text: &str) -> Option<char> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix("\\u")?;
        u16::from_str_radix(digits, 16).ok()
    };
    char::decode_utf16([unit(0)?, unit(6)?]).next()?.ok().filter(|character| character.len_utf16() == 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surrogate_pairs_are_decoded_only_in_double_quotes() {
        for (text, expected) in [
            (r#"{"a": "Closed \ud83d\udea7\n\uD83D\uDEA7"}"#, "{\"a\": \"Closed \u{1f6a7}\\n\u{1f6a7}\"}"),
            (r#"{"a": "\\ud83d\\udea7 \u00e9\u00e8"}"#, r#"{"a": "\\ud83d\\udea7 \u00e9\u00e8"}"#),
            (r"a: \ud83d\udea7", r"a: \ud83d\udea7"),
        ] {
            assert_eq!(decode_surrogate_pairs(text), expected);
        }
    }
}
