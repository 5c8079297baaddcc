//! Formats timestamps for responses.

use gogate_telemetry::access_log::date_and_time;

/// Formats a Unix timestamp in milliseconds as RFC 3339 in UTC.
pub(crate) fn rfc3339(at_ms: u64) -> String {
    format!("{}Z", date_and_time(at_ms / 1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_formatted_as_rfc_3339() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(rfc3339(951_782_400_000), "2000-02-29T00:00:00Z");
        assert_eq!(rfc3339(1_767_225_599_999), "2025-12-31T23:59:59Z");
    }
}
