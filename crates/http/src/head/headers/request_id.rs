//! Keeps or generates the id and the trace context of a request.

use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::head::trace_context::{self, TRACEPARENT, TraceContext};

/// The header that identifies a request in logs.
pub const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
pub(super) const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");
const UNKNOWN: HeaderValue = HeaderValue::from_static("unknown");
/// Maximum length of a client-supplied request id.
const REQUEST_ID_BYTES_MAX: usize = 128;

/// A request id, and a generated `traceparent` if the client's header is missing or must be replaced.
#[derive(Debug)]
pub struct RequestId {
    /// The value of `X-Request-Id`.
    pub id: HeaderValue,
    traceparent: Option<HeaderValue>,
    /// Whether `traceparent` is the client's trace context, converted from a later version to version 00.
    is_translated: bool,
}

impl RequestId {
    /// Keeps the client's request id and trace context if they are well-formed, and generates them otherwise.
    /// `samples` decides from the low 64 bits of a new trace id whether the trace is recorded.
    pub fn with_trace(
        headers: &HeaderMap,
        mut random: impl FnMut() -> u64,
        samples: impl FnOnce(u64) -> bool,
    ) -> Self {
        let client_id = headers.get(X_REQUEST_ID).filter(|id| is_well_formed_request_id(id.as_bytes()));
        let mut traces = headers.get_all(TRACEPARENT).iter();
        let is_one = traces.next().is_some_and(|trace| trace_context::is_well_formed(trace.as_bytes()));
        let traced = is_one && traces.next().is_none();
        if let (Some(id), true) = (client_id, traced) {
            return Self { id: id.clone(), traceparent: None, is_translated: false };
        }
        let later = if traced || headers.get_all(TRACEPARENT).iter().count() > 1 {
            None
        } else {
            TraceContext::from_headers(headers)
        };
        // Generate a `traceparent` value. Its trace id doubles as the generated request id, so that both
        // headers share one allocation.
        let mut text = BytesMut::with_capacity(trace_context::TRACEPARENT_LENGTH);
        text.put_slice(b"00-");
        text.put_slice(&hex(random()));
        let last = random();
        text.put_slice(&hex(last));
        text.put_slice(b"-");
        text.put_slice(&hex(random()));
        text.put_slice(if samples(last) { b"-01" } else { b"-00" });
        let text = text.freeze();
        let made = |bytes: Bytes| HeaderValue::from_maybe_shared(bytes).unwrap_or(UNKNOWN);
        Self {
            id: client_id.cloned().unwrap_or_else(|| made(text.slice(3..35))),
            traceparent: (!traced).then(|| later.map_or_else(|| made(text), |later| later.value())),
            is_translated: later.is_some(),
        }
    }

    /// Keeps or generates a request id when tracing is disabled. The client's trace headers are forwarded
    /// unchanged.
    pub fn without_trace(headers: &HeaderMap, mut random: impl FnMut() -> u64) -> Self {
        let client_id =
            headers.get(X_REQUEST_ID).filter(|id| is_well_formed_request_id(id.as_bytes())).cloned();
        let made = || {
            let id = [hex(random()), hex(random())];
            HeaderValue::from_bytes(id.as_flattened()).unwrap_or(UNKNOWN)
        };
        Self { id: client_id.unwrap_or_else(made), traceparent: None, is_translated: false }
    }

    /// Returns the trace context if the gateway started a new trace for this request.
    pub fn generated_trace_context(&self) -> Option<TraceContext> {
        TraceContext::parse(self.traceparent.as_ref().filter(|_| !self.is_translated)?)
    }

    /// Replaces the trace headers of the request if the gateway has generated or translated its trace context.
    pub(super) fn apply_trace_context(&self, headers: &mut HeaderMap) {
        if let Some(traceparent) = &self.traceparent {
            headers.insert(TRACEPARENT, traceparent.clone());
            if !self.is_translated {
                headers.remove(TRACESTATE);
            }
        }
    }

    /// Returns the id of the generated trace, or else of the client's trace.
    pub fn trace_id(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        let theirs = || headers.get(TRACEPARENT).filter(|trace| TraceContext::parse(trace).is_some());
        let trace = self.traceparent.as_ref().or_else(theirs)?;
        HeaderValue::from_bytes(trace.as_bytes().get(3..35)?).ok()
    }
}

/// Formats `value` as hex with a table of digit pairs, because this runs up to three times per request.
fn hex(value: u64) -> [u8; 16] {
    static HEX_DIGIT_PAIRS: [[u8; 2]; 256] = {
        let (digits, mut pairs, mut byte) = (b"0123456789abcdef", [[0; 2]; 256], 0);
        while byte < pairs.len() {
            pairs[byte] = [digits[byte >> 4], digits[byte & 15]];
            byte += 1;
        }
        pairs
    };
    let mut text = [0; 16];
    for (pair, byte) in text.as_chunks_mut().0.iter_mut().zip(value.to_be_bytes()) {
        *pair = HEX_DIGIT_PAIRS[usize::from(byte)];
    }
    text
}

/// Returns whether a client's request id is short enough, and safe to write to logs.
pub fn is_well_formed_request_id(id: &[u8]) -> bool {
    let allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.:+/=@|;~".contains(byte);
    (1..=REQUEST_ID_BYTES_MAX).contains(&id.len()) && id.iter().all(allowed)
}
