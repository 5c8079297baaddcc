//! Translates a location whose regular expression has a look-around, which gogate's expressions lack.
//!
//! One expression finds the paths that certainly match, and another those that may match. Only the paths between the two get 503.

use gogate_config::path_regex;

use super::{
    conditions::regex_to_path,
    regex_groups::{groups, look_arounds},
};
use crate::{
    cases::{Condition, Match},
    path_search::{Constraint, PathSearch},
    paths::Path,
    values::escape_regex,
};

pub(super) const LOOK_AROUND_HINT: &str = "gogate's expressions have no look-around";

/// An expression that no path matches.
const NOTHING: &str = r"\x00";

/// Translates the regular expression of a location. `/\.(?!well-known)`, with which many servers deny hidden files, gets readable routes.
pub(super) fn location_condition(regex: &str, ignore_case: bool, unknown: Condition) -> Condition {
    let open = regex.strip_prefix("/\\.(?!").and_then(|rest| rest.trim_end_matches(".*").strip_suffix(')'));
    let open = open.map(|name| name.trim_end_matches(['/', '\\'])).filter(|name| *name == "well-known");
    let Some(open) = open else {
        let start = regex.strip_prefix('^').and_then(|regex| regex.split("(?").next());
        let start = Path::prefix(&path_regex::start(start.unwrap_or_default()));
        let unknown = || {
            final_look_behind(regex, ignore_case)
                .or_else(|| bounded_condition(regex, ignore_case, unknown.clone()))
                .unwrap_or_else(|| Condition::All(vec![Condition::path(start), unknown]))
        };
        return regex_to_path(regex, ignore_case).map_or_else(unknown, Condition::path);
    };
    // Paths with a `/.well-known` are exempt, unless another segment also begins with a dot.
    let open = Path::Regex(format!("(?:/[^./][^/]*)*/\\.{open}(?:/(?:[^./][^/]*)?)*"));
    // The exempt paths get no route of their own, because one route cannot combine them with the expression of a later location.
    let not = vec![Match { path: open, ..Match::default() }];
    Condition::Is(Match { path: Path::Regex(".*/\\..*".to_owned()), not, ..Match::default() })
}

/// Translates `BEFORE(?<!END)$`, which matches the paths of `BEFORE$` that do not end with `END`.
fn final_look_behind(regex: &str, ignore_case: bool) -> Option<Condition> {
    let [group] = &look_arounds(regex)[..] else { return None };
    let (before, end) = (&regex[..group.start], regex[group.start..group.end - 1].strip_prefix("(?<!")?);
    // A flag such as `(?i)` would also apply to the look-behind.
    if &regex[group.end..] != "$"
        || !path_regex::is_grouped(regex)
        || before.replace("(?:", "").contains("(?")
    {
        return None;
    }
    let path = regex_to_path(&format!("{before}$"), ignore_case)?;
    let excluded = Match { path: regex_to_path(&format!("(?:{end})$"), ignore_case)?, ..Match::default() };
    Some(Condition::Is(Match { path, not: vec![excluded], ..Match::default() }))
}

/// Returns `None` if the expression is unsupported for another reason.
fn bounded_condition(regex: &str, ignore_case: bool, unknown: Condition) -> Option<Condition> {
    let (certain, possible) = bounds_of_negative_look_ahead(regex, ignore_case).or_else(|| {
        let [certain, possible] = [NOTHING, "(?:)"].map(|replacement| {
            let mut text = regex.to_owned();
            look_arounds(regex).into_iter().rev().for_each(|group| text.replace_range(group, replacement));
            regex_to_path(&text, ignore_case)
        });
        Some((Match { path: certain?, ..Match::default() }, possible?))
    })?;
    let (mut search, inner, outer) = (PathSearch::default(), certain.path.regex(), possible.regex());
    // After a fixed beginning, a look-ahead can apply at only one position, so `certain` misses no path.
    let has_one_position = ["^(?!", "^/(?!"].iter().any(|start| regex.starts_with(start));
    let is_exact = if certain.not.is_empty() {
        !search.may_exist(&[Constraint::matches(&outer), Constraint::avoids(&inner)])
    } else {
        has_one_position
    };
    let certain = search.may_exist(&[Constraint::matches(&inner)]).then_some(Condition::Is(certain));
    let doubtful = (!is_exact).then(|| Condition::All(vec![Condition::path(possible), unknown]));
    Some(Condition::Any(certain.into_iter().chain(doubtful).collect()))
}

/// Handles `BEFORE(?!a|b)AFTER`, in which the look-ahead lists fixed texts.
fn bounds_of_negative_look_ahead(regex: &str, ignore_case: bool) -> Option<(Match, Path)> {
    let [group] = &look_arounds(regex)[..] else { return None };
    let (before, after) = (&regex[..group.start], &regex[group.end..]);
    let listed = regex[group.start..group.end - 1].strip_prefix("(?!")?.replace("\\/", "/");
    let is_nested = groups(regex).iter().any(|outer| outer.start < group.start && group.end < outer.end);
    let is_plain = listed
        .replace("\\.", "")
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/-_|()".contains(&byte));
    if is_nested || !is_plain || !path_regex::is_grouped(regex) || after.starts_with(['?', '*', '+', '{']) {
        return None;
    }
    let listed = if ignore_case { listed.to_ascii_lowercase() } else { listed };
    let texts = path_regex::texts(&listed)?;
    let path = |rest: &str| regex_to_path(&format!("{before}{rest}"), ignore_case);
    let beginnings = other_beginnings(&texts.iter().map(String::as_str).collect::<Vec<_>>());
    let needs_character = matches!(after, "." | ".+" | ".+$");
    let possible = path(&if needs_character { beginnings.replacen("$|", "", 1) } else { beginnings })?;
    if needs_character || matches!(after, "" | ".*" | ".*$") {
        return Some((Match { path: possible.clone(), ..Match::default() }, possible));
    }
    let excluded = Match { path: path(&format!("(?:{listed})"))?, ..Match::default() };
    Some((Match { path: path(after)?, not: vec![excluded], ..Match::default() }, possible))
}

/// Returns an expression for the start of every string that begins with none of the ASCII `texts`.
fn other_beginnings(texts: &[&str]) -> String {
    if texts.contains(&"") {
        return NOTHING.to_owned();
    }
    let firsts: std::collections::BTreeSet<_> = texts.iter().map(|text| &text[..1]).collect();
    let mut options =
        vec!["$".to_owned(), format!("[^{}]", regex::escape(&firsts.iter().copied().collect::<String>()))];
    for first in firsts {
        let rests: Vec<_> = texts.iter().filter_map(|text| text.strip_prefix(first)).collect();
        options.extend((!rests.contains(&"")).then(|| escape_regex(first) + &other_beginnings(&rests)));
    }
    format!("(?:{})", options.join("|"))
}
