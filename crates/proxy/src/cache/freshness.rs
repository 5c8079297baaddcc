//! Decides whether a response may be stored, for which requests and for how long (RFC 9111, sections 3 and
//! 4.2; RFC 5861).

use std::time::{Duration, Instant, SystemTime};

use gogate_config::document::Cache;
use gogate_http::head::headers::is_event_stream;
use http::{HeaderMap, StatusCode, header};

use super::{
    directives::{CacheControl, list_items, parse_date, parse_seconds},
    request::Credentials,
};

/// Without an explicit lifetime or `ttl`, a response is fresh for a tenth of the time since it was modified.
const HEURISTIC_LIFETIME_DIVISOR: u32 = 10;
const HEURISTIC_LIFETIME_MAX: Duration = Duration::from_secs(600);
/// `Date` is rounded down to whole seconds, so a new response can appear to be this old.
const DATE_RESOLUTION: Duration = Duration::from_secs(1);

/// The conditions under which a stored response may be reused. The policy's times are read at each request, so that an
/// operator can extend them during an outage.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Freshness {
    /// The credentials that a request may have, both to store the response and to receive it.
    pub(super) allowed_credentials: Credentials,
    received: Instant,
    initial_age: Duration,
    lifetime: Lifetime,
    /// The stale times that the response has determined, or `None` if the policy's keys apply.
    stale_while_revalidate: Option<Duration>,
    stale_if_error: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
enum Lifetime {
    Fixed(Duration),
    /// The policy's `ttl` applies, or else this estimate.
    Default(Duration),
}

impl Freshness {
    /// Evaluates a response that has just arrived, `delay` after its request. Returns `None` if it must not
    /// be stored, or could never be reused.
    pub(super) fn evaluate(
        status: StatusCode,
        headers: &HeaderMap,
        settings: &Cache,
        delay: Duration,
    ) -> Option<Self> {
        let control = CacheControl::parse_response(headers);
        if !is_storable(status, headers, &control) {
            return None;
        }
        let date = parse_date(headers, &header::DATE).unwrap_or_else(SystemTime::now);
        let explicit = explicit_lifetime(headers, &control, date);
        let lifetime =
            explicit.map(Lifetime::Fixed).or_else(|| default_lifetime(status, headers, &control, date))?;
        let lifetime = if control.no_cache { Lifetime::Fixed(Duration::ZERO) } else { lifetime };
        let stale_time = |declared: Option<Duration>| {
            if control.no_cache || control.must_revalidate {
                return Some(Duration::ZERO);
            }
            // `s-maxage` implies `proxy-revalidate`, but a service that also declares a stale time intends
            // that time to be used.
            declared.or(control.s_maxage.map(|_| Duration::ZERO))
        };
        let is_public = control.public || control.s_maxage.is_some();
        let freshness = Self {
            allowed_credentials: Credentials {
                cookies: explicit.is_some_and(|time| is_public || !(control.no_cache || time.is_zero())),
                authentication: is_public,
            },
            received: Instant::now(),
            // `Date` does not shorten `ttl`, because a service with a slow clock would disable the cache.
            initial_age: initial_age(headers, explicit.map(|_| date), delay),
            lifetime,
            stale_while_revalidate: stale_time(control.stale_while_revalidate),
            stale_if_error: stale_time(control.stale_if_error),
        };
        let has_validator = headers.contains_key(header::ETAG) || headers.contains_key(header::LAST_MODIFIED);
        let is_useful = has_validator
            || freshness.was_usable_on_arrival(settings)
            || freshness.is_usable_on_error(settings, freshness.received);
        is_useful.then_some(freshness)
    }

    pub(super) fn age(&self, now: Instant) -> Duration {
        self.initial_age + now.saturating_duration_since(self.received)
    }

    pub(crate) fn is_fresh(&self, settings: &Cache, now: Instant) -> bool {
        self.age(now) < self.lifetime(settings)
    }

    pub(super) fn is_usable_during_refresh(&self, settings: &Cache, now: Instant) -> bool {
        let lifetime = self.lifetime(settings);
        let configured = settings.stale_while_revalidate.filter(|_| !lifetime.is_zero());
        self.age(now) < lifetime + self.stale_while_revalidate.or(configured).unwrap_or_default()
    }

    pub(super) fn is_usable_on_error(&self, settings: &Cache, now: Instant) -> bool {
        self.age(now) < self.lifetime(settings) + self.stale_if_error(settings)
    }

    pub(super) fn stale_if_error(&self, settings: &Cache) -> Duration {
        self.stale_if_error.or(settings.stale_if_error).unwrap_or_default()
    }

    /// Returns `false` if every request has to contact the service, as with `no-cache`.
    pub(super) fn was_usable_on_arrival(&self, settings: &Cache) -> bool {
        self.is_usable_during_refresh(settings, self.received)
    }

    fn lifetime(&self, settings: &Cache) -> Duration {
        match self.lifetime {
            Lifetime::Fixed(time) => time,
            Lifetime::Default(estimate) => settings.ttl.unwrap_or(estimate),
        }
    }
}

fn is_storable(status: StatusCode, headers: &HeaderMap, control: &CacheControl) -> bool {
    // These statuses depend on the credentials, preconditions or ranges of one request.
    let is_specific_to_request = matches!(status.as_u16(), ..200 | 206 | 304 | 401 | 407 | 412 | 416);
    let is_forbidden =
        if control.must_understand { status.canonical_reason().is_none() } else { control.no_store };
    // Removing the cookie would not be enough, because the body often belongs to the new session.
    let sets_cookie = headers.contains_key(header::SET_COOKIE) || headers.contains_key("set-cookie2");
    // Services that were written for nginx's cache exclude personal pages with `X-Accel-Expires`.
    let is_private = control.private || headers.get("x-accel-expires").is_some_and(|value| value == "0");
    // This header is the application's permission for one client, and the other headers describe the download.
    let grants_download = headers.contains_key("x-accel-redirect");
    !(grants_download
        || is_specific_to_request
        || is_forbidden
        || is_private
        || sets_cookie
        || is_live_stream(headers))
}

fn is_live_stream(headers: &HeaderMap) -> bool {
    let media_type = headers.get(header::CONTENT_TYPE).map_or(&[][..], |value| value.as_bytes());
    is_event_stream(media_type)
        || media_type.starts_with(b"multipart/x-mixed-replace")
        || headers.get("x-accel-buffering").is_some_and(|value| value == "no")
}

fn explicit_lifetime(headers: &HeaderMap, control: &CacheControl, date: SystemTime) -> Option<Duration> {
    let until_expiry = || parse_date(headers, &header::EXPIRES)?.duration_since(date).ok();
    let expires = || headers.contains_key(header::EXPIRES).then(|| until_expiry().unwrap_or_default());
    control.s_maxage.or(control.max_age).or_else(expires)
}

/// Returns the lifetime of a response that specifies none, or `None` if its status requires an explicit
/// lifetime (RFC 9110, section 15.1).
fn default_lifetime(
    status: StatusCode,
    headers: &HeaderMap,
    control: &CacheControl,
    date: SystemTime,
) -> Option<Lifetime> {
    let heuristic = || {
        let unchanged_for = date.duration_since(parse_date(headers, &header::LAST_MODIFIED)?).ok()?;
        Some((unchanged_for / HEURISTIC_LIFETIME_DIVISOR).min(HEURISTIC_LIFETIME_MAX))
    };
    match status.as_u16() {
        200 | 203 | 204 | 300 | 301 | 308 | 404 | 410 => {
            Some(Lifetime::Default(heuristic().unwrap_or_default()))
        }
        405 | 414 | 501 => heuristic().map(Lifetime::Fixed),
        _ => heuristic().filter(|_| control.public).map(Lifetime::Fixed),
    }
}

fn initial_age(headers: &HeaderMap, date: Option<SystemTime>, delay: Duration) -> Duration {
    let apparent =
        date.and_then(|date| date.elapsed().ok()).unwrap_or_default().saturating_sub(DATE_RESOLUTION);
    // The delay counts only for a response from another cache. Otherwise, a slow page with a short lifetime
    // would be stale on arrival.
    let declared = list_items(headers, &header::AGE).next().and_then(parse_seconds);
    declared.map_or(apparent, |age| apparent.max(age + delay))
}
