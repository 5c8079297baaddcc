//! Times as responses show them.

use crate::telemetry::access_log::date_and_time;

/// A time as RFC 3339 has it, in UTC, from milliseconds since 1970.
pub(crate) fn rfc3339(at_ms: u64) -> String {
    format!("{}Z", date_and_time(at_ms / 1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_told_in_rfc_3339() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(rfc3339(951_782_400_000), "2000-02-29T00:00:00Z");
        assert_eq!(rfc3339(1_767_225_599_999), "2025-12-31T23:59:59Z");
    }
}
