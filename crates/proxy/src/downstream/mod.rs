//! The client side of the proxy: worker threads, listeners, and the servers for each protocol.

mod client_hello;
mod distribution;
pub(super) mod http1;
pub(super) mod http2;
mod http2_stream;
pub(super) mod http3;
mod large;
mod linger;
pub(super) mod listener;
pub(super) mod permit;
mod plain_write;
pub(super) mod ports;
mod rapid_reset;
mod request_stream;
mod sendfile;
mod splice;
pub(super) mod tcp;
pub(super) mod thread;
pub(super) mod tls;
pub(super) mod udp;
