//! Sets of client addresses.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
};

use crate::address::IpNetwork;

/// Sorted, disjoint and inclusive ranges of addresses. IPv4 addresses are mapped into IPv6.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Addresses(Vec<(u128, u128)>);

const IPV4_RANGE: (u128, u128) = (0xffff_0000_0000, 0xffff_ffff_ffff);

fn range_of(network: &IpNetwork) -> (u128, u128) {
    let (first, prefix) = match network.address {
        IpAddr::V4(address) => (address.to_ipv6_mapped().to_bits(), network.prefix + 96),
        IpAddr::V6(address) => (address.to_bits(), network.prefix),
    };
    (first, first | u128::MAX.checked_shr(prefix.into()).unwrap_or(0))
}

impl Addresses {
    pub(super) fn all() -> Self {
        Self(vec![(0, u128::MAX)])
    }

    pub(super) fn of<'a>(networks: impl IntoIterator<Item = &'a IpNetwork>) -> Self {
        // A short IPv6 prefix such as `::/0` includes no IPv4 client.
        let (short, others): (Vec<_>, Vec<_>) =
            networks.into_iter().map(range_of).partition(|range| range.0 < IPV4_RANGE.0);
        Self::merged(short).without(&Self(vec![IPV4_RANGE])).union(&Self::merged(others))
    }

    fn merged(mut ranges: Vec<(u128, u128)>) -> Self {
        ranges.sort_unstable();
        ranges.dedup_by(|next, previous| {
            let touches = next.0 <= previous.1.saturating_add(1);
            if touches {
                previous.1 = previous.1.max(next.1);
            }
            touches
        });
        Self(ranges)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn union(&self, other: &Self) -> Self {
        Self::merged([&self.0[..], &other.0].concat())
    }

    pub(super) fn complement(&self) -> Self {
        let firsts = [Some(0)].into_iter().chain(self.0.iter().map(|range| range.1.checked_add(1)));
        let lasts = self.0.iter().map(|range| range.0.checked_sub(1)).chain([Some(u128::MAX)]);
        Self(firsts.zip(lasts).filter_map(|(first, last)| first.zip(last)).collect())
    }

    pub(super) fn without(&self, other: &Self) -> Self {
        self.complement().union(other).complement()
    }
}

/// Shows one address as an example, and prefers IPv4.
impl fmt::Display for Addresses {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ipv4 = self.without(&Self(vec![IPV4_RANGE]).complement());
        let first = ipv4.0.first().or(self.0.first()).map_or(0, |range| range.0);
        Ipv6Addr::from_bits(first).to_canonical().fmt(out)
    }
}
