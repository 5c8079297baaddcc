//! Determines the client's IP address for policies, hashing and the access log.
//!
//! Forwarding headers are accepted only from trusted proxies, so that clients cannot spoof their address.

use std::{
    cmp::Reverse,
    net::{IpAddr, SocketAddr},
};

use gogate_config::document::TrustedProxy;
use http::{HeaderMap, HeaderName};

use crate::head::networks::{Networks, address_to_u128};

pub(crate) const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const FORWARDED: HeaderName = HeaderName::from_static("forwarded");

/// The proxies whose forwarding headers are trusted. IPv4 and IPv6 are separate, so that `::/0` matches no
/// IPv4 peer.
#[derive(Debug, Default)]
pub struct TrustedProxies {
    ipv4: Networks,
    ipv6: Networks,
    /// The trusted proxies with their networks, longest prefix first, for looking up which forwarding headers
    /// a proxy may set. Empty if all proxies are trusted for all headers.
    entries: Vec<(Networks, TrustedProxy)>,
}

impl TrustedProxies {
    /// Compiles the `trusted_proxies` of a gateway document.
    pub fn new(proxies: &[TrustedProxy]) -> Self {
        let networks = proxies.iter().map(|proxy| &proxy.address);
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = networks.partition(|network| network.address.is_ipv4());
        let mut entries = Vec::new();
        if proxies.iter().any(|proxy| proxy.sets.is_some()) {
            entries.extend(proxies.iter().map(|proxy| (Networks::new([&proxy.address]), proxy.clone())));
            entries.sort_by_key(|(_, proxy)| (Reverse(proxy.address.prefix), proxy.sets.is_none()));
        }
        Self { ipv4: Networks::new(ipv4), ipv6: Networks::new(ipv6), entries }
    }

    /// Returns the headers that the proxy at `address` sets, or `None` if it is untrusted or trusted for all
    /// headers.
    pub(crate) fn headers_set_by_proxy(&self, address: IpAddr) -> Option<&[HeaderName]> {
        let (_, proxy) = self.entries.iter().find(|(network, proxy)| {
            proxy.address.address.is_ipv4() == address.to_canonical().is_ipv4() && network.contains(address)
        })?;
        proxy.sets.as_deref()
    }

    /// Returns whether `address` belongs to a trusted proxy.
    pub fn contains(&self, address: IpAddr) -> bool {
        match address.to_canonical() {
            address @ IpAddr::V4(_) => self.ipv4.contains(address),
            address @ IpAddr::V6(_) => self.ipv6.contains(address),
        }
    }
}

/// Returns the client's address. If `peer` is a trusted proxy, this is the last untrusted address in
/// `X-Forwarded-For` or, without that header, in `Forwarded`. Appending the peer to the header does not
/// change the result.
pub fn client_address(headers: &HeaderMap, peer: IpAddr, trusted: &TrustedProxies) -> IpAddr {
    let mut address = peer;
    if !trusted.contains(peer) {
        return address;
    }
    let has_x_forwarded_for = headers.contains_key(X_FORWARDED_FOR);
    let mut hops =
        header_items_reversed(headers, if has_x_forwarded_for { X_FORWARDED_FOR } else { FORWARDED });
    // Walk the forwarding chain backwards from the nearest proxy. Stop at an entry that is not an IP address,
    // because earlier entries come from an unknown source.
    while let Some(hop) = hops.next().and_then(|item| {
        if has_x_forwarded_for { parse_ip_ignoring_port(item) } else { parse_forwarded_for_address(item) }
    }) {
        address = hop;
        if !trusted.contains(address) {
            return address;
        }
    }
    address
}

/// Iterates over the comma-separated items of a header in reverse, starting with the nearest proxy's item.
fn header_items_reversed(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(name).iter().rev();
    lines.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

/// Returns the element of the `Forwarded` header (RFC 7239) that describes `client`.
pub(crate) fn forwarded_element_for_client(headers: &HeaderMap, client: IpAddr) -> Option<&[u8]> {
    header_items_reversed(headers, FORWARDED).find(|item| parse_forwarded_for_address(item) == Some(client))
}

fn parse_forwarded_for_address(item: &[u8]) -> Option<IpAddr> {
    parse_ip_ignoring_port(forwarded_parameter(item, b"for")?)
}

/// Returns a parameter, such as `for`, from one element of the `Forwarded` header, without its quotes.
pub(crate) fn forwarded_parameter<'a>(item: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    item.split(|byte| *byte == b';').find_map(|pair| {
        let (key, value) = pair.trim_ascii().split_at_checked(name.len())?;
        let value = value.strip_prefix(b"=").filter(|_| key.eq_ignore_ascii_case(name))?;
        Some(value.strip_prefix(b"\"").and_then(|value| value.strip_suffix(b"\"")).unwrap_or(value))
    })
}

/// Returns a nonzero key that identifies a client: its IPv4 address, or its IPv6 /64 prefix, because a
/// subscriber can use any address in that prefix.
pub fn client_network_key(address: IpAddr) -> u128 {
    match address.to_canonical() {
        address @ IpAddr::V4(_) => address_to_u128(address),
        IpAddr::V6(address) => address.to_bits() >> 64 << 64 | 1,
    }
}

/// Parses an IP address from a forwarding header, ignoring the port that some proxies append.
fn parse_ip_ignoring_port(item: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(item).ok()?;
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let address = bare.parse().ok().or_else(|| text.parse::<SocketAddr>().ok().map(|address| address.ip()));
    address.map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;
    use crate::head::networks::networks;

    fn trusted_proxies(texts: &[&str]) -> TrustedProxies {
        TrustedProxies::new(&networks(texts).into_iter().map(TrustedProxy::from).collect::<Vec<_>>())
    }

    #[track_caller]
    fn assert_client_address(peer: &str, forwarded_for: &[&'static str], expected: &str) {
        let trusted = trusted_proxies(&["10.0.0.0/8", "::/0"]);
        let mut headers = HeaderMap::new();
        for value in forwarded_for {
            headers.append(X_FORWARDED_FOR, HeaderValue::from_static(value));
        }
        let address = client_address(&headers, peer.parse().unwrap(), &trusted);
        assert_eq!(address.to_string(), expected, "{forwarded_for:?}");
    }

    #[test]
    fn forwarded_is_used_only_without_x_forwarded_for() {
        let trusted = trusted_proxies(&["10.0.0.0/8"]);
        let client = |fields: &[(&'static str, &'static str)]| {
            let fields =
                fields.iter().map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value)));
            client_address(&fields.collect(), [10, 0, 0, 1].into(), &trusted).to_string()
        };
        const FORWARDED: &str =
            "for=1.1.1.1, For=\"[2001:db8::7]:4711\";proto=https, proto=http; for=10.0.0.2";
        assert_eq!(client(&[("forwarded", FORWARDED)]), "2001:db8::7");
        assert_eq!(client(&[("forwarded", FORWARDED), ("x-forwarded-for", "198.51.100.7")]), "198.51.100.7");
        assert_eq!(client(&[("forwarded", "for=_hidden")]), "10.0.0.1");
    }

    #[test]
    fn the_client_is_the_last_untrusted_address() {
        assert_client_address("192.0.2.1", &["198.51.100.7"], "192.0.2.1");
        assert_client_address("10.0.0.1", &[], "10.0.0.1");
        assert_client_address("10.0.0.1", &["198.51.100.7"], "198.51.100.7");
        assert_client_address("10.0.0.1", &["203.0.113.9, 198.51.100.7, 10.0.0.2"], "198.51.100.7");
        assert_client_address(
            "10.0.0.1",
            &["203.0.113.9", "198.51.100.7,10.0.0.2", "10.0.0.1"],
            "198.51.100.7",
        );
        assert_client_address("10.0.0.1", &["10.0.0.3, 10.0.0.2"], "10.0.0.3");
        assert_client_address("10.0.0.1", &["198.51.100.7, unknown, 10.0.0.2"], "10.0.0.2");
        assert_client_address("10.0.0.1", &["198.51.100.7:4711"], "198.51.100.7");
        assert_client_address("10.0.0.1", &["[2001:db8::7]:4711"], "2001:db8::7");
        assert_client_address("10.0.0.1", &["[2001:db8::7]"], "2001:db8::7");
        assert_client_address("10.0.0.1", &["::ffff:198.51.100.7"], "198.51.100.7");
    }
}
