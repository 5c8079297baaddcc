//! Restores the secrets in a document that was edited from a redacted copy.
//!
//! A caller who may write a document may not read its secrets. A secret is therefore restored only at its
//! original key path, and never reaches another path, even through an alias. The result is parsed again to
//! verify that nothing else changed. Other placeholders remain, and validation rejects them.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap},
};

use super::{
    DocumentSecrets, MARK, Secrecy, SourceScalar, counterparts::counterparts, redact, redacted_form,
    source_scalars,
};
use crate::{
    collect::CollectBTree,
    problem::Place,
    yaml::{self, Node, Value},
};

/// The secret to restore at each placeholder's position, or `None` if the placeholder cannot be resolved.
type SecretsByPlaceholder<'a> = BTreeMap<Place, Option<&'a Node>>;

/// Replaces the placeholders in `text` with the secrets at the same key paths in `current`. List items are
/// matched as in `counterparts`. An unedited copy yields `current` itself, including comments.
#[must_use]
pub fn keep_secrets<'a>(text: &'a str, current: &'a str) -> Cow<'a, str> {
    match (yaml::joined(text), yaml::joined(current)) {
        (Cow::Borrowed(text), Cow::Borrowed(current)) => restore_secrets(text, current),
        (text, current) => Cow::Owned(restore_secrets(&text, &current).into_owned()),
    }
}

fn restore_secrets<'a>(text: &'a str, current: &'a str) -> Cow<'a, str> {
    if !text.contains(MARK) {
        return Cow::Borrowed(text);
    }
    if redact(current) == text {
        return Cow::Borrowed(current);
    }
    let (Ok(Some(new)), Ok(Some(old))) = (yaml::parse(text), yaml::parse(current)) else {
        return Cow::Borrowed(text);
    };
    let restored = find_restorations(&new, &old);
    // First try to insert the secrets exactly as they were written, and fall back to quoting them. JSON
    // always needs quotes.
    let ways = if text.trim_start().starts_with('{') { &[false][..] } else { &[true, false] };
    let with_secrets =
        ways.iter().map(|as_written| substitute_secrets(text, current, &restored, *as_written));
    let mut good = with_secrets.filter(|text| {
        yaml::parse(text)
            .is_ok_and(|root| root.is_some_and(|root| is_restored_exactly(&new, &root, &restored)))
    });
    good.next().map_or(Cow::Borrowed(text), Cow::Owned)
}

fn find_restorations<'a>(new: &Node, old: &'a Node) -> SecretsByPlaceholder<'a> {
    let (secrets, new_secrets) = (DocumentSecrets::find_in(old), DocumentSecrets::find_in(new));
    let mut restored = SecretsByPlaceholder::new();
    visit_corresponding_scalars(new, Some(old), &mut |node, old| {
        let Some(text) = node.scalar_text().map(str::trim_end).filter(|text| text.contains(MARK)) else {
            return;
        };
        let is_shown =
            |old: &&Node| secrets.shown.get(&old.place).is_some_and(|shown| text == MARK || text == shown);
        // Restore a value only if it is still redacted in the edited document. Otherwise a caller could
        // reveal a secret that a YAML alias shares with another setting, by deleting the secret setting.
        let stays_hidden = |old: &&Node| {
            new_secrets.shown.contains_key(&node.place)
                || old.scalar_text().is_some_and(|text| redacted_form(text, Secrecy::Open).is_some())
        };
        let value = old.filter(is_shown).filter(stays_hidden);
        // YAML aliases can use one placeholder under several keys. Restore it only if all those keys had the
        // same secret, so that an alias cannot copy a secret elsewhere.
        let known = restored.entry(node.place).or_insert(value);
        if known.and_then(Node::scalar_text) != value.and_then(Node::scalar_text) {
            *known = None;
        }
    });
    restored
}

/// Visits every scalar in `new` with the node at the same path in `old`. Each old node is used at most once,
/// so that repeated keys cannot inflate the output.
pub(super) fn visit_corresponding_scalars<'a>(
    new: &Node,
    old: Option<&'a Node>,
    visit: &mut impl FnMut(&Node, Option<&'a Node>),
) {
    visit_under_key("", new, old, visit);
}

fn visit_under_key<'a>(
    key: &str,
    new: &Node,
    old: Option<&'a Node>,
    visit: &mut impl FnMut(&Node, Option<&'a Node>),
) {
    match &new.value {
        Value::Scalar { .. } => visit(new, old),
        Value::List(items) => {
            let before = match old.map(|old| &old.value) {
                Some(Value::List(before)) => before.as_slice(),
                _ => &[],
            };
            for (item, counterpart) in items.iter().zip(counterparts(key, before, items)) {
                visit_under_key("", item, counterpart, visit);
            }
        }
        Value::Map(pairs) => {
            let mut before: HashMap<&str, &Node> = match old.map(|old| &old.value) {
                Some(Value::Map(before)) => {
                    before.iter().filter_map(|(key, value)| Some((key.scalar_text()?, value))).collect()
                }
                _ => HashMap::new(),
            };
            for (key, value) in pairs {
                visit_under_key("", key, None, visit);
                let name = key.scalar_text();
                visit_under_key(
                    name.unwrap_or_default(),
                    value,
                    name.and_then(|own| before.remove(own)),
                    visit,
                );
            }
        }
    }
}

/// Substitutes secrets for placeholders, in their source form if `as_written` is set and quoted otherwise.
fn substitute_secrets(
    text: &str,
    current: &str,
    restored: &SecretsByPlaceholder<'_>,
    as_written: bool,
) -> String {
    let [text, current] = [text, current].map(|text| text.strip_prefix('\u{feff}').unwrap_or(text));
    let before: BTreeMap<Place, SourceScalar<'_>> =
        source_scalars(current).map(|written| (written.place, written)).collect_btree();
    let mut out = String::with_capacity(text.len());
    let mut done = 0;
    for mark in source_scalars(text) {
        let Some(node) = restored.get(&mark.place).copied().flatten() else { continue };
        let (Some(value), Some(old)) = (node.scalar_text(), before.get(&node.place)) else { continue };
        out.push_str(&text[done..mark.start]);
        done = mark.start + mark.raw.len();
        out.push_str(&match (mark.is_block, old.is_block) {
            (true, true) => {
                let line = |place: Place| format!("\n{}", " ".repeat(place.column - 1));
                mark.with_trailing_whitespace(
                    &old.raw.trim_end().replace(&line(old.place), &line(mark.place)),
                )
            }
            // Insert the secret as it was written, but with the placeholder's YAML anchor, because the old
            // anchor could change what an alias refers to.
            (false, false) if as_written => {
                mark.with_trailing_whitespace(&format!("{}{}", mark.split_anchor().0, old.split_anchor().1))
            }
            _ => mark.quoted_replacement(value),
        });
    }
    out.push_str(&text[done..]);
    out
}

/// Returns whether `root` differs from `new` only by the restored secrets.
fn is_restored_exactly(new: &Node, root: &Node, restored: &SecretsByPlaceholder<'_>) -> bool {
    match (&new.value, &root.value) {
        (Value::Scalar { text, .. }, Value::Scalar { text: found, .. }) => {
            let value = restored.get(&new.place).copied().flatten().and_then(Node::scalar_text);
            found == value.unwrap_or(text)
        }
        (Value::List(new), Value::List(root)) => {
            new.len() == root.len()
                && new.iter().zip(root).all(|(new, root)| is_restored_exactly(new, root, restored))
        }
        (Value::Map(new), Value::Map(root)) => {
            let same = |(new, root): (&(Node, Node), &(Node, Node))| {
                is_restored_exactly(&new.0, &root.0, restored)
                    && is_restored_exactly(&new.1, &root.1, restored)
            };
            new.len() == root.len() && new.iter().zip(root).all(same)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CURRENT_DOCUMENT: &str = "\
# hunter22 is old
services: { a: { health_check: { path: /up?key=k1 } } }
policies:
  j: { jwt: { secret: 'hunter22', issuer: me } }
  k:
    api_key:
      keys:
        - { name: ann, sha256: aa11 }
        - { name: bob, sha256: bb22 } # second
  p:
    jwt:
      secret: |
        line one
          line two
      issuer: me
  h: { request_headers: { set: { X-Id: &id a b, X-Same: *id } } }
";

    /// Applies `edits` to the redacted document and restores its secrets. Asserts that the result equals the
    /// original with the `expected` edits.
    #[track_caller]
    fn assert_secrets_restored(edits: &[(&str, &str)], expected: &[(&str, &str)]) {
        let edited = |text: &str, edits: &[(&str, &str)]| {
            edits.iter().fold(text.to_owned(), |text, (from, to)| {
                assert!(text.contains(from), "{from} is not in {text}");
                text.replacen(from, to, 1)
            })
        };
        let shown = redact(CURRENT_DOCUMENT);
        assert_eq!(
            keep_secrets(&edited(&shown, edits), CURRENT_DOCUMENT),
            edited(CURRENT_DOCUMENT, expected)
        );
    }

    #[test]
    fn an_unedited_copy_restores_to_the_current_version() {
        assert_secrets_restored(&[], &[]);
    }

    #[test]
    fn restored_secrets_keep_their_original_formatting() {
        let comment = ("# hunter22 is old", "# ***");
        assert_secrets_restored(&[("issuer: me", "issuer: you")], &[comment, ("issuer: me", "issuer: you")]);
        // A list item keeps its secret when its line and index change.
        let ann = "        - { name: ann, sha256: aa11 }\n";
        assert_secrets_restored(&[("        - { name: ann, sha256: \"***\" }\n", "")], &[comment, (ann, "")]);
        assert_secrets_restored(
            &[("      secret: |\n        ***", "      secret: |\n         ***")],
            &[comment, ("        line one\n          line two", "         line one\n           line two")],
        );
        assert_secrets_restored(&[("\"/up?***\"", "/up")], &[comment, ("/up?key=k1", "/up")]);
    }

    #[test]
    fn a_restored_secret_is_quoted_if_its_new_context_requires_it() {
        let current = "policies:\n  h:\n    request_headers:\n      set:\n        X-Key: a, b\n";
        let text =
            r#"{ "policies": { "h": { "request_headers": { "set": { "X-Key": "***", "X-New": "1" } } } } }"#;
        assert_eq!(keep_secrets(text, current), text.replace("***", "a, b"));
        let text = format!("# now\n{text}");
        assert_eq!(keep_secrets(&text, current), text.replace("***", "a, b"));
    }

    /// A writer must not be able to move a secret to a key where it would be displayed or sent.
    #[test]
    fn a_placeholder_at_another_path_is_not_restored() {
        for (from, to) in [
            ("  j: { jwt:", "  other: { jwt:"),
            ("name: bob", "name: eve"),
            ("/up?***", "/down?***"),
            ("secret: \"***\", issuer: me", "secret: &s \"***\", issuer: *s"),
            ("secret: \"***\", issuer: me", "secret: &s \"***\", *s : me"),
            ("secret: \"***\", issuer: me", "issuer: \"***\""),
        ] {
            let shown = redact(CURRENT_DOCUMENT);
            let text = shown.replacen(from, to, 1);
            assert_ne!(text, shown);
            let marks = |text: &str| {
                text.lines().filter(|line| !line.starts_with('#')).collect::<String>().matches(MARK).count()
            };
            let restored = keep_secrets(&text, CURRENT_DOCUMENT);
            assert_eq!(marks(&restored), 1, "{to}: {restored}");
        }
    }

    #[test]
    fn restoring_a_secret_does_not_restore_its_anchor() {
        let current = "policies: { j: { jwt: { secret: &i hunter22 } } }\n";
        let text = "a: &i open\npolicies: { j: { jwt: { secret: \"***\" } } }\nb: *i\n";
        assert_eq!(keep_secrets(text, current), text.replace("\"***\"", "hunter22"));
    }

    #[test]
    fn a_value_redacted_through_an_alias_is_not_restored_without_the_alias() {
        let current = "policies: { a: { jwt: { audience: &t \"hunter22\", secret: *t } } }\n";
        let shown = redact(current);
        assert_eq!(shown, "policies: { a: { jwt: { audience: &t \"***\", secret: *t } } }\n");
        assert_eq!(
            keep_secrets(&shown.replace("jwt: {", "jwt: { issuer: me,"), current),
            current.replace("jwt: {", "jwt: { issuer: me,")
        );
        let stolen = shown.replace("secret: *t", "secret: another");
        assert_eq!(keep_secrets(&stolen, current), stolen);
    }
}
