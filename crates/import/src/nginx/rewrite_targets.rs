//! Parses the targets with which `rewrite`, `try_files` and `proxy_pass` replace a request's path and query.

use gogate_config::{path_regex, spec::ReplacePathSpec};

use super::regex_groups::groups;
use crate::{
    path_search::{Constraint, PathSearch},
    syntax::Directive,
    values::{convert_rewrite_target, escape_regex, rewrite_regex},
};

/// Returns whether a target refers to a capture, such as `$1` or `${1}`.
pub(super) fn has_captures(target: &str) -> bool {
    target
        .split('$')
        .skip(1)
        .any(|rest| rest.trim_start_matches('{').starts_with(|c: char| c.is_ascii_digit()))
}

/// Parses a target with the captures of `regex`. The client's query is kept if the target names it, or if the directive
/// `appends_query` and the target does not end with `?`. Returns `None` if the target has other variables.
pub(super) fn parse_rewrite_target(
    regex: &str,
    target: &str,
    appends_query: bool,
) -> Option<ReplacePathSpec> {
    let text = target.replace("$query_string", "$args").replace("$is_args$args", "?$args");
    let (text, appends_query) = text.strip_suffix('?').map_or((&*text, appends_query), |rest| (rest, false));
    let text = match text.strip_suffix("$request_uri") {
        Some(start) if !start.contains('?') => format!("{start}$0?$args"),
        _ => text.replace("$uri", "$0"),
    };
    let (path, query) = text.split_once('?').unwrap_or((&text, ""));
    // `replace_path` puts its parameters before the client's, which the client could then override.
    if !appends_query && query.contains("$args&") {
        return None;
    }
    let keeps_query = appends_query || query.split('&').any(|pair| pair == "$args");
    let own: Vec<_> = query.split('&').filter(|pair| !matches!(*pair, "" | "$args")).collect();
    let query = convert_rewrite_target(&own.join("&"))?;
    if query.contains(|c: char| !c.is_ascii_graphic() || "#\"<>".contains(c)) {
        return None;
    }
    Some(ReplacePathSpec {
        regex: Some(rewrite_regex(regex)?),
        with: Some(convert_rewrite_target(path)?),
        query: (!query.is_empty()).then_some(query),
        keep_query: (!keeps_query).then_some(false),
    })
}

/// Parses a target whose captures are those of its `location`.
pub(super) fn parse_location_target(location: &Directive, target: &str) -> Option<ReplacePathSpec> {
    let regex = match location.argument(0) {
        _ if !has_captures(target) => "^".to_owned(),
        "~" => location.argument(1).to_owned(),
        "~*" => format!("^(?i){}", rewrite_regex(location.argument(1))?.trim_start_matches('^')),
        _ => return None,
    };
    parse_rewrite_target(&regex, target, false)
}

/// Removes the first slash of a target such as `/$1/a.php` if the capture begins with a slash too, because gogate does not
/// follow a redirect to a path that begins with `//`.
pub(super) fn without_double_slash(mut rewrite: ReplacePathSpec) -> ReplacePathSpec {
    let regex = rewrite.regex.as_deref().unwrap_or_default();
    let begins_with_slash = |number: &str| {
        let is_whole_path = number == "0"
            || number == "1" && matches!(regex.trim_end_matches('$'), "^(.*)" | "^(.+)" | "^.*?(.*)");
        is_whole_path
            || possible_captures(regex, number).is_some_and(|capture| {
                !PathSearch::default()
                    .may_exist(&[Constraint::matches(&format!("/{capture}")), Constraint::avoids("//.*")])
            })
    };
    if let Some(with) = &mut rewrite.with
        && let Some((number, _)) = with.strip_prefix("/${").and_then(|rest| rest.split_once('}'))
        && begins_with_slash(number)
    {
        with.remove(0);
    }
    rewrite
}

/// Returns an expression that matches at least all paths that `rewrite` can produce.
pub(super) fn possible_results(rewrite: &ReplacePathSpec) -> String {
    let [regex, with] = [&rewrite.regex, &rewrite.with].map(|text| text.as_deref().unwrap_or_default());
    let mut pieces = with.split("${");
    let mut results = escape_regex(pieces.next().unwrap_or_default());
    for (number, text) in pieces.filter_map(|piece| piece.split_once('}')) {
        results.extend([possible_captures(regex, number).as_deref().unwrap_or(".*"), &escape_regex(text)]);
    }
    results
}

/// Returns all paths that `rewrite` can produce, if they are few and a second rewrite would leave each of them unchanged.
pub(super) fn stable_results(rewrite: &ReplacePathSpec) -> Option<Vec<String>> {
    let (regex, with) = (regex::Regex::new(rewrite.regex.as_deref()?).ok()?, rewrite.with.as_deref()?);
    let paths = path_regex::texts(&possible_results(rewrite))?;
    let keeps_query = rewrite.query.is_none() && rewrite.keep_query.is_none();
    let is_stable = |path: &String| regex.is_match(path) && regex.replace(path, with) == *path;
    (keeps_query && paths.iter().all(is_stable)).then_some(paths)
}

/// Returns an expression for the values of one capture, or `None` if they are unknown.
fn possible_captures(regex: &str, number: &str) -> Option<String> {
    let all = groups(regex);
    let mut captures = all.iter().filter(|group| !regex[group.start..].starts_with("(?"));
    let group = captures.nth(number.parse::<usize>().ok()?.checked_sub(1)?)?;
    let text = &regex[group.clone()];
    // Flags, names and assertions would change the meaning of a group outside of its expression.
    let is_portable = !regex.replace("(?:", "").contains("(?")
        && !text.replace("[^", "").contains(['^', '$'])
        && !text.to_ascii_lowercase().contains("\\b");
    let may_be_unset = regex[group.end..].starts_with(['?', '*', '{'])
        || all.iter().any(|outer| outer.start < group.start && group.end < outer.end);
    is_portable.then(|| [text, if may_be_unset { "?" } else { "" }].concat())
}
