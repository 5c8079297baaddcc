//! Translates the internal redirects of nginx: `rewrite … last` and `X-Accel-Redirect`.

use gogate_config::spec::ReplacePathSpec;

use super::regex_groups::groups;
use crate::{
    cases::{Action, CandidateRoute, CandidateRoutes, Match, PendingStep, RouteOutcome},
    changes::{PathRewrite, prepend_rewrite_to_outcome},
    path_search::{Constraint, PathSearch},
    php::without_path,
    values::escape_regex,
};

pub(super) fn complete_routes(cases: &[CandidateRoute]) -> CandidateRoutes {
    let (has_internal_routes, mut search) =
        (cases.iter().any(|case| case.then.is_internal), PathSearch::default());
    let complete = |(index, case): (usize, &CandidateRoute)| {
        let rewritten = match case.then.pending.as_deref() {
            Some(PendingStep::Rewrite(rewrite)) => follow_rewrite(cases, index, rewrite, &mut search),
            _ => None,
        };
        let mut then = rewritten.unwrap_or_else(|| case.then.clone());
        then.follows_accel_redirect =
            has_internal_routes && !then.is_internal && reaches_service(&then.action);
        CandidateRoute { when: case.when.clone(), then }
    };
    cases.iter().enumerate().map(complete).collect()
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
        Action::Redirect(_) | Action::Respond(_) => false,
    }
}

/// Returns the outcome for the rewritten requests of case `index`, if all of them lead to the same files or scripts.
fn follow_rewrite(
    cases: &[CandidateRoute],
    index: usize,
    rewrite: &ReplacePathSpec,
    search: &mut PathSearch,
) -> Option<RouteOutcome> {
    let (results, request) = (possible_results(rewrite)?, without_path(&cases[index].when));
    let (mut handled, mut target) = (Vec::<String>::new(), None);
    for CandidateRoute { when, then } in
        cases.iter().filter(|case| !without_path(&case.when).is_disjoint(&request))
    {
        let mut is_reached_at = |path: &str, excluded: &[String]| {
            let avoided = handled.iter().chain(excluded).map(|path| Constraint::avoids(path));
            search.may_exist(
                &[&results, path].map(Constraint::matches).into_iter().chain(avoided).collect::<Vec<_>>(),
            )
        };
        let path_only = when.not.iter().filter(|excluded| without_path(excluded) == Match::default());
        let (path, excluded) =
            (when.path.regex(), path_only.map(|excluded| excluded.path.regex()).collect::<Vec<_>>());
        if !is_reached_at(&path, &excluded) {
            continue;
        }
        if *target.get_or_insert(then) != then {
            return None;
        }
        let conditions = Match { not: Vec::new(), ..without_path(when) };
        if conditions.covers(&request)
            && !when.not.iter().any(|excluded| is_reached_at(&excluded.path.regex(), &[]))
        {
            handled.push(path);
        }
    }
    let target = target.filter(|target| matches!(target.action, Action::Files(_)))?;
    prepend_rewrite_to_outcome(
        RouteOutcome { is_internal: false, ..target.clone() },
        &PathRewrite::Replace(rewrite.clone()),
    )
}

/// Returns an expression that matches at least all paths that `rewrite` can produce.
fn possible_results(rewrite: &ReplacePathSpec) -> Option<String> {
    let (regex, mut pieces) = (
        rewrite.regex.as_deref()?,
        rewrite.with.as_deref().filter(|with| with.starts_with('/'))?.split("${"),
    );
    // Flags, names and assertions would change the meaning of a group outside of its expression.
    let is_plain = !regex.replace("(?:", "").contains("(?");
    let is_portable = |group: &&str| {
        is_plain
            && !group.replace("[^", "").contains(['^', '$'])
            && !group.to_ascii_lowercase().contains("\\b")
    };
    let all = groups(regex);
    let captures: Vec<_> = all.iter().filter(|group| !regex[group.start..].starts_with("(?")).collect();
    let mut results = escape_regex(pieces.next()?);
    for piece in pieces {
        let (number, text) = piece.split_once('}')?;
        let group = *captures.get(number.parse::<usize>().ok()?.checked_sub(1)?)?;
        let may_be_unset = regex[group.end..].starts_with(['?', '*', '{'])
            || all.iter().any(|outer| outer.start < group.start && group.end < outer.end);
        let value = Some(&regex[group.clone()]).filter(is_portable).unwrap_or("(.*)");
        results.extend([value, if may_be_unset { "?" } else { "" }, &escape_regex(text)]);
    }
    // gogate normalizes the result, which could then belong to yet another location.
    let is_normal =
        !PathSearch::default().may_exist(&[&results, r".*(?://|/\.\.?(?:/|$)|%).*"].map(Constraint::matches));
    is_normal.then_some(results)
}
