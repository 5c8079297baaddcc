//! Pairs the items of a list in an edited document with the items that the list had before.
//!
//! A wrong pair would give one route or policy the secrets of another, so an item stays unpaired if the edit has two readings.

use std::collections::HashMap;

use super::{MARK, RedactionRule, is_redaction_placeholder, redacted_form, visit_secrets};
use crate::{
    given::child,
    yaml::{Node, Value},
};

/// The keys by which a reader recognises a route.
const ROUTE_IDENTITY: [&str; 4] = ["name", "listeners", "match", "service"];

/// Maximum length of a list whose policies are compared with each other, which takes quadratic time.
const COMPARED_POLICIES_MAX: usize = 64;

struct Pairing<'a, 'n> {
    old: &'a [Node],
    new: &'n [Node],
    /// The index of the old item for each new item.
    pairs: Vec<Option<usize>>,
    is_taken: Vec<bool>,
}

/// Returns the old item, if any, for each new item of the list under `key`. No old item is returned twice.
pub(super) fn counterparts<'a>(key: &str, old: &'a [Node], new: &[Node]) -> Vec<Option<&'a Node>> {
    let mut pairing = Pairing { old, new, pairs: vec![None; new.len()], is_taken: vec![false; old.len()] };
    match key {
        "routes" => pairing.pair_routes(),
        "policies" => pairing.pair_policies(),
        _ => pairing.pair_by_name(),
    }
    pairing.pairs.into_iter().map(|index| Some(&old[index?])).collect()
}

impl Pairing<'_, '_> {
    /// Pairs the items with one name in order, if there are equally many old and new ones.
    fn pair_by_name(&mut self) {
        let mut groups = HashMap::<_, (Vec<_>, Vec<_>)>::new();
        for (index, item) in self.old.iter().enumerate() {
            groups.entry(item_name(item)).or_default().0.push(index);
        }
        for (index, item) in self.new.iter().enumerate() {
            groups.entry(item_name(item)).or_default().1.push(index);
        }
        for (old, new) in groups.into_values() {
            self.pair_in_order(&old, &new);
        }
    }

    fn pair_in_order(&mut self, old: &[usize], new: &[usize]) {
        for (before, now) in old.iter().zip(new).filter(|_| old.len() == new.len()) {
            (self.pairs[*now], self.is_taken[*before]) = (Some(*before), true);
        }
    }

    /// Pairs routes by name. A name can move from one route to another, so if the edit changes the identity of any route with secrets,
    /// a route with placeholders in its own policies must be unchanged, or be the only route with secrets that the edit concerns.
    /// That route must either keep its name, or change nothing else and take a name that no route had.
    fn pair_routes(&mut self) {
        let (old, new) = (self.old, self.new);
        self.pair_by_name();
        let (former, edited) = self.edited_routes(has_same_identity);
        if former.is_empty() && edited.is_empty() {
            return;
        }
        let (former, edited) = self.edited_routes(has_same_settings);
        edited.iter().for_each(|index| self.pairs[*index] = None);
        let (&[before], &[now]) = (&former[..], &edited[..]) else { return };
        let (route, previous) = (&new[now], &old[before]);
        let is_same_route = if item_name(route) == item_name(previous) {
            // An edited policy that looks like the policy of another route may be a copy of that one.
            redacted_policies(route).all(|policy| {
                has_policy(previous, policy) || !old.iter().any(|other| has_policy(other, policy))
            })
        } else {
            differs_only_in(&["name", "part"], route, previous)
                && old.iter().all(|other| item_name(other) != item_name(route))
        };
        if is_same_route {
            self.pairs.iter_mut().for_each(|pair| _ = pair.take_if(|other| *other == before));
            self.pairs[now] = Some(before);
        }
    }

    /// Returns the old routes with secrets, and the new routes with placeholders in their policies, that have no namesake for which
    /// `is_same` holds.
    fn edited_routes(&self, is_same: impl Fn(&Node, &Node) -> bool) -> (Vec<usize>, Vec<usize>) {
        let (mut is_kept, mut edited) = (vec![false; self.old.len()], Vec::new());
        for (index, route) in self.new.iter().enumerate() {
            match self.pairs[index].filter(|before| is_same(route, &self.old[*before])) {
                Some(before) => is_kept[before] = true,
                None => edited.extend(redacted_policies(route).next().map(|_| index)),
            }
        }
        let is_former =
            |index: &usize| !is_kept[*index] && has_secret(&self.old[*index], route_rule(), |_, _| true);
        ((0..self.old.len()).filter(is_former).collect(), edited)
    }

    /// Pairs the unchanged policies first, and then an edited policy with the only remaining one of its kind.
    fn pair_policies(&mut self) {
        let (old, new) = (self.old, self.new);
        if old.len().max(new.len()) <= COMPARED_POLICIES_MAX {
            for policy in new {
                let fitting = |index: &usize| {
                    !self.is_taken[*index] && looks_alike(policy, &old[*index], policy_rule())
                };
                let candidates: Vec<_> = (0..old.len()).filter(fitting).collect();
                let Some(first) = candidates.first() else { continue };
                let rival = |index: &usize| {
                    self.pairs[*index].is_none() && looks_alike(&new[*index], &old[*first], policy_rule())
                };
                let rivals: Vec<_> = (0..new.len()).filter(rival).collect();
                self.pair_in_order(&candidates, &rivals);
            }
        }
        self.pair_by_kind();
    }

    /// Pairs a remaining new policy with a remaining old one if no other remaining policy has any of its kinds with secrets.
    fn pair_by_kind(&mut self) {
        let (old, new) = (self.old, self.new);
        let mut holders = HashMap::<_, (Vec<_>, usize)>::new();
        for index in (0..old.len()).filter(|index| !self.is_taken[*index]) {
            entries(&old[index]).for_each(|(kind, _)| holders.entry(kind).or_default().0.push(index));
        }
        let unpaired: Vec<_> = (0..new.len()).filter(|index| self.pairs[*index].is_none()).collect();
        for (kind, _) in unpaired.iter().flat_map(|index| entries(&new[*index])) {
            holders.entry(kind).or_default().1 += 1;
        }
        for index in unpaired {
            let mut sources = entries(&new[index])
                .filter(|(kind, _)| !holders[kind].0.is_empty())
                .filter(|(kind, value)| has_secret(value, policy_rule().child(kind), |_, _| true))
                .map(|(kind, _)| match &holders[kind] {
                    (before, 1) if before.len() == 1 => Some(before[0]),
                    _ => None,
                });
            if let Some(Some(before)) = sources.next()
                && sources.all(|other| other == Some(before))
                && !self.is_taken[before]
            {
                self.pair_in_order(&[before], &[index]);
            }
        }
    }
}

/// Returns the items of a route's `policies`, up to the number that is compared.
fn policies(route: &Node) -> &[Node] {
    match child(route, "policies").map(|list| &list.value) {
        Some(Value::List(policies)) => &policies[..policies.len().min(COMPARED_POLICIES_MAX)],
        _ => &[],
    }
}

fn route_rule() -> RedactionRule {
    RedactionRule::for_document_root().child("routes")
}

fn policy_rule() -> RedactionRule {
    route_rule().child("policies")
}

fn has_secret(node: &Node, rule: RedactionRule, is_counted: impl Fn(&Node, &str) -> bool) -> bool {
    let mut is_found = false;
    visit_secrets(node, &mut Vec::new(), rule, &mut |node, shown, _| is_found |= is_counted(node, &shown));
    is_found
}

fn redacted_policies(route: &Node) -> impl Iterator<Item = &Node> {
    policies(route).iter().filter(|policy| has_secret(policy, policy_rule(), is_redaction_placeholder))
}

fn has_policy(old: &Node, policy: &Node) -> bool {
    policies(old).iter().any(|own| looks_alike(policy, own, policy_rule()))
}

fn has_same_identity(new: &Node, old: &Node) -> bool {
    ROUTE_IDENTITY.iter().all(|key| agrees(new, old, key))
        && redacted_policies(new).all(|policy| has_policy(old, policy))
}

/// Ignores `part`, which only some of the routes in a patched text have.
fn has_same_settings(new: &Node, old: &Node) -> bool {
    differs_only_in(&["part"], new, old)
}

fn differs_only_in(ignored: &[&str], new: &Node, old: &Node) -> bool {
    entries(new).count().abs_diff(entries(old).count()) <= 1
        && entries(new).chain(entries(old)).all(|(key, _)| ignored.contains(&key) || agrees(new, old, key))
}

fn agrees(new: &Node, old: &Node, key: &str) -> bool {
    match (child(new, key), child(old, key)) {
        (Some(new), Some(old)) => looks_alike(new, old, route_rule().child(key)),
        (new, old) => new.is_none() && old.is_none(),
    }
}

/// Returns whether two nodes are equal once they are redacted. A comparison of the secrets would let a caller confirm a guess.
fn looks_alike(new: &Node, old: &Node, rule: RedactionRule) -> bool {
    match (&new.value, &old.value) {
        (Value::Scalar { text: new, .. }, Value::Scalar { text: old, .. }) => {
            let shown = |text| redacted_form(text, rule.secrecy).unwrap_or_else(|| String::from(text).into());
            new.trim_end() == MARK || shown(new.as_str()) == shown(old.as_str())
        }
        (Value::List(new), Value::List(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| looks_alike(new, old, rule))
        }
        (Value::Map(new), Value::Map(old)) if new.len() == old.len() => {
            let old: HashMap<_, _> = old.iter().map(|(key, value)| (key.scalar_text(), value)).collect();
            new.iter().all(|(key, value)| {
                let rule = rule.child(key.scalar_text().unwrap_or_default());
                old.get(&key.scalar_text()).is_some_and(|old| looks_alike(value, old, rule))
            })
        }
        _ => false,
    }
}

fn item_name(item: &Node) -> &str {
    child(item, "name").and_then(Node::scalar_text).unwrap_or_default()
}

/// Returns the keys of a mapping with their values.
fn entries(node: &Node) -> impl Iterator<Item = (&str, &Node)> {
    let pairs = if let Value::Map(pairs) = &node.value { pairs.as_slice() } else { &[] };
    pairs.iter().filter_map(|(key, value)| Some((key.scalar_text()?, value)))
}
