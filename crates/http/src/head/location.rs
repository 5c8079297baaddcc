//! Builds the `Location` of a redirect from a URL template.
//!
//! Open redirects are prevented in three ways. The substituted path is normalized, so it begins with one
//! slash and has no backslash. Validation forbids path and query placeholders where a host could begin. A
//! header value cannot contain a line break.

use gogate_config::{document::Part, header_text::utf8_header_value};
use http::{HeaderMap, HeaderValue, Uri};
use percent_encoding::percent_encode_byte;

use crate::{head::headers::host_name, worker::error::ProxyError};

/// The sources of a template's placeholders.
#[derive(Debug, Clone, Copy)]
pub struct RequestUrl<'a> {
    /// `http` or `https`.
    pub scheme: &'a str,
    /// The request's headers, which contain the host.
    pub headers: &'a HeaderMap,
    /// The target, with a normalized path.
    pub uri: &'a Uri,
}

/// The URL component that a placeholder is in, determined by the template text before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UrlComponent {
    BeforeQuery,
    Name,
    /// The value of a query parameter. Substitutions are percent-encoded here, because the recipient splits
    /// at `&` and decodes once.
    Value,
    Fragment,
}

impl UrlComponent {
    fn component_after_byte(self, byte: u8) -> Self {
        match (self, byte) {
            (_, b'#') => Self::Fragment,
            (Self::BeforeQuery, b'?') | (Self::Value, b'&') => Self::Name,
            (Self::Name, b'=') => Self::Value,
            _ => self,
        }
    }
}

/// Fills in a template. If the path begins with the segments of `strip_prefix`, these are left out.
pub fn render_location(
    to: &[Part],
    request: &RequestUrl<'_>,
    strip_prefix: Option<&str>,
) -> Result<HeaderValue, ProxyError> {
    // `OPTIONS *` has no path.
    let path = if request.uri.path().starts_with('/') { request.uri.path() } else { "/" };
    let rest = strip_prefix.and_then(|prefix| path.strip_prefix(prefix));
    let path = rest.filter(|rest| rest.is_empty() || rest.starts_with('/')).unwrap_or(path);
    let (host, query) = (host_name(request.headers), request.uri.query().unwrap_or(""));
    let mut location = String::with_capacity(64 + path.len() + query.len());
    let mut position = UrlComponent::BeforeQuery;
    // Set when the `?` before an empty query was removed, so that a following `&` must become `?`.
    let mut lacks_mark = false;
    for part in to {
        let path = if path.is_empty() && !ends_in_path(&location) { "/" } else { path };
        let substitution = match part {
            Part::Text(text) => {
                match text.strip_prefix('&').filter(|_| lacks_mark) {
                    Some(rest) => location.extend(["?", rest]),
                    None => location.push_str(text),
                }
                (position, lacks_mark) =
                    (text.bytes().fold(position, UrlComponent::component_after_byte), false);
                continue;
            }
            Part::Scheme => [request.scheme, "", ""],
            Part::Host if host.is_empty() => {
                return Err(ProxyError::Malformed("the redirect needs the Host header, which is missing"));
            }
            Part::Host => [host, "", ""],
            Part::Query if query.is_empty() => {
                if location.ends_with(['?', '&']) {
                    lacks_mark = location.pop() == Some('?') && position != UrlComponent::Value;
                }
                continue;
            }
            Part::Query => [query, "", ""],
            Part::Uri if !query.is_empty() => [path, "?", query],
            Part::Path | Part::Uri => [path, "", ""],
        };
        if position == UrlComponent::Value {
            substitution
                .iter()
                .flat_map(|text| text.bytes())
                .for_each(|byte| push_percent_encoded(&mut location, byte));
        } else {
            location.extend(substitution);
        }
    }
    // A template such as `{path}{query}` must not yield a reference to another host.
    if location.starts_with("//") || location.starts_with("/\\") {
        location = format!("/{}", location.trim_start_matches(['/', '\\']));
    }
    utf8_header_value(location)
        .map_err(|_| ProxyError::Malformed("the request target cannot be used in a redirect"))
}

/// Returns whether the URL at the end of `location`, which may be a parameter's value, already has a path.
fn ends_in_path(location: &str) -> bool {
    let url =
        location.split_once('?').map_or(location, |(_, query)| query.rsplit('=').next().unwrap_or(query));
    url.split_once("://").map_or(url, |(_, rest)| rest).contains('/')
}

fn push_percent_encoded(location: &mut String, byte: u8) {
    if byte.is_ascii_alphanumeric() || b"-._~/:".contains(&byte) {
        location.push(char::from(byte));
    } else {
        location.push_str(percent_encode_byte(byte));
    }
}

#[cfg(test)]
mod tests {
    use http::header;

    use super::*;

    #[test]
    fn the_location_is_built_from_the_template_and_the_request() {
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
            let headers = [(header::HOST, HeaderValue::from_static("h.example"))].into_iter().collect();
            let request = RequestUrl { headers: &headers, uri: &uri, scheme: "http" };
            assert_eq!(render_location(&to, &request, None).unwrap(), expected);
        }
        let uri = "/a".parse().unwrap();
        let request = RequestUrl { headers: &HeaderMap::new(), uri: &uri, scheme: "http" };
        assert!(render_location(&[text("https://"), Part::Host], &request, None).is_err());
    }
}
