//! Translates a `try_files` whose last argument is a script, such as `/index.php`, or a named location, such as `@app`.

use gogate_config::spec::{PolicySpec, ReplacePathSpec, RespondSpec};

use super::{NginxTranslator, scope::Scope};
use crate::{
    cases::{Action, CandidateRoute, CandidateRoutes, PendingStep, RouteOutcome, prepend_policy},
    files::{is_php_file, join_policies},
    policies::Policy,
    syntax::Directive,
    values::{rewrite_regex, substitute_variables},
};

/// The arguments of `try_files` that `files` looks up by itself.
pub(super) const REQUEST_FILES: [&str; 3] = ["$uri", "$uri/", "$uri/index.html"];

const NO_FILES_ADVICE: &str =
    "Files: a `try_files` with a named location serves no files here. Give their paths a route with `files`.";

/// The target of an internal redirect to a PHP script.
pub(super) struct ScriptTarget {
    pub(super) script: String,
    /// The parameters that precede the client's query, in the syntax of `replace_path`.
    pub(super) query: Option<String>,
}

impl ScriptTarget {
    /// Returns the policy that adds the parameters, with the captures of `regex`. It keeps the path, so that `files` still
    /// finds existing files.
    pub(super) fn query_policy(&self, regex: &str) -> Option<Policy> {
        let (regex, with, query) = (Some(regex.into()), Some("${0}".into()), Some(self.query.clone()?));
        let replace_path = Some(ReplacePathSpec { regex, with, query, keep_query: None });
        Some(Policy::new("query", PolicySpec { replace_path, ..Default::default() }))
    }
}

/// Parses a target such as `/index.php$is_args$args` or `/doku.php?id=$1&$args`. Returns `None` if it is not a fixed
/// script, or if its query has variables other than captures and `$uri`.
pub(super) fn parse_script_target(text: &str) -> Option<ScriptTarget> {
    let text = text.replace("$query_string", "$args").replace("$is_args$args", "");
    let (path, query) = text.split_once('?').unwrap_or((&text, ""));
    let script = ["/$request_uri", "$request_uri", "/$uri", "$uri", "$uri&$args", "/$1", "$1"]
        .iter()
        .find_map(|own| path.strip_suffix(own))
        .unwrap_or(path);
    let own: Vec<&str> = query.split('&').filter(|pair| !matches!(*pair, "" | "$args")).collect();
    let query = substitute_variables(&own.join("&"), &mut |name| match name {
        "uri" => Some("${0}".to_owned()),
        _ => name.parse::<u8>().ok().map(|number| format!("${{{number}}}")),
    })?;
    (script.starts_with('/') && is_php_file(script) && !query.contains('?'))
        .then(|| ScriptTarget { script: script.into(), query: (!query.is_empty()).then_some(query) })
}

/// Returns a warning if the `target` of a fallback has a path behind its script.
pub(super) fn path_info_advice(target: &str) -> Option<&'static str> {
    let has_path =
        [".php$uri", ".php$request_uri", ".php$1", ".php/"].iter().any(|rest| target.contains(rest));
    has_path.then_some(
        "PHP: the script for missing files gets the requested path in REQUEST_URI, but not in PATH_INFO.",
    )
}

/// Translates a `rewrite` to a script in a named location. The outcome responds with 503 unless a `try_files` adopts it
/// as its fallback.
pub(super) fn translate_rewrite_to_script(rewrite: &Directive) -> Option<RouteOutcome> {
    let target = parse_script_target(rewrite.argument(1)).filter(|_| !rewrite.argument(1).ends_with('?'))?;
    let query = target.query_policy(&rewrite_regex(rewrite.argument(0))?);
    let pending = Some(PendingStep::RewriteToScript { script: target.script, query }.into());
    rewrite.mark();
    Some(RouteOutcome {
        pending,
        ..rewrite.fail_closed("only the fallback of `try_files` can lead to a script")
    })
}

impl<'a> NginxTranslator<'a> {
    /// Combines a location whose `try_files` ends at a named location with `named`, the routes of that location.
    /// `access` holds the access rules of the first location. The rules of both apply to all requests.
    pub(super) fn translate_named_fallback(
        &mut self,
        location: &Directive,
        scope: &Scope<'a>,
        try_files: &Directive,
        access: &[Policy],
        named: CandidateRoutes,
    ) -> CandidateRoutes {
        let tried = try_files.arguments.split_last().map_or(&[][..], |(_, tried)| tried);
        let is_known = |file: &String| REQUEST_FILES.contains(&file.as_str()) || file == "$uri.html";
        let files = (try_files.has_argument("$uri") && tried.iter().all(is_known))
            .then(|| {
                self.translate_files_before_application(location, scope, try_files, access.to_vec()).ok()
            })
            .flatten();
        if files.is_some() && try_files.has_argument("$uri.html") {
            self.output.add_note(try_files.note("the application receives the requests for `$uri.html`"));
        }
        if files.is_some() && !scope.subdirectory.is_empty() {
            let hint = format!(
                "create the directory {} below the root, because a missing `files.root` causes 503",
                scope.subdirectory
            );
            self.output.add_note(try_files.note(&hint));
        }
        let mut cases = Vec::new();
        for mut case in named {
            // nginx checks the length of a body in the first location, and not again in the named location.
            case.then.policies.retain(|policy| policy.body_limit().is_none());
            if let Some(then) =
                files.as_ref().and_then(|files| self.add_fallback(files, &case.then, try_files))
            {
                cases.push(CandidateRoute { when: case.when, then });
            } else {
                self.output.advice.extend((!tried.is_empty()).then_some(NO_FILES_ADVICE));
                cases.extend(
                    access.iter().rev().fold(vec![case], |cases, policy| prepend_policy(policy, cases)),
                );
            }
        }
        cases
    }

    /// Returns the outcome `files` with `fallback` for missing files, or `None` if one route cannot do both.
    fn add_fallback(
        &mut self,
        files: &RouteOutcome,
        fallback: &RouteOutcome,
        try_files: &Directive,
    ) -> Option<RouteOutcome> {
        let (mut outcome, note) = (files.clone(), try_files.note(""));
        match (&mut outcome.action, &fallback.action, fallback.pending.as_deref()) {
            (_, Action::Respond(RespondSpec { status: Some(404), .. }), _) => {}
            // A path policy would apply to the files and to the application alike.
            _ if files.path_policy() != fallback.path_policy() => return None,
            (_, _, Some(PendingStep::RewriteToScript { script, query })) => {
                outcome.policies.extend(query.clone());
                outcome.pending =
                    Some(PendingStep::FindScripts { fallback: Some(script.clone()), note }.into());
            }
            (Action::Files(spec), Action::Service(service), _) => {
                spec.fallback_service = Some(service.clone());
                spec.browse = None;
                let limit = files.policies.iter().filter(|policy| policy.body_limit().is_some());
                let application: Vec<_> = limit.chain(&fallback.policies).cloned().collect();
                outcome.policies = join_policies(&mut self.output, &files.policies, &application, &note);
            }
            _ => return None,
        }
        Some(outcome)
    }
}
