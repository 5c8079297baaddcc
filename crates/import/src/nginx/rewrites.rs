//! Translates `rewrite`, and redirects that use the captures of a regular expression.

use gogate_config::spec::{PolicySpec, ReplacePathSpec};

use super::{
    NginxTranslator,
    conditions::{self, regex_to_path},
    fallbacks::{path_info_advice, translate_rewrite_to_script},
    look_around::{LOOK_AROUND_HINT, location_condition},
    rewrite_targets::{
        has_captures, parse_rewrite_target, possible_results, stable_results, without_double_slash,
    },
    scope::Scope,
};
use crate::{
    cases::{
        CandidateRoutes, Condition, PendingStep, RouteOutcome, all_fail_closed, branch_on_condition,
        fail_closed, for_all_requests,
    },
    path_search::{Constraint, PathSearch},
    paths::Path,
    policies::Policy,
    syntax::Directive,
    values::{convert_rewrite_target, rewrite_regex},
};

pub(super) const REDIRECT_HINT: &str = "`redirect.to` has {scheme}, {host}, {path}, {query} and {uri}";
const REWRITE_HINT: &str =
    "the target has variables, or later directives depend on this one; see `follow_redirect`";
const BODY_LIMIT_HINT: &str = "after a `rewrite`, only the body limit of the next route applies";

/// A callback that translates the rest of nginx's request processing, after directives such as `rewrite`,
/// `set` and `if` have run.
pub(super) type NextPhase<'a, 't> = dyn Fn(&mut NginxTranslator<'a>, &Scope<'a>) -> CandidateRoutes + 't;

impl<'a> NginxTranslator<'a> {
    /// Returns the condition of a `rewrite`, and the routes for the requests that meet it. `rest` are the directives after it.
    /// Returns `None` if the expression is unsupported.
    pub(super) fn translate_rewrite(
        &mut self,
        step: &'a Directive,
        rest: &[&'a Directive],
        scope: &Scope<'a>,
        then: &NextPhase<'a, '_>,
    ) -> Option<(Condition, CandidateRoutes)> {
        let (regex, target, flag) = (step.argument(0), step.argument(1), step.argument(2));
        let (condition, regex) = match regex_to_path(regex, false) {
            Some(path) => (Condition::path(path), regex),
            None if has_captures(target) => return None,
            None => (location_condition(regex, false, Condition::Unknown(step.note(LOOK_AROUND_HINT))), "^"),
        };
        let status = redirect_status(target, flag);
        let rewrite = parse_rewrite_target(regex, &scope.expand_known_variables(target), true);
        let cases = match rewrite.filter(|_| scope.rewrite.is_none()) {
            _ if status.is_some() => {
                let redirect = translate_redirecting_rewrite(regex, target, status?, scope);
                let Some(mut redirect) = redirect else {
                    return Some((condition, fail_closed(step.note(REDIRECT_HINT))));
                };
                redirect.policies.extend(self.response_header_policy(scope, "proxy_hide_header"));
                scope.directives_named("add_header").into_iter().for_each(Directive::mark);
                for_all_requests(redirect)
            }
            Some(rewrite) if flag == "break" && scope.outer > 1 => {
                then(self, &Scope { rewrite: Some(rewrite), ..scope.clone() })
            }
            Some(rewrite)
                if (!flag.is_empty() || skips_later_steps(&rewrite, rest)) && !passes_variables(scope) =>
            {
                let outcome = if scope.is_named {
                    self.output.advice.extend(path_info_advice(step.argument(1)));
                    self.uses_fastcgi.then(|| translate_rewrite_to_script(step)).flatten()
                } else {
                    if let Some(limit) =
                        scope.find_in_location("client_max_body_size").filter(|_| scope.outer > 1)
                    {
                        self.output.add_note(limit.note(BODY_LIMIT_HINT));
                    }
                    Some(pending_rewrite(step, rewrite))
                };
                let cases = for_all_requests(outcome.unwrap_or_else(|| step.fail_closed(REWRITE_HINT)));
                if scope.outer == 1 { self.skip_rewrite_for_its_results(cases, scope, then) } else { cases }
            }
            _ => fail_closed(step.note(REWRITE_HINT)),
        };
        if !all_fail_closed(&cases) {
            step.mark();
        }
        Some((condition, cases))
    }

    /// Lets the results of a server's `rewrite` select their location directly if they match that rewrite again, because
    /// gogate would otherwise redirect them in a loop. `cases` are the routes of the rewrite.
    fn skip_rewrite_for_its_results(
        &mut self,
        cases: CandidateRoutes,
        scope: &Scope<'a>,
        then: &NextPhase<'a, '_>,
    ) -> CandidateRoutes {
        let Some(PendingStep::Rewrite(rewrite)) = cases.first().and_then(|case| case.then.pending.as_deref())
        else {
            return cases;
        };
        let Some(results) = stable_results(rewrite) else { return cases };
        let is_result =
            Condition::matches_any_value(&results, |path| Condition::path(Path::Exact(path.into())));
        branch_on_condition(&is_result, then(self, scope), cases)
    }
}

/// Returns the status with which a `rewrite` redirects the client, or `None` if it only changes the path.
pub(super) fn redirect_status(target: &str, flag: &str) -> Option<u16> {
    let is_url = ["http://", "https://", "$scheme"].iter().any(|start| target.starts_with(start));
    if flag == "permanent" { Some(301) } else { (is_url || flag == "redirect").then_some(302) }
}

/// Returns an outcome that responds with 503 unless `internal_redirects` can follow the rewrite.
pub(super) fn pending_rewrite(directive: &Directive, rewrite: ReplacePathSpec) -> RouteOutcome {
    directive.mark();
    let unresolved = directive.fail_closed(
        "the new path leads to an internal location, or meets a condition on the client's own path",
    );
    RouteOutcome { pending: Some(PendingStep::Rewrite(without_double_slash(rewrite)).into()), ..unresolved }
}

/// Returns whether a `rewrite` without a flag acts like one with `last`, because none of the later `steps` applies to its results.
fn skips_later_steps(rewrite: &ReplacePathSpec, steps: &[&Directive]) -> bool {
    let (results, mut search) = (possible_results(rewrite), PathSearch::default());
    steps.iter().all(|step| {
        let path = regex_to_path(step.argument(0), false).filter(|_| step.name == "rewrite");
        path.is_some_and(|path| {
            !search.may_exist(&[Constraint::matches(&results), Constraint::matches(&path.regex())])
        })
    })
}

/// Returns whether the current location sets a variable that the server uses. The route after a redirect would not see that value.
fn passes_variables(scope: &Scope<'_>) -> bool {
    let mut assignments = scope.blocks.iter().skip(2).copied().flatten().filter(|one| one.name == "set");
    assignments.any(|assignment| {
        let name = assignment.argument(0).trim_start_matches('$');
        let spellings = [format!("${name}"), format!("${{{name}}}")];
        let mut words = Directive::descendants(scope.blocks[1])
            .into_iter()
            .flat_map(|one| one.arguments.iter().skip(usize::from(one.name == "set")));
        words.any(|word| spellings.iter().any(|spelling| word.contains(spelling)))
    })
}

/// Translates `if ($request_uri ~ ^/old/(.*)) { return 301 /new/$1; }`. Only the last capture may include the query.
pub(super) fn translate_redirect_with_captures(
    test: &Directive,
    scope: &Scope<'_>,
) -> Option<(Path, RouteOutcome)> {
    let ([variable, operator, regex], [action]) = (&conditions::test_words(test)[..], test.children()) else {
        return None;
    };
    let status = action
        .argument(0)
        .parse()
        .ok()
        .filter(|status| action.name == "return" && matches!(status, 301..=303 | 307 | 308))?;
    let (target, last_capture) =
        (action.argument(1), format!("${}", regex::Regex::new(regex).ok()?.captures_len() - 1));
    let keeps_query = regex.trim_end_matches('$').ends_with("(.*)") && target.ends_with(&last_capture);
    if variable != "$request_uri"
        || !matches!(operator.as_str(), "~" | "~*")
        || !keeps_query
        || regex.contains(['?', '=', '&'])
    {
        return None;
    }
    let ignore_case = operator == "~*";
    let flagged = if ignore_case {
        format!("^(?i){}", rewrite_regex(regex)?.trim_start_matches('^'))
    } else {
        regex.clone()
    };
    regex_to_path(regex, ignore_case).zip(translate_redirecting_rewrite(&flagged, target, status, scope))
}

/// Translates a `rewrite` that redirects. If the target has capture groups or a query, a `replace_path` policy builds
/// the new path and query.
pub(super) fn translate_redirecting_rewrite(
    regex: &str,
    written: &str,
    status: u16,
    scope: &Scope<'_>,
) -> Option<RouteOutcome> {
    let (target, query) = written.strip_suffix('?').map_or((written, "?{query}"), |target| (target, ""));
    if let Some(position) = scope.redirect_target(target).filter(|position| !position.contains('?')) {
        return Some(RouteOutcome::redirect(&format!("{position}{query}"), status));
    }
    // Find the end of the URL's origin: `$host` is part of the origin, while `$1` starts the path.
    let hosts = ["$host", "$http_host", "$server_name"];
    let is_host = |at: usize| hosts.iter().any(|own| target[at..].starts_with(own));
    let end = target.find("://").map_or(0, |start| {
        let mut signs = target.match_indices(['/', '$', '?']).map(|(at, _)| at).filter(|at| *at > start + 2);
        signs.find(|at| !is_host(*at)).unwrap_or(target.len())
    });
    let origin = if end == 0 { String::new() } else { scope.redirect_target(&target[..end])? };
    let (replace, query) = match target[end..].find('?') {
        // A relative target that is only a query refers to the client's path.
        Some(0) if end == 0 => return None,
        Some(0) => (parse_rewrite_target(regex, &format!("/{}", &written[end..]), true)?, "?{query}"),
        Some(_) => (parse_rewrite_target(regex, &written[end..], true)?, "?{query}"),
        None => {
            let (regex, with) = (Some(rewrite_regex(regex)?), Some(convert_rewrite_target(&target[end..])?));
            (ReplacePathSpec { regex, with, ..Default::default() }, query)
        }
    };
    let rewrite = PolicySpec { replace_path: Some(replace), ..Default::default() };
    let policies = vec![Policy::new("rewrite", rewrite)];
    Some(RouteOutcome { policies, ..RouteOutcome::redirect(&format!("{origin}{{path}}{query}"), status) })
}
