//! Who may spend how much of each cluster-wide budget.
//!
//! Job: keep every node's leases, and grant new ones as far as there is room. A budget is a name here, and what a node
//! has of it a part of [`WHOLE`]: how many requests that are is the document's business, and a document that
//! changes them changes no lease. Who should get how much is the leader's proposal (`budgets::division`).
//!
//! Invariants, at every index and for every budget:
//! - All that may be in use, the floors included, is never more than the whole.
//! - A node goes on with its last lease until it has seen the next one. So a lease that was made smaller counts as it
//!   was, until the node asks again and says by [`Grant::turn`] that it has seen that.
//! - A lease that is not renewed ends [`LEASE`] after the grant was stamped, at the next tick. Its node counts
//!   from before it asked, which is earlier, so it has stopped by then.
//!
//! Every node has a floor beside its lease, which is never given to others: what it may spend when it is cut off.
//!
//! A node's lease of [`ANY_BUDGET`] stands for every budget of which it has no lease by name, so idle budgets take no room here.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::types::NodeId;
use crate::bugs;

/// All of a budget.
pub const WHOLE: u32 = 1 << 24;

/// All floors together; the rest is leased.
const FLOORS: u32 = WHOLE / 32;

/// What there is to be leased of every budget.
pub const LEASED: u32 = WHOLE - FLOORS;

/// How long a lease lasts: an election, and the ticks before and after it.
pub const LEASE: Duration = Duration::from_secs(3);

/// The name under which all budgets are leased at once. No budget can have it.
pub const ANY_BUDGET: &str = "*";

/// The first format with leases of [`ANY_BUDGET`].
pub(crate) const ANY_BUDGET_SINCE: u8 = 6;

/// The leases of all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Budgets {
    holders: BTreeMap<NodeId, Holder>,
}

/// What one node has of all budgets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Holder {
    /// How many grants it was given.
    turn: u64,
    /// The question that was answered last.
    ask: u64,
    /// When its leases end, on the log clock.
    until_ms: u64,
    leases: BTreeMap<Arc<str>, Lease>,
}

/// Parts of [`WHOLE`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Lease {
    part: u32,
    /// What the node had before, and may still go on with.
    before: u32,
}

/// What a node gets, in response to its question.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// Which node.
    pub node: NodeId,
    /// How many grants it had seen when it asked. If there was another one since, this one is void.
    pub turn: u64,
    /// The number of its question: the node knows when it asked.
    pub ask: u64,
    /// Budgets and the part of each that it is to have; what is not named stays as it is.
    pub parts: Vec<(Arc<str>, u32)>,
    /// Budgets of which it was still using this much when it asked, though its lease may be smaller: requests under way
    /// are not cut off.
    pub held: Vec<(Arc<str>, u32)>,
}

/// What a node has, as it reads it from its own replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holding {
    /// How many grants it was given.
    pub turn: u64,
    /// The question that was answered last.
    pub ask: u64,
    /// By budget, its part of [`WHOLE`]; of those that are missing it has what it has of [`ANY_BUDGET`].
    pub parts: BTreeMap<Arc<str>, u32>,
}

/// How many places there are for floors: more than nodes that spend, and seldom another number, so that a node that is
/// cut off while others come goes on with the floor that it has.
#[must_use]
pub fn places(spenders: usize) -> u32 {
    let mut places = 4;
    while (places as usize) < spenders {
        places *= 4;
    }
    if spenders == 1 { 1 } else { places }
}

/// A node's floor: the part of every budget that is its own whatever happens. All of it, if it is alone.
#[must_use]
pub fn floor(spenders: usize) -> u32 {
    match places(spenders) {
        1 => WHOLE,
        _ if bugs::is("floors-for-each") => FLOORS,
        places => FLOORS / places,
    }
}

// === impl Budgets ===

impl Budgets {
    /// What `node` has.
    #[must_use]
    pub fn holding(&self, node: NodeId) -> Holding {
        let Some(holder) = self.holders.get(&node) else { return Holding::default() };
        let parts = holder.leases.iter().map(|(budget, lease)| (budget.clone(), lease.part)).collect();
        Holding { turn: holder.turn, ask: holder.ask, parts }
    }

    /// How many grants `node` was given.
    #[must_use]
    pub fn turn(&self, node: NodeId) -> u64 {
        self.holders.get(&node).map_or(0, |holder| holder.turn)
    }

    /// Whether `node` may still be spending by a lease.
    pub(super) fn has_leased(&self, node: NodeId) -> bool {
        self.holders.get(&node).is_some_and(|holder| !holder.leases.is_empty())
    }

    /// What `node` has of `budget`.
    #[must_use]
    pub fn part(&self, node: NodeId, budget: &str) -> u32 {
        self.lease(node, budget).part
    }

    /// What of `budget` nobody can be using any more once the nodes for which `seen` has something have said that they
    /// know their last leases, and hold so much all the same.
    #[must_use]
    pub fn free(&self, budget: &str, seen: impl Fn(NodeId) -> Option<u32>) -> u32 {
        let used = self.holders.keys().map(|node| {
            let lease = self.lease(*node, budget);
            seen(*node).map_or(lease.in_use(), |held| lease.part.max(held))
        });
        LEASED.saturating_sub(used.fold(0, u32::saturating_add))
    }

    /// Whether `node` counts as using more of `budget` than it has and `held`.
    #[must_use]
    pub fn is_shrinking(&self, node: NodeId, budget: &str, held: u32) -> bool {
        let lease = self.lease(node, budget);
        lease.before > lease.part.max(held)
    }

    /// The budgets of which somebody has a lease by name.
    #[must_use]
    pub fn named(&self) -> BTreeSet<&Arc<str>> {
        self.holders.values().flat_map(|holder| holder.leases.keys()).collect()
    }

    fn lease(&self, node: NodeId, budget: &str) -> Lease {
        self.holders.get(&node).map(|holder| holder.lease(budget)).unwrap_or_default()
    }

    /// Gives nodes what they are to have, as far as there is room.
    pub(super) fn grant(&mut self, mut grants: Vec<Grant>, now_ms: u64) {
        let until_ms = now_ms + LEASE.as_millis() as u64;
        grants.retain(|grant| self.holders.entry(grant.node).or_default().renew(grant, until_ms));
        let granted = || grants.iter().flat_map(|grant| &grant.parts).map(|(budget, _)| budget);
        // The room for more of all budgets says nothing of those of which others have more by name.
        let named: BTreeSet<Arc<str>> = match granted().any(|budget| **budget == *ANY_BUDGET) {
            true => self.named().into_iter().chain(granted()).cloned().collect(),
            false => BTreeSet::new(),
        };
        let mut free: BTreeMap<&str, u32> = BTreeMap::new();
        for Grant { node, parts, .. } in &grants {
            for (budget, part) in parts {
                let free = free.entry(budget).or_insert_with(|| self.free(budget, |_| None));
                let Some(holder) = self.holders.get_mut(node) else { continue };
                if **budget == *ANY_BUDGET && *part > holder.lease(ANY_BUDGET).in_use() {
                    for budget in &named {
                        holder.by_name(budget);
                    }
                }
                let lease = holder.by_name(budget);
                let room = *free + lease.in_use();
                lease.part = room.min(*part);
                *free = room - lease.in_use();
            }
        }
        for grant in &grants {
            if let Some(holder) = self.holders.get_mut(&grant.node) {
                holder.forget_needless_names();
            }
        }
    }

    /// Ends the leases that were not renewed. A node that `is_gone` is forgotten with its last one.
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

// === impl Holder ===

impl Holder {
    fn lease(&self, budget: &str) -> Lease {
        self.leases.get(budget).or_else(|| self.leases.get(ANY_BUDGET)).copied().unwrap_or_default()
    }

    /// Its lease of `budget`, which from now on does not follow that of [`ANY_BUDGET`].
    fn by_name(&mut self, budget: &Arc<str>) -> &mut Lease {
        let lease = self.lease(budget);
        self.leases.entry(budget.clone()).or_insert(lease)
    }

    /// Lets its leases last until then. False: the grant is void.
    fn renew(&mut self, grant: &Grant, until_ms: u64) -> bool {
        if self.turn != grant.turn {
            return false;
        }
        (self.turn, self.ask, self.until_ms) = (grant.turn + 1, grant.ask, until_ms);
        let held: BTreeMap<&Arc<str>, u32> =
            grant.held.iter().map(|(budget, held)| (budget, *held)).collect();
        for budget in held.keys() {
            self.by_name(budget);
        }
        // It has seen its last leases: what it had before them is over.
        for (budget, lease) in &mut self.leases {
            lease.before = held.get(budget).copied().unwrap_or(0).min(lease.in_use()).max(lease.part);
        }
        true
    }

    fn forget_needless_names(&mut self) {
        let any = self.lease(ANY_BUDGET);
        let is_needed = |budget: &str, lease: Lease| match budget {
            ANY_BUDGET => lease.in_use() > 0,
            _ => lease != any,
        };
        self.leases.retain(|budget, lease| is_needed(budget, *lease));
    }
}

// === impl Lease ===

impl Lease {
    /// The most that its node may be spending.
    fn in_use(self) -> u32 {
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
    fn nobody_gets_what_another_one_may_still_spend() {
        let mut budgets = Budgets::default();
        budgets.grant(vec![grant(1, 0, WHOLE)], 0);
        assert_eq!(budgets.part(1, "b"), LEASED, "the floors are never leased");
        budgets.grant(vec![grant(1, 1, 1000)], 0);
        budgets.grant(vec![grant(2, 0, LEASED)], 0);
        assert_eq!(budgets.part(2, "b"), 0, "the first has not said that it knows of its smaller lease");
        budgets.grant(vec![grant(2, 1, LEASED), grant(1, 2, 1000)], 0);
        assert_eq!(budgets.part(2, "b"), LEASED - 1000);
    }

    #[test]
    fn what_a_node_still_holds_is_nobody_elses() {
        let mut budgets = Budgets::default();
        budgets.grant(vec![grant(1, 0, 9000)], 0);
        budgets.grant(vec![grant(1, 1, 1000)], 0);
        let held = vec![("b".into(), 5000)];
        budgets.grant(vec![Grant { held, ..grant(1, 2, 1000) }, grant(2, 0, LEASED)], 0);
        assert_eq!(budgets.part(2, "b"), LEASED - 5000);
        budgets.grant(vec![grant(1, 3, 1000), grant(2, 1, LEASED)], 0);
        assert_eq!(budgets.part(2, "b"), LEASED - 1000);
    }

    fn grant_any(node: NodeId, turn: u64, part: u32) -> Grant {
        Grant { parts: vec![(ANY_BUDGET.into(), part)], ..grant(node, turn, 0) }
    }

    #[test]
    fn a_lease_of_any_budget_counts_for_each_but_does_not_grow_into_what_others_have_by_name() {
        let mut budgets = Budgets::default();
        budgets.grant(vec![grant_any(1, 0, 1000), grant(2, 0, LEASED)], 0);
        assert_eq!([1, 2].map(|node| budgets.part(node, "b")), [0, LEASED]);
        assert_eq!([1, 2].map(|node| budgets.part(node, "other")), [1000, 0]);
        budgets.grant(vec![grant_any(1, 1, 5000)], 0);
        assert_eq!(["b", "other"].map(|budget| budgets.part(1, budget)), [0, 5000]);
        budgets.grant(vec![Grant { parts: vec![("other".into(), LEASED)], ..grant(2, 1, 0) }], 0);
        assert_eq!(budgets.part(2, "other"), LEASED - 5000);
    }

    #[test]
    fn what_a_node_still_holds_by_a_larger_lease_of_any_budget_is_nobody_elses() {
        let mut budgets = Budgets::default();
        budgets.grant(vec![grant_any(1, 0, 9000)], 0);
        budgets.grant(vec![grant_any(1, 1, 1000)], 0);
        let held = vec![("b".into(), 5000)];
        budgets.grant(vec![Grant { held, ..grant_any(1, 2, 1000) }, grant_any(2, 0, LEASED)], 0);
        assert_eq!(budgets.part(2, "other"), LEASED - 1000);
        budgets.grant(vec![grant(2, 1, LEASED)], 0);
        assert_eq!(budgets.part(2, "b"), LEASED - 5000);
    }

    #[test]
    fn a_question_from_before_the_last_grant_is_void() {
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
        assert_eq!(budgets.turn(1), 1, "an old question stays void");
    }

    #[test]
    fn floors_and_leases_are_the_whole_at_most() {
        for members in [2, 3, 4, 5, 16, 17, 300] {
            assert!(places(members) as usize >= members);
            assert!(floor(members) > 0 && floor(members) * places(members) + LEASED <= WHOLE, "{members}");
        }
        assert_eq!((places(1), floor(1)), (1, WHOLE));
    }
}
