//! Expands `discovery.docker.default_rule`, a small subset of Go's templates.

use super::container::Container;

/// Replaces runs of non-alphanumeric characters with `-`, like Traefik's `normalize` template function.
pub(super) fn normalize_like_traefik(name: &str) -> String {
    let words = name.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("-")
}

/// Expands the template of the default rule. Returns `None` if the template uses anything but names and
/// labels.
pub(super) fn expand_default_rule_template(
    template: &str,
    container: &Container,
    name: &str,
) -> Option<String> {
    let (mut rule, mut rest) = (String::new(), template);
    while let Some((before, after)) = rest.split_once("{{") {
        let (expression, after) = after.split_once("}}")?;
        let words = expression.split([' ', '|', '(', ')']).filter(|word| !word.is_empty());
        let (normalize, words): (Vec<&str>, Vec<&str>) = words.partition(|word| *word == "normalize");
        let value = match words[..] {
            [".Name"] => name,
            [".ContainerName"] => container.name.as_str(),
            ["index", ".Labels", key] => container.label(key.trim_matches('"')).unwrap_or_default(),
            _ => return None,
        };
        rule.push_str(before);
        rule.push_str(&if normalize.is_empty() { value.to_owned() } else { normalize_like_traefik(value) });
        rest = after;
    }
    Some(rule + rest)
}
