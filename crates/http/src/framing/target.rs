//! Validates the request target and the Host header, and checks that they name the same host.

use std::net::Ipv6Addr;

use bytes::Bytes;
use http::Uri;
use percent_encoding::{AsciiSet, percent_encode};

use crate::framing::line::ParseError;

/// The authority of an absolute-form target, stored for comparison with the Host header.
#[derive(Debug)]
pub(super) struct Authority {
    host: Box<[u8]>,
    default_port: &'static [u8],
}

pub(super) const MALFORMED_TARGET: ParseError = ParseError::Malformed("the request target is malformed");

/// Validates a request target (RFC 9112, section 3.2) and returns its authority, if any.
pub(super) fn validate_request_target(method: &[u8], target: &[u8]) -> Result<Option<Authority>, ParseError> {
    let query = memchr::memchr(b'?', target).unwrap_or(target.len());
    let is_plain = |byte: &u8| IS_TARGET_BYTE[usize::from(*byte)];
    if !target[..query].iter().all(is_plain)
        || !target[query..].iter().all(|byte| is_plain(byte) || matches!(byte, b'\\' | b'<' | b'>' | 0x80..))
    {
        return Err(ParseError::Malformed("the request target has a character that must be encoded"));
    }
    match target {
        [b'/', ..] => Ok(None),
        b"*" if method == b"OPTIONS" => Ok(None),
        _ => parse_absolute_form(target).map(Some),
    }
}

/// Converts a validated target. curl and many libraries leave JSON and non-ASCII text in a query unencoded. Those bytes are
/// percent-encoded, which does not change the meaning of the query.
#[inline]
pub(super) fn parse_target(target: Bytes) -> Option<Uri> {
    if target.is_ascii() && memchr::memchr3(b'"', b'<', b'>', &target).is_none() {
        Uri::from_maybe_shared(target).ok()
    } else {
        with_encoded_query(&target)
    }
}

#[cold]
fn with_encoded_query(target: &[u8]) -> Option<Uri> {
    const ENCODED_IN_QUERY: AsciiSet = AsciiSet::EMPTY.add(b'"').add(b'<').add(b'>');
    let (path, query) = target.split_at(memchr::memchr(b'?', target).unwrap_or(target.len()));
    Uri::try_from([path, percent_encode(query, &ENCODED_IN_QUERY).to_string().as_bytes()].concat()).ok()
}

fn parse_absolute_form(target: &[u8]) -> Result<Authority, ParseError> {
    let after = |scheme: &[u8]| {
        let (start, rest) = target.split_at_checked(scheme.len())?;
        start.eq_ignore_ascii_case(scheme).then_some(rest)
    };
    let (rest, default_port): (_, &[u8]) = match (after(b"http://"), after(b"https://")) {
        (Some(rest), _) => (rest, b":80"),
        (None, Some(rest)) => (rest, b":443"),
        (None, None) => return Err(MALFORMED_TARGET),
    };
    let end = rest.iter().position(|byte| matches!(byte, b'/' | b'?')).unwrap_or(rest.len());
    Authority::new(&rest[..end], default_port == b":443")
}

/// Returns whether `host` is a name or IP address with an optional port. Userinfo and percent-encoding are
/// rejected, because parsers disagree about them.
pub(super) fn is_valid_host(host: &[u8]) -> bool {
    let (name, rest) = match host {
        [b'[', literal @ ..] => {
            let Some(end) = memchr::memchr(b']', literal) else { return false };
            let address = std::str::from_utf8(&literal[..end]).ok().and_then(|text| text.parse().ok());
            let Some::<Ipv6Addr>(_) = address else { return false };
            (&literal[..end], &literal[end + 1..])
        }
        host => host.split_at(memchr::memchr(b':', host).unwrap_or(host.len())),
    };
    let port = match rest {
        [] => true,
        [b':', digits @ ..] => {
            let append = |number: u16, digit: &u8| {
                number.checked_mul(10)?.checked_add(digit.is_ascii_digit().then(|| u16::from(digit - b'0'))?)
            };
            !digits.is_empty() && digits.iter().try_fold(0, append).is_some()
        }
        _ => false,
    };
    // Reject empty labels, because parsers differ in how many trailing dots they strip.
    let has_empty_label = name.windows(2).any(|pair| pair == b"..");
    !name.is_empty() && port && !has_empty_label && name.iter().all(|byte| is_host_byte(*byte))
}

fn is_host_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_' | b'~' | b':')
}

impl Authority {
    pub(super) fn new(host: &[u8], is_secure: bool) -> Result<Self, ParseError> {
        if !is_valid_host(host) {
            return Err(ParseError::Malformed("the host of the request target is malformed"));
        }
        Ok(Self { host: host.into(), default_port: if is_secure { b":443" } else { b":80" } })
    }

    /// Returns whether a Host header matches this authority. RFC 9112, section 3.2.2 gives the target
    /// precedence, but a server that prefers the header would serve a different host, so we require both to
    /// agree.
    pub(super) fn matches_host(&self, host: &[u8]) -> bool {
        let bare = |host: &'_ [u8]| host.strip_suffix(self.default_port).unwrap_or(host).to_ascii_lowercase();
        bare(&self.host) == bare(host)
    }
}

/// The bytes allowed in a request target: those of RFC 3986, and those that browsers leave unencoded (WHATWG
/// URL). `#` is excluded because fragments are never sent. `\` is accepted only in the query, because some
/// servers treat it as `/`.
const IS_TARGET_BYTE: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = 0x21;
    while byte < 0x7f {
        table[byte] = !matches!(byte as u8, b'#' | b'<' | b'>' | b'\\');
        byte += 1;
    }
    table
};
