//! A new text of one part: the document that results, or what is wrong with it.
//!
//! Invariants: the entries of other parts stay as they are; what is judged is the text that will be stored; a problem has
//! the line and the path that it has in the part's own text, or names the part that it would break.

use std::borrow::Cow;

use super::{
    entries::{Entries, Entry, has_named_parts, numbered},
    rights::Rights,
};
use crate::{
    check,
    document::{DEFAULT_PART, Document},
    field::is_null,
    merge,
    problem::{PROBLEMS_MAX, Problem},
    yaml::{self, Value},
};

/// The document `current` with `text` in place of the entries of `part`, as text and as read; none: it says what it said.
///
/// # Errors
/// Every problem of the first kind that there is: the outline, what is another part's, the document, the `rights`.
pub fn replace_part(
    current: &str,
    part: &str,
    text: &str,
    rights: &Rights,
) -> Result<Option<(String, Document)>, Vec<Problem>> {
    let new = Entries::read(text)?;
    let mut before = Entries::read(current)?;
    before.forget_places();
    refuse(not_its_own(&before, part, &new))?;
    let after = before.with_part(part, &new);
    if merge::json(&after.tree(None)) == merge::json(&before.tree(None)) {
        return Ok(None);
    }
    let whole = after.text();
    let document = match check::document(&whole) {
        Ok(document) => document,
        Err(_) => {
            let mut problems = located(&after, part);
            // What an older release accepted of another part is no reason to refuse this one.
            let known = located(&before, part);
            problems.retain(|problem| !known.contains(problem));
            refuse(problems)?;
            check::stored_document(&whole)
                .map_err(|problems| problems.into_iter().map(nowhere).collect::<Vec<_>>())?
                .0
        }
    };
    refuse(rights.check(part, &before, &new, &after, &document))?;
    Ok(Some((whole, document)))
}

/// A whole document in which entries that name no part keep the one that they have in `current`.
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
    if is_changed { Cow::Owned(new.text()) } else { Cow::Borrowed(text) }
}

/// The document `text`, with the named parts of `current` that it does not name. A name that both have is there twice, which no check accepts.
#[must_use]
pub fn with_other_parts<'a>(text: &'a str, current: &str) -> Cow<'a, str> {
    let (Ok(mut new), Ok(before)) = (Entries::read(text), Entries::read(current)) else {
        return Cow::Borrowed(text);
    };
    let parts = new.parts();
    let is_other = |entry: &&Entry| entry.owner() != DEFAULT_PART && !parts.contains_key(entry.owner());
    let others: Vec<Entry> = before.all.iter().filter(is_other).cloned().collect();
    if others.is_empty() {
        return Cow::Borrowed(text);
    }
    new.all.extend(others);
    Cow::Owned(new.text())
}

/// Templates make an empty text of a value that is missing, and it would take all routes of a part away.
///
/// # Errors
/// When the text says nothing.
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

fn refuse(mut problems: Vec<Problem>) -> Result<(), Vec<Problem>> {
    problems.truncate(PROBLEMS_MAX);
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}

/// Its line is one of a text that the caller has never seen.
fn nowhere(problem: Problem) -> Problem {
    Problem { line: 0, column: 0, ..problem }
}

fn not_its_own(before: &Entries, part: &str, new: &Entries) -> Vec<Problem> {
    let before = before.by_name();
    let mut problems = Vec::new();
    for (index, entry) in numbered(new) {
        let owner = before.get(&(entry.section, entry.name.as_str())).map(|old| old.owner());
        if let Some(owner) = owner.filter(|owner| *owner != part) {
            let problem = format!("{} belongs to the part `{owner}`", entry.title());
            problems.push(entry.problem(index, problem, "remove it here, or give it another name"));
        } else if let Some(named) = entry.part.as_ref().filter(|named| *named != part) {
            let problem = format!("{} names the part `{named}`, but is applied as `{part}`", entry.title());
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

/// The problems of a document, as whoever wrote `part` can find them.
fn located(entries: &Entries, part: &str) -> Vec<Problem> {
    let routes: Vec<&Entry> = entries.of("routes").collect();
    let locate = |mut problem: Problem| {
        problem.problem = problem.problem.replace(" on line 0", "");
        let Some((entry, rest)) = entry_at(entries, &routes, &problem.path) else { return problem };
        if entry.owner() != part {
            let text =
                format!("{} of the part `{}` would break: {}", entry.title(), entry.owner(), problem.problem);
            return Problem::general(text, None);
        }
        if entry.section == "routes" {
            let own = routes.iter().filter(|route| route.owner() == part);
            let index = own.take_while(|route| !std::ptr::eq(**route, entry)).count();
            problem.path = format!("routes[{index}]{rest}");
        }
        problem
    };
    check::tree(&entries.tree(None)).err().unwrap_or_default().into_iter().map(locate).collect()
}

/// The entry that a path leads into, and the rest of the path.
fn entry_at<'a>(entries: &'a Entries, routes: &[&'a Entry], path: &str) -> Option<(&'a Entry, String)> {
    if let Some((index, rest)) = path.strip_prefix("routes[").and_then(|path| path.split_once(']')) {
        return Some((routes.get(index.parse::<usize>().ok()?)?, rest.to_owned()));
    }
    let (section, path) = path.split_once('.')?;
    let found = entries.all.iter().filter(|entry| entry.section == section).filter_map(|entry| {
        let rest = path.strip_prefix(&entry.name)?;
        (rest.is_empty() || rest.starts_with('.')).then_some((entry, rest))
    });
    // Names may have dots.
    found.min_by_key(|(_, rest)| rest.len()).map(|(entry, rest)| (entry, rest.to_owned()))
}
