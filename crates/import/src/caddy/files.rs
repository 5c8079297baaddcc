//! Translates `file_server`, and the directives `root` and `try_files` that run before it.

use gogate_config::spec::{FilesSpec, PolicySpec, ReplacePathSpec};

use super::{php::apply_script_try_files, rewrites::parse_template};
use crate::{
    cases::{
        Action, CandidateRoutes, Condition, PendingStep, RouteOutcome, branch_on_condition, fail_closed,
        for_all_requests,
    },
    files::{FALLBACK_ADVICE, TRY_FILES_HINT, apply_clean_urls, parse_try_files},
    output::Translation,
    php::regex_path,
    policies::Policy,
    syntax::Directive,
};

pub(super) const CADDYFILE_ADVICE: &str =
    "Files: Caddy hides its Caddyfile, and gogate does not. Move that file out of every `root`.";
const REFUSAL_HINT: &str = "later refusals also apply to missing files, for which Caddy uses the fallback";

pub(super) fn translate_file_server(directive: &Directive) -> RouteOutcome {
    let mut files =
        FilesSpec { browse: directive.has_argument("browse").then_some(true), ..Default::default() };
    for option in directive.children() {
        match option.name.as_str() {
            "root" if !option.argument(0).contains('{') => files.root = Some(option.argument(0).into()),
            "index" => files.index = Some(option.arguments.clone()),
            "browse" => files.browse = Some(true),
            "precompressed" | "disable_canonical_uris" => {}
            "hide" if option.arguments.iter().all(|name| name.starts_with('.') && !name.contains('/')) => {}
            _ => return option.fail_closed("`files` has root, index, fallback and browse"),
        }
        option.mark();
    }
    RouteOutcome::new(Action::Files(Box::new(files)))
}

/// Sets the root of the file servers in `routes` for which no later directive has set one.
pub(super) fn apply_root(directive: &Directive, root: &str, mut routes: CandidateRoutes) -> CandidateRoutes {
    for route in &mut routes {
        match &mut route.then.action {
            Action::Files(files) if files.root.is_some() => {}
            Action::Files(_) if root.contains('{') => {
                route.then = directive.fail_closed("`files.root` has no placeholders");
            }
            Action::Files(files) => files.root = Some(root.into()),
            _ => {}
        }
    }
    routes
}

/// Translates `try_files` if only refusals and a file server follow, because any later condition would see the changed path.
pub(super) fn apply_try_files(
    output: &mut Translation,
    directive: &Directive,
    routes: CandidateRoutes,
) -> CandidateRoutes {
    translate_try_files(output, directive, routes)
        .unwrap_or_else(|| fail_closed(directive.note(TRY_FILES_HINT)))
}

fn translate_try_files(
    output: &mut Translation,
    directive: &Directive,
    mut routes: CandidateRoutes,
) -> Option<CandidateRoutes> {
    let mut server =
        routes.pop().filter(|route| route.then.pending.is_none() && directive.children().is_empty())?.then;
    let (Action::Files(files), (last, tried)) = (&mut server.action, directive.arguments.split_last()?)
    else {
        return None;
    };
    let (path, query) = last.split_at(last.find('?').unwrap_or(last.len()));
    let fallback = format!("/{}", path.trim_start_matches('/').to_ascii_lowercase());
    if !routes.iter().all(|route| route.then.is_rejection() && !route.when.path.matches_path(&fallback)) {
        return None;
    }
    if !routes.is_empty() && !path.starts_with(['{', '=']) {
        output.add_note(directive.note(REFUSAL_HINT));
    }
    if files.php.is_none() {
        let fallback = parse_try_files(&directive.arguments, &["{path}", "{uri}"]).ok()?;
        files.fallback = fallback.map(|path| format!("/{}", path.trim_start_matches('/')));
        output.advice.extend(fallback.map(|_| FALLBACK_ADVICE));
        apply_clean_urls(output, &directive.arguments, files);
        return Some([routes, for_all_requests(server)].concat());
    }
    apply_script_try_files(&[tried, &[path.to_owned()]].concat(), files)?;
    let rewrite = parse_template(query, &[])?;
    let script = files.fallback.clone().unwrap_or_else(|| "/index.php".into());
    let to_script = ReplacePathSpec { with: Some(script), ..rewrite.clone() };
    server.pending =
        Some(PendingStep::RewritePathInfo { rewrite: to_script, note: directive.note("") }.into());
    let mut for_missing_files = server.clone();
    if rewrite.query.is_some() {
        for_missing_files
            .policies
            .push(Policy::new("query", PolicySpec { replace_path: Some(rewrite), ..Default::default() }));
    }
    // The parameters of the fallback are not meant for the start page or for other scripts.
    let scripts = Condition::path(regex_path(r".*\.php|/"));
    Some(
        [
            routes,
            branch_on_condition(&scripts, for_all_requests(server), for_all_requests(for_missing_files)),
        ]
        .concat(),
    )
}
