//! `limits`: bounds on what a client may send.

use std::time::Duration;

use super::super::{
    field::Section,
    kind::{TIMEOUT, size, whole},
    table::{Size, open, section},
};

section! {
    /// Bounds on what a client may send.
    pub struct Limits: Default => LimitsSpec {
        /// The request line and the header fields together; hyper's read buffer has at least 8 KiB.
        header_bytes: usize as Option<Size> = open(size(8 << 10, 1 << 20)).or("32KiB"),
        /// Header fields of a request.
        headers: usize = open(whole(1, 10_000)).or("100"),
        /// The path with its query; the `http` crate takes no longer one.
        uri_bytes: usize as Option<Size> = open(size(64, 65_534)).or("8KiB"),
        /// The body of a request; by default unlimited.
        body_bytes: Option<u64> as Option<Size> = open(size(1, 1 << 50)),
        /// From the first byte of a request's head to its last.
        header_timeout: Duration = open(TIMEOUT).or("10s"),
        /// How long a connection may wait for its next request; longer than Cloudflare and the balancers of clouds keep one.
        keep_alive: Duration = open(TIMEOUT).or("920s"),
        /// Bytes of a body each second that a client must send or read; 0: no such limit.
        body_rate_min: u64 as Option<Size> = open(size(0, 1 << 30)).or("256"),
        /// For how long a client may be slower.
        body_rate_grace: Duration = open(TIMEOUT).or("60s"),
        /// Client connections for each node.
        connections: usize = open(whole(1, 10_000_000)).or("100000"),
        /// After this time a client is told to open a new connection, which may reach another node; by default never.
        connection_age: Option<Duration> = open(TIMEOUT),
        /// Concurrent requests on one HTTP/2 connection.
        streams: u32 = open(whole(1, 10_000)).or("128"),
    }
}

pub(crate) fn limits(limits: Limits, section: &Section<'_>) -> Option<Limits> {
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
