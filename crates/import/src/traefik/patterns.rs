//! Converts the regular expressions and templates in Traefik's rules to expressions for a whole value.

use gogate_config::{document::ValueRegex, path_regex::is_grouped};

use crate::values::escape_regex;

/// Converts an expression that may match anywhere in a value. Returns `None` if its syntax is unsupported.
pub(super) fn whole_value_regex(regex: &str) -> Option<String> {
    ValueRegex::new(regex, false).ok()?;
    let anchored = regex.strip_prefix('^').and_then(|rest| rest.strip_suffix('$'));
    let anchored = anchored.filter(|inner| !inner.is_empty() && !inner.ends_with('\\') && is_grouped(inner));
    let whole = anchored.map_or_else(|| format!(".*(?:{regex}).*"), str::to_owned);
    ValueRegex::new(&whole, true).is_ok().then_some(whole)
}

/// Returns whether `text` has a Traefik 2 variable such as `{name}`, as opposed to a repetition such as `{2}`.
pub(super) fn is_template(text: &str) -> bool {
    text.match_indices('{').any(|(at, _)| {
        let is_escape = [r"\", r"\p", r"\P", r"\x"].iter().any(|escape| text[..at].ends_with(escape));
        !is_escape && text[at + 1..].starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
    })
}

/// Converts a Traefik 2 template such as `/users/{id:[0-9]+}`. A variable without an expression matches
/// `default`. Returns `None` if the braces are unbalanced.
pub(super) fn template_regex(template: &str, default: &str) -> Option<String> {
    let (mut regex, mut rest) = (String::new(), template);
    while let Some((literal, after)) = rest.split_once('{') {
        let mut depth = 1;
        let end = after.find(|c: char| {
            depth += i32::from(c == '{') - i32::from(c == '}');
            depth == 0
        })?;
        let inner = after[..end].split_once(':').map_or(default, |(_, inner)| inner);
        regex = format!("{regex}{}({inner})", escape_regex(literal));
        rest = &after[end + 1..];
    }
    Some(regex + &escape_regex(rest))
}
