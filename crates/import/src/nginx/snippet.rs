//! Parses and translates single nginx directives, for the snippets in the annotations of Kubernetes Ingresses.

use gogate_config::spec::{ExclusionSpec, Map, MatchSpec, PolicySpec, RedirectSpec, RouteSpec};

use super::{
    conditions::regex_to_path,
    directives, headers,
    look_around::location_condition,
    rewrite_targets::{parse_rewrite_target, possible_results, without_double_slash},
    rewrites::{redirect_status, translate_redirecting_rewrite},
    scope::Scope,
};
use crate::{
    Source,
    cases::Condition,
    output::Note,
    path_search::{Constraint, PathSearch},
    routes::route_spec,
    syntax::{self, Directive},
};

/// One directive of a snippet.
#[derive(Debug)]
pub struct Statement {
    /// The name and the arguments, without their quotes.
    pub words: Vec<String>,
    /// The directives between the braces, if the directive has a block.
    pub block: Option<Vec<Self>>,
}

/// A route without a name, listeners and host, together with a policy that the route needs.
#[derive(Debug, Clone)]
pub struct SnippetRoute {
    /// The conditions on the path, and the action.
    pub route: RouteSpec,
    /// The policy that computes the new path.
    pub policy: Option<PolicySpec>,
}

/// Splits a snippet into its directives. An `include` remains a directive, because no file is read.
///
/// # Errors
/// Returns a message that starts with `line N: ` if the syntax is invalid.
pub fn parse(text: &str) -> Result<Vec<Statement>, String> {
    fn convert(directives: Vec<Directive>) -> Vec<Statement> {
        let convert_one = |Directive { name, arguments, block, .. }| Statement {
            words: std::iter::once(name).chain(arguments).collect(),
            block: block.map(convert),
        };
        directives.into_iter().map(convert_one).collect()
    }
    let source = Source { name: "line".into(), text: text.into() };
    let parsed = syntax::parse(&[source], false, &|_, _| Err("files are not read".into()));
    parsed.map(convert).map_err(|problem| problem.replacen(':', " ", 1))
}

/// Returns whether a directive only tunes nginx, so that leaving it out cannot admit any request.
#[must_use]
pub fn is_tuning(name: &str) -> bool {
    // These directives can tighten a check that an annotation has enabled, for example with a revocation list.
    let refines_check = ["ssl_", "proxy_ssl_", "real_ip_"].iter().any(|start| name.starts_with(start));
    directives::is_tuning(name) && !refines_check
}

/// Returns whether a `proxy_set_header` only requests what the gateway does anyway.
#[must_use]
pub fn is_redundant_header(name: &str, value: &str) -> bool {
    headers::is_redundant_header(name, value)
}

/// Translates the regular expression of a `location`. Returns `None` if no single route matches the same paths.
#[must_use]
pub fn location_regex(regex: &str, ignore_case: bool) -> Option<MatchSpec> {
    let mut condition = location_condition(regex, ignore_case, Condition::Unknown(Note::new("", "", "")));
    if let Condition::Any(alternatives) = &mut condition
        && alternatives.len() == 1
    {
        condition = alternatives.pop()?;
    }
    let Condition::Is(found) = condition else { return None };
    let not = (found.not.iter()).map(|excluded| ExclusionSpec {
        path_regex: Some(excluded.path.regex()),
        ..ExclusionSpec::default()
    });
    Some(MatchSpec { path_regex: Some(found.path.regex()), not: not.collect(), ..MatchSpec::default() })
}

/// Translates the `rewrite` directives of a server, each of which consists of an expression, a target and a flag that may be empty.
/// The routes must be tried in the returned order.
///
/// # Errors
/// Fails if an expression or a variable is unsupported, or if a rewritten path could be rewritten again.
pub fn server_rewrites(rewrites: &[[String; 3]]) -> Result<Vec<SnippetRoute>, String> {
    let (mut routes, mut results) = (Vec::new(), Vec::new());
    for [regex, target, flag] in rewrites {
        let unsupported = || format!("`rewrite {regex} {target}` is not supported in this form");
        let path_regex = Some(regex_to_path(regex, false).ok_or_else(unsupported)?.regex());
        let (route, policy) = if let Some(status) = redirect_status(target, flag) {
            let (mut scope, mut policies) = (Scope::default(), Map::new());
            scope.set_variable("scheme", "{scheme}");
            let outcome =
                translate_redirecting_rewrite(regex, target, status, &scope).ok_or_else(unsupported)?;
            let redirect = route_spec("", &outcome, &mut policies).0.redirect;
            (RouteSpec { redirect, ..RouteSpec::default() }, policies.into_values().next())
        } else {
            let replace =
                without_double_slash(parse_rewrite_target(regex, target, true).ok_or_else(unsupported)?);
            results.push((target, possible_results(&replace)));
            let redirect = Some(RedirectSpec { to: Some("{uri}".into()), ..RedirectSpec::default() });
            let policy = PolicySpec { replace_path: Some(replace), ..PolicySpec::default() };
            (RouteSpec { redirect, follow_redirect: Some(true), ..RouteSpec::default() }, Some(policy))
        };
        let r#match = Some(MatchSpec { path_regex, ..MatchSpec::default() });
        routes.push(SnippetRoute { route: RouteSpec { r#match, ..route }, policy });
    }
    // nginx applies these directives once, whereas the gateway routes a rewritten request from the beginning.
    let patterns = || routes.iter().filter_map(|own| own.route.r#match.as_ref()?.path_regex.as_deref());
    let mut search = PathSearch::default();
    for (target, result) in &results {
        if patterns()
            .any(|regex| search.may_exist(&[Constraint::matches(result), Constraint::matches(regex)]))
        {
            return Err(format!("the target `{target}` of a `rewrite` could be rewritten again"));
        }
    }
    Ok(routes)
}
