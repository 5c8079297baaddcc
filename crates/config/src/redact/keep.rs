//! A document that was written from a redacted copy gets its secrets back.
//!
//! Job: where the new text has a mark at the path at which the current version shows one, it keeps the value. Invariants:
//! whoever may write a document may not read its secrets, so a value returns to the path that it came from and to no
//! other one, not even by an alias; what comes out is the new text in all else, which is read again to prove it. Marks
//! that stand elsewhere stay, and `refuse_marks` names them. Neighbour: the admin API, before it checks a document.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap},
};

use super::{MARK, Secrecy, Secrets, Written, masked, redact, scalars};
use crate::{
    given::child,
    problem::Place,
    yaml::{self, Node, Value},
};

/// The values that marks stand for, by the place of the mark; none where it stands for none.
type Kept<'a> = BTreeMap<Place, Option<&'a Node>>;

/// `text` with the secrets of `current` where both have the same mark at the same path. A list's item is the same if it
/// has the same `name`. What was not edited at all is `current` itself, comments too.
#[must_use]
pub fn keep_secrets<'a>(text: &'a str, current: &'a str) -> Cow<'a, str> {
    match (yaml::joined(text), yaml::joined(current)) {
        (Cow::Borrowed(text), Cow::Borrowed(current)) => keep(text, current),
        (text, current) => Cow::Owned(keep(&text, &current).into_owned()),
    }
}

fn keep<'a>(text: &'a str, current: &'a str) -> Cow<'a, str> {
    if !text.contains(MARK) {
        return Cow::Borrowed(text);
    }
    if redact(current) == text {
        return Cow::Borrowed(current);
    }
    let (Ok(Some(new)), Ok(Some(old))) = (yaml::parse(text), yaml::parse(current)) else {
        return Cow::Borrowed(text);
    };
    let kept = kept(&new, &old);
    // As they were written, if that can be read where they stand now. JSON stays JSON.
    let ways = if text.trim_start().starts_with('{') { &[false][..] } else { &[true, false] };
    let with_secrets = ways.iter().map(|as_written| put_back(text, current, &kept, *as_written));
    let mut good = with_secrets.filter(|text| {
        yaml::parse(text).is_ok_and(|root| root.is_some_and(|root| is_kept(&new, &root, &kept)))
    });
    good.next().map_or(Cow::Borrowed(text), Cow::Owned)
}

fn kept<'a>(new: &Node, old: &'a Node) -> Kept<'a> {
    let (secrets, anew) = (Secrets::of(old), Secrets::of(new));
    let mut kept = Kept::new();
    pair(new, Some(old), &mut |node, old| {
        let Some(text) = text_of(node).map(str::trim_end).filter(|text| text.contains(MARK)) else { return };
        let is_shown =
            |old: &&Node| secrets.shown.get(&old.place).is_some_and(|shown| text == MARK || text == shown);
        // A value that was hidden for an alias alone would be shown where that is gone.
        let stays_hidden = |old: &&Node| {
            anew.shown.contains_key(&node.place)
                || text_of(old).is_some_and(|text| masked(text, Secrecy::Open).is_some())
        };
        let value = old.filter(is_shown).filter(stays_hidden);
        // An alias would take the value to another path.
        let known = kept.entry(node.place).or_insert(value);
        if known.and_then(text_of) != value.and_then(text_of) {
            *known = None;
        }
    });
    kept
}

/// Visits every single value and key of `new`, with the value that `old` has at the same path. The old one is met once
/// at most, so that nothing grows by being repeated.
fn pair<'a>(new: &Node, old: Option<&'a Node>, visit: &mut impl FnMut(&Node, Option<&'a Node>)) {
    match &new.value {
        Value::Scalar { .. } => visit(new, old),
        Value::List(items) => {
            let before = match old.map(|old| &old.value) {
                Some(Value::List(before)) => before.as_slice(),
                _ => &[],
            };
            let (mut before, now) = (by_name(before), by_name(items));
            for item in items {
                let name = name_of(item);
                // Which of several with one name is gone, nobody can tell.
                let same = before.get_mut(name).filter(|same| same.1 == now[name].1);
                pair(item, same.and_then(|same| same.0.next()), visit);
            }
        }
        Value::Map(pairs) => {
            let mut before: HashMap<&str, &Node> = match old.map(|old| &old.value) {
                Some(Value::Map(before)) => {
                    before.iter().filter_map(|(key, value)| Some((text_of(key)?, value))).collect()
                }
                _ => HashMap::new(),
            };
            for (key, value) in pairs {
                pair(key, None, visit);
                pair(value, text_of(key).and_then(|key| before.remove(key)), visit);
            }
        }
    }
}

/// The items of each name, and how many they are.
fn by_name(items: &[Node]) -> HashMap<&str, (std::vec::IntoIter<&Node>, usize)> {
    let mut named: HashMap<&str, Vec<&Node>> = HashMap::new();
    for item in items {
        named.entry(name_of(item)).or_default().push(item);
    }
    let counted = |items: Vec<_>| {
        let count = items.len();
        (items.into_iter(), count)
    };
    named.into_iter().map(|(name, items)| (name, counted(items))).collect()
}

fn name_of(item: &Node) -> &str {
    child(item, "name").and_then(text_of).unwrap_or_default()
}

fn text_of(node: &Node) -> Option<&str> {
    match &node.value {
        Value::Scalar { text, .. } => Some(text),
        Value::List(_) | Value::Map(_) => None,
    }
}

/// `text` with values for marks: `as_written` in `current`, or in quotes.
fn put_back(text: &str, current: &str, kept: &Kept<'_>, as_written: bool) -> String {
    let [text, current] = [text, current].map(|text| text.strip_prefix('\u{feff}').unwrap_or(text));
    let before: BTreeMap<Place, Written<'_>> =
        scalars(current).map(|written| (written.place, written)).collect();
    let mut out = String::with_capacity(text.len());
    let mut done = 0;
    for mark in scalars(text) {
        let Some(node) = kept.get(&mark.place).copied().flatten() else { continue };
        let (Some(value), Some(old)) = (text_of(node), before.get(&node.place)) else { continue };
        out.push_str(&text[done..mark.start]);
        done = mark.start + mark.raw.len();
        out.push_str(&match (mark.is_block, old.is_block) {
            (true, true) => {
                let line = |place: Place| format!("\n{}", " ".repeat(place.column - 1));
                mark.with_space(&old.raw.trim_end().replace(&line(old.place), &line(mark.place)))
            }
            // The anchor is the new text's own: another one could change what an alias stands for.
            (false, false) if as_written => mark.with_space(&format!("{}{}", mark.parts().0, old.parts().1)),
            _ => mark.quoted(value),
        });
    }
    out.push_str(&text[done..]);
    out
}

/// Whether `root` is `new` with the values in place of the marks, and nothing else.
fn is_kept(new: &Node, root: &Node, kept: &Kept<'_>) -> bool {
    match (&new.value, &root.value) {
        (Value::Scalar { text, .. }, Value::Scalar { text: found, .. }) => {
            let value = kept.get(&new.place).copied().flatten().and_then(text_of);
            found == value.unwrap_or(text)
        }
        (Value::List(new), Value::List(root)) => {
            new.len() == root.len() && new.iter().zip(root).all(|(new, root)| is_kept(new, root, kept))
        }
        (Value::Map(new), Value::Map(root)) => {
            let same = |(new, root): (&(Node, Node), &(Node, Node))| {
                is_kept(&new.0, &root.0, kept) && is_kept(&new.1, &root.1, kept)
            };
            new.len() == root.len() && new.iter().zip(root).all(same)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CURRENT: &str = "\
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

    /// The current document after `edits` of its redacted copy and `expected` edits of itself.
    #[track_caller]
    fn check(edits: &[(&str, &str)], expected: &[(&str, &str)]) {
        let edited = |text: &str, edits: &[(&str, &str)]| {
            edits.iter().fold(text.to_owned(), |text, (from, to)| {
                assert!(text.contains(from), "{from} is not in {text}");
                text.replacen(from, to, 1)
            })
        };
        let shown = redact(CURRENT);
        assert_eq!(keep_secrets(&edited(&shown, edits), CURRENT), edited(CURRENT, expected));
    }

    #[test]
    fn a_copy_that_was_not_edited_is_the_current_version() {
        check(&[], &[]);
    }

    #[test]
    fn an_edited_copy_keeps_its_secrets_as_they_were_written() {
        let comment = ("# hunter22 is old", "# ***");
        check(&[("issuer: me", "issuer: you")], &[comment, ("issuer: me", "issuer: you")]);
        // Another place in the text, and in the list, is the same path.
        let ann = "        - { name: ann, sha256: aa11 }\n";
        check(&[("        - { name: ann, sha256: \"***\" }\n", "")], &[comment, (ann, "")]);
        check(
            &[("      secret: |\n        ***", "      secret: |\n         ***")],
            &[comment, ("        line one\n          line two", "         line one\n           line two")],
        );
        check(&[("\"/up?***\"", "/up")], &[comment, ("/up?key=k1", "/up")]);
    }

    #[test]
    fn a_value_that_cannot_stand_there_as_it_was_written_is_quoted() {
        let current = "policies:\n  h:\n    request_headers:\n      set:\n        X-Key: a, b\n";
        let text =
            r#"{ "policies": { "h": { "request_headers": { "set": { "X-Key": "***", "X-New": "1" } } } } }"#;
        assert_eq!(keep_secrets(text, current), text.replace("***", "a, b"));
        let text = format!("# now\n{text}");
        assert_eq!(keep_secrets(&text, current), text.replace("***", "a, b"));
    }

    /// Whoever may write may not read: `secret` must not come to where it is sent or shown.
    #[test]
    fn a_mark_elsewhere_stays_a_mark() {
        for (from, to) in [
            ("  j: { jwt:", "  other: { jwt:"),
            ("name: bob", "name: eve"),
            ("/up?***", "/down?***"),
            ("secret: \"***\", issuer: me", "secret: &s \"***\", issuer: *s"),
            ("secret: \"***\", issuer: me", "secret: &s \"***\", *s : me"),
            ("secret: \"***\", issuer: me", "issuer: \"***\""),
        ] {
            let shown = redact(CURRENT);
            let text = shown.replacen(from, to, 1);
            assert_ne!(text, shown);
            let marks = |text: &str| {
                text.lines().filter(|line| !line.starts_with('#')).collect::<String>().matches(MARK).count()
            };
            let kept = keep_secrets(&text, CURRENT);
            assert_eq!(marks(&kept), 1, "{to}: {kept}");
        }
    }

    #[test]
    fn an_anchor_of_the_current_version_names_nothing_in_the_new_one() {
        let current = "policies: { j: { jwt: { secret: &i hunter22 } } }\n";
        let text = "a: &i open\npolicies: { j: { jwt: { secret: \"***\" } } }\nb: *i\n";
        assert_eq!(keep_secrets(text, current), text.replace("\"***\"", "hunter22"));
    }

    #[test]
    fn a_value_that_only_an_alias_hid_does_not_come_back_without_it() {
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
