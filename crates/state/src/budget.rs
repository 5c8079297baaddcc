//! The leases that nodes hold on cluster-wide rate limits (budgets).
//!
//! A budget is only a name here, and a lease is a fraction of [`WHOLE`]. The gateway document defines the
//! rate, so changing the rate changes no lease. The leader proposes the shares (`budgets::division`), and
//! this module grants them as far as capacity is free.
//!
//! At every log index and for every budget:
//! - The shares that may be in use, including the floors, never exceed the whole.
//! - A node uses its previous lease until it has seen the next one. A reduced lease therefore counts at its
//!   old size until the node confirms the reduction through [`Grant::turn`].
//! - A lease that is not renewed expires at the first tick that is [`LEASE`] after the grant. The node
//!   measures from the time of its request, which is earlier, so it has stopped by then.
//!
//! Each node also has a floor, a small share that is never leased to others and that it may use while
//! partitioned. A lease of [`ANY_BUDGET`] covers every budget for which the node has no named lease, so idle
//! budgets need no storage.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::types::NodeId;

/// The fixed-point value that represents 100 % of a cluster-wide rate limit.
pub const WHOLE: u32 = 1 << 24;

/// The share of each rate limit that is reserved, so that every node has a guaranteed minimum.
const GUARANTEED_SHARES_TOTAL: u32 = WHOLE / 32;

/// The share of each rate limit that the leader can distribute among the nodes.
pub const LEASED: u32 = WHOLE - GUARANTEED_SHARES_TOTAL;

/// How long a node may use a granted share of a rate limit. It is long enough to span a leader election
/// between two renewals.
pub const LEASE: Duration = Duration::from_secs(3);

/// The wildcard name under which a node gets a default share of all rate limits at once. No real rate limit
/// can have this name.
pub const ANY_BUDGET: &str = "*";

/// The first storage format in which a node can lease a share of all rate limits at once ([`ANY_BUDGET`]).
pub const WILDCARD_LEASE_SINCE_FORMAT: u8 = 6;

/// The time-limited shares (leases) that the nodes have of the cluster-wide rate limits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Budgets {
    holders: BTreeMap<NodeId, NodeLeases>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct NodeLeases {
    /// The number of rate-limit grants that the node has received. A request with another count is stale.
    turn: u64,
    /// The sequence number of the node's last granted request for rate-limit shares.
    ask: u64,
    /// When the node's rate-limit shares expire, on the replicated clock.
    until_ms: u64,
    leases: BTreeMap<Arc<str>, Lease>,
}

/// A node's share of one rate limit, where [`WHOLE`] is 100 %.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Lease {
    part: u32,
    /// The node's previous share of the rate limit, which it uses until it learns of the new share.
    before: u32,
}

/// The leader's response to a node's request for shares of the cluster-wide rate limits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The requesting node.
    pub node: NodeId,
    /// The number of grants that the node had seen when it sent the request. This grant is ignored if there
    /// has been another since.
    pub turn: u64,
    /// The sequence number of the granted request, so that the node can measure the lease's duration from
    /// when it sent that request.
    pub ask: u64,
    /// The node's new share of each listed rate limit. Its other shares are unchanged.
    pub parts: Vec<(Arc<str>, u32)>,
    /// The share of each limit that the node reported as still in use. It may exceed the granted share,
    /// because in-flight client requests are not aborted.
    pub held: Vec<(Arc<str>, u32)>,
}

/// A node's current shares of the cluster-wide rate limits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GrantedLeases {
    /// The number of rate-limit grants that the node has received. Its next request must repeat this count,
    /// or is ignored as stale.
    pub turn: u64,
    /// The sequence number of the node's last granted request for rate-limit shares.
    pub ask: u64,
    /// The node's share of each rate limit, where [`WHOLE`] is 100 %. Unlisted limits use the wildcard entry,
    /// [`ANY_BUDGET`].
    pub parts: BTreeMap<Arc<str>, u32>,
}

/// Returns for how many nodes a guaranteed minimum share of each rate limit is reserved. The node count
/// `spenders` is rounded up to a power of four, so that a partitioned node's minimum usually stays valid
/// while other nodes join.
#[must_use]
pub fn places(spenders: usize) -> u32 {
    let mut places = 4;
    while (places as usize) < spenders {
        places *= 4;
    }
    if spenders == 1 { 1 } else { places }
}

/// Returns the guaranteed minimum share of every rate limit for each of `spenders` nodes, which needs no
/// grant from the leader. A single node gets 100 %.
#[must_use]
pub fn floor(spenders: usize) -> u32 {
    match places(spenders) {
        1 => WHOLE,
        places => GUARANTEED_SHARES_TOTAL / places,
    }
}

impl Budgets {
    /// Returns the rate-limit shares that are leased to `node`.
    #[must_use]
    pub fn holding(&self, node: NodeId) -> GrantedLeases {
        let Some(holder) = self.holders.get(&node) else { return GrantedLeases::default() };
        let parts = holder.leases.iter().map(|(budget, lease)| (budget.clone(), lease.part)).collect();
        GrantedLeases { turn: holder.turn, ask: holder.ask, parts }
    }

    /// Returns how many times the leader has granted rate-limit shares to `node`.
    #[must_use]
    pub fn turn(&self, node: NodeId) -> u64 {
        self.holders.get(&node).map_or(0, |holder| holder.turn)
    }

    pub(super) fn has_unexpired_lease(&self, node: NodeId) -> bool {
        self.holders.get(&node).is_some_and(|holder| !holder.leases.is_empty())
    }

    /// Returns the share of the rate limit `budget` that is leased to `node`.
    #[must_use]
    pub fn part(&self, node: NodeId, budget: &str) -> u32 {
        self.effective_lease(node, budget).part
    }

    /// Returns the unallocated share of the rate limit `budget`.
    ///
    /// The callback `seen` returns the share that a node reports as still in use, or `None` if the node has
    /// not confirmed its latest grant. Such a node counts with the larger of its old and new share.
    #[must_use]
    pub fn free(&self, budget: &str, seen: impl Fn(NodeId) -> Option<u32>) -> u32 {
        let used = self.holders.keys().map(|node| {
            let lease = self.effective_lease(*node, budget);
            seen(*node).map_or(lease.max_share_in_use(), |held| lease.part.max(held))
        });
        LEASED.saturating_sub(used.fold(0, u32::saturating_add))
    }

    /// Returns whether more of the rate limit `budget` is reserved for `node` than it needs. That is the case
    /// if its previous share exceeds both its current share and its reported use, `held`.
    #[must_use]
    pub fn is_shrinking(&self, node: NodeId, budget: &str, held: u32) -> bool {
        let lease = self.effective_lease(node, budget);
        lease.before > lease.part.max(held)
    }

    /// Returns the names of all rate limits for which some node has a share stored under that name.
    #[must_use]
    pub fn named(&self) -> BTreeSet<&Arc<str>> {
        self.holders.values().flat_map(|holder| holder.leases.keys()).collect()
    }

    fn effective_lease(&self, node: NodeId, budget: &str) -> Lease {
        self.holders.get(&node).map(|holder| holder.effective_lease(budget)).unwrap_or_default()
    }

    /// Gives the nodes the rate-limit shares in `grants`, capping each share at the unallocated capacity.
    pub(super) fn grant(&mut self, mut grants: Vec<Grant>, now_ms: u64) {
        let until_ms = now_ms + LEASE.as_millis() as u64;
        grants.retain(|grant| self.holders.entry(grant.node).or_default().renew(grant, until_ms));
        let granted = || grants.iter().flat_map(|grant| &grant.parts).map(|(budget, _)| budget);
        // Collect the rate limits that are divided individually. An increase of a node's default (wildcard)
        // share must not apply to them, because they may have less free capacity.
        let named: BTreeSet<Arc<str>> = match granted().any(|budget| **budget == *ANY_BUDGET) {
            true => self.named().into_iter().chain(granted()).cloned().collect(),
            false => BTreeSet::new(),
        };
        let mut free: BTreeMap<&str, u32> = BTreeMap::new();
        for Grant { node, parts, .. } in &grants {
            for (budget, part) in parts {
                let free = free.entry(budget).or_insert_with(|| self.free(budget, |_| None));
                let Some(holder) = self.holders.get_mut(node) else { continue };
                if **budget == *ANY_BUDGET && *part > holder.effective_lease(ANY_BUDGET).max_share_in_use() {
                    for budget in &named {
                        holder.named_lease_mut(budget);
                    }
                }
                let lease = holder.named_lease_mut(budget);
                let available = *free + lease.max_share_in_use();
                lease.part = available.min(*part);
                *free = available - lease.max_share_in_use();
            }
        }
        for grant in &grants {
            if let Some(holder) = self.holders.get_mut(&grant.node) {
                holder.remove_redundant_leases();
            }
        }
    }

    /// Frees the rate-limit shares that were not renewed in time. If `is_gone` is true for their node, its
    /// entry is deleted too.
    pub(super) fn expire(&mut self, now_ms: u64, is_gone: impl Fn(NodeId) -> bool) {
        self.holders.retain(|node, holder| {
            if holder.until_ms > now_ms {
                return true;
            }
            holder.leases.clear();
            !is_gone(*node)
        });
    }
}

impl NodeLeases {
    fn effective_lease(&self, budget: &str) -> Lease {
        self.leases.get(budget).or_else(|| self.leases.get(ANY_BUDGET)).copied().unwrap_or_default()
    }

    /// Returns the node's entry for the rate limit `budget`, creating it from the wildcard entry if
    /// necessary.
    fn named_lease_mut(&mut self, budget: &Arc<str>) -> &mut Lease {
        let lease = self.effective_lease(budget);
        self.leases.entry(budget.clone()).or_insert(lease)
    }

    /// Extends the node's rate-limit leases to `until_ms`. Returns `false` if the grant is stale.
    fn renew(&mut self, grant: &Grant, until_ms: u64) -> bool {
        if self.turn != grant.turn {
            return false;
        }
        (self.turn, self.ask, self.until_ms) = (grant.turn + 1, grant.ask, until_ms);
        let held: BTreeMap<&Arc<str>, u32> =
            grant.held.iter().map(|(budget, held)| (budget, *held)).collect();
        for budget in held.keys() {
            self.named_lease_mut(budget);
        }
        // Release the node's previous rate-limit shares, because its request proves that it has seen the
        // current ones. Capacity that it reports as in use stays reserved.
        for (budget, lease) in &mut self.leases {
            lease.before =
                held.get(budget).copied().unwrap_or(0).min(lease.max_share_in_use()).max(lease.part);
        }
        true
    }

    fn remove_redundant_leases(&mut self) {
        let any = self.effective_lease(ANY_BUDGET);
        let is_needed = |budget: &str, lease: Lease| match budget {
            ANY_BUDGET => lease.max_share_in_use() > 0,
            _ => lease != any,
        };
        self.leases.retain(|budget, lease| is_needed(budget, *lease));
    }
}

impl Lease {
    fn max_share_in_use(self) -> u32 {
        self.part.max(self.before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(node: NodeId, turn: u64, part: u32) -> Grant {
        Grant { node, turn, ask: 7, parts: vec![("b".into(), part)], held: Vec::new() }
    }

    #[test]
    fn a_reduced_lease_is_not_reassigned_until_its_node_confirms() {
        let mut budgets = Budgets::default();
        budgets.grant(vec![grant(1, 0, WHOLE)], 0);
        assert_eq!(budgets.part(1, "b"), LEASED, "the floors are never leased");
        budgets.grant(vec![grant(1, 1, 1000)], 0);
        budgets.grant(vec![grant(2, 0, LEASED)], 0);
        assert_eq!(budgets.part(2, "b"), 0, "node 1 has not confirmed its smaller lease");
        budgets.grant(vec![grant(2, 1, LEASED), grant(1, 2, 1000)], 0);
        assert_eq!(budgets.part(2, "b"), LEASED - 1000);
    }

    #[test]
    fn a_share_still_in_use_is_not_reassigned() {
        let mut budgets = Budgets::default();
        budgets.grant(vec![grant(1, 0, 9000)], 0);
        budgets.grant(vec![grant(1, 1, 1000)], 0);
        let held = vec![("b".into(), 5000)];
        budgets.grant(vec![Grant { held, ..grant(1, 2, 1000) }, grant(2, 0, LEASED)], 0);
        assert_eq!(budgets.part(2, "b"), LEASED - 5000);
        budgets.grant(vec![grant(1, 3, 1000), grant(2, 1, LEASED)], 0);
        assert_eq!(budgets.part(2, "b"), LEASED - 1000);
    }

    fn wildcard_grant(node: NodeId, turn: u64, part: u32) -> Grant {
        Grant { parts: vec![(ANY_BUDGET.into(), part)], ..grant(node, turn, 0) }
    }

    #[test]
    fn a_wildcard_lease_does_not_take_rate_limit_shares_leased_to_other_nodes() {
        let mut budgets = Budgets::default();
        budgets.grant(vec![wildcard_grant(1, 0, 1000), grant(2, 0, LEASED)], 0);
        assert_eq!([1, 2].map(|node| budgets.part(node, "b")), [0, LEASED]);
        assert_eq!([1, 2].map(|node| budgets.part(node, "other")), [1000, 0]);
        budgets.grant(vec![wildcard_grant(1, 1, 5000)], 0);
        assert_eq!(["b", "other"].map(|budget| budgets.part(1, budget)), [0, 5000]);
        budgets.grant(vec![Grant { parts: vec![("other".into(), LEASED)], ..grant(2, 1, 0) }], 0);
        assert_eq!(budgets.part(2, "other"), LEASED - 5000);
    }

    #[test]
    fn a_share_still_in_use_under_a_wildcard_lease_is_not_reassigned() {
        let mut budgets = Budgets::default();
        budgets.grant(vec![wildcard_grant(1, 0, 9000)], 0);
        budgets.grant(vec![wildcard_grant(1, 1, 1000)], 0);
        let held = vec![("b".into(), 5000)];
        budgets.grant(vec![Grant { held, ..wildcard_grant(1, 2, 1000) }, wildcard_grant(2, 0, LEASED)], 0);
        assert_eq!(budgets.part(2, "other"), LEASED - 1000);
        budgets.grant(vec![grant(2, 1, LEASED)], 0);
        assert_eq!(budgets.part(2, "b"), LEASED - 5000);
    }

    #[test]
    fn a_request_older_than_the_last_grant_is_ignored() {
        let mut budgets = Budgets::default();
        budgets.grant(vec![grant(1, 0, 5000)], 0);
        budgets.grant(vec![grant(1, 0, 10)], 0);
        assert_eq!(budgets.holding(1).turn, 1);
        assert_eq!(budgets.part(1, "b"), 5000);
    }

    #[test]
    fn a_lease_ends_unless_it_is_renewed() {
        let mut budgets = Budgets::default();
        budgets.grant(vec![grant(1, 0, 5000)], 1000);
        budgets.expire(3999, |_| false);
        assert_eq!(budgets.free("b", |_| None), LEASED - 5000);
        budgets.expire(4000, |_| false);
        assert_eq!(budgets.free("b", |_| None), LEASED);
        assert_eq!(budgets.turn(1), 1, "an old request stays stale");
    }

    #[test]
    fn guaranteed_and_leased_shares_together_never_exceed_the_rate_limit() {
        for members in [2, 3, 4, 5, 16, 17, 300] {
            assert!(places(members) as usize >= members);
            assert!(floor(members) > 0 && floor(members) * places(members) + LEASED <= WHOLE, "{members}");
        }
        assert_eq!((places(1), floor(1)), (1, WHOLE));
    }
}
