//! What both ends of a connection between nodes go by.

use std::time::Duration;

pub(crate) const META_SECRET: &str = "gogate-secret";
pub(crate) const META_CLUSTER: &str = "gogate-cluster";
pub(crate) const META_TARGET: &str = "gogate-target";
pub(crate) const META_INCARNATION: &str = "gogate-incarnation";
/// The caller's advertised address. With TLS, the caller's certificate must be valid for it.
pub(crate) const META_FROM: &str = "gogate-from";

/// The largest message: a full batch of the largest commands with its frame.
pub(crate) const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// For how long a voter lets a connection that it made be quiet until it pings.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The same for learners, and for connections that were accepted: the leader may have hundreds.
pub(crate) const LONG_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(12);
/// A connection without a response to its ping for this long is given up.
pub(crate) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Bytes that may be under way on one connection.
pub(crate) const WINDOW_BYTES: u32 = 8 << 20;
