//! Applies a JSON merge patch to a gateway document without losing its comments and anchors.

use std::collections::HashMap;

use crate::{
    field::is_null,
    given::empty_mapping,
    layout::{Sources, rewrite},
    merge::merge,
    problem::Problem,
    redact::without_secrets_in_comments,
    yaml::{self, Node, Value},
};

/// Returns the document `content` with `patch` merged into it (RFC 7396). The result is JSON, which the programs
/// that send patches can read back, unless `content` is YAML with comments or anchors.
///
/// # Errors
/// Fails if `content` cannot be parsed.
pub fn patch_document(content: &str, patch: &serde_json::Value) -> Result<String, Problem> {
    let is_annotated =
        content.starts_with('#') || ["\n#", " #", " &"].iter().any(|mark| content.contains(mark));
    if is_annotated
        && !content.trim_start().starts_with('{')
        && let (Some(mut tree), Ok(Some(changes))) = (yaml::parse(content)?, yaml::parse(&patch.to_string()))
    {
        merge_node(&mut tree, changes);
        return Ok(rewrite(
            &tree,
            Sources { frame: &*without_secrets_in_comments(content), ..Sources::default() },
        ));
    }
    merge(content, patch)
}

/// Merges `patch` into `target`, and keeps the order of the existing keys.
fn merge_node(target: &mut Node, patch: Node) {
    let Value::Map(changes) = patch.value else {
        target.value = patch.value;
        return;
    };
    let mut pairs: Vec<_> = match &mut target.value {
        Value::Map(pairs) => pairs.drain(..).map(Some).collect(),
        Value::Scalar { .. } | Value::List(_) => Vec::new(),
    };
    let name = |key: &Node| key.scalar_text().map(str::to_owned);
    let indexes: HashMap<_, usize> = pairs.iter().flatten().map(|(key, _)| name(key)).zip(0..).collect();
    for (key, change) in changes {
        let index = indexes.get(&name(&key)).copied().unwrap_or_else(|| {
            pairs.push(Some((key, empty_mapping(change.place))));
            pairs.len() - 1
        });
        match &mut pairs[index] {
            Some((_, value)) if !is_null(&change) => merge_node(value, change),
            pair => *pair = None,
        }
    }
    target.value = Value::Map(pairs.into_iter().flatten().collect());
}
