//! Reads how long a provider wants to receive no requests.

use std::time::{Duration, SystemTime};

use http::HeaderMap;

/// The longest delay that is honoured, so that a wrong header cannot disable a target for days.
const DELAY_MAX: Duration = Duration::from_secs(3600);

/// Returns the delay in `retry-after-ms`, which OpenAI and Azure send, or else in `Retry-After`.
pub fn requested_delay(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    let number = |text: &str, unit: f64| Duration::try_from_secs_f64(text.parse::<f64>().ok()? * unit).ok();
    let delay = text("retry-after-ms").and_then(|text| number(text, 0.001)).or_else(|| {
        let text = text("retry-after")?;
        number(text, 1.0).or_else(|| httpdate::parse_http_date(text).ok()?.duration_since(now).ok())
    })?;
    Some(delay.min(DELAY_MAX))
}
