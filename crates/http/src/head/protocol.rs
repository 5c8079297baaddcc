//! The capabilities of each HTTP version, so that the request pipeline does not compare versions.

use gogate_config::document::ServiceProtocol;
use http::Version;

/// The features of the protocol that a client or a service speaks.
#[derive(Debug, Clone, Copy)]
pub struct Capabilities {
    /// Whether the protocol can carry gRPC calls.
    pub carries_grpc: bool,
    /// Whether the protocol sends headers as text lines, so that an HTTP/1.1 endpoint's response headers can
    /// be copied without parsing.
    pub has_header_lines: bool,
    /// Whether a server can reject a request as unprocessed after it has received some of the body.
    pub can_refuse_streams: bool,
    /// The way in which a client opens a WebSocket or another tunnel, if the protocol has any.
    pub tunnels: Option<TunnelMechanism>,
}

/// The way in which a protocol switches to a tunnel, such as a WebSocket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelMechanism {
    /// An `Upgrade` header and a 101 response switch the whole connection.
    Upgrade,
    /// A `CONNECT` request with `:protocol` and a 2xx response switch one stream (RFC 8441).
    ExtendedConnect,
}

impl Capabilities {
    const HTTP_10: Self =
        Self { carries_grpc: false, has_header_lines: true, can_refuse_streams: false, tunnels: None };
    const HTTP_11: Self = Self { tunnels: Some(TunnelMechanism::Upgrade), ..Self::HTTP_10 };
    const HTTP_2: Self = Self {
        carries_grpc: true,
        has_header_lines: false,
        can_refuse_streams: true,
        tunnels: Some(TunnelMechanism::ExtendedConnect),
    };

    /// Returns the capabilities of a client's protocol.
    #[inline]
    pub fn for_http_version(version: Version) -> Self {
        match version {
            Version::HTTP_2 => Self::HTTP_2,
            Version::HTTP_3 => Self { tunnels: None, ..Self::HTTP_2 },
            Version::HTTP_11 => Self::HTTP_11,
            _ => Self::HTTP_10,
        }
    }

    /// Returns the capabilities of a service's protocol.
    #[inline]
    pub fn for_service_protocol(protocol: ServiceProtocol) -> Self {
        if protocol == ServiceProtocol::Http2 { Self::HTTP_2 } else { Self::HTTP_11 }
    }
}
