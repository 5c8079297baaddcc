//! The leader's algorithm for dividing cluster-wide rate limits (budgets) into per-node shares (leases).
//!
//! [`grants`] uses weighted max-min fairness (Bertsekas and Gallager, Data Networks, 6.5.2). A node that
//! wants less than its fair share gets all it wants, so a burst on another node takes nothing from it. Unused
//! capacity is spread over all nodes, so that it is available as soon as demand rises. Of [`ANY_BUDGET`], a
//! share is also reserved for members that have sent no request.
//!
//! A node that requests [`ANY_BUDGET`] has no demand for the budgets that it does not name. A budget returns
//! to that wildcard lease once the lease covers every node's demand.
//!
//! The algorithm is pure and may change between builds, because only `state::budget` decides what is granted.

use std::{
    borrow::Borrow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::state::{ANY_BUDGET, Budgets, Grant, LEASED, NodeId};

/// The leader's periodic renewal does not rebalance a rate limit if the nodes' shares differ from the fair
/// shares by at most this much in total.
const SHARE_TOLERANCE_AT_RENEWAL: u32 = LEASED / 64;

/// If the nodes together lack at most this share of a rate limit, the leader corrects their leases at its
/// next periodic renewal instead of immediately.
const SHARE_TOLERANCE_BETWEEN_RENEWALS: u32 = LEASED / 16;

/// A node's request to the leader for time-limited shares (leases) of cluster-wide rate limits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaseDemand {
    /// The number of rate-limit grants that the node has seen. The leader ignores the request if it has made
    /// another grant since.
    pub turn: u64,
    /// The sequence number of this request. The grant repeats it, so that the node can measure the lease's
    /// duration from when it sent the request.
    pub number: u64,
    /// The node's weight relative to the other nodes.
    pub weight: u32,
    /// The share of each rate limit that the node wants, where [`WHOLE`](crate::state::WHOLE) is 100 %. It
    /// may exceed 100 %.
    pub wanted: BTreeMap<Arc<str>, u32>,
    /// The share of each limit that the node's in-flight requests still use after its granted share was
    /// reduced.
    pub held: BTreeMap<Arc<str>, u32>,
}

impl LeaseDemand {
    /// Returns the share of the rate limit `budget` that the node wants, or `None` if the node does not use
    /// that limit.
    fn demand_for(&self, budget: &str) -> Option<u32> {
        self.wanted.get(budget).copied().or_else(|| self.requests_wildcard_lease().then_some(0))
    }

    fn requests_wildcard_lease(&self) -> bool {
        self.wanted.contains_key(ANY_BUDGET)
    }
}

/// Computes the shares (leases) of cluster-wide rate limits that the leader should propose.
///
/// With `renew`, the leases of every requesting node are extended. Otherwise leases change only if a node has
/// a large shortfall or no lease yet, or if all `members` request a new rate limit.
#[must_use]
pub fn grants(
    budgets: &Budgets,
    asks: &BTreeMap<NodeId, impl Borrow<LeaseDemand>>,
    members: usize,
    renew: bool,
) -> Vec<Grant> {
    let asks: BTreeMap<NodeId, &LeaseDemand> = asks.iter().map(|(node, ask)| (*node, ask.borrow())).collect();
    let sharing = ShareAllocationInput { budgets, asks: &asks, members, renew };
    let mut changed: BTreeMap<NodeId, Vec<(Arc<str>, u32)>> = BTreeMap::new();
    let mut asking = asks.clone();
    asking.retain(|node, ask| budgets.turn(*node) == ask.turn);
    for budget in sharing.budgets_to_divide() {
        for (node, part) in sharing.changed_shares(&asking, budget) {
            changed.entry(node).or_default().push((budget.clone(), part));
        }
    }
    let mut grants = Vec::new();
    for (node, ask) in asking {
        let mut parts = changed.remove(&node).unwrap_or_default();
        if renew && !ask.requests_wildcard_lease() {
            // Set the node's share to 0 for the rate limits that it no longer has in its configuration.
            let held = budgets.holding(node).parts;
            parts
                .extend(held.into_keys().filter(|name| !ask.wanted.contains_key(name)).map(|name| (name, 0)));
        }
        if renew || !parts.is_empty() {
            let held = ask.held.iter().map(|(budget, held)| (budget.clone(), *held)).collect();
            grants.push(Grant { node, turn: ask.turn, ask: ask.number, parts, held });
        }
    }
    grants
}

#[derive(Clone, Copy)]
struct ShareAllocationInput<'a> {
    budgets: &'a Budgets,
    asks: &'a BTreeMap<NodeId, &'a LeaseDemand>,
    members: usize,
    renew: bool,
}

impl<'a> ShareAllocationInput<'a> {
    /// Returns the rate limits to rebalance. Except at the periodic renewal, these are only the limits of
    /// which some node has no share or less than it wants.
    fn budgets_to_divide(self) -> BTreeSet<&'a Arc<str>> {
        let mut names = if self.renew { self.budgets.named() } else { BTreeSet::new() };
        for (node, ask) in self.asks {
            let lacks = |budget: &str, wanted: u32| self.budgets.part(*node, budget) < wanted.max(1);
            let wanted = ask.wanted.iter().filter(|(budget, wanted)| lacks(budget, **wanted));
            names.extend(wanted.map(|(budget, _)| budget));
        }
        names
    }

    /// Returns whether every node's default (wildcard) share is enough for its traffic under the rate limit
    /// `budget`.
    fn is_covered_by_wildcard(self, budget: &str) -> bool {
        let is_served = |(node, ask): (&NodeId, &&LeaseDemand)| {
            let any = self.budgets.part(*node, ANY_BUDGET);
            any > 0 && ask.demand_for(budget).is_some_and(|wanted| wanted <= any)
        };
        budget != ANY_BUDGET && self.asks.iter().all(is_served)
    }

    /// Returns the new share of the rate limit `budget` for each node whose share changes, or that has
    /// capacity to release. Only nodes in `asking` get a grant, but the fair shares of the other nodes stay
    /// reserved.
    fn changed_shares(
        self,
        asking: &BTreeMap<NodeId, &LeaseDemand>,
        budget: &Arc<str>,
    ) -> Vec<(NodeId, u32)> {
        let Self { budgets, asks, members, renew } = self;
        if renew && self.is_covered_by_wildcard(budget) {
            // No node needs more of this rate limit than its default (wildcard) share, so reset every node to
            // that share. The state machine then stops storing separate shares for this limit.
            let any = asking.keys().map(|node| (*node, budgets.part(*node, ANY_BUDGET)));
            return any.filter(|(node, any)| budgets.part(*node, budget) != *any).collect();
        }
        let sharing =
            asks.iter().filter_map(|(node, ask)| Some((*node, ask.demand_for(budget)?, ask.weight)));
        let sharing: Vec<(NodeId, u32, u32)> = sharing.collect();
        let wants: Vec<(u32, u32)> = sharing.iter().map(|(_, wanted, weight)| (*wanted, *weight)).collect();
        let is_any = **budget == *ANY_BUDGET;
        // Reserve a default share of the rate limits for members that have requested none yet. Otherwise they
        // would have to wait until the other nodes release capacity.
        let whole = if is_any {
            LEASED / node_count_as_divisor(members.max(sharing.len())) * node_count_as_divisor(sharing.len())
        } else {
            LEASED
        };
        let fair = divide(whole, &wants);
        let held: Vec<u32> = sharing.iter().map(|(node, ..)| budgets.part(*node, budget)).collect();
        let still_used = |ask: &LeaseDemand| ask.held.get(budget).copied().unwrap_or(0);
        let mut free = budgets.free(budget, |node| asking.get(&node).map(|ask| still_used(ask)));
        if is_any && !renew {
            let first =
                (0..sharing.len()).filter(|at| held[*at] == 0 && asking.contains_key(&sharing[*at].0));
            let mut grant = |at: usize| {
                // Limit the grant to the free capacity, because with unequal weights other nodes may hold
                // more than their fair share. If very little is free, grant nothing.
                let part = Some(fair[at].min(free)).filter(|part| {
                    *part > 0 && *part >= fair[at].min(LEASED / node_count_as_divisor(members)) / 2
                })?;
                free -= part;
                Some((sharing[at].0, part))
            };
            return first.filter_map(&mut grant).collect();
        }
        // Divide a new rate limit only once all members have requested a share, or at the periodic renewal.
        // Otherwise the first requester would get all of it.
        let is_new = free == LEASED && (renew || sharing.len() >= members);
        let slack = if renew { SHARE_TOLERANCE_AT_RENEWAL } else { SHARE_TOLERANCE_BETWEEN_RENEWALS };
        let lacks = (0..sharing.len()).map(|at| fair[at].min(wants[at].0).saturating_sub(held[at]));
        let lacks: u32 = lacks.sum();
        // Also rebalance if a node has under half of its fair share of the rate limit, because it would
        // reject requests as soon as its traffic rises.
        let is_uneven = || (0..sharing.len()).any(|at| held[at] < fair[at] / 2);
        if lacks <= slack && !is_new && !(renew && (free > slack || is_uneven())) {
            return Vec::new();
        }
        // Apply even tiny changes while the nodes' default rate-limit shares are uneven, because a new member
        // of a large cluster gets its share in tiny amounts from all other nodes.
        let slack = if is_any && is_uneven() { 0 } else { slack };
        let slack_each = slack / node_count_as_divisor(sharing.len());
        let mut changes = Vec::new();
        for (at, (node, ..)) in sharing.iter().enumerate().filter(|(_, (node, ..))| asking.contains_key(node))
        {
            let more = fair[at].saturating_sub(held[at]).min(free);
            let part = fair[at].min(held[at] + more);
            if is_new || part.abs_diff(held[at]) > slack_each {
                free -= more;
                changes.push((*node, part));
            } else if budgets.is_shrinking(*node, budget, still_used(asks[node])) {
                changes.push((*node, held[at]));
            }
        }
        changes
    }
}

fn node_count_as_divisor(nodes: usize) -> u32 {
    u32::try_from(nodes).unwrap_or(u32::MAX).max(1)
}

/// Divides `whole` by weighted max-min fairness. `wants` holds the demand and the weight of each node.
#[must_use]
pub fn divide(whole: u32, wants: &[(u32, u32)]) -> Vec<u32> {
    let weight = |at: usize| u64::from(wants[at].1.max(1));
    let mut order: Vec<usize> = (0..wants.len()).collect();
    // Serve the smallest demand per weight first, so that its unused share goes to the remaining nodes.
    order.sort_by_key(|at| u64::from(wants[*at].0) * u64::from(u32::MAX) / weight(*at));
    let mut parts = vec![0; wants.len()];
    let (mut left, mut weights) = (u64::from(whole), order.iter().map(|at| weight(*at)).sum::<u64>());
    for at in &order {
        let fair = left * weight(*at) / weights;
        let part = u64::from(wants[*at].0).min(fair);
        parts[*at] = part;
        left -= part;
        weights -= weight(*at);
    }
    let weights: u64 = order.iter().map(|at| weight(*at)).sum();
    let spread = |at: usize| parts[at] + left * weight(at) / weights.max(1);
    (0..wants.len()).map(|at| u32::try_from(spread(at)).unwrap_or(whole)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::state::{Command, NewNode, State, WHOLE};

    fn lease_demand(turn: u64, wanted: u32) -> LeaseDemand {
        LeaseDemand {
            turn,
            number: turn,
            weight: 1,
            wanted: [("b".into(), wanted)].into(),
            ..LeaseDemand::default()
        }
    }

    #[test]
    fn small_demands_are_met_and_the_rest_is_divided_by_weight() {
        assert_eq!(divide(900, &[(100, 1), (5000, 1), (700, 1)]), [100, 400, 400]);
        assert_eq!(divide(900, &[(0, 1), (300, 1), (0, 1)]), [200, 500, 200], "what is left is spread");
        assert_eq!(divide(900, &[(5000, 1), (5000, 2)]), [300, 600]);
        assert_eq!(divide(900, &[]), [0; 0]);
    }

    #[test]
    fn a_new_budget_is_granted_once_all_members_request_it() {
        let budgets = Budgets::default();
        let asks = [(1, lease_demand(0, 0)), (2, lease_demand(0, 0))].into();
        assert_eq!(grants(&budgets, &asks, 3, false), [], "the third one has not asked yet");
        let first = grants(&budgets, &asks, 2, false);
        assert_eq!(first.len(), 2, "a new budget is divided at once");
        assert!(first.iter().all(|grant| grant.parts == [("b".into(), LEASED / 2)]));
        assert_eq!(
            grants(&budgets, &[(1, lease_demand(3, WHOLE))].into(), 1, true),
            [],
            "it has not seen its last grant"
        );
    }

    #[test]
    fn each_new_member_gets_its_first_lease_immediately() {
        let mut state = State::default();
        let mut asks = BTreeMap::new();
        for node in 1..=5 {
            let member = NewNode { name: format!("n{node}"), incarnation: node, id: Some(node) };
            state.apply(Command::AdmitNode(member), 0, &mut Vec::new());
            asks.insert(
                node,
                LeaseDemand {
                    weight: if node == 5 { 8 } else { 1 },
                    wanted: [(ANY_BUDGET.into(), 0)].into(),
                    ..LeaseDemand::default()
                },
            );
            for renew in [false, true] {
                asks.iter_mut().for_each(|(node, ask)| ask.turn = state.budgets().turn(*node));
                let granted = grants(state.budgets(), &asks, 5, renew);
                state.apply(Command::Lease(granted), 0, &mut Vec::new());
                assert!(state.budgets().part(node, "b") >= LEASED / 5, "node {node}");
            }
        }
    }

    proptest! {
        #[test]
        fn a_division_uses_the_whole_budget_and_gives_each_node_its_fair_share(
            wants in prop::collection::vec((0..4 * WHOLE, 1..64u32), 1..40),
        ) {
            let parts = divide(LEASED, &wants);
            let sum: u64 = parts.iter().map(|part| u64::from(*part)).sum();
            prop_assert!(sum <= u64::from(LEASED) && sum + 2 * wants.len() as u64 >= u64::from(LEASED));
            let weights: u64 = wants.iter().map(|(_, weight)| u64::from(*weight)).sum();
            for ((wanted, weight), part) in wants.iter().zip(&parts) {
                let fair = u64::from(LEASED) * u64::from(*weight) / weights;
                prop_assert!(u64::from(*part) + 1 >= fair.min(u64::from(*wanted)));
            }
        }
    }
}
