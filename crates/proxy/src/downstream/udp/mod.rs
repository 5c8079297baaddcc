//! Proxies the datagrams of a `udp` listener.
//!
//! Each worker has its own socket on the listener's port. The kernel always gives the datagrams of one client address to the
//! same socket, so a worker keeps its sessions to itself.
//!
//! - One task per worker ([`listener`]) receives from the clients, and sends each datagram on the socket of its session.
//! - One task per session ([`session_task`]) selects an endpoint, and sends its responses to the client.
//! - Every datagram is checked against the active routing table, so a session holds no settings that could become outdated.

mod backlog;
mod link;
pub(crate) mod listener;
pub(crate) mod overflows;
mod rules;
mod selection;
mod session;
mod session_task;
pub(super) mod socket;
mod trial;

/// The `reason` labels of dropped datagrams. A datagram that a policy or an unavailable service stops has the reason of that
/// error instead.
mod drop_reason {
    /// A socket's send buffer or a session's backlog was full.
    pub(super) const BUFFER_FULL: &str = "buffer_full";
    /// The kernel dropped the datagram, because a socket's receive buffer was full.
    pub(super) const RECEIVE_BUFFER_FULL: &str = "receive_buffer_full";
    /// The datagram exceeds the largest size of the other side's IP version.
    pub(super) const TOO_LARGE: &str = "too_large";
    /// The kernel could not send a response, for example for lack of a route.
    pub(super) const CLIENT_UNREACHABLE: &str = "client_unreachable";
    /// The listener closed while the datagram waited for an endpoint.
    pub(super) const LISTENER_CLOSED: &str = "listener_closed";
}
