//! Whose request it is.
//!
//! Job: the one answer to "which address does the client have", for policies, hashing and the access log, and to
//! which addresses are one client. Invariant: only the word of trusted proxies counts, so nobody can choose an
//! address for themselves. Neighbours: `record` keeps the result for a request, `connection_rate` and
//! `policy::rate_limit` count clients.

use std::{
    cmp::Reverse,
    net::{IpAddr, SocketAddr},
};

use http::{HeaderMap, HeaderName};

use crate::{
    config::document::TrustedProxy,
    proxy::head::networks::{Networks, number},
};

pub(crate) const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const FORWARDED: HeaderName = HeaderName::from_static("forwarded");

/// Proxies whose word counts. The families are apart: who trusts all of IPv6 trusts nobody's IPv4.
#[derive(Debug, Default)]
pub(crate) struct TrustedProxies {
    ipv4: Networks,
    ipv6: Networks,
    /// Empty unless some entry says what its proxies set. Then all entries, the narrowest first.
    entries: Vec<(Networks, TrustedProxy)>,
}

impl TrustedProxies {
    pub(crate) fn new(proxies: &[TrustedProxy]) -> Self {
        let networks = proxies.iter().map(|proxy| &proxy.address);
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = networks.partition(|network| network.address.is_ipv4());
        let mut entries = Vec::new();
        if proxies.iter().any(|proxy| proxy.sets.is_some()) {
            entries.extend(proxies.iter().map(|proxy| (Networks::new([&proxy.address]), proxy.clone())));
            entries.sort_by_key(|(_, proxy)| (Reverse(proxy.address.prefix), proxy.sets.is_none()));
        }
        Self { ipv4: Networks::new(ipv4), ipv6: Networks::new(ipv6), entries }
    }

    /// The fields that the proxy at this address sets. None: it is not trusted, or believed in all.
    pub(crate) fn sets(&self, address: IpAddr) -> Option<&[HeaderName]> {
        let (_, proxy) = self.entries.iter().find(|(network, proxy)| {
            proxy.address.address.is_ipv4() == address.to_canonical().is_ipv4() && network.contain(address)
        })?;
        proxy.sets.as_deref()
    }

    pub(crate) fn contain(&self, address: IpAddr) -> bool {
        match address.to_canonical() {
            address @ IpAddr::V4(_) => self.ipv4.contain(address),
            address @ IpAddr::V6(_) => self.ipv6.contain(address),
        }
    }
}

/// The client's address: the peer's, or, as far as trusted proxies vouch for it, what X-Forwarded-For says, or else Forwarded:
/// the last address in it that is not a trusted proxy's. The same before and after the peer is added to it.
pub(crate) fn client_address(headers: &HeaderMap, peer: IpAddr, trusted: &TrustedProxies) -> IpAddr {
    let mut address = peer;
    if !trusted.contain(peer) {
        return address;
    }
    let has_own = headers.contains_key(X_FORWARDED_FOR);
    let mut hops = items(headers, if has_own { X_FORWARDED_FOR } else { FORWARDED });
    // What a trusted proxy says that is no address says nothing of whom it heard it from.
    while let Some(hop) = hops.next().and_then(|item| if has_own { parse(item) } else { hop_of(item) }) {
        address = hop;
        if !trusted.contain(address) {
            return address;
        }
    }
    address
}

/// Field lines and the items in each are one list; each proxy adds at its end, which comes first here.
fn items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(name).iter().rev();
    lines.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

/// What a proxy said of this client in Forwarded (RFC 7239).
pub(crate) fn forwarded_for(headers: &HeaderMap, client: IpAddr) -> Option<&[u8]> {
    items(headers, FORWARDED).find(|item| hop_of(item) == Some(client))
}

fn hop_of(item: &[u8]) -> Option<IpAddr> {
    parse(parameter(item, b"for")?)
}

/// A parameter of an item of Forwarded, without its quotes.
pub(crate) fn parameter<'a>(item: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    item.split(|byte| *byte == b';').find_map(|pair| {
        let (known, value) = pair.trim_ascii().split_at_checked(name.len())?;
        let value = value.strip_prefix(b"=").filter(|_| known.eq_ignore_ascii_case(name))?;
        Some(value.strip_prefix(b"\"").and_then(|value| value.strip_suffix(b"\"")).unwrap_or(value))
    })
}

/// Who counts as one client: an IPv4 address, or the /64 of one subscriber, who can choose among the addresses in
/// there. Never 0.
pub(crate) fn subscriber(address: IpAddr) -> u128 {
    match address.to_canonical() {
        address @ IpAddr::V4(_) => number(address),
        IpAddr::V6(address) => address.to_bits() >> 64 << 64 | 1,
    }
}

/// An address, with or without a port: some proxies add it.
fn parse(item: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(item).ok()?;
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let address = bare.parse().ok().or_else(|| text.parse::<SocketAddr>().ok().map(|address| address.ip()));
    address.map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;
    use crate::proxy::head::networks::networks;

    fn trusting(texts: &[&str]) -> TrustedProxies {
        TrustedProxies::new(&networks(texts).into_iter().map(TrustedProxy::from).collect::<Vec<_>>())
    }

    #[track_caller]
    fn check(peer: &str, forwarded_for: &[&'static str], expected: &str) {
        let trusted = trusting(&["10.0.0.0/8", "::/0"]);
        let mut headers = HeaderMap::new();
        for value in forwarded_for {
            headers.append(X_FORWARDED_FOR, HeaderValue::from_static(value));
        }
        let address = client_address(&headers, peer.parse().unwrap(), &trusted);
        assert_eq!(address.to_string(), expected, "{forwarded_for:?}");
    }

    #[test]
    fn forwarded_counts_where_there_is_no_other_field() {
        let trusted = trusting(&["10.0.0.0/8"]);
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
    fn the_last_address_that_is_not_a_trusted_proxys_is_the_clients() {
        check("192.0.2.1", &["198.51.100.7"], "192.0.2.1");
        check("10.0.0.1", &[], "10.0.0.1");
        check("10.0.0.1", &["198.51.100.7"], "198.51.100.7");
        check("10.0.0.1", &["203.0.113.9, 198.51.100.7, 10.0.0.2"], "198.51.100.7");
        check("10.0.0.1", &["203.0.113.9", "198.51.100.7,10.0.0.2", "10.0.0.1"], "198.51.100.7");
        check("10.0.0.1", &["10.0.0.3, 10.0.0.2"], "10.0.0.3");
        check("10.0.0.1", &["198.51.100.7, unknown, 10.0.0.2"], "10.0.0.2");
        check("10.0.0.1", &["198.51.100.7:4711"], "198.51.100.7");
        check("10.0.0.1", &["[2001:db8::7]:4711"], "2001:db8::7");
        check("10.0.0.1", &["[2001:db8::7]"], "2001:db8::7");
        check("10.0.0.1", &["::ffff:198.51.100.7"], "198.51.100.7");
    }
}
