//! The text of a file as people save it.
//!
//! Invariants: a byte-order mark is no part of the text; what is not UTF-8 is refused with its cause; no message repeats
//! anything of the text, which may be a secret.

use std::fmt;

/// What editors on Windows write before a text.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Why bytes are no text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotText {
    /// From 1; 0: all of it.
    pub line: usize,
    /// What it seems to be.
    pub problem: &'static str,
    /// What to do.
    pub suggestion: &'static str,
}

/// The text without its byte-order mark.
///
/// # Errors
/// That it is no UTF-8: what it seems to be, where, and how to save it.
pub fn decode(bytes: &[u8]) -> Result<&str, NotText> {
    let whole = |problem, suggestion| Err(NotText { line: 0, problem, suggestion });
    // With its mark, or without one, where every other byte of ASCII is 0.
    let has_zeros = matches!(bytes, [1..=127, 0, 1..=127, 0, ..] | [0, 1..=127, 0, 1..=127, ..]);
    if has_zeros || matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
        return whole("the file is saved as UTF-16", "save it as UTF-8");
    }
    // A sequence of ASN.1, whose length has two bytes.
    if bytes.starts_with(&[0x30, 0x82]) {
        return whole(
            "the file is binary, as certificates and keys in DER are",
            "convert it to PEM: openssl x509 -inform der -in FILE, or openssl pkey -inform der -in FILE",
        );
    }
    std::str::from_utf8(bytes).map(without_mark).map_err(|error| NotText {
        line: bytes[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count() + 1,
        problem: "this is not UTF-8",
        suggestion: "save the file as UTF-8",
    })
}

/// The text with line ends that everybody reads: old Macs, and some spreadsheets, end lines with CR alone, to which
/// an editor may have added a last LF. Files that were joined have byte-order marks where lines begin.
#[must_use]
pub fn with_line_ends(text: &str) -> String {
    let lines = text.trim_end();
    let has_cr_alone = !lines.contains('\n') && lines.contains('\r');
    text.replace('\r', if has_cr_alone { "\n" } else { "\r" }).replace("\n\u{feff}", "\n")
}

/// The text behind its byte-order mark, if it has one.
#[must_use]
pub fn without_mark(text: &str) -> &str {
    text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text)
}

// === impl NotText ===

impl fmt::Display for NotText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "{}: {}", self.problem, self.suggestion),
            line => write!(f, "{} on line {line}: {}", self.problem, self.suggestion),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_may_end_with_a_carriage_return_alone() {
        for (text, expected) in [("a\rb", "a\nb"), ("a\r\nb", "a\r\nb"), ("a", "a")] {
            assert_eq!(with_line_ends(text), expected);
        }
    }

    #[test]
    fn no_line_is_lost_to_a_last_line_feed_or_to_the_mark_of_a_joined_file() {
        for text in ["a\rb\n", "a\n\u{feff}b\n"] {
            assert_eq!(with_line_ends(text), "a\nb\n");
        }
    }

    #[test]
    fn a_text_is_read_as_editors_save_it_or_the_cause_is_named() {
        for (bytes, expected) in [
            (&b"a: b\r\n"[..], Ok("a: b\r\n")),
            (b"\xef\xbb\xbfa: b", Ok("a: b")),
            (b"", Ok("")),
            (b"\xff\xfea\0", Err("the file is saved as UTF-16")),
            (b"\xfe\xff\0a", Err("the file is saved as UTF-16")),
            (b"a\0b\0", Err("the file is saved as UTF-16")),
            (b"\0a\0b", Err("the file is saved as UTF-16")),
            (b"a\nb\xe9", Err("this is not UTF-8 on line 2")),
            (b"\x30\x82\x01\x0a", Err("the file is binary, as certificates and keys in DER are")),
        ] {
            match (decode(bytes), expected) {
                (Ok(text), Ok(expected)) => assert_eq!(text, expected),
                (Err(error), Err(expected)) => assert!(error.to_string().starts_with(expected), "{error}"),
                other => panic!("{other:?}"),
            }
        }
    }
}
