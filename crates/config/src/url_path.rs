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

/// What a byte of a path is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Byte {
    /// Stands for itself.
    Plain,
    /// Some servers end a segment's name here.
    Semicolon,
    Slash,
    Dot,
    Percent,
    /// Has no place in a path (RFC 3986, section 3.3); clients send it all the same, and some endpoints read a
    /// backslash as a slash. It is percent-encoded.
    Foreign,
    /// NUL, and what no request line holds.
    Never,
}

const BYTES: [Byte; 256] = {
    let mut bytes = [Byte::Plain; 256];
    let mut place = 0;
    while place < 256 {
        bytes[place] = match place as u8 {
            0..=0x20 | 0x7f => Byte::Never,
            b';' => Byte::Semicolon,
            b'/' => Byte::Slash,
            b'.' => Byte::Dot,
            b'%' => Byte::Percent,
            b'"' | b'<' | b'>' | b'\\' | b'^' | b'`' | b'{' | b'|' | b'}' | 0x80.. => Byte::Foreign,
            _ => Byte::Plain,
        };
        place += 1;
    }
    bytes
};

/// Returns whether `byte` must be percent-encoded in a path.
#[must_use]
pub fn needs_escape(byte: u8) -> bool {
    matches!(BYTES[usize::from(byte)], Byte::Foreign | Byte::Never)
}

/// A fast check for a path that is already normal and has no `%` or `;`. It may return false for other normal paths.
#[inline]
#[must_use]
pub fn is_normal(path: &[u8]) -> bool {
    let mut after_slash = false;
    for (place, byte) in path.iter().enumerate() {
        match BYTES[usize::from(*byte)] {
            Byte::Plain => after_slash = false,
            Byte::Slash if after_slash => return false,
            Byte::Slash => after_slash = true,
            // `/.well-known` is normal; whatever could be a dot segment is looked at closely.
            Byte::Dot if after_slash && matches!(path.get(place + 1), None | Some(b'/' | b'.' | b';')) => {
                return false;
            }
            Byte::Dot => after_slash = false,
            Byte::Semicolon | Byte::Percent | Byte::Foreign | Byte::Never => return false,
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
        match BYTES[usize::from(byte)] {
            Byte::Plain | Byte::Semicolon | Byte::Slash | Byte::Dot => normal.push(char::from(byte)),
            Byte::Never => return Err(PathError::ForbiddenByte),
            Byte::Foreign => normal.push_str(percent_encode_byte(byte)),
            Byte::Percent => {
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
