//! Responses that need no endpoint: redirects, and those that are always the same.
//!
//! Job: a route's `redirect` or `respond`, made ready when the document is compiled. Invariant: a client's words in
//! a redirect's place are its path and query in their normal form, and its host: the path begins with one slash and
//! has no backslash (`path`), the document has no placeholder where another host could begin (`config::document::action`), and
//! a field's value holds no line end. Neighbours: `action` compiles, `exchange` responds.

use std::fmt::Write;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, Uri, header};

use crate::{
    config::document::{Part, Redirect, Respond},
    proxy::worker::error::ProxyError,
};

/// A route's own response.
#[derive(Debug)]
pub(crate) enum FixedResponse {
    Redirect {
        to: Vec<Part>,
        status: StatusCode,
    },
    Respond {
        status: StatusCode,
        headers: HeaderMap,
        body: Bytes,
    },
    /// The gateway's own refusal.
    Unavailable,
}

/// What a redirect may repeat of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Repeatable<'a> {
    /// Without its port.
    pub(crate) host: &'a str,
    /// Its path in the normal form.
    pub(crate) uri: &'a Uri,
    pub(crate) scheme: &'a str,
}

/// Where in a redirect's place a placeholder stands, by the operator's text before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    BeforeQuery,
    Name,
    /// Of a parameter: whoever reads it decodes it once, and ends it at the next `&`.
    Value,
    Fragment,
}

// === impl Position ===

impl Position {
    fn after(self, byte: u8) -> Self {
        match (self, byte) {
            (_, b'#') => Self::Fragment,
            (Self::BeforeQuery, b'?') | (Self::Value, b'&') => Self::Name,
            (Self::Name, b'=') => Self::Value,
            _ => self,
        }
    }
}

// === impl FixedResponse ===

impl FixedResponse {
    pub(crate) fn redirect(redirect: &Redirect) -> Self {
        Self::Redirect { to: redirect.to.clone(), status: code(redirect.status) }
    }

    pub(crate) fn respond(respond: &Respond) -> Self {
        let mut headers = HeaderMap::new();
        for (name, value) in &respond.headers {
            // Both were checked with the document.
            if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) {
                headers.insert(name, value);
            }
        }
        let body = Bytes::from(respond.body.clone());
        if let Ok(content_type) = HeaderValue::try_from(&respond.content_type)
            && !body.is_empty()
        {
            headers.insert(header::CONTENT_TYPE, content_type);
        }
        // RFC 9110, section 8.6: none with 204; with 304 it would speak of another response's body.
        if !matches!(respond.status, 204 | 304) {
            headers.insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
        }
        Self::Respond { status: code(respond.status), headers, body }
    }

    pub(crate) fn response(&self, request: &Repeatable<'_>) -> Result<Response<Bytes>, ProxyError> {
        match self {
            Self::Redirect { to, status } => {
                let mut response = Response::new(Bytes::new());
                *response.status_mut() = *status;
                let headers = response.headers_mut();
                headers.insert(header::LOCATION, place(to, request)?);
                headers.insert(header::CONTENT_LENGTH, HeaderValue::from_static("0"));
                Ok(response)
            }
            Self::Respond { status, headers, body } => {
                let mut response = Response::new(body.clone());
                *response.status_mut() = *status;
                headers.clone_into(response.headers_mut());
                Ok(response)
            }
            Self::Unavailable => Err(ProxyError::PartUnavailable),
        }
    }
}

/// The code was checked with the document.
fn code(status: u16) -> StatusCode {
    StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

fn place(to: &[Part], request: &Repeatable<'_>) -> Result<HeaderValue, ProxyError> {
    // `OPTIONS *` has no path.
    let path = if request.uri.path().starts_with('/') { request.uri.path() } else { "/" };
    let query = request.uri.query().unwrap_or("");
    let mut place = String::with_capacity(64 + path.len() + query.len());
    let mut position = Position::BeforeQuery;
    // The `?` before an empty query is gone, and a parameter follows it.
    let mut lacks_mark = false;
    for part in to {
        let repeated = match part {
            Part::Text(text) => {
                match text.strip_prefix('&').filter(|_| lacks_mark) {
                    Some(rest) => place.extend(["?", rest]),
                    None => place.push_str(text),
                }
                (position, lacks_mark) = (text.bytes().fold(position, Position::after), false);
                continue;
            }
            Part::Scheme => [request.scheme, "", ""],
            Part::Host if request.host.is_empty() => {
                return Err(ProxyError::Malformed("the redirect needs the Host header, which is missing"));
            }
            Part::Host => [request.host, "", ""],
            Part::Query if query.is_empty() => {
                if place.ends_with(['?', '&']) {
                    lacks_mark = place.pop() == Some('?') && position != Position::Value;
                }
                continue;
            }
            Part::Query => [query, "", ""],
            Part::Uri if !query.is_empty() => [path, "?", query],
            Part::Path | Part::Uri => [path, "", ""],
        };
        if position == Position::Value {
            repeated.iter().flat_map(|text| text.bytes()).for_each(|byte| push_encoded(&mut place, byte));
        } else {
            place.extend(repeated);
        }
    }
    place.try_into().map_err(|_| ProxyError::Malformed("the request target cannot be used in a redirect"))
}

fn push_encoded(place: &mut String, byte: u8) {
    if byte.is_ascii_alphanumeric() || b"-._~/:".contains(&byte) {
        place.push(char::from(byte));
    } else {
        write!(place, "%{byte:02X}").expect("writing to a String cannot fail");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_put_together_from_what_was_asked() {
        let text = |text: &str| Part::Text(text.into());
        for (to, uri, expected) in [
            (vec![text("https://"), Part::Host, Part::Uri], "/a/b?c=d", "https://h.example/a/b?c=d"),
            (vec![text("https://"), Part::Host, Part::Uri], "/", "https://h.example/"),
            (vec![Part::Scheme, text("://new.example"), Part::Path], "/a?b", "http://new.example/a"),
            (vec![text("/new"), Part::Path, text("?"), Part::Query], "/a?b", "/new/a?b"),
            (vec![text("/new"), Part::Path, text("?"), Part::Query], "/a", "/new/a"),
            (vec![text("/new?old="), Part::Path, text("&"), Part::Query], "/a", "/new?old=/a"),
            (vec![text("/new"), Part::Path], "*", "/new/"),
            (vec![text("/in?next="), Part::Uri], "/a%20b?c=1+2&d", "/in?next=/a%2520b%3Fc%3D1%2B2%26d"),
            (
                vec![text("/in?next="), Part::Path, text("?"), Part::Query],
                "/a&b?c&d",
                "/in?next=/a%26b?c%26d",
            ),
            (vec![text("/in?a=1&"), Part::Query], "/?b=2&c", "/in?a=1&b=2&c"),
            (vec![text("/a=b"), Part::Uri], "/c?d&e", "/a=b/c?d&e"),
            (vec![text("/in?a=1#"), Part::Uri], "/c?d&e", "/in?a=1#/c?d&e"),
            (vec![text("/in?"), Part::Query, text("&a=1")], "/", "/in?a=1"),
        ] {
            let uri = uri.parse().unwrap();
            let request = Repeatable { host: "h.example", uri: &uri, scheme: "http" };
            assert_eq!(place(&to, &request).unwrap(), expected);
        }
        let uri = "/a".parse().unwrap();
        let request = Repeatable { host: "", uri: &uri, scheme: "http" };
        assert!(place(&[text("https://"), Part::Host], &request).is_err());
    }
}
