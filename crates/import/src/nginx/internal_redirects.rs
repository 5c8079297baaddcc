//! Translates the internal redirects of nginx: `rewrite … last`, `error_page` and `X-Accel-Redirect`.

use gogate_config::spec::{ReplacePathSpec, RespondSpec};

use super::{
    conditions::{regex_to_path, test_words},
    rewrite_targets::{parse_rewrite_target, possible_results, stable_results},
    scope::Scope,
};
use crate::{
    cases::{Action, CandidateRoute, CandidateRoutes, Match, PendingStep, RouteOutcome},
    changes::{PathRewrite, prepend_rewrite_to_outcome},
    files::is_php_file,
    output::Translation,
    path_search::{Constraint, PathSearch},
    php::without_path,
    syntax::Directive,
    values::{escape_regex, percent_encode_path},
};

const ACCEL_ADVICE: &str = "Downloads: if an application sends X-Accel-Redirect, the location of its target must be `internal` before the import.";

/// The paths that gogate changes by normalizing them, after which they could belong to yet another location.
const ABNORMAL_PATHS: &str = r".*(?://|/\.\.?(?:/|$)|%).*";

/// Resolves the pending rewrites among the `cases` of a server.
pub(super) fn complete_routes(
    output: &mut Translation,
    server: &Directive,
    cases: &[CandidateRoute],
) -> CandidateRoutes {
    let has_internal_routes = cases.iter().any(|case| case.then.is_internal);
    let may_send_files = cases.iter().any(|case| reaches_service(&case.then.action))
        && Directive::descendants(server.children())
            .iter()
            .any(|one| matches!(one.name.as_str(), "alias" | "root"));
    output.advice.extend((has_internal_routes || may_send_files).then_some(ACCEL_ADVICE));
    let mut resolver = RewriteResolver { output, server, cases, search: PathSearch::default() };
    let complete = |case: &CandidateRoute| {
        let mut then = resolver.resolve(case).unwrap_or_else(|| case.then.clone());
        then.follows_accel_redirect =
            has_internal_routes && !then.is_internal && reaches_service(&then.action);
        CandidateRoute { when: case.when.clone(), then }
    };
    cases.iter().map(complete).collect()
}

/// Lets the script of `error_page 404 = /error.php` respond in place of a fixed error or a missing file. The error remains if that is
/// impossible.
pub(super) fn redirect_to_error_script(outcome: &mut RouteOutcome, scope: &Scope<'_>) {
    let script_for = |status: u16| {
        let page = scope
            .directives_named("error_page")
            .into_iter()
            .find(|page| page.has_argument(&status.to_string()))?;
        let [.., sign, script] = &page.arguments[..] else { return None };
        (sign == "=" && script.starts_with('/') && is_php_file(script)).then_some((page, script))
    };
    // A route that reaches a script would lose the caching headers of its files.
    let is_cached = scope.directive_value("expires").is_some()
        || scope
            .directives_named("add_header")
            .iter()
            .any(|header| header.argument(0).eq_ignore_ascii_case("cache-control"));
    match (&mut outcome.action, outcome.pending.as_deref()) {
        (Action::Respond(RespondSpec { status: Some(status), body: None, .. }), None)
            if outcome.note.is_none() =>
        {
            let rewrite =
                script_for(*status).and_then(|(_, script)| parse_rewrite_target("^", script, false));
            outcome.pending = rewrite.map(|rewrite| PendingStep::Rewrite(rewrite).into());
        }
        (Action::Files(files), None | Some(PendingStep::FindScripts { fallback: None, .. }))
            if files.fallback.is_none()
                && files.fallback_service.is_none()
                && files.pages.is_none()
                && !is_cached =>
        {
            if let Some((page, script)) = script_for(404) {
                files.index.get_or_insert_with(|| vec!["index.html".into()]);
                outcome.pending =
                    Some(PendingStep::FindErrorScript { script: script.clone(), note: page.note("") }.into());
            }
        }
        _ => {}
    }
}

/// Converts an outcome of an `internal` location. Clients get 404 in any case.
pub(super) fn make_internal(mut outcome: RouteOutcome) -> RouteOutcome {
    match &mut outcome.action {
        Action::Files(files) if files.php.is_none() => files.index = Some(Vec::new()),
        Action::Service(_) => {}
        _ => return RouteOutcome { note: outcome.note, ..RouteOutcome::status(404) },
    }
    RouteOutcome { is_internal: true, pending: None, ..outcome }
}

fn reaches_service(action: &Action) -> bool {
    match action {
        Action::Service(_) => true,
        Action::Files(files) => files.php.is_some() || files.fallback_service.is_some(),
        Action::Redirect(_) | Action::InternalRedirect(_) | Action::Respond(_) => false,
    }
}

struct RewriteResolver<'a> {
    output: &'a mut Translation,
    server: &'a Directive,
    cases: &'a [CandidateRoute],
    search: PathSearch,
}

impl<'a> RewriteResolver<'a> {
    /// Returns `None` if the case has no pending rewrite, or gogate cannot follow it.
    fn resolve(&mut self, case: &CandidateRoute) -> Option<RouteOutcome> {
        let Some(PendingStep::Rewrite(rewrite)) = case.then.pending.as_deref() else { return None };
        let results = possible_results(rewrite);
        let targets = self.find_targets(&without_path(&case.when), &results);
        if let [target @ RouteOutcome { is_internal: true, .. }] = targets[..]
            && !self.search.may_exist(&[&results, ABNORMAL_PATHS].map(Constraint::matches))
        {
            let policies = [&case.then.policies[..], &target.policies].concat();
            let outcome = RouteOutcome { is_internal: false, policies, ..target.clone() };
            return prepend_rewrite_to_outcome(outcome, &PathRewrite::Replace(rewrite.clone()));
        }
        // An internal location with scripts or error pages has become a fixed 404.
        let is_hidden = targets.iter().all(|target| target.is_rejection() && target.note.is_none());
        if is_hidden || targets.iter().any(|target| target.is_internal) {
            return None;
        }
        for (directive, paths) in conditions_on_client_path(self.server) {
            // Stable results have routes that skip their own `rewrite`.
            let is_own = case.then.note.as_ref().is_some_and(|own| *own == directive.note(&own.hint));
            if is_own && stable_results(rewrite).is_some() {
                continue;
            }
            if !self.search.may_exist(&[Constraint::matches(&results), Constraint::avoids(&paths)]) {
                return None;
            }
            if self.search.may_exist(&[Constraint::matches(&results), Constraint::matches(&paths)]) {
                self.output.add_note(
                    directive.note("gogate also applies this to the paths that a `rewrite` has produced"),
                );
            }
        }
        followed_redirect(&case.then, rewrite)
    }

    /// Returns the distinct outcomes that a `request` can have after its path has become one of `results`.
    fn find_targets(&mut self, request: &Match, results: &str) -> Vec<&'a RouteOutcome> {
        let (mut handled, mut targets) = (Vec::<String>::new(), Vec::new());
        for CandidateRoute { when, then } in
            self.cases.iter().filter(|case| !without_path(&case.when).is_disjoint(request))
        {
            let mut is_reached_at = |path: &str, excluded: &[String]| {
                let avoided = handled.iter().chain(excluded).map(|path| Constraint::avoids(path));
                self.search.may_exist(
                    &[results, path].map(Constraint::matches).into_iter().chain(avoided).collect::<Vec<_>>(),
                )
            };
            let path_only = when.not.iter().filter(|excluded| without_path(excluded) == Match::default());
            let (path, excluded) =
                (when.path.regex(), path_only.map(|excluded| excluded.path.regex()).collect::<Vec<_>>());
            if !is_reached_at(&path, &excluded) {
                continue;
            }
            targets.extend((!targets.contains(&then)).then_some(then));
            let conditions = Match { not: Vec::new(), ..without_path(when) };
            if conditions.covers(request)
                && !when.not.iter().any(|excluded| is_reached_at(&excluded.path.regex(), &[]))
            {
                handled.push(path);
            }
        }
        targets
    }
}

/// Returns the directives that nginx applies only to the path that the client has sent, each with an expression for its paths.
fn conditions_on_client_path(server: &Directive) -> Vec<(&Directive, String)> {
    let paths = |directive: &Directive| {
        let is_of_server = server.children().iter().any(|own| std::ptr::eq(own, directive));
        match (directive.name.as_str(), &test_words(directive)[..]) {
            ("rewrite", _) if is_of_server => Some(regex_to_path(directive.argument(0), false)?.regex()),
            ("if", [variable, operator, value])
                if variable == "$request_uri" || (is_of_server && variable == "$uri") =>
            {
                match operator.as_str() {
                    "=" => Some(escape_regex(value)),
                    "~" | "~*" => Some(regex_to_path(value, operator == "~*")?.regex()),
                    _ => Some(".*".to_owned()),
                }
            }
            _ => None,
        }
    };
    Directive::descendants(server.children()).into_iter().filter_map(|one| Some((one, paths(one)?))).collect()
}

/// Returns the outcome that selects another route after `rewrite`, with the policies of `origin`.
fn followed_redirect(origin: &RouteOutcome, rewrite: &ReplacePathSpec) -> Option<RouteOutcome> {
    let redirect = |to: String| RouteOutcome::internal_redirect(to, origin);
    if rewrite.with.iter().chain(&rewrite.query).any(|text| text.contains('$')) {
        return prepend_rewrite_to_outcome(redirect("{uri}".into()), &PathRewrite::Replace(rewrite.clone()));
    }
    let query: Vec<_> = rewrite
        .query
        .as_deref()
        .into_iter()
        .chain(rewrite.keep_query.is_none().then_some("{query}"))
        .collect();
    let path = percent_encode_path(rewrite.with.as_deref()?);
    Some(redirect(if query.is_empty() { path } else { format!("{path}?{}", query.join("&")) }))
}
