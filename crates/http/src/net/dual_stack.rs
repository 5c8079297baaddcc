//! Wildcard addresses that accept both IPv4 and IPv6.

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::OnceLock,
};

use socket2::{Domain, Socket, Type};

/// Replaces the IP address `0.0.0.0` with `[::]`, if a socket on `[::]` accepts both IPv4 and IPv6 on this
/// machine. Returns any other address unchanged.
#[must_use]
pub fn widen(address: SocketAddr) -> SocketAddr {
    if address.ip() == Ipv4Addr::UNSPECIFIED && is_available() {
        SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), address.port())
    } else {
        address
    }
}

/// Returns whether the kernel has IPv6, and its IPv6 sockets accept IPv4 by default (`net.ipv6.bindv6only`).
///
/// The result is cached, because a listener's address must not change when a later check fails for lack of
/// file descriptors.
#[must_use]
pub fn is_available() -> bool {
    static IS_AVAILABLE: OnceLock<bool> = OnceLock::new();
    *IS_AVAILABLE.get_or_init(|| {
        Socket::new(Domain::IPV6, Type::STREAM, None)
            .and_then(|socket| socket.only_v6())
            .is_ok_and(|is_ipv6_only| !is_ipv6_only)
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_the_ipv4_wildcard_is_widened() {
        for text in ["127.0.0.1:80", "10.0.0.1:80", "[::1]:80", "[::]:80"] {
            assert_eq!(widen(text.parse().unwrap()).to_string(), text);
        }
        let expected = if is_available() { "[::]:80" } else { "0.0.0.0:80" };
        assert_eq!(widen("0.0.0.0:80".parse().unwrap()).to_string(), expected);
    }

    #[test]
    fn a_widened_address_still_accepts_ipv4() {
        let listener = TcpListener::bind(widen("0.0.0.0:0".parse().unwrap())).unwrap();
        TcpStream::connect((Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port())).unwrap();
    }
}
