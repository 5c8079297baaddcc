//! Decodes text files, handling byte-order marks and unusual line endings.
//!
//! Errors name the likely encoding but never quote the content, which may be a secret.

use std::fmt;

/// The prefix that some Windows editors add to UTF-8 files.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// An error for input that is not UTF-8 text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotText {
    /// The one-based line of the invalid byte, or 0 if the whole file has the wrong format.
    pub line: usize,
    /// The error message, which names the likely format.
    pub problem: &'static str,
    /// How to convert the file.
    pub suggestion: &'static str,
}

/// Decodes UTF-8 and strips a byte-order mark.
///
/// # Errors
/// Fails if the bytes are not UTF-8, or look like UTF-16 or DER.
pub fn decode(bytes: &[u8]) -> Result<&str, NotText> {
    let whole = |problem, suggestion| Err(NotText { line: 0, problem, suggestion });
    // Detect UTF-16 by its byte-order mark, or by ASCII bytes that alternate with zeros.
    let has_zeros = matches!(bytes, [1..=127, 0, 1..=127, 0, ..] | [0, 1..=127, 0, 1..=127, ..]);
    if has_zeros || matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
        return whole("the file is saved as UTF-16", "save it as UTF-8");
    }
    // DER files start with an ASN.1 sequence that has a two-byte length.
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

/// Decodes UTF-16 that begins with a byte-order mark or an ASCII character. Returns `None` for any other input.
pub(crate) fn decode_utf16(bytes: &[u8]) -> Option<String> {
    let to_unit = match bytes {
        [0xff, 0xfe, ..] | [1..=127, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, 1..=127, ..] => u16::from_be_bytes,
        _ => return None,
    };
    let (pairs, []) = bytes.as_chunks::<2>() else { return None };
    char::decode_utf16(pairs.iter().copied().map(to_unit)).collect::<Result<_, _>>().ok()
}

/// The way in which a file that is not UTF-8 is read. Refusing a whole file of credentials would keep its withdrawn entries valid.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tolerance {
    /// Lines that begin with `# ` may have another encoding.
    Comments,
    /// Each line stands alone, so a line in another encoding is just an invalid entry. The file may also be UTF-16.
    Lines,
}

impl Tolerance {
    /// Replaces the tolerated lines that are not UTF-8, so that the other lines keep their numbers.
    pub(crate) fn repair(self, bytes: Vec<u8>) -> Vec<u8> {
        match decode(&bytes) {
            Ok(_) => bytes,
            Err(NotText { line: 0, .. }) => {
                decode_utf16(&bytes).filter(|_| self == Self::Lines).map_or(bytes, String::into_bytes)
            }
            Err(_) => bytes
                .split_inclusive(|byte| matches!(byte, b'\n' | b'\r'))
                .flat_map(|line| self.repair_line(line))
                .flatten()
                .copied()
                .collect(),
        }
    }

    fn repair_line(self, line: &[u8]) -> [&[u8]; 2] {
        let line_end = &line[line.trim_ascii_end().len()..];
        match (self, line.trim_ascii_start()) {
            _ if std::str::from_utf8(line).is_ok() => [line, b""],
            (_, [b'#', b' ', ..]) | (Self::Lines, [b'#', ..]) => [b"# not UTF-8", line_end],
            (Self::Lines, _) => [b"not UTF-8", line_end],
            (Self::Comments, _) => [line, b""],
        }
    }
}

/// Converts CR-only line endings to LF, even if an editor appended a final LF. Also removes the byte-order
/// marks that concatenating files leaves at the start of lines.
#[must_use]
pub fn with_line_ends(text: &str) -> String {
    let lines = text.trim_end();
    let has_cr_alone = !lines.contains('\n') && lines.contains('\r');
    text.replace('\r', if has_cr_alone { "\n" } else { "\r" }).replace("\n\u{feff}", "\n")
}

/// Strips a leading byte-order mark.
#[must_use]
pub fn without_mark(text: &str) -> &str {
    text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text)
}

impl fmt::Display for NotText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "{}: {}", self.problem, self.suggestion),
            line => write!(f, "{} on line {line}: {}", self.problem, self.suggestion),
        }
    }
}

/// Returns whether a file has nothing but blank lines and `#` comments.
#[must_use]
pub fn is_blank(text: &str) -> bool {
    significant_lines(text).next().is_none()
}

/// Returns the trimmed lines that are neither blank nor `#` comments.
pub fn significant_lines(text: &str) -> impl Iterator<Item = &str> + Clone {
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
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
    fn trailing_line_feeds_and_inner_byte_order_marks_are_normalized() {
        for text in ["a\rb\n", "a\n\u{feff}b\n"] {
            assert_eq!(with_line_ends(text), "a\nb\n");
        }
    }

    #[test]
    fn decode_accepts_utf8_and_identifies_other_encodings() {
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
