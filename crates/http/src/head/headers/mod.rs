//! Rewrites the headers of proxied requests and responses.
//!
//! Hop-by-hop headers are removed. Requests get forwarding headers, a request id and, if tracing is enabled, a trace context.

mod forwarding;
mod hop_by_hop;
mod protected;
mod request_id;

pub(crate) use forwarding::X_FORWARDED_PROTO;
pub use forwarding::{
    ClientFields, ClientTls, ClientVerification, Peer, TlsSelection, X_FORWARDED_CLIENT_CERT,
    X_FORWARDED_HOST, X_FORWARDED_PORT, X_FORWARDED_PREFIX, address_value, append_forwarded_header,
    host_name, is_https, prepare_request, remove_untrusted_forwarding_headers, sanitize_request_headers,
    without_port,
};
pub use hop_by_hop::{
    CDN_LOOP, accepts_trailers, is_event_stream, is_managed_by_gateway, is_read_in_response,
    keep_alive_timeout, prepare_raw_response_headers, prepare_response,
};
pub use protected::{X_REAL_IP, prepare_trailers, remove_underscore_aliases, remove_underscore_aliases_of};
pub use request_id::{RequestId, X_REQUEST_ID, is_well_formed_request_id};
