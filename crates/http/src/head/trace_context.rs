//! Parses and formats the W3C Trace Context header `traceparent`.
//!
//! Malformed values are ignored. From a later version, only the fields of version 00 are read.

use http::{HeaderMap, HeaderName, HeaderValue};

/// The header that carries the trace context.
pub const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// The length of a `traceparent` value: `00-<32 hex>-<16 hex>-<2 hex>`.
pub(crate) const TRACEPARENT_LENGTH: usize = 55;

/// The trace id, parent span id and flags of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceContext {
    /// The id of the trace.
    pub trace: u128,
    /// The id of the sender's span.
    pub span: u64,
    /// The lowest bit is the sampled flag. The gateway does not interpret the other bits.
    pub flags: u8,
}

impl TraceContext {
    /// Returns `None` if `traceparent` is missing or malformed.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        Self::parse(headers.get(TRACEPARENT)?)
    }

    pub(crate) fn parse(value: &HeaderValue) -> Option<Self> {
        let text = value.to_str().ok().filter(|text| is_valid_in_any_version(text.as_bytes()))?;
        Some(Self {
            trace: u128::from_str_radix(&text[3..35], 16).ok()?,
            span: u64::from_str_radix(&text[36..52], 16).ok()?,
            flags: u8::from_str_radix(&text[53..TRACEPARENT_LENGTH], 16).ok()?,
        })
    }

    /// Returns whether the sender records this trace.
    pub fn is_sampled(&self) -> bool {
        self.flags & 1 == 1
    }

    /// Returns the low 64 bits of the trace id, where the standard places its randomness.
    pub fn trace_id_low_bits(&self) -> u64 {
        let [.., a, b, c, d, e, f, g, h] = self.trace.to_be_bytes();
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }

    /// Formats the context as a `traceparent` value.
    pub fn value(&self) -> HeaderValue {
        let Self { trace, span, flags } = self;
        let text = format!("00-{trace:032x}-{span:016x}-{flags:02x}");
        HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static(""))
    }
}

/// Returns whether `trace` is a valid `traceparent` of version 00.
pub fn is_well_formed(trace: &[u8]) -> bool {
    trace.len() == TRACEPARENT_LENGTH && trace.starts_with(b"00-") && is_valid_in_any_version(trace)
}

/// Validates a `traceparent` of any version. Later versions may append fields (section 3.2.4). Neither id may
/// be zero.
fn is_valid_in_any_version(trace: &[u8]) -> bool {
    let ends = match trace.get(TRACEPARENT_LENGTH) {
        None => trace.len() == TRACEPARENT_LENGTH,
        Some(next) => *next == b'-' && !trace.starts_with(b"00"),
    };
    let shape = ends && trace[2] == b'-' && trace[35] == b'-' && trace[52] == b'-';
    let lower_hex = |part: &[u8]| part.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let zero = |part: &[u8]| part.iter().all(|byte| *byte == b'0');
    shape
        && !trace.starts_with(b"ff")
        && [0..2, 3..35, 36..52, 53..55].into_iter().all(|range| lower_hex(&trace[range]))
        && !zero(&trace[3..35])
        && !zero(&trace[36..52])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traceparent_round_trips_and_malformed_values_are_rejected() {
        const SAMPLE_TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-03";
        let context = TraceContext::parse(&HeaderValue::from_static(SAMPLE_TRACEPARENT)).unwrap();
        assert_eq!((context.span, context.is_sampled()), (0xb7ad_6b71_6920_3331, true));
        assert_eq!(context.value(), SAMPLE_TRACEPARENT);
        for later in [
            "cc-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-03",
            "01-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-03-x",
        ] {
            assert_eq!(TraceContext::parse(&HeaderValue::from_static(later)), Some(context), "{later}");
            assert!(!is_well_formed(later.as_bytes()));
        }
        for refused in [
            "",
            "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "01-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01x",
            "00-0AF7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-x",
        ] {
            assert_eq!(TraceContext::parse(&HeaderValue::from_static(refused)), None, "{refused}");
        }
    }
}
