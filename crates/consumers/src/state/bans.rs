//! All bans, indexed by id, by target and by end.

use std::{net::IpAddr, sync::Arc};

use serde::{Deserialize, Serialize, Serializer};

use super::{ban_filter::BanFilter, refusal::ConsumerRefusal};
use crate::{
    shared_map::SharedMap,
    target::{BanTarget, Fingerprint, Identity, NetworkSize},
};

/// Maximum number of bans.
pub const BANS_MAX: usize = 250_000;

/// Maximum number of ended bans that one command removes, so that applying it stays short.
const REMOVALS_PER_COMMAND_MAX: usize = 5000;

/// An order to refuse a client. A target may have several bans, and is refused until the last of them ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ban {
    /// The clients to refuse.
    pub target: BanTarget,
    /// A note for operators. Clients do not see it.
    pub reason: Box<str>,
    /// The author of the ban.
    pub by: Box<str>,
    /// The Unix time of the ban's creation.
    pub created_ms: u64,
    /// The Unix time at which the ban ends, or `u64::MAX` if it lasts until it is lifted.
    pub expires_ms: u64,
}

/// All bans. Cloning takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Vec<(u64, Arc<Ban>)>")]
pub struct Bans {
    by_id: SharedMap<u64, Arc<Ban>>,
    /// The end of each ban, by its target and id.
    by_target: SharedMap<(Fingerprint, u64), u64>,
    /// The end and the id of each ban.
    by_end: SharedMap<(u64, u64), ()>,
    /// The number of banned networks of each size. An address is looked up once for each size.
    network_sizes: SharedMap<NetworkSize, usize>,
    network_count: usize,
    filter: BanFilter,
}

impl Ban {
    /// Returns an upper estimate of the encoded size.
    pub(super) fn bytes(&self) -> usize {
        48 + self.target.to_string().len() + self.reason.len() + self.by.len()
    }
}

impl Bans {
    /// Returns the number of bans, including those that have just ended.
    #[must_use]
    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// Returns the bans whose ids are greater than `id`, oldest first.
    pub fn after(&self, id: u64) -> impl Iterator<Item = &(u64, Arc<Ban>)> {
        self.by_id.iter_from(&id.saturating_add(1))
    }

    /// Returns whether a ban of a network refuses `address` at `now_ms`.
    #[must_use]
    pub fn refuses_address(&self, address: IpAddr, now_ms: u64) -> bool {
        let mut networks = self.network_sizes.iter().filter_map(|(size, _)| size.network_of(address));
        networks.any(|network| self.refuses(BanTarget::Network(network).fingerprint(), now_ms))
    }

    /// Returns whether a ban of a consumer, subject or token refuses `identity` at `now_ms`.
    #[must_use]
    pub fn refuses_identity(&self, identity: Identity, now_ms: u64) -> bool {
        self.count() > self.network_count
            && identity.fingerprints().any(|target| self.refuses(target, now_ms))
    }

    /// Returns whether any stored ban has ended at `now_ms`.
    #[must_use]
    pub fn has_ended_bans(&self, now_ms: u64) -> bool {
        self.first_ended(now_ms).is_some()
    }

    pub(super) fn get(&self, id: u64) -> Option<&Arc<Ban>> {
        self.by_id.get(&id)
    }

    fn first_ended(&self, now_ms: u64) -> Option<u64> {
        let ((end_ms, id), ()) = self.by_end.iter().next()?;
        (*end_ms <= now_ms).then_some(*id)
    }

    fn refuses(&self, target: Fingerprint, now_ms: u64) -> bool {
        if !self.filter.may_contain(target) {
            return false;
        }
        let mut bans =
            self.by_target.iter_from(&(target, 0)).take_while(|((banned, _), _)| *banned == target);
        bans.any(|(_, end_ms)| now_ms < *end_ms)
    }

    pub(super) fn insert(&mut self, id: u64, ban: Arc<Ban>) -> Result<(), ConsumerRefusal> {
        if self.count() >= BANS_MAX {
            return Err(ConsumerRefusal::TooManyBans { max: BANS_MAX });
        }
        self.count_network(&ban, 1);
        self.by_target.insert((ban.target.fingerprint(), id), ban.expires_ms);
        self.by_end.insert((ban.expires_ms, id), ());
        if self.filter.is_full() {
            self.filter =
                BanFilter::new(self.by_target.len(), self.by_target.iter().map(|((target, _), _)| *target));
        } else {
            self.filter.insert(ban.target.fingerprint());
        }
        self.by_id.insert(id, ban);
        Ok(())
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Arc<Ban>> {
        let ban = self.by_id.remove(&id)?;
        self.count_network(&ban, -1);
        self.by_target.remove(&(ban.target.fingerprint(), id));
        self.by_end.remove(&(ban.expires_ms, id));
        Some(ban)
    }

    pub(super) fn remove_ended(&mut self, now_ms: u64) {
        for _ in 0..REMOVALS_PER_COMMAND_MAX {
            let Some(id) = self.first_ended(now_ms) else { return };
            self.remove(id);
        }
    }

    fn count_network(&mut self, ban: &Ban, change: isize) {
        let BanTarget::Network(network) = ban.target else { return };
        self.network_count = self.network_count.saturating_add_signed(change);
        let count = self.network_sizes.remove(&network.size()).unwrap_or(0).saturating_add_signed(change);
        if count > 0 {
            self.network_sizes.insert(network.size(), count);
        }
    }
}

impl From<Vec<(u64, Arc<Ban>)>> for Bans {
    fn from(bans: Vec<(u64, Arc<Ban>)>) -> Self {
        let mut counts = Self::default();
        for (_, ban) in &bans {
            counts.count_network(ban, 1);
        }
        Self {
            by_target: bans
                .iter()
                .map(|(id, ban)| ((ban.target.fingerprint(), *id), ban.expires_ms))
                .collect(),
            by_end: bans.iter().map(|(id, ban)| ((ban.expires_ms, *id), ())).collect(),
            filter: BanFilter::new(bans.len(), bans.iter().map(|(_, ban)| ban.target.fingerprint())),
            by_id: bans.into_iter().collect(),
            ..counts
        }
    }
}

impl Serialize for Bans {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.by_id.serialize(serializer)
    }
}
