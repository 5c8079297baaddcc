//! How the leader divides budgets among the nodes that ask.
//!
//! Job: [`grants`] makes of the nodes' questions what the leader proposes. Weighted max-min fairness (Bertsekas and
//! Gallager, Data Networks, 6.5.2): nobody who wants less than its fair share gets less than it wants, so no node's
//! burst takes anything from a node that keeps below its own; what nobody wants is spread over all, so that whoever
//! needs it next has it at once (of [`ANY_BUDGET`] also over members that do not ask). Pure: it may change from one build to the next, since `state::budget` alone decides
//! what is granted. A node that asks for [`ANY_BUDGET`] wants nothing of those that it does not name; a budget of which that
//! lease is enough for all goes back to it. Neighbours: `asks` gathers the questions, `leader` proposes the grants.

use std::{
    borrow::Borrow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::state::{ANY_BUDGET, Budgets, Grant, LEASED, NodeId};

/// By how much the leases of all nodes together may be off and stay as they are when they are renewed.
const SLACK_RENEWED: u32 = LEASED / 64;

/// If all nodes together lack less than this, they wait for the next tick.
const SLACK_AT_ONCE: u32 = LEASED / 16;

/// What a node asks for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ask {
    /// How many grants it has seen.
    pub turn: u64,
    /// Its number: the node knows when it asked.
    pub number: u64,
    /// Its weight beside the others'.
    pub weight: u32,
    /// By budget, the part of [`WHOLE`](crate::state::WHOLE) that it has use for; more than the whole if it must refuse
    /// requests.
    pub wanted: BTreeMap<Arc<str>, u32>,
    /// By budget, the part that it is still using though its lease is smaller.
    pub held: BTreeMap<Arc<str>, u32>,
}

// === impl Ask ===

impl Ask {
    /// None: the node does not share this budget.
    fn wants(&self, budget: &str) -> Option<u32> {
        self.wanted.get(budget).copied().or_else(|| self.takes_any().then_some(0))
    }

    fn takes_any(&self) -> bool {
        self.wanted.contains_key(ANY_BUDGET)
    }
}

/// What to propose. With `renew` every node that asked gets its leases for another while; without, only those
/// whose leases change because somebody lacks a good deal or has no lease yet, or because all of the `members` ask for a new budget.
#[must_use]
pub fn grants(
    budgets: &Budgets,
    asks: &BTreeMap<NodeId, impl Borrow<Ask>>,
    members: usize,
    renew: bool,
) -> Vec<Grant> {
    let asks: BTreeMap<NodeId, &Ask> = asks.iter().map(|(node, ask)| (*node, ask.borrow())).collect();
    let sharing = Sharing { budgets, asks: &asks, members, renew };
    let mut changed: BTreeMap<NodeId, Vec<(Arc<str>, u32)>> = BTreeMap::new();
    let mut asking = asks.clone();
    asking.retain(|node, ask| budgets.turn(*node) == ask.turn);
    for budget in sharing.to_divide() {
        for (node, part) in sharing.changes(&asking, budget) {
            changed.entry(node).or_default().push((budget.clone(), part));
        }
    }
    let mut grants = Vec::new();
    for (node, ask) in asking {
        let mut parts = changed.remove(&node).unwrap_or_default();
        if renew && !ask.takes_any() {
            // Budgets that its document no longer has.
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

/// What a division goes by.
#[derive(Clone, Copy)]
struct Sharing<'a> {
    budgets: &'a Budgets,
    asks: &'a BTreeMap<NodeId, &'a Ask>,
    members: usize,
    renew: bool,
}

impl<'a> Sharing<'a> {
    /// Between two ticks, only the budgets of which somebody has too little or nothing.
    fn to_divide(self) -> BTreeSet<&'a Arc<str>> {
        let mut names = if self.renew { self.budgets.named() } else { BTreeSet::new() };
        for (node, ask) in self.asks {
            let lacks = |budget: &str, wanted: u32| self.budgets.part(*node, budget) < wanted.max(1);
            let wanted = ask.wanted.iter().filter(|(budget, wanted)| lacks(budget, **wanted));
            names.extend(wanted.map(|(budget, _)| budget));
        }
        names
    }

    /// Whether everybody has use for no more of `budget` than it has of any.
    fn needs_no_name(self, budget: &str) -> bool {
        let is_served = |(node, ask): (&NodeId, &&Ask)| {
            let any = self.budgets.part(*node, ANY_BUDGET);
            any > 0 && ask.wants(budget).is_some_and(|wanted| wanted <= any)
        };
        budget != ANY_BUDGET && self.asks.iter().all(is_served)
    }

    /// The nodes whose part of one budget is to be another one, or that have to confirm that it is smaller. Only those in
    /// `asking` can be granted anything now; the others have their fair share all the same.
    fn changes(self, asking: &BTreeMap<NodeId, &Ask>, budget: &Arc<str>) -> Vec<(NodeId, u32)> {
        let Self { budgets, asks, members, renew } = self;
        if renew && self.needs_no_name(budget) {
            // The state gives what there is room for, and forgets the name once the two leases are equal.
            let any = asking.keys().map(|node| (*node, budgets.part(*node, ANY_BUDGET)));
            return any.filter(|(node, any)| budgets.part(*node, budget) != *any).collect();
        }
        let sharing = asks.iter().filter_map(|(node, ask)| Some((*node, ask.wants(budget)?, ask.weight)));
        let sharing: Vec<(NodeId, u32, u32)> = sharing.collect();
        let wants: Vec<(u32, u32)> = sharing.iter().map(|(_, wanted, weight)| (*wanted, *weight)).collect();
        let is_any = **budget == *ANY_BUDGET;
        // Members that have not asked yet keep their part of it free, or they would wait until the others have given it back.
        let whole =
            if is_any { LEASED / count(members.max(sharing.len())) * count(sharing.len()) } else { LEASED };
        let fair = divide(whole, &wants);
        let held: Vec<u32> = sharing.iter().map(|(node, ..)| budgets.part(*node, budget)).collect();
        let still = |ask: &Ask| ask.held.get(budget).copied().unwrap_or(0);
        let mut free = budgets.free(budget, |node| asking.get(&node).map(|ask| still(ask)));
        if is_any && !renew {
            let first =
                (0..sharing.len()).filter(|at| held[*at] == 0 && asking.contains_key(&sharing[*at].0));
            let mut grant = |at: usize| {
                // With unequal weights, those who asked before may have more than their part. A tiny rest is not granted.
                let part = Some(fair[at].min(free))
                    .filter(|part| *part > 0 && *part >= fair[at].min(LEASED / count(members)) / 2)?;
                free -= part;
                Some((sharing[at].0, part))
            };
            return first.filter_map(&mut grant).collect();
        }
        // Were the first who asks given all of it, the others would begin with nothing.
        let is_new = free == LEASED && (renew || sharing.len() >= members);
        let slack = if renew { SLACK_RENEWED } else { SLACK_AT_ONCE };
        let lacks = (0..sharing.len()).map(|at| fair[at].min(wants[at].0).saturating_sub(held[at]));
        let lacks: u32 = lacks.sum();
        // Nobody lacks anything now, but somebody would at its next request.
        let is_uneven = || (0..sharing.len()).any(|at| held[at] < fair[at] / 2);
        if lacks <= slack && !is_new && !(renew && (free > slack || is_uneven())) {
            return Vec::new();
        }
        // Of many nodes each gives next to nothing to a new one, which needs it all the same.
        let slack = if is_any && is_uneven() { 0 } else { slack };
        let slack_each = slack / count(sharing.len());
        let mut changes = Vec::new();
        for (at, (node, ..)) in sharing.iter().enumerate().filter(|(_, (node, ..))| asking.contains_key(node))
        {
            let more = fair[at].saturating_sub(held[at]).min(free);
            let part = fair[at].min(held[at] + more);
            if is_new || part.abs_diff(held[at]) > slack_each {
                free -= more;
                changes.push((*node, part));
            } else if budgets.is_shrinking(*node, budget, still(asks[node])) {
                changes.push((*node, held[at]));
            }
        }
        changes
    }
}

/// To divide by.
fn count(nodes: usize) -> u32 {
    u32::try_from(nodes).unwrap_or(u32::MAX).max(1)
}

/// Divides `whole` among those who want so much, each with its weight.
#[must_use]
pub fn divide(whole: u32, wants: &[(u32, u32)]) -> Vec<u32> {
    let weight = |at: usize| u64::from(wants[at].1.max(1));
    let mut order: Vec<usize> = (0..wants.len()).collect();
    // Whoever wants least for its weight is served first: what it leaves is for the others.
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

    fn ask(turn: u64, wanted: u32) -> Ask {
        Ask { turn, number: turn, weight: 1, wanted: [("b".into(), wanted)].into(), ..Ask::default() }
    }

    #[test]
    fn who_wants_little_gets_it_and_the_rest_is_shared_alike() {
        assert_eq!(divide(900, &[(100, 1), (5000, 1), (700, 1)]), [100, 400, 400]);
        assert_eq!(divide(900, &[(0, 1), (300, 1), (0, 1)]), [200, 500, 200], "what is left is spread");
        assert_eq!(divide(900, &[(5000, 1), (5000, 2)]), [300, 600]);
        assert_eq!(divide(900, &[]), [0; 0]);
    }

    #[test]
    fn leases_move_at_once_only_where_somebody_lacks_a_good_deal() {
        let budgets = Budgets::default();
        let asks = [(1, ask(0, 0)), (2, ask(0, 0))].into();
        assert_eq!(grants(&budgets, &asks, 3, false), [], "the third one has not asked yet");
        let first = grants(&budgets, &asks, 2, false);
        assert_eq!(first.len(), 2, "a new budget is divided at once");
        assert!(first.iter().all(|grant| grant.parts == [("b".into(), LEASED / 2)]));
        assert_eq!(
            grants(&budgets, &[(1, ask(3, WHOLE))].into(), 1, true),
            [],
            "it has not seen its last grant"
        );
    }

    #[test]
    fn each_member_gets_its_first_lease_at_once_whoever_asked_before_and_whenever_a_tick_came() {
        let mut state = State::default();
        let mut asks = BTreeMap::new();
        for node in 1..=5 {
            let member = NewNode { name: format!("n{node}"), incarnation: node, id: Some(node) };
            state.apply(Command::AdmitNode(member), 0, &mut Vec::new());
            asks.insert(
                node,
                Ask {
                    weight: if node == 5 { 8 } else { 1 },
                    wanted: [(ANY_BUDGET.into(), 0)].into(),
                    ..Ask::default()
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
        fn a_division_is_whole_and_takes_nothing_from_the_modest(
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
