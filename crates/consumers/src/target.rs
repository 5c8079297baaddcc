//! The targets of bans, and the client identities that are compared with them.

use std::{
    fmt,
    hash::{BuildHasher, Hash},
    net::{IpAddr, Ipv6Addr},
    num::NonZeroU64,
    sync::LazyLock,
};

use hashbrown::DefaultHashBuilder;
use serde::{Deserialize, Serialize};

use crate::shared_map::MapKey;

/// The length of the prefix under which IPv4 addresses are mapped into IPv6.
const IPV4_MAPPING_BITS: u8 = 96;

/// The clients that a ban refuses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BanTarget {
    /// Clients with an address in this network.
    Network(Network),
    /// The consumer with this name.
    Consumer(Box<str>),
    /// Tokens with this `sub` claim.
    Subject(Box<str>),
    /// Tokens with this `jti` claim.
    JwtId(Box<str>),
}

/// A range of IPv4 or IPv6 addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Network {
    /// The first address, with IPv4 mapped into IPv6.
    first: [u8; 16],
    /// The length of the prefix, which includes the mapping of an IPv4 address.
    bits: u8,
}

/// The address family and prefix length of a [`Network`]. An address is in exactly one network of each size of its family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NetworkSize {
    is_ipv4: bool,
    bits: u8,
}

/// A hash of a ban target. Its seed is random, so that a client cannot choose a name that collides with another client's.
/// Fingerprints therefore differ between processes, and are never stored or sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Fingerprint(pub(crate) NonZeroU64);

/// The verified names of a client. They are held as hashes, so that a stream can retain them without an allocation.
#[derive(Debug, Clone, Copy, Default)]
pub struct Identity {
    consumer: Option<Fingerprint>,
    subject: Option<Fingerprint>,
    jwt_id: Option<Fingerprint>,
    /// The id of the stored consumer, or 0 if the client is none, and the id of the key that the client has presented.
    pub(crate) account: (u64, Option<u32>),
}

#[derive(Hash)]
enum TargetRef<'a> {
    Network(Network),
    Consumer(&'a str),
    Subject(&'a str),
    JwtId(&'a str),
}

impl TargetRef<'_> {
    fn fingerprint(&self) -> Fingerprint {
        static HASHER: LazyLock<DefaultHashBuilder> = LazyLock::new(DefaultHashBuilder::default);
        Fingerprint(NonZeroU64::MIN | HASHER.hash_one(self))
    }
}

impl BanTarget {
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        let target = match self {
            Self::Network(network) => TargetRef::Network(*network),
            Self::Consumer(name) => TargetRef::Consumer(name),
            Self::Subject(subject) => TargetRef::Subject(subject),
            Self::JwtId(id) => TargetRef::JwtId(id),
        };
        target.fingerprint()
    }
}

impl fmt::Display for BanTarget {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(network) => network.fmt(formatter),
            Self::Consumer(name) | Self::Subject(name) | Self::JwtId(name) => formatter.write_str(name),
        }
    }
}

impl Identity {
    /// Sets the name of the consumer.
    pub fn set_consumer(&mut self, name: &str) {
        self.consumer = Some(TargetRef::Consumer(name).fingerprint());
    }

    /// Sets the id of the stored consumer, and the id of its key.
    #[doc(hidden)]
    pub fn set_account(&mut self, consumer: u64, key: Option<u32>) {
        self.account = (consumer, key);
    }

    /// Sets the token's `sub` claim.
    pub fn set_subject(&mut self, subject: &str) {
        self.subject = Some(TargetRef::Subject(subject).fingerprint());
    }

    /// Sets the token's `jti` claim.
    pub fn set_jwt_id(&mut self, id: &str) {
        self.jwt_id = Some(TargetRef::JwtId(id).fingerprint());
    }

    /// Returns the name that stays the same across all keys and tokens of a client.
    pub(crate) fn party(self) -> Option<Fingerprint> {
        self.consumer.or(self.subject)
    }

    pub(crate) fn fingerprints(self) -> impl Iterator<Item = Fingerprint> {
        [self.consumer, self.subject, self.jwt_id].into_iter().flatten()
    }
}

impl Network {
    /// Returns the network of the addresses that share their first `prefix` bits with `address`.
    #[must_use]
    pub fn new(address: IpAddr, prefix: u8) -> Self {
        Self::masked(
            address,
            if address.is_ipv4() { prefix.saturating_add(IPV4_MAPPING_BITS) } else { prefix },
        )
    }

    fn masked(address: IpAddr, bits: u8) -> Self {
        let address = match address {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        let host_mask = u128::MAX.checked_shr(bits.into()).unwrap_or(0);
        Self { first: (address.to_bits() & !host_mask).to_be_bytes(), bits }
    }

    /// Returns whether a ban of this network refuses `address`.
    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        self.size().network_of(address) == Some(self)
    }

    fn first_address(self) -> IpAddr {
        Ipv6Addr::from(self.first).to_canonical()
    }

    pub(crate) fn size(self) -> NetworkSize {
        NetworkSize { is_ipv4: self.first_address().is_ipv4(), bits: self.bits }
    }
}

impl MapKey for NetworkSize {}

impl NetworkSize {
    /// Returns the network of this size that contains `address`, or `None` if the address is of the other family.
    pub(crate) fn network_of(self, address: IpAddr) -> Option<Network> {
        (address.to_canonical().is_ipv4() == self.is_ipv4).then(|| Network::masked(address, self.bits))
    }
}

impl fmt::Display for Network {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = self.first_address();
        let prefix = if address.is_ipv4() { self.bits.saturating_sub(IPV4_MAPPING_BITS) } else { self.bits };
        write!(formatter, "{address}/{prefix}")
    }
}
