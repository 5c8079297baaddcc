//! Compares the meaning of two gateway documents.
//!
//! Both are printed in the same layout before their lines are compared, so that comments, quotes, anchors, the
//! order of keys and the choice between YAML and JSON never appear as changes. Secrets are never printed.

use std::collections::HashMap;

use crate::{
    check,
    diff::diff,
    document::Document,
    field::is_null,
    given::{child, empty_mapping},
    merge::yaml_to_json,
    problem::{Place, Problem},
    redact::compared::redact_pair,
    serialize::{flow_text, serialize_tree},
    short_forms::has_short_forms,
    table::Table,
    yaml::{self, Node, Value},
};

/// Returns the unified diff between two documents, each given as a label and a text. The result is empty if they
/// mean the same. A secret is marked as changed if both texts contain its value and the values differ.
///
/// # Errors
/// Fails if a text is not YAML or JSON.
pub fn diff_documents(
    (old_label, old): (&str, &str),
    (new_label, new): (&str, &str),
) -> Result<String, Problem> {
    let (mut before, mut after) = (parse(old)?, parse(new)?);
    if let (Ok((old, _)), Ok((new, _))) = (check::stored_document(old), check::stored_document(new)) {
        adopt_equivalent_entries(&mut before, &after, (&old, &new));
    }
    align(&mut before, &after);
    sort_sections(&mut before);
    redact_pair(&mut before, &parse(old)?, &mut after);
    let print = |tree: &Node| match new.trim_start().starts_with('{') {
        _ if entries(tree).is_empty() => String::new(),
        true => serialize_tree(tree, true),
        false => print_yaml(tree, &before, &after),
    };
    Ok(diff(old_label, &print(&before), new_label, &print(&after)))
}

fn parse(text: &str) -> Result<Node, Problem> {
    let mut root = yaml::parse(text)?.unwrap_or_else(|| empty_mapping(Place::default()));
    let Value::Map(sections) = &mut root.value else {
        return Err(Problem::at(root.place, "", "this is not a gateway document", None));
    };
    sections.retain(|(_, value)| !is_null(value));
    sort_sections(&mut root);
    Ok(root)
}

fn sort_sections(root: &mut Node) {
    if let Value::Map(sections) = &mut root.value {
        sections.sort_by_key(|(name, _)| {
            Document::keys().iter().position(|key| Some(key.name) == name.scalar_text())
        });
    }
}

fn item_name(item: &Node) -> &str {
    child(item, "name").and_then(Node::scalar_text).unwrap_or_default()
}

/// Returns the values of a mapping with their keys, or the items of a list with their `name`.
fn entries(node: &Node) -> Vec<(&str, &Node)> {
    match &node.value {
        Value::Scalar { .. } => Vec::new(),
        Value::List(items) => items.iter().map(|item| (item_name(item), item)).collect(),
        Value::Map(pairs) => {
            pairs.iter().map(|(key, value)| (key.scalar_text().unwrap_or_default(), value)).collect()
        }
    }
}

/// Calls `visit` for each entry of `old` that `new` has too. List items without a name are paired by position.
fn for_common_entries(old: &mut Node, new: &Node, mut visit: impl FnMut(&str, &mut Node, &Node)) {
    let in_order = entries(new);
    let by_name: HashMap<&str, &Node> = in_order.iter().copied().collect();
    let names: Vec<String> = entries(old).into_iter().map(|(name, _)| name.to_owned()).collect();
    let values: Vec<&mut Node> = match &mut old.value {
        Value::Scalar { .. } => Vec::new(),
        Value::List(items) => items.iter_mut().collect(),
        Value::Map(pairs) => pairs.iter_mut().map(|(_, value)| value).collect(),
    };
    for (index, (name, value)) in names.iter().zip(values).enumerate() {
        let other =
            if name.is_empty() { in_order.get(index).map(|(_, item)| item) } else { by_name.get(&**name) };
        if let Some(other) = other {
            visit(name, value, other);
        }
    }
}

/// Replaces the entries of `before` that only spell the same settings differently, such as `60s` and `1m`.
fn adopt_equivalent_entries(before: &mut Node, after: &Node, (old, new): (&Document, &Document)) {
    let [old_routes, new_routes]: [HashMap<_, _>; 2] =
        [old, new].map(|document| document.routes.iter().map(|route| (route.name.as_str(), route)).collect());
    for_common_entries(before, after, |section, before, after| {
        for_common_entries(before, after, |name, before, after| {
            let is_equivalent = match section {
                // The parsed entry has only the names of what its short forms contain.
                _ if has_short_forms(section, before) || has_short_forms(section, after) => false,
                "listeners" => old.listeners.get(name) == new.listeners.get(name),
                "services" => old.services.get(name) == new.services.get(name),
                "policies" => old.policies.get(name) == new.policies.get(name),
                "budgets" => old.budgets.get(name) == new.budgets.get(name),
                "plans" => old.plans.get(name) == new.plans.get(name),
                "routes" => old_routes.get(name) == new_routes.get(name),
                "limits" => old.limits == new.limits,
                _ => false,
            };
            // The typed settings record neither the owner nor whether a text is a reference.
            let rest = |entry: &Node, document: &Document| {
                let secrets: Vec<_> =
                    document.secrets.of_entry(section, name).map(|own| own.location()).collect();
                (["part", "shared"].map(|key| child(entry, key).map(yaml_to_json)), secrets)
            };
            if is_equivalent && rest(before, old) == rest(after, new) {
                before.clone_from(after);
            }
        });
    });
}

/// Gives `old` the key order and the quoting of `new`.
fn align(old: &mut Node, new: &Node) {
    if old.scalar_text().is_some() && yaml_to_json(old) == yaml_to_json(new) {
        old.value.clone_from(&new.value);
    }
    if let Value::Map(pairs) = &mut old.value {
        let order: HashMap<&str, usize> = entries(new).into_iter().map(|(name, _)| name).zip(0..).collect();
        pairs.sort_by_key(|(key, _)| {
            key.scalar_text().and_then(|name| order.get(name)).copied().unwrap_or(usize::MAX)
        });
    }
    for_common_entries(old, new, |_, old, new| align(old, new));
}

fn is_on_line(node: &Node, line: usize) -> bool {
    // An alias has the position of its anchor, which is earlier in the text.
    node.place.line <= line && entries(node).iter().all(|(_, value)| is_on_line(value, line))
}

/// Prints `tree`, which is `old` or `new`.
fn print_yaml(tree: &Node, old: &Node, new: &Node) -> String {
    let mut text = String::new();
    for (name, section) in entries(tree) {
        let versions: Vec<&Node> = [old, new].into_iter().filter_map(|root| child(root, name)).collect();
        let is_blank = |version: &&Node| version.scalar_text().is_none() && entries(version).is_empty();
        // An empty section equals an absent one, except that only the latter creates the default listener.
        if name != "listeners" && versions.iter().all(is_blank) {
            continue;
        }
        let is_small =
            |version: &&Node| entries(version).len() <= 1 && is_on_line(version, version.place.line);
        text += &match entries(section).is_empty() || versions.iter().all(is_small) {
            true => format!("{name}: {}\n", flow_text(section)),
            false => format!("{name}:\n{}", print_block(section, versions.last().unwrap_or(&section), "  ")),
        };
    }
    text
}

/// Prints the members of a collection. A member takes one line if its counterpart in `model` does, so that both
/// sides of the diff have the layout that the author of the new version chose.
fn print_block(node: &Node, model: &Node, margin: &str) -> String {
    let mut models: HashMap<&str, (&Node, usize)> = HashMap::new();
    for collection in [node, model] {
        for (index, (name, member)) in entries(collection).into_iter().enumerate() {
            let start = if let Value::Map(pairs) = &collection.value { &pairs[index].0 } else { member };
            models.insert(name, (member, start.place.line));
        }
    }
    let (is_list, mut text) = (matches!(node.value, Value::List(_)), String::new());
    for (name, member) in entries(node) {
        let (model, line) = models[name];
        let block = || print_block(member, model, &format!("{margin}  "));
        text += &match (is_list, entries(member).is_empty() || is_on_line(model, line)) {
            (true, true) => format!("{margin}- {}\n", flow_text(member)),
            (true, false) => format!("{margin}- {}", block().trim_start()),
            (false, true) => format!("{margin}{}: {}\n", name.escape_debug(), flow_text(member)),
            (false, false) => format!("{margin}{}:\n{}", name.escape_debug(), block()),
        };
    }
    text
}
