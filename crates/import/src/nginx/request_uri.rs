//! Translates an `if` or a `map` that tests `$request_uri`. That variable includes the query, whereas a route tests only the path.

use super::conditions::{regex_to_path, test_words};
use crate::{
    cases::Condition,
    output::Translation,
    path_search::{Constraint, PathSearch},
    paths::Path,
    syntax::Directive,
    values::percent_encode_path,
};

const PATH_ONLY_HINT: &str = "gogate tests only the path, although $request_uri includes the query";
const DROPPED_HINT: &str =
    "this redirect is left out, because gogate would also apply it to requests with a query";

/// What happens to the requests that pass a test.
#[derive(Clone, Copy)]
struct Effect {
    only_redirects: bool,
    may_restrict: bool,
}

/// Returns `None` if the `if` tests something else, or is unsupported.
pub(super) fn translate_test(output: &mut Translation, test: &Directive) -> Option<Condition> {
    let [variable, operator, value] = &test_words(test)[..] else { return None };
    let only_redirects =
        matches!(test.children(), [only] if only.name == "return" && only.argument(0).starts_with('3'));
    let may_restrict = !only_redirects
        && test.children().iter().any(|one| !matches!(one.name.as_str(), "add_header" | "expires"));
    let effect = Effect { only_redirects, may_restrict };
    (variable == "$request_uri").then(|| translate(output, test, (operator, value), effect))?
}

/// Translates a key of a `map` whose value may deny the request.
pub(super) fn translate_restriction(
    output: &mut Translation,
    line: &Directive,
    operator: &str,
    key: &str,
) -> Option<Condition> {
    translate(output, line, (operator, key), Effect { only_redirects: false, may_restrict: true })
}

/// Returns the condition of a redirect that must not apply to requests with a query.
pub(super) fn drop_redirect(output: &mut Translation, source: &Directive) -> Condition {
    output.add_note(source.note(DROPPED_HINT));
    Condition::constant(false)
}

fn translate(
    output: &mut Translation,
    test: &Directive,
    (operator, value): (&str, &str),
    Effect { only_redirects, may_restrict }: Effect,
) -> Option<Condition> {
    let (is_negated, operator) = (operator.starts_with('!'), operator.trim_start_matches('!'));
    let path = match operator {
        _ if value.contains(['?', '=', '&']) => return None,
        "=" if !value.contains('$') => Path::Exact(percent_encode_path(value)),
        "~" | "~*"
            if value.starts_with("^/")
                || (!is_negated && (only_redirects || (value.contains("\\.") && value.ends_with('$')))) =>
        {
            regex_to_path(value, operator == "~*")?
        }
        _ => return None,
    };
    let (regex, mut search) = (path.regex(), PathSearch::default());
    let with_query = format!(r"(?:{regex})\?.*");
    let loses_by_query =
        search.may_exist(&[Constraint::matches(&regex), Constraint::avoids(&regex).with_suffix("?a=1")]);
    let gains_by_query = search.may_exist(&[
        Constraint::matches(&regex),
        Constraint::matches(r".*\?.*"),
        Constraint::avoids(&with_query),
    ]);
    // An expression that ends with an extension is meant for paths, and so is a wildcard that stands for an unescaped dot.
    let searches_query =
        gains_by_query && (value.contains(".*") || value.contains(".+")) && !value.contains("\\.");
    let (matches, unknown) = (Condition::path(path), Condition::Unknown(test.note(PATH_ONLY_HINT)));
    if only_redirects && loses_by_query && !is_negated && value.contains(".php") {
        return Some(drop_redirect(output, test));
    }
    if loses_by_query || gains_by_query {
        output.add_note(test.note(PATH_ONLY_HINT));
    }
    Some(match (is_negated, may_restrict) {
        (true, true) if loses_by_query => Condition::Any(vec![matches.not(), unknown]),
        (true, _) => matches.not(),
        (false, true) if searches_query => {
            let start = regex_to_path(value.split('.').next().unwrap_or_default(), operator == "~*")
                .unwrap_or_default();
            Condition::Any(vec![matches, Condition::All(vec![Condition::path(start), unknown])])
        }
        (false, _) => matches,
    })
}
