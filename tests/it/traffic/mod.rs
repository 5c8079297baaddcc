//! Tests each protocol that the proxy speaks, as clients see it.

mod closing;
mod grpc_calls;
mod hostile;
mod http1;
pub(crate) mod http2;
pub(crate) mod http3;
mod large_responses;
mod lifecycle;
pub(crate) mod protocols;
mod proxy_protocol;
pub(crate) mod tcp;
pub(crate) mod udp;
mod upgrade;
mod wire;
