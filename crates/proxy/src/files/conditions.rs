//! Evaluates the preconditions and the range of a request for a file (RFC 9110, sections 13 and 14).

use std::ops::Range;

use gogate_http::head::range::parse_range;
use http::{HeaderMap, HeaderName, HeaderValue, Method, header, request::Parts};
use httpdate::HttpDate;

#[derive(Debug)]
pub(super) struct Validators {
    /// A strong entity tag, with its quotes.
    pub(super) etag: HeaderValue,
    pub(super) modified: Option<HttpDate>,
}

/// The kind of response that a request's conditions select.
pub(super) enum Selection {
    Whole,
    Partial(Range<u64>),
    NotModified,
    PreconditionFailed,
    RangeNotSatisfiable,
}

impl Validators {
    pub(super) fn select(&self, request: &Parts, size: u64) -> Selection {
        let headers = &request.headers;
        let is_modified_since = |name: HeaderName| Some(self.modified? > parse_date(headers.get(name)?)?);
        let is_unexpected = self.differs_from_all(headers, header::IF_MATCH, false);
        if is_unexpected.or_else(|| is_modified_since(header::IF_UNMODIFIED_SINCE)) == Some(true) {
            return Selection::PreconditionFailed;
        }
        let is_new = self.differs_from_all(headers, header::IF_NONE_MATCH, true);
        if is_new.or_else(|| is_modified_since(header::IF_MODIFIED_SINCE)) == Some(false) {
            return Selection::NotModified;
        }
        let is_current = |value: &HeaderValue| {
            *value == self.etag || self.modified.is_some() && parse_date(value) == self.modified
        };
        let range = headers.get(header::RANGE).filter(|_| {
            request.method == Method::GET && size > 0 && headers.get(header::IF_RANGE).is_none_or(is_current)
        });
        match range.and_then(|range| parse_range(range, size)) {
            None => Selection::Whole,
            Some(range) if range.is_empty() => Selection::RangeNotSatisfiable,
            Some(range) => Selection::Partial(range),
        }
    }

    /// Returns whether no entity tag in the header `name` matches, or `None` if the header is absent.
    fn differs_from_all(&self, headers: &HeaderMap, name: HeaderName, accepts_weak: bool) -> Option<bool> {
        let mut lists = headers.get_all(name).into_iter().peekable();
        lists.peek()?;
        let mut tags =
            lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
        let own = self.etag.as_bytes();
        Some(
            !tags
                .any(|tag| tag == b"*" || tag == own || accepts_weak && tag.strip_prefix(b"W/") == Some(own)),
        )
    }
}

fn parse_date(value: &HeaderValue) -> Option<HttpDate> {
    value.to_str().ok()?.parse().ok()
}
