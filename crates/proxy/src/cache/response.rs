//! A response in the cache.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use gogate_config::document::Cache;
use gogate_http::net::file_body::FileBody;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};

use super::{
    credential_headers::AuthenticationHeaders,
    directives::list_items,
    file_copy::FileCopy,
    freshness::Freshness,
    memory::{CacheMemory, Reservation},
    request::{CacheKey, Partition},
    variant::{Variant, VariantSelector},
};

/// Estimates of the memory that the index and the allocator need for each response and for each header.
const RESPONSE_OVERHEAD_BYTES: usize = 1024;
const HEADER_OVERHEAD_BYTES: usize = 160;
/// The usual number of headers that the cache and the response policies add to a stored response.
const ADDED_HEADERS: usize = 4;

/// The head of a response that may be stored, with the conditions for its reuse.
#[derive(Debug)]
pub(crate) struct StoredHead {
    status: StatusCode,
    headers: Box<[(HeaderName, HeaderValue)]>,
    pub(crate) freshness: Freshness,
    pub(super) partition: Partition,
    pub(super) variant: Variant,
    /// The setting of the document that selected the response's endpoint, or `None` if that is unknown.
    origin: Option<u64>,
    /// The request's [`FetchRequest::public_url`].
    pub(super) public_url: Option<Box<str>>,
    reservation: Reservation,
}

#[derive(Debug)]
pub(crate) struct StoredResponse {
    pub(crate) head: StoredHead,
    body: Bytes,
    file_copy: FileCopy,
    /// Whether the service has since given a request with credentials a response that could not be stored.
    has_personal_version: AtomicBool,
}

/// A request whose response may be stored.
#[derive(Debug)]
pub(crate) struct FetchRequest {
    pub(crate) key: CacheKey,
    /// The URL without a port that the client requested from a trusted proxy, if that may differ from the key's URL.
    pub(crate) public_url: Option<Box<str>>,
    /// The headers that the service receives.
    pub(crate) headers: HeaderMap,
    /// The headers that the client sent, including its credentials. A stored response retains only a digest.
    pub(crate) presented_headers: HeaderMap,
    /// Whether the service receives query parameters that the key ignores.
    pub(crate) has_ignored_parameters: bool,
    pub(crate) authentication: AuthenticationHeaders,
    pub(crate) settings: Arc<Cache>,
    /// The sorted ids of the settings that now select the service's endpoints.
    pub(crate) origins: Arc<[u64]>,
}

impl FetchRequest {
    pub(crate) fn selector(&self) -> VariantSelector<'_> {
        VariantSelector::new(&self.presented_headers, &self.headers)
    }
}

impl StoredHead {
    /// Copies a response head without hop-by-hop headers. Returns `None` if the response cannot be stored.
    pub(super) fn new(
        request: &FetchRequest,
        status: StatusCode,
        headers: &HeaderMap,
        origin: Option<u64>,
        delay: Duration,
        memory: &Arc<CacheMemory>,
    ) -> Option<Self> {
        // A redirect or an error may be caused by the ignored parameters, or repeat them.
        if request.has_ignored_parameters && !status.is_success() {
            return None;
        }
        let key = &request.key;
        let freshness = Freshness::evaluate(status, headers, &request.settings, delay)
            .filter(|freshness| key.credentials.is_subset_of(freshness.allowed_credentials))?;
        let variant =
            Variant::new(&request.selector(), headers, &request.authentication, key.partition.is_proxied)?;
        let headers = copy_headers(headers)?;
        let sizes =
            headers.iter().map(|(name, value)| HEADER_OVERHEAD_BYTES + name.as_str().len() + value.len());
        let url_bytes = key.url.len()
            + key.partition.spelling.iter().chain(&request.public_url).map(|url| url.len()).sum::<usize>();
        let bytes = RESPONSE_OVERHEAD_BYTES + url_bytes + variant.allocated_bytes() + sizes.sum::<usize>();
        let reservation = memory.reserve(bytes)?;
        Some(Self {
            status,
            headers,
            freshness,
            partition: key.partition.clone(),
            variant,
            origin,
            public_url: request.public_url.clone(),
            reservation,
        })
    }

    /// Returns whether a request may receive this response, regardless of its age.
    pub(super) fn matches(&self, key: &CacheKey, request: &VariantSelector<'_>) -> bool {
        self.partition == key.partition
            && key.credentials.is_subset_of(self.freshness.allowed_credentials)
            && self.variant.matches(request)
    }

    /// Returns whether the response's endpoint has been removed from the document, as by a deployment or a rollback.
    pub(super) fn is_superseded(&self, origins: &[u64]) -> bool {
        self.origin.is_some_and(|origin| origins.binary_search(&origin).is_err())
    }

    /// Returns the tags by which the response can be purged.
    pub(super) fn tags(&self) -> impl Iterator<Item = &[u8]> {
        let lists =
            self.headers.iter().filter(|(name, _)| matches!(name.as_str(), "cache-tag" | "surrogate-key"));
        lists.flat_map(|(_, list)| list.as_bytes().split(|byte| is_tag_separator(*byte)))
    }

    /// Makes a request conditional on this response. Returns `false` if the response has no validator.
    pub(crate) fn add_validators(&self, request: &mut HeaderMap) -> bool {
        let mut has_validator = false;
        for (name, value) in &self.headers {
            let condition = match name.as_str() {
                "etag" => header::IF_NONE_MATCH,
                "last-modified" => header::IF_MODIFIED_SINCE,
                _ => continue,
            };
            request.insert(condition, value.clone());
            has_validator = true;
        }
        has_validator
    }
}

impl StoredResponse {
    pub(super) fn new(head: StoredHead, body: Bytes) -> Self {
        Self { head, body, file_copy: FileCopy::default(), has_personal_version: AtomicBool::new(false) }
    }

    pub(super) fn note_personal_version(&self) {
        self.has_personal_version.store(true, Ordering::Relaxed);
    }

    /// Returns whether a request may receive this stale response while the response is refreshed. A visitor with a personal
    /// version may not, because that visitor's refresh would never replace the response.
    pub(crate) fn is_usable_during_refresh(&self, request: &FetchRequest, now: Instant) -> bool {
        self.head.freshness.is_usable_during_refresh(&request.settings, now)
            && !(request.key.credentials.are_present() && self.has_personal_version.load(Ordering::Relaxed))
    }

    /// Returns the body as a file for `sendfile`, if it is large and has been requested often.
    pub(crate) fn body_as_file(&self) -> Option<FileBody> {
        self.file_copy.for_hit(&self.body, &self.head.reservation.memory)
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        self.head.reservation.bytes() + self.body.len()
    }

    /// Returns a copy for a client, with its current `Age`.
    pub(crate) fn to_response(&self, now: Instant) -> Response<Bytes> {
        let mut response = self.copy();
        response.headers_mut().insert(header::AGE, self.head.freshness.age(now).as_secs().into());
        response
    }

    /// Returns a copy with the headers of a 304 response (RFC 9111, section 3.2).
    pub(crate) fn updated_by(&self, mut not_modified: HeaderMap) -> Response<Bytes> {
        // These headers describe the stored bytes, which a 304 does not change.
        for name in [header::CONTENT_LENGTH, header::CONTENT_ENCODING, header::CONTENT_RANGE] {
            not_modified.remove(name);
        }
        let mut response = self.copy();
        preserve_variant_headers(response.headers(), &mut not_modified);
        // The previous date would make the response stale again if the 304 has no date.
        response.headers_mut().remove(header::DATE);
        response.headers_mut().extend(not_modified);
        response
    }

    fn copy(&self) -> Response<Bytes> {
        let mut response = Response::new(self.body.clone());
        *response.status_mut() = self.head.status;
        let headers = response.headers_mut();
        headers.reserve(self.head.headers.len() + ADDED_HEADERS);
        for (name, value) in &self.head.headers {
            headers.append(name, value.clone());
        }
        response
    }
}

/// Keeps a 304 from making the stored body pass for another variant. Servers often generate a 304 before the code
/// that compresses or translates the body has weakened `ETag` and extended `Vary`.
fn preserve_variant_headers(stored: &HeaderMap, not_modified: &mut HeaderMap) {
    let weak_tag = stored.get(header::ETAG).and_then(|tag| tag.as_bytes().strip_prefix(b"W/"));
    if not_modified.get(header::ETAG).map(HeaderValue::as_bytes) == weak_tag {
        not_modified.remove(header::ETAG);
    }
    if !not_modified.contains_key(header::VARY) {
        return;
    }
    for name in list_items(stored, &header::VARY) {
        let is_listed =
            list_items(not_modified, &header::VARY).any(|listed| listed.eq_ignore_ascii_case(name));
        if !is_listed && let Ok(name) = HeaderValue::from_bytes(name) {
            not_modified.append(header::VARY, name);
        }
    }
}

pub(super) fn is_tag_separator(byte: u8) -> bool {
    byte == b',' || byte.is_ascii_whitespace()
}

/// Copies the headers that other clients may receive. The values get their own allocations, because they would
/// otherwise keep the connection's read buffer alive.
fn copy_headers(headers: &HeaderMap) -> Option<Box<[(HeaderName, HeaderValue)]>> {
    let is_stored = |name: &str| {
        !matches!(
            name,
            "age" | "content-length" | "x-request-id" | "authentication-info" | "proxy-authentication-info"
        )
    };
    let mut copy = Vec::with_capacity(headers.len());
    for (name, value) in headers.iter().filter(|(name, _)| is_stored(name.as_str())) {
        copy.push((name.clone(), HeaderValue::from_bytes(value.as_bytes()).ok()?));
    }
    if !headers.contains_key(header::DATE) {
        copy.push((header::DATE, HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now())).ok()?));
    }
    Some(copy.into())
}
