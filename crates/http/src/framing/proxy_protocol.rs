//! Parses and writes versions 1 and 2 of the PROXY protocol header, which passes a client's address to the
//! next hop (<https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>).
//!
//! The parser never panics, and rejects ambiguous or oversized headers.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    str::SplitN,
};

use gogate_config::document::ProxyProtocol;

/// Maximum size of an accepted header. Version 2 allows 64 KiB of extensions, but a few hundred bytes are
/// typical.
pub const BYTES_MAX: usize = 4096;

/// The result of parsing a PROXY protocol header.
#[derive(Debug, PartialEq, Eq)]
pub enum Header {
    /// The PROXY header is incomplete, so the caller must read more. The input contains no application data
    /// yet.
    More,
    /// A complete header.
    Whole {
        /// The size of the header. Later bytes are application data.
        length: usize,
        /// The original connection's addresses. `None` if the header has no TCP addresses, as in a load
        /// balancer's health check.
        addresses: Option<Addresses>,
    },
    /// The header is missing or invalid.
    Malformed,
}

/// The addresses of the original client connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    /// The address of the client.
    pub source: SocketAddr,
    /// The address to which the client connected.
    pub destination: SocketAddr,
}

const V1_SIGNATURE: &[u8] = b"PROXY ";
/// Maximum size of a version 1 header, including CRLF.
const V1_HEADER_BYTES_MAX: usize = 107;
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const V2_FIXED_HEADER_BYTES: usize = 16;
const V2_COMMAND_LOCAL: u8 = 0x20;
const V2_COMMAND_PROXY: u8 = 0x21;
const V2_FAMILY_TCP4: u8 = 0x11;
const V2_FAMILY_TCP6: u8 = 0x21;
/// The address families other than TCP: UDP over IPv4 and IPv6, and UNIX sockets.
const V2_NON_TCP_FAMILIES: [u8; 4] = [0x12, 0x22, 0x31, 0x32];

// === Parsing PROXY headers ===

/// Reads a header from the first bytes of a connection.
pub fn read(bytes: &[u8]) -> Header {
    let begins = |beginning: &[u8]| {
        let compared = beginning.len().min(bytes.len());
        bytes[..compared] == beginning[..compared]
    };
    if begins(V1_SIGNATURE) {
        read_v1(bytes)
    } else if begins(V2_SIGNATURE) {
        read_v2(bytes)
    } else {
        Header::Malformed
    }
}

fn read_v1(bytes: &[u8]) -> Header {
    let bounded = &bytes[..bytes.len().min(V1_HEADER_BYTES_MAX)];
    let Some(end) = memchr::memchr(b'\n', bounded) else {
        return if bytes.len() < V1_HEADER_BYTES_MAX { Header::More } else { Header::Malformed };
    };
    let line = bounded[..end].strip_suffix(b"\r").and_then(|line| std::str::from_utf8(line).ok());
    let Some(fields) = line.and_then(|line| line.strip_prefix("PROXY ")) else { return Header::Malformed };
    let length = end + 1;
    if fields == "UNKNOWN" || fields.starts_with("UNKNOWN ") {
        return Header::Whole { length, addresses: None };
    }
    match parse_v1_addresses(fields) {
        Some(addresses) => Header::Whole { length, addresses: Some(addresses) },
        None => Header::Malformed,
    }
}

/// Parses text such as `TCP4 192.0.2.1 192.0.2.2 1234 80`.
fn parse_v1_addresses(fields: &str) -> Option<Addresses> {
    let mut fields = fields.splitn(5, ' ');
    let family = fields.next()?;
    let ip = |fields: &mut SplitN<'_, char>| -> Option<IpAddr> {
        let text = fields.next()?;
        match family {
            "TCP4" => text.parse::<Ipv4Addr>().ok().map(IpAddr::V4),
            "TCP6" => text.parse::<Ipv6Addr>().ok().map(IpAddr::V6),
            _ => None,
        }
    };
    let (source, destination) = (ip(&mut fields)?, ip(&mut fields)?);
    let port = |text: &str| -> Option<u16> {
        let plain = text.bytes().all(|byte| byte.is_ascii_digit()) && (text == "0" || !text.starts_with('0'));
        if plain { text.parse().ok() } else { None }
    };
    let (source_port, destination_port) = (port(fields.next()?)?, port(fields.next()?)?);
    Some(Addresses {
        source: SocketAddr::new(source, source_port),
        destination: SocketAddr::new(destination, destination_port),
    })
}

fn read_v2(bytes: &[u8]) -> Header {
    let Some((head, content)) = bytes.split_at_checked(V2_FIXED_HEADER_BYTES) else { return Header::More };
    let (command, family) = (head[12], head[13]);
    let content_length = usize::from(u16::from_be_bytes([head[14], head[15]]));
    let length = V2_FIXED_HEADER_BYTES + content_length;
    if length > BYTES_MAX || !matches!(command, V2_COMMAND_LOCAL | V2_COMMAND_PROXY) {
        return Header::Malformed;
    }
    let Some(content) = content.get(..content_length) else { return Header::More };
    // Accept the header without client addresses if it is not for TCP, or has the LOCAL command that load
    // balancers use for health checks.
    if command == V2_COMMAND_LOCAL || family == 0 || V2_NON_TCP_FAMILIES.contains(&family) {
        return Header::Whole { length, addresses: None };
    }
    let addresses = match family {
        V2_FAMILY_TCP4 => parse_v2_addresses::<4>(content),
        V2_FAMILY_TCP6 => parse_v2_addresses::<16>(content),
        _ => None,
    };
    match addresses {
        Some(addresses) => Header::Whole { length, addresses: Some(addresses) },
        None => Header::Malformed,
    }
}

/// Parses the source and destination of a version 2 header, ignoring any extensions. `IP` is the address
/// length in bytes.
fn parse_v2_addresses<const IP: usize>(content: &[u8]) -> Option<Addresses>
where
    IpAddr: From<[u8; IP]>,
{
    let (source, rest) = content.split_first_chunk::<IP>()?;
    let (destination, rest) = rest.split_first_chunk::<IP>()?;
    let (ports, _) = rest.split_first_chunk::<4>()?;
    let address = |ip: [u8; IP], port: [u8; 2]| {
        SocketAddr::new(IpAddr::from(ip).to_canonical(), u16::from_be_bytes(port))
    };
    Some(Addresses {
        source: address(*source, [ports[0], ports[1]]),
        destination: address(*destination, [ports[2], ports[3]]),
    })
}

// === Writing PROXY headers ===

/// Serializes a PROXY protocol header.
pub fn write(version: ProxyProtocol, addresses: &Addresses) -> Vec<u8> {
    let (source, destination) = (addresses.source, addresses.destination);
    let ips = (source.ip().to_canonical(), destination.ip().to_canonical());
    let ports = [source.port().to_be_bytes(), destination.port().to_be_bytes()].concat();
    match (version, ips) {
        (ProxyProtocol::V1, (IpAddr::V4(from), IpAddr::V4(to))) => {
            format!("PROXY TCP4 {from} {to} {} {}\r\n", source.port(), destination.port()).into_bytes()
        }
        (ProxyProtocol::V1, (from, to)) => {
            let (from, to) = (to_ipv6(from), to_ipv6(to));
            format!("PROXY TCP6 {from} {to} {} {}\r\n", source.port(), destination.port()).into_bytes()
        }
        (ProxyProtocol::V2, (IpAddr::V4(from), IpAddr::V4(to))) => {
            write_v2(V2_FAMILY_TCP4, &[&from.octets()[..], &to.octets(), &ports].concat())
        }
        (ProxyProtocol::V2, (from, to)) => {
            write_v2(V2_FAMILY_TCP6, &[&to_ipv6(from).octets()[..], &to_ipv6(to).octets(), &ports].concat())
        }
    }
}

fn write_v2(family: u8, content: &[u8]) -> Vec<u8> {
    let length = u16::try_from(content.len()).unwrap_or(u16::MAX).to_be_bytes();
    [V2_SIGNATURE, &[V2_COMMAND_PROXY, family], &length, content].concat()
}

/// Maps an address to IPv6, because source and destination must have the same family.
fn to_ipv6(ip: IpAddr) -> Ipv6Addr {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expected_header(source: &str, destination: &str, length: usize) -> Header {
        let addresses =
            Addresses { source: source.parse().unwrap(), destination: destination.parse().unwrap() };
        Header::Whole { length, addresses: Some(addresses) }
    }

    fn encode_v2_header(command: u8, family: u8, content: &[u8]) -> Vec<u8> {
        let length = u16::try_from(content.len()).unwrap().to_be_bytes();
        [V2_SIGNATURE, &[command, family], &length, content].concat()
    }

    /// Parses a complete header, and asserts that each shorter prefix is reported as incomplete.
    fn parse_header_and_check_prefixes(header: &[u8]) -> Header {
        for end in 0..header.len() {
            assert_eq!(read(&header[..end]), Header::More, "{end} bytes of {header:?}");
        }
        let followed = [header, b"GET / HTTP/1.1\r\n"].concat();
        assert_eq!(read(&followed), read(header), "what follows does not matter");
        read(header)
    }

    #[test]
    fn v1_headers_are_parsed() {
        assert_eq!(
            parse_header_and_check_prefixes(b"PROXY TCP4 192.0.2.1 198.51.100.2 56324 443\r\n"),
            expected_header("192.0.2.1:56324", "198.51.100.2:443", 45)
        );
        assert_eq!(
            parse_header_and_check_prefixes(b"PROXY TCP6 2001:db8::1 2001:db8::2 0 65535\r\n"),
            expected_header("[2001:db8::1]:0", "[2001:db8::2]:65535", 44)
        );
        for unknown in ["PROXY UNKNOWN\r\n", "PROXY UNKNOWN ffff:: whatever\r\n"] {
            assert_eq!(
                parse_header_and_check_prefixes(unknown.as_bytes()),
                Header::Whole { length: unknown.len(), addresses: None }
            );
        }
    }

    #[test]
    fn malformed_v1_headers_are_rejected() {
        for line in [
            "GET / HTTP/1.1\r\n",
            "PROXY TCP4 192.0.2.1 198.51.100.2 56324 443\n",
            "PROXY TCP4 192.0.2.1 198.51.100.2 56324\r\n",
            "PROXY TCP4 192.0.2.1 198.51.100.2 56324 443 1\r\n",
            "PROXY  TCP4 192.0.2.1 198.51.100.2 56324 443\r\n",
            "PROXY TCP4 192.0.2.01 198.51.100.2 56324 443\r\n",
            "PROXY TCP4 ::1 ::1 56324 443\r\n",
            "PROXY TCP6 192.0.2.1 198.51.100.2 56324 443\r\n",
            "PROXY TCP4 192.0.2.1 198.51.100.2 056324 443\r\n",
            "PROXY TCP4 192.0.2.1 198.51.100.2 65536 443\r\n",
            "PROXY TCP4 192.0.2.1 198.51.100.2 +1 443\r\n",
            "PROXY UDP4 192.0.2.1 198.51.100.2 1 2\r\n",
            "PROXY UNKNOWNS\r\n",
            "PROXY \r\n",
            "proxy TCP4 192.0.2.1 198.51.100.2 1 2\r\n",
        ] {
            assert_eq!(read(line.as_bytes()), Header::Malformed, "{line:?}");
        }
        let endless = format!("PROXY UNKNOWN {}", "x".repeat(V1_HEADER_BYTES_MAX));
        assert_eq!(read(endless.as_bytes()), Header::Malformed);
    }

    #[test]
    fn v2_headers_are_parsed_and_extensions_ignored() {
        let v4 = [192, 0, 2, 1, 198, 51, 100, 2, 0xdc, 4, 1, 187];
        assert_eq!(
            parse_header_and_check_prefixes(&encode_v2_header(0x21, 0x11, &v4)),
            expected_header("192.0.2.1:56324", "198.51.100.2:443", 28)
        );
        let extras = [&v4[..], &[3, 0, 4, 1, 2, 3, 4]].concat();
        assert_eq!(
            parse_header_and_check_prefixes(&encode_v2_header(0x21, 0x11, &extras)),
            expected_header("192.0.2.1:56324", "198.51.100.2:443", 35)
        );
        let mut v6 = [0; 36];
        (v6[15], v6[31], v6[33], v6[35]) = (1, 2, 7, 8);
        assert_eq!(
            parse_header_and_check_prefixes(&encode_v2_header(0x21, 0x21, &v6)),
            expected_header("[::1]:7", "[::2]:8", 52)
        );
        for (command, family, content) in [
            (0x20, 0, &[][..]),
            (0x20, 0x11, &v4[..]),
            (0x21, 0, &[][..]),
            (0x21, 0, &[1; 216][..]),
            (0x21, 0x12, &v4[..]),
            (0x21, 0x31, &[1; 216][..]),
        ] {
            let header = encode_v2_header(command, family, content);
            assert_eq!(
                parse_header_and_check_prefixes(&header),
                Header::Whole { length: header.len(), addresses: None }
            );
        }
    }

    #[test]
    fn malformed_v2_headers_are_rejected() {
        for (why, header) in [
            ("version 1", encode_v2_header(0x11, 0x11, &[0; 12])),
            ("no command", encode_v2_header(0x22, 0x11, &[0; 12])),
            ("no family", encode_v2_header(0x21, 0x41, &[0; 216])),
            ("too short for its addresses", encode_v2_header(0x21, 0x11, &[0; 11])),
            ("too short for IPv6", encode_v2_header(0x21, 0x21, &[0; 35])),
            ("too long", encode_v2_header(0x21, 0x11, &[0; BYTES_MAX])),
            ("another beginning", b"\r\n\r\n\0\r\nQUIT\r".to_vec()),
        ] {
            assert_eq!(read(&header), Header::Malformed, "{why}");
        }
    }

    #[test]
    fn headers_round_trip_in_both_versions() {
        for (source, destination, expected) in [
            ("192.0.2.1:56324", "198.51.100.2:443", ["192.0.2.1:56324", "198.51.100.2:443"]),
            ("[2001:db8::1]:1", "[2001:db8::2]:65535", ["[2001:db8::1]:1", "[2001:db8::2]:65535"]),
            ("[::ffff:192.0.2.1]:1", "198.51.100.2:2", ["192.0.2.1:1", "198.51.100.2:2"]),
            ("192.0.2.1:1", "[2001:db8::2]:2", ["192.0.2.1:1", "[2001:db8::2]:2"]),
        ] {
            let addresses =
                Addresses { source: source.parse().unwrap(), destination: destination.parse().unwrap() };
            for version in [ProxyProtocol::V1, ProxyProtocol::V2] {
                let header = write(version, &addresses);
                let Header::Whole { length, addresses: Some(read) } =
                    parse_header_and_check_prefixes(&header)
                else {
                    panic!("{header:?}")
                };
                assert_eq!(length, header.len());
                let canonical = |address: SocketAddr| {
                    SocketAddr::new(address.ip().to_canonical(), address.port()).to_string()
                };
                assert_eq!([canonical(read.source), canonical(read.destination)], expected);
            }
        }
    }

    #[test]
    fn no_input_panics_and_a_header_lies_within_its_bytes() {
        bolero::check!().for_each(|bytes: &[u8]| {
            if let Header::Whole { length, .. } = read(bytes) {
                assert!(length <= bytes.len() && length <= BYTES_MAX);
            }
        });
    }
}
