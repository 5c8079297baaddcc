//! Reports how the cache handled a request, in `Cache-Status` (RFC 9211) and in metrics.

use http::{HeaderMap, HeaderName, HeaderValue};

const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CacheStatus {
    Hit,
    /// The request waited for another request's fetch and received its response.
    Collapsed,
    StaleDuringRefresh,
    StaleAfterError,
    /// The service confirmed the stored response with 304.
    Revalidated,
    UrlMiss,
    /// Responses are stored for the URL, but not for this request.
    VariantMiss,
    /// The stored response has expired, and the service did not confirm it.
    Expired,
    UncacheableMethod,
    Bypass,
}

impl CacheStatus {
    pub(crate) fn add_to(self, headers: &mut HeaderMap) {
        let text = match self {
            Self::Hit => "gogate; hit",
            Self::Collapsed => "gogate; fwd=miss; collapsed",
            Self::StaleDuringRefresh => "gogate; hit; detail=stale-while-revalidate",
            Self::StaleAfterError => "gogate; fwd=stale; detail=stale-if-error",
            Self::Revalidated => "gogate; fwd=stale; fwd-status=304",
            Self::UrlMiss => "gogate; fwd=uri-miss",
            Self::VariantMiss => "gogate; fwd=vary-miss",
            Self::Expired => "gogate; fwd=stale",
            Self::UncacheableMethod => "gogate; fwd=method",
            Self::Bypass => "gogate; fwd=bypass",
        };
        headers.append(CACHE_STATUS, HeaderValue::from_static(text));
    }

    pub(crate) fn metric_label(self) -> &'static str {
        match self {
            Self::Hit | Self::Collapsed => "hit",
            Self::StaleDuringRefresh | Self::StaleAfterError => "stale",
            Self::Revalidated => "revalidated",
            Self::UrlMiss | Self::VariantMiss | Self::Expired => "miss",
            Self::UncacheableMethod | Self::Bypass => "bypass",
        }
    }
}
