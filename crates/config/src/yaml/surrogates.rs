//! Decodes JSON surrogate pair escapes such as `\ud83d\udea7`, which the YAML parser does not support.
//!
//! Only valid JSON is changed, because in YAML a backslash does not always start an escape.

use std::borrow::Cow;

use serde::de::IgnoredAny;

/// Replaces each escaped surrogate pair with its character.
pub(super) fn decode_surrogate_pairs(text: &str) -> Cow<'_, str> {
    let has_some = text.contains("\\ud") || text.contains("\\uD");
    if !has_some || serde_json::from_str::<IgnoredAny>(text).is_err() {
        return Cow::Borrowed(text);
    }
    let mut joined = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(backslash) = rest.find('\\') {
        joined.push_str(&rest[..backslash]);
        rest = &rest[backslash..];
        let length = match decode_surrogate_pair(rest) {
            Some(character) => {
                joined.push(character);
                12
            }
            None => {
                joined.push_str(&rest[..2]);
                2
            }
        };
        rest = &rest[length..];
    }
    joined.push_str(rest);
    Cow::Owned(joined)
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
    fn surrogate_pairs_are_decoded_only_in_json() {
        for (text, expected) in [
            (r#"{"a": "Closed \ud83d\udea7\n\uD83D\uDEA7"}"#, "{\"a\": \"Closed \u{1f6a7}\\n\u{1f6a7}\"}"),
            (r#"{"a": "\\ud83d\\udea7 \u00e9\u00e8"}"#, r#"{"a": "\\ud83d\\udea7 \u00e9\u00e8"}"#),
            (r"a: \ud83d\udea7", r"a: \ud83d\udea7"),
        ] {
            assert_eq!(decode_surrogate_pairs(text), expected);
        }
    }
}
