//! Removes entries from the text of a tokens file.

use crate::{
    given::child,
    layout::{Sources, rewrite},
    problem::Problem,
    yaml,
};

/// Returns a tokens file without the entries of `name`, and keeps its comments. The caller must validate the result.
///
/// # Errors
/// Fails if `text` is not YAML.
pub fn remove_token(text: &str, name: &str) -> Result<String, Problem> {
    let Some(mut root) = yaml::parse(text)? else { return Ok(text.to_owned()) };
    if let yaml::Value::Map(sections) = &mut root.value
        && let [(_, yaml::Node { value: yaml::Value::List(entries), .. })] = &mut sections[..]
    {
        entries.retain(|entry| child(entry, "name").and_then(yaml::Node::scalar_text) != Some(name));
    }
    Ok(rewrite(&root, Sources { frame: text, ..Sources::default() }))
}
