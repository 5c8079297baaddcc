//! Reads how long a provider wants to receive no requests.

use std::time::{Duration, SystemTime};

use gogate_tls::http_client::throttling::RetryAfter;
use http::HeaderMap;

/// The longest delay that is honoured, so that a wrong header cannot disable a target for days.
const DELAY_MAX: Duration = Duration::from_secs(3600);

/// Returns the delay in `retry-after-ms`, which OpenAI and Azure send, or else in `Retry-After`.
pub fn requested_delay(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let delay = delay_in_milliseconds(headers).or_else(|| match RetryAfter::parse(headers)? {
        RetryAfter::Seconds(seconds) => u64::try_from(seconds).ok().map(Duration::from_secs),
        RetryAfter::Decimal(delay) => Some(delay),
        RetryAfter::Date(date) => date.duration_since(now).ok(),
    })?;
    Some(delay.min(DELAY_MAX))
}

fn delay_in_milliseconds(headers: &HeaderMap) -> Option<Duration> {
    let milliseconds: f64 = headers.get("retry-after-ms")?.to_str().ok()?.parse().ok()?;
    Duration::try_from_secs_f64(milliseconds * 0.001).ok()
}
