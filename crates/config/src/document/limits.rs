//! `limits`: bounds on what a client may send.

use std::time::Duration;

use super::super::{
    field::Section,
    kind::{TIMEOUT, integer_range, size_range},
    table::{Size, open, section},
};

section! {
    /// Limits on client requests and connections.
    pub struct Limits: Default => LimitsSpec {
        /// Maximum size of the request line and headers together.
        header_bytes: usize as Option<Size> = open(size_range(8 << 10, 1 << 20)).or("32KiB"), // hyper needs at least 8 KiB.
        /// Maximum number of headers in a request.
        headers: usize = open(integer_range(1, 10_000)).or("100"),
        /// Maximum size of the path and query.
        uri_bytes: usize as Option<Size> = open(size_range(64, 65_534)).or("8KiB"), // The `http` crate rejects longer URIs.
        /// Maximum size of a request body; by default unlimited.
        body_bytes: Option<u64> as Option<Size> = open(size_range(1, 1 << 50)),
        /// Timeout for receiving a request's headers, counted from the first byte.
        header_timeout: Duration = open(TIMEOUT).or("10s"),
        /// Idle timeout between requests on a connection. The default exceeds those of Cloudflare and cloud
        /// load balancers.
        keep_alive: Duration = open(TIMEOUT).or("920s"),
        /// Minimum rate, in bytes per second, at which a client must send or read a body; 0 disables the
        /// limit.
        body_rate_min: u64 as Option<Size> = open(size_range(0, 1 << 30)).or("256"),
        /// How long a client may stay below `body_rate_min`.
        body_rate_grace: Duration = open(TIMEOUT).or("60s"),
        /// Maximum number of client connections per node.
        connections: usize = open(integer_range(1, 10_000_000)).or("100000"),
        /// Maximum age of a connection, after which the client must reconnect and may reach another node; by
        /// default unlimited.
        connection_age: Option<Duration> = open(TIMEOUT),
        /// Maximum number of concurrent requests on one HTTP/2 connection.
        streams: u32 = open(integer_range(1, 10_000)).or("128"),
    }
}

pub(crate) fn validate_limits(limits: Limits, section: &Section<'_>) -> Option<Limits> {
    if limits.uri_bytes > limits.header_bytes {
        section.field.report.add(
            section.place("uri_bytes"),
            "limits.uri_bytes",
            format!(
                "{} bytes are more than `header_bytes` allows for the whole head, {}",
                limits.uri_bytes, limits.header_bytes
            ),
            Some("raise `header_bytes` or lower `uri_bytes`".into()),
        );
    }
    Some(limits)
}
