//! Converts text into header values.

use http::{HeaderValue, header::InvalidHeaderValue};

/// Converts text that may come from a user, such as a name or a configured value. Unlike the conversions of the `http` crate from
/// strings, it accepts characters outside ASCII, which are sent as UTF-8. Control characters are an error.
pub fn utf8_header_value(text: impl Into<String>) -> Result<HeaderValue, InvalidHeaderValue> {
    HeaderValue::try_from(text.into().into_bytes())
}
