//! The normal form of a URL path (RFC 3986, section 6.2.2).
//!
//! The paths of routes are validated, and the paths of requests are normalized, by these same functions, so that the two can be
//! compared byte by byte.

use percent_encoding::percent_encode_byte;

use crate::percent::split_escape;

/// The reason why a path has no normal form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// A `%` is not followed by two hexadecimal digits.
    #[error("has a `%` without two hexadecimal digits")]
    MalformedEscape,
    /// The path contains `%00`.
    #[error("has an encoded NUL, which is refused in requests")]
    EncodedNul,
    /// The path contains a space or a control character.
    #[error("has a space or a control character")]
    ForbiddenByte,
}

/// The role of a byte in a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ByteClass {
    Plain,
    /// Some servers treat `;` as the start of a segment's parameters.
    Semicolon,
    Slash,
    Dot,
    Percent,
    /// Not allowed in a path (RFC 3986, section 3.3), but sent by some clients. Such bytes are
    /// percent-encoded, because some endpoints read a backslash as a slash.
    NeedsEscape,
    /// A space or a control character, which no request line may contain.
    Forbidden,
}

const BYTE_CLASSES: [ByteClass; 256] = {
    let mut bytes = [ByteClass::Plain; 256];
    let mut index = 0;
    while index < 256 {
        bytes[index] = match index as u8 {
            0..=0x20 | 0x7f => ByteClass::Forbidden,
            b';' => ByteClass::Semicolon,
            b'/' => ByteClass::Slash,
            b'.' => ByteClass::Dot,
            b'%' => ByteClass::Percent,
            b'"' | b'<' | b'>' | b'\\' | b'^' | b'`' | b'{' | b'|' | b'}' | 0x80.. => ByteClass::NeedsEscape,
            _ => ByteClass::Plain,
        };
        index += 1;
    }
    bytes
};

/// Returns whether `byte` must be percent-encoded in a path.
#[must_use]
pub fn needs_escape(byte: u8) -> bool {
    matches!(BYTE_CLASSES[usize::from(byte)], ByteClass::NeedsEscape | ByteClass::Forbidden)
}

/// A fast check for a path that is already normal and has no `%` or `;`. It may return false for other normal paths.
#[inline]
#[must_use]
pub fn is_normal(path: &[u8]) -> bool {
    let mut after_slash = false;
    for (index, byte) in path.iter().enumerate() {
        match BYTE_CLASSES[usize::from(*byte)] {
            ByteClass::Plain => after_slash = false,
            ByteClass::Slash if after_slash => return false,
            ByteClass::Slash => after_slash = true,
            // Leave a possible `.` or `..` segment to the full normalization. Other segments that start with
            // a dot, such as `/.well-known`, are already normal.
            ByteClass::Dot
                if after_slash && matches!(path.get(index + 1), None | Some(b'/' | b'.' | b';')) =>
            {
                return false;
            }
            ByteClass::Dot => after_slash = false,
            ByteClass::Semicolon | ByteClass::Percent | ByteClass::NeedsEscape | ByteClass::Forbidden => {
                return false;
            }
        }
    }
    path.first() == Some(&b'/')
}

/// Decodes unreserved characters, encodes the bytes that a path may not contain, and writes all escapes in upper case. Also
/// returns whether the path contains an encoded slash.
///
/// # Errors
/// Fails on a malformed escape, an encoded NUL, a space or a control character.
pub fn normalize_escapes(path: &str) -> Result<(String, bool), PathError> {
    let mut normal = String::with_capacity(path.len());
    let mut has_encoded_slash = false;
    let mut rest = path.as_bytes();
    while let Some((&byte, mut after)) = rest.split_first() {
        match BYTE_CLASSES[usize::from(byte)] {
            ByteClass::Plain | ByteClass::Semicolon | ByteClass::Slash | ByteClass::Dot => {
                normal.push(char::from(byte));
            }
            ByteClass::Forbidden => return Err(PathError::ForbiddenByte),
            ByteClass::NeedsEscape => normal.push_str(percent_encode_byte(byte)),
            ByteClass::Percent => {
                let value;
                (value, after) = split_escape(rest).ok_or(PathError::MalformedEscape)?;
                has_encoded_slash |= value == b'/';
                match value {
                    0 => return Err(PathError::EncodedNul),
                    b'-' | b'.' | b'_' | b'~' => normal.push(char::from(value)),
                    _ if value.is_ascii_alphanumeric() => normal.push(char::from(value)),
                    _ => normal.push_str(percent_encode_byte(value)),
                }
            }
        }
        rest = after;
    }
    Ok((normal, has_encoded_slash))
}

/// Resolves `.` and `..` segments and merges repeated slashes. The result begins with `/`.
#[must_use]
pub fn remove_dot_segments(path: &str) -> String {
    let mut normal = String::with_capacity(path.len() + 1);
    let mut segments = path.split('/').peekable();
    while let Some(segment) = segments.next() {
        let is_last = segments.peek().is_none();
        match segment {
            "" | "." => {}
            ".." => normal.truncate(normal.rfind('/').unwrap_or(0)),
            _ => {
                normal.push('/');
                normal.push_str(segment);
            }
        }
        if is_last && matches!(segment, "" | "." | "..") {
            normal.push('/');
        }
    }
    normal
}
