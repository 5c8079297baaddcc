//! Pairs the items of a list in an edited document with the items that the list had before.
//!
//! A wrong pair would give one route or policy the secrets of another, so an item stays unpaired if the edit has two readings.

use std::collections::HashMap;

use super::{MARK, RedactionRule, is_redaction_placeholder, redacted_form, visit_secrets};
use crate::{
    document::policy::PolicyKeys,
    given::child,
    table::Table,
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
        _ => pairing.pair_by_name(usize::MAX),
    }
    pairing.pairs.into_iter().map(|index| Some(&old[index?])).collect()
}

impl Pairing<'_, '_> {
    /// Pairs the remaining items with one name in order, if there are equally many old and new ones, and at most `count_max`.
    fn pair_by_name(&mut self, count_max: usize) {
        let mut groups = HashMap::<_, (Vec<_>, Vec<_>)>::new();
        for (index, item) in self.old.iter().enumerate().filter(|(index, _)| !self.is_taken[*index]) {
            groups.entry(item_name(item)).or_default().0.push(index);
        }
        for (index, item) in self.new.iter().enumerate().filter(|(index, _)| self.pairs[*index].is_none()) {
            groups.entry(item_name(item)).or_default().1.push(index);
        }
        for (old, new) in groups.into_values().filter(|(old, _)| old.len() <= count_max) {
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
    fn pair_routes(&mut self) {
        let (old, new) = (self.old, self.new);
        self.pair_by_name(usize::MAX);
        let (former, edited) = self.edited_routes(has_same_identity);
        if former.is_empty() && edited.is_empty() {
            return;
        }
        let (former, edited) = self.edited_routes(has_same_settings);
        edited.iter().for_each(|index| self.pairs[*index] = None);
        let (&[before], &[now]) = (&former[..], &edited[..]) else { return };
        let (route, others) = (&new[now], old[..before].iter().chain(&old[before + 1..]));
        let is_equal = |key: &&str| agrees(route, &old[before], key);
        let is_related = ROUTE_IDENTITY.iter().any(|key| child(route, key).is_some() && is_equal(key));
        // A route with a new name and other new settings may be a copy of any route whose policy looks the same.
        let is_recognised = is_equal(&"name") || ROUTE_IDENTITY[1..].iter().all(is_equal);
        let may_be_copy = |policy| {
            !(is_recognised && has_policy(&old[before], policy))
                && others.clone().any(|other| has_policy(other, policy))
        };
        if is_related && !redacted_policies(route).any(may_be_copy) {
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
        self.pair_by_name(1);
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
    let (Value::Map(new_pairs), Value::Map(old_pairs)) = (&new.value, &old.value) else { return false };
    let mut keys = new_pairs.iter().chain(old_pairs).filter_map(|(key, _)| key.scalar_text());
    new_pairs.len().abs_diff(old_pairs.len()) <= 1 && keys.all(|key| key == "part" || agrees(new, old, key))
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

/// A policy inside a route has no name, and is identified by its first key.
fn item_name(item: &Node) -> &str {
    let first_key = if let Value::Map(pairs) = &item.value {
        pairs.first().and_then(|(key, _)| key.scalar_text())
    } else {
        None
    };
    let kind = first_key.filter(|name| PolicyKeys::keys().iter().any(|key| key.name == *name));
    child(item, "name").and_then(Node::scalar_text).or(kind).unwrap_or_default()
}
