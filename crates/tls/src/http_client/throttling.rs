//! Recognizes that an external API limits the gateway's requests, and remembers how long to pause.

use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant, SystemTime},
};

use http::{HeaderMap, HeaderName, Response, StatusCode, header};

/// The longest pause, so that one wrong `Retry-After` cannot disable an API for long.
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// The time until which no request may be sent to an API.
#[derive(Debug, Default)]
pub struct Pause(Mutex<Option<Instant>>);

impl Pause {
    /// Pauses for `delay`, but for at most five minutes. A longer pause that has already begun stays in effect.
    pub fn extend(&self, delay: Duration) {
        let mut end = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *end = (*end).max(Some(Instant::now() + delay.min(PAUSE_MAX)));
    }

    /// Returns the rest of the pause, or `None` if requests may be sent.
    #[must_use]
    pub fn remaining(&self) -> Option<Duration> {
        let end = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        end?.checked_duration_since(Instant::now())
    }

    /// Begins the pause that `response` requests, if any.
    pub fn observe<B>(&self, response: &Response<B>) {
        if let Some(delay) = requested_delay(response) {
            self.extend(delay);
        }
    }

    /// Checks that a request may be sent.
    ///
    /// # Errors
    /// Returns a message for the operator during a pause.
    pub fn check(&self) -> Result<(), String> {
        self.remaining().map_or(Ok(()), |rest| {
            Err(format!(
                "the server limits the rate of requests; pausing for another {} s",
                rest.as_secs() + 1
            ))
        })
    }
}

/// Returns whether the server has rejected the request without acting on it, and expects it again later.
#[must_use]
pub fn is_throttled<B>(response: &Response<B>) -> bool {
    response.status() == StatusCode::TOO_MANY_REQUESTS || requested_delay(response).is_some()
}

/// Returns the `Retry-After` of a response with the status 429 or 503.
#[must_use]
pub fn requested_delay<B>(response: &Response<B>) -> Option<Duration> {
    if !matches!(response.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        return None;
    }
    let seconds = retry_after_seconds(response.headers(), unix_seconds(SystemTime::now())?)?;
    Some(Duration::from_secs(seconds.max(0).unsigned_abs()))
}

/// Returns `Retry-After` in seconds (RFC 9110, section 10.2.3). A date is compared with the response's `Date`,
/// so that the clocks need not agree, or else with the Unix time `now`. A past date gives a negative number.
#[must_use]
pub fn retry_after_seconds(headers: &HeaderMap, now: i64) -> Option<i64> {
    match RetryAfter::parse(headers)? {
        RetryAfter::Seconds(seconds) => Some(seconds),
        RetryAfter::Decimal(_) => None,
        RetryAfter::Date(date) => {
            let sent =
                header_text(headers, header::DATE).and_then(|text| httpdate::parse_http_date(text).ok());
            unix_seconds(date)?.checked_sub(sent.and_then(unix_seconds).unwrap_or(now))
        }
    }
}

/// The value of a `Retry-After` header. Each caller applies its own limit to the delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryAfter {
    /// A whole number of seconds, which is negative if the server has sent it so.
    Seconds(i64),
    /// Any other number of seconds, such as `0.5`. RFC 9110 does not allow this form.
    Decimal(Duration),
    /// The time, by the server's clock, from which the request may be repeated.
    Date(SystemTime),
}

impl RetryAfter {
    /// Returns `None` if the header is missing, or is neither a number nor a date.
    #[must_use]
    pub fn parse(headers: &HeaderMap) -> Option<Self> {
        let text = header_text(headers, header::RETRY_AFTER)?;
        if let Ok(seconds) = text.parse::<i64>() {
            Some(Self::Seconds(seconds))
        } else if let Ok(seconds) = text.parse::<f64>() {
            Duration::try_from_secs_f64(seconds).ok().map(Self::Decimal)
        } else {
            httpdate::parse_http_date(text).ok().map(Self::Date)
        }
    }
}

fn header_text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok().map(str::trim)
}

fn unix_seconds(time: SystemTime) -> Option<i64> {
    time.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: u16, retry_after: &str) -> Response<()> {
        let builder = Response::builder().status(status).header("date", "Thu, 01 Jan 2026 00:00:00 GMT");
        builder.header("retry-after", retry_after).body(()).unwrap()
    }

    #[test]
    fn retry_after_is_read_as_seconds_or_as_a_date() {
        for (status, retry_after, seconds) in [
            (429, "7", Some(7)),
            (503, "Thu, 01 Jan 2026 00:01:00 GMT", Some(60)),
            (429, "Wed, 31 Dec 2025 00:00:00 GMT", Some(0)),
            (429, "0.5", None),
            (429, "soon", None),
            (200, "7", None),
        ] {
            assert_eq!(requested_delay(&response(status, retry_after)), seconds.map(Duration::from_secs));
        }
    }

    #[test]
    fn a_pause_is_bounded_and_never_shortened() {
        let pause = Pause::default();
        assert_eq!(pause.check(), Ok(()));
        pause.observe(&response(429, &i64::MAX.to_string()));
        pause.observe(&response(429, "0"));
        assert!(pause.remaining().is_some_and(|rest| rest <= PAUSE_MAX));
    }
}
