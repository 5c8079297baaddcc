//! Redacts two versions of a document so that a diff shows which secrets changed, but not their values.

use std::collections::{HashMap, HashSet};

use super::{MARK, RedactionRule, keep::visit_corresponding_scalars, visit_secrets};
use crate::yaml::{Node, Style, Value};

/// Redacts `old` and `new`, and marks the secrets in `new` that have another value in `old`. `original` is the
/// tree of `old` as it was parsed.
pub(crate) fn redact_pair(old: &mut Node, original: &Node, new: &mut Node) {
    // Secrets are identified by their position and text, so that an alias under another key is redacted too.
    let mut shown = HashMap::new();
    for root in [&*old, original, &*new] {
        visit_secrets(root, &mut Vec::new(), RedactionRule::for_document_root(), &mut |node, form, _| {
            let known = shown.entry(identity(node)).or_insert_with(|| form.to_string());
            if *known != form {
                *known = MARK.to_owned();
            }
        });
    }
    let (mut changed, mut inherited) = (HashSet::new(), Vec::new());
    visit_corresponding_scalars(new, Some(old), &mut |node, before| {
        let Some((now, before)) = before.map(|before| (identity(node), identity(before))) else { return };
        let is_redacted = [&now, &before].iter().any(|(.., text)| text.trim_end().ends_with(MARK));
        if now.2 != before.2 && !is_redacted && shown.contains_key(&before) {
            changed.insert(now);
        } else if let Some(form) = shown.get(&now).filter(|_| now.2 == before.2) {
            inherited.push((before, form.clone()));
        }
    });
    for (scalar, form) in inherited {
        shown.entry(scalar).or_insert(form);
    }
    replace_scalars(old, &|scalar| shown.get(scalar).cloned());
    replace_scalars(new, &|scalar| {
        let suffix = if changed.contains(scalar) { " (changed)" } else { "" };
        shown.get(scalar).map(|form| format!("{form}{suffix}"))
    });
}

/// The line, column and text of a scalar.
type ScalarIdentity = (usize, usize, String);

fn identity(node: &Node) -> ScalarIdentity {
    (node.place.line, node.place.column, node.scalar_text().unwrap_or_default().to_owned())
}

fn replace_scalars(node: &mut Node, replacement: &impl Fn(&ScalarIdentity) -> Option<String>) {
    match &mut node.value {
        Value::Scalar { .. } => {
            if let Some(text) = replacement(&identity(node)) {
                node.value = Value::Scalar { text, style: Style::Quoted };
            }
        }
        Value::List(items) => items.iter_mut().for_each(|item| replace_scalars(item, replacement)),
        Value::Map(pairs) => {
            let children = pairs.iter_mut().flat_map(|(key, value)| [key, value]);
            children.for_each(|child| replace_scalars(child, replacement));
        }
    }
}
