//! Replaces the entries that one team owns in the gateway document (its part), and validates the result.
//!
//! Other teams' entries stay unchanged, and validation runs on the exact text that will be stored. An error
//! either points into the submitted text or names the other team's entry that would break.

use std::borrow::Cow;

use super::{
    entries::{DocumentEntry, Entries, has_named_parts, is_json, with_route_indexes},
    rights::Rights,
};
use crate::{
    check,
    document::{DEFAULT_PART, Document, SecretReference},
    field::is_null,
    generated_name,
    layout::{ParsedText, Sources},
    problem::{PROBLEMS_MAX, Problem},
    redact::{redact_secrets_in_comments, without_secrets_in_comments},
    references::resolve::SecretLookup,
    yaml::{self, Node, Value},
};

/// Replaces `part` in `current` with `text`. Returns the new document as text and parsed, or `None` if
/// nothing changes.
///
/// # Errors
/// Returns the problems of the first stage that fails: structure, ownership, validation, then `rights`.
pub fn replace_part(
    current: &str,
    part: &str,
    text: &str,
    rights: &Rights,
) -> Result<Option<(String, Document)>, Vec<Problem>> {
    replace_part_with_secrets(current, part, text, rights, None)
}

/// Like [`replace_part`], but the parsed document has its stored secrets filled in if `lookup` provides a valid value for
/// each. The caller then need not parse the document again to run it. The errors never depend on a secret.
///
/// # Errors
/// See [`replace_part`].
pub fn replace_part_with_secrets(
    current: &str,
    part: &str,
    text: &str,
    rights: &Rights,
    lookup: Option<SecretLookup<'_>>,
) -> Result<Option<(String, Document)>, Vec<Problem>> {
    let parse = |text| yaml::parse(text).map_err(|problem| vec![problem]);
    let (mut new_root, current_root) = (parse(text)?, parse(current)?);
    // JSON has no layout to preserve, so only a YAML tree is needed again.
    let new =
        Entries::from_tree(if is_json(text) { new_root.take() } else { new_root.clone() }, is_json(text))?;
    let mut before = Entries::from_tree(current_root.clone(), is_json(current))?;
    let text = ParsedText { text, root: new_root.as_ref() };
    let current = ParsedText { text: current, root: current_root.as_ref() };
    before.clear_positions();
    fail_if_any_problems(ownership_problems(&before, part, &new))?;
    let after = before.with_part_replaced(part, &new);
    if after.has_same_values(&before) {
        return Ok(None);
    }
    let current = ParsedText { text: &redact_secrets_in_comments(current.text, current.root), ..current };
    let (whole, root) = after.text_from_parsed(match rights {
        // A comment is redacted if it contains a secret, so a team could use comments to test guesses at the
        // secrets of other teams.
        Rights::Limited(_) => Sources { frame: current, ..Sources::default() },
        Rights::All if part == DEFAULT_PART => {
            Sources { frame: text, fallback: current, ..Sources::default() }
        }
        Rights::All => Sources { frame: current, preferred: text, ..Sources::default() },
    });
    drop((new_root, current_root));
    let root = root.or_else(|| check::parse_root(&whole).ok());
    let lookup = lookup.filter(|_| matches!(rights, Rights::All));
    let document = match root.and_then(|root| validate(&root, &new, lookup)) {
        Some(document) => document,
        None => {
            check_for_new_problems(&before, &after, part)?;
            check::stored_document(&whole)
                .map_err(|problems| problems.into_iter().map(without_position).collect::<Vec<_>>())?
                .0
        }
    };
    fail_if_any_problems(rights.find_violations(part, &before, &new, &after, &document))?;
    Ok(Some((whole, document)))
}

/// Validates the document `after` a change of `part`. Ignores the problems that it had `before`, which an older release
/// accepted, because otherwise another team's entries could block the change.
pub(crate) fn check_for_new_problems(
    before: &Entries,
    after: &Entries,
    part: &str,
) -> Result<(), Vec<Problem>> {
    let mut problems = problems_for_part(after, part);
    let known = problems_for_part(before, part);
    problems.retain(|problem| !known.contains(problem));
    fail_if_any_problems(problems)
}

/// Validates the merged document, whose submitted entries are `new`. Returns `None` if it has problems.
fn validate(root: &Node, new: &Entries, lookup: Option<SecretLookup<'_>>) -> Option<Document> {
    let Some(resolved) = lookup.and_then(|lookup| check::validate_with_secrets(root, lookup)) else {
        return check::validate_yaml_tree(root).ok();
    };
    // A document must also be valid without its secrets. That needs no second pass for a file or a certificate, where any
    // reference is accepted, or for an entry that was validated when it was stored.
    let needs_second_pass = |reference: &SecretReference| {
        let is_key_pair = reference.section == "certificates" && reference.keys.len() == 1;
        let may_be_new = generated_name::is_generated(&reference.entry)
            || new.owner(&reference.section, &reference.entry).is_some();
        reference.file.is_none() && !is_key_pair && may_be_new
    };
    if resolved.secrets.0.iter().any(needs_second_pass) {
        check::validate_yaml_tree(root).ok()?;
    }
    Some(resolved)
}

/// Preserves ownership when a whole document is applied. Each entry in `text` without a `part` key inherits
/// that key from the same entry in the `current` document.
#[must_use]
pub fn keep_parts<'a>(text: &'a str, current: &str) -> Cow<'a, str> {
    if !has_named_parts(current) {
        return Cow::Borrowed(text);
    }
    let (Ok(mut new), Ok(before)) = (Entries::read(text), Entries::read(current)) else {
        return Cow::Borrowed(text);
    };
    let (before, mut is_changed) = (before.by_name(), false);
    for entry in new.all.iter_mut().filter(|entry| entry.part.is_none()) {
        let old = before.get(&(entry.section, entry.name.as_str()));
        let part = old.map(|old| old.owner().to_owned()).filter(|owner| owner != DEFAULT_PART);
        is_changed |= part.is_some();
        entry.part = part;
    }
    if is_changed {
        Cow::Owned(new.text(Sources { frame: text, ..Sources::default() }))
    } else {
        Cow::Borrowed(text)
    }
}

/// Copies other teams' entries from the `current` document into `text`: those of every non-default part that
/// has no entry in `text`. Name collisions are left for validation to reject.
#[must_use]
pub fn with_other_parts<'a>(text: &'a str, current: &str) -> Cow<'a, str> {
    let (Ok(mut new), Ok(before)) = (Entries::read(text), Entries::read(current)) else {
        return Cow::Borrowed(text);
    };
    let parts = new.parts();
    let is_other =
        |entry: &&DocumentEntry| entry.owner() != DEFAULT_PART && !parts.contains_key(entry.owner());
    let others: Vec<DocumentEntry> = before.all.iter().filter(is_other).cloned().collect();
    if others.is_empty() {
        return Cow::Borrowed(text);
    }
    new.all.extend(others);
    let current = &*without_secrets_in_comments(current);
    Cow::Owned(new.text(Sources { frame: text, fallback: current, preferred: "" }))
}

/// Rejects an empty replacement for a document part, so that a file that is accidentally empty cannot delete
/// all routes of that part.
///
/// # Errors
/// Fails if `text` is empty, null, `{}` or not valid YAML.
pub fn refuse_empty(text: &str) -> Result<(), Problem> {
    let root = yaml::parse(text)?.filter(|root| !is_null(root));
    match root.map(|root| root.value) {
        Some(Value::Map(pairs)) if pairs.is_empty() => {}
        Some(_) => return Ok(()),
        None => {}
    }
    Err(Problem::general(
        "the document is empty",
        Some("`gogate config remove --part NAME` removes a part".into()),
    ))
}

/// Checks that `text` has no global settings and no entries of another part.
///
/// # Errors
/// Returns each such setting or entry.
pub fn check_ownership(part: &str, text: &str) -> Result<(), Vec<Problem>> {
    fail_if_any_problems(ownership_problems(&Entries::default(), part, &Entries::read(text)?))
}

pub(crate) fn fail_if_any_problems(mut problems: Vec<Problem>) -> Result<(), Vec<Problem>> {
    problems.truncate(PROBLEMS_MAX);
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}

/// Clears an error's line and column, because they refer to the merged document rather than the submitted
/// text.
fn without_position(problem: Problem) -> Problem {
    Problem { line: 0, column: 0, ..problem }
}

pub(crate) fn ownership_problems(before: &Entries, part: &str, new: &Entries) -> Vec<Problem> {
    let before = before.by_name();
    let mut problems = Vec::new();
    for (index, entry) in with_route_indexes(new) {
        let owner = before.get(&(entry.section, entry.name.as_str())).map(|old| old.owner());
        if let Some(owner) = owner.filter(|owner| *owner != part) {
            let problem = format!("{} belongs to the part `{owner}`", entry.kind_and_name());
            let forgotten = if part == DEFAULT_PART {
                format!("; for that team's file, add --part {owner}")
            } else {
                String::new()
            };
            problems.push(entry.problem(
                index,
                problem,
                &format!("remove it here, or give it another name{forgotten}"),
            ));
        } else if let Some(named) = entry.part.as_ref().filter(|named| *named != part) {
            let problem =
                format!("{} names the part `{named}`, but is applied as `{part}`", entry.kind_and_name());
            problems.push(entry.problem(index, problem, "remove `part`"));
        }
    }
    let settings = new.settings.iter().filter(|(key, _)| part != DEFAULT_PART && *key != "listeners");
    problems.extend(settings.map(|(key, node)| Problem {
        line: node.place.line,
        column: node.place.column,
        path: (*key).to_owned(),
        ..Problem::general(
            format!("`{key}` holds for all parts, and belongs to the part `{DEFAULT_PART}`"),
            Some("remove it here".into()),
        )
    }));
    problems
}

/// Validates the merged document for the team that submitted `part`. Route indexes in errors count only that
/// team's routes, and errors in other entries name their owner.
fn problems_for_part(entries: &Entries, part: &str) -> Vec<Problem> {
    let routes: Vec<&DocumentEntry> = entries.in_section("routes").collect();
    let locate = |mut problem: Problem| {
        let Some((entry, rest)) = entry_at_key_path(entries, &routes, &problem.path) else { return problem };
        if entry.owner() != part {
            let text = format!(
                "{} of the part `{}` would break: {}",
                entry.kind_and_name(),
                entry.owner(),
                problem.problem
            );
            return Problem::general(text, None);
        }
        if entry.section == "routes" {
            let own = routes.iter().filter(|route| route.owner() == part);
            let index = own.take_while(|route| !std::ptr::eq(**route, entry)).count();
            problem.path = format!("routes[{index}]{rest}");
        }
        problem
    };
    check::validate_yaml_tree(&entries.to_yaml_tree(None))
        .err()
        .unwrap_or_default()
        .into_iter()
        .map(locate)
        .collect()
}

/// Resolves a key path such as `services.api.timeouts` to its document entry and the remainder of the path.
fn entry_at_key_path<'a>(
    entries: &'a Entries,
    routes: &[&'a DocumentEntry],
    path: &str,
) -> Option<(&'a DocumentEntry, String)> {
    if let Some((index, rest)) = path.strip_prefix("routes[").and_then(|path| path.split_once(']')) {
        return Some((routes.get(index.parse::<usize>().ok()?)?, rest.to_owned()));
    }
    let (section, path) = path.split_once('.')?;
    let found = entries.all.iter().filter(|entry| entry.section == section).filter_map(|entry| {
        let rest = path.strip_prefix(&entry.name)?;
        (rest.is_empty() || rest.starts_with('.')).then_some((entry, rest))
    });
    // Prefer the longest matching name, because names may contain dots.
    found.min_by_key(|(_, rest)| rest.len()).map(|(entry, rest)| (entry, rest.to_owned()))
}
