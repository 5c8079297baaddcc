//! Translates `rewrite-target` and the annotations that redirect.

use gogate_config::spec::{HeaderEditSpec, Map, PolicySpec, RedirectSpec, ReplacePathSpec, RouteSpec};

use super::{
    annotations::{expand_variables, redirect_target},
    model::{Denial, Ingress},
    paths::{Path, prefix_regex},
};
use crate::part::PartBuilder;

pub(super) fn redirect(to: String, status: u16) -> RouteSpec {
    let redirect = RedirectSpec { to: Some(to), status: Some(status), ..RedirectSpec::default() };
    RouteSpec { redirect: Some(redirect), ..RouteSpec::default() }
}

/// Returns a route with the redirect and the rewriting policy of a path, if the path has any.
pub(super) fn translate(
    builder: &mut PartBuilder<'_>,
    ingress: &Ingress<'_>,
    path: Path<'_>,
) -> Result<RouteSpec, Denial> {
    for (name, default_status) in [("temporal-redirect", 302), ("permanent-redirect", 301)] {
        if let Some(url) = ingress.text(name) {
            let parse = |code: &str| code.parse().ok().filter(|code| matches!(code, 301..=303 | 307 | 308));
            let status = ingress.lenient(&format!("{name}-code"), "301, 302, 303, 307 or 308", parse);
            let to = redirect_target(url).map_err(|problem| Denial::annotation(name, problem))?;
            return Ok(redirect(to, status.unwrap_or(default_status)));
        }
    }
    let Some(target) = path.rewrite_target(ingress) else { return Ok(RouteSpec::default()) };
    rewrite(builder, ingress, path, target).map_err(|problem| Denial::annotation("rewrite-target", problem))
}

fn rewrite(
    builder: &mut PartBuilder<'_>,
    ingress: &Ingress<'_>,
    path: Path<'_>,
    mut target: &str,
) -> Result<RouteSpec, String> {
    let mut route = RouteSpec::default();
    // nginx redirects if the target is an absolute URL.
    if let Some(rest) =
        ["http://", "https://", "$scheme://"].iter().find_map(|scheme| target.strip_prefix(scheme))
    {
        let (origin, rest) =
            target.split_at(target.len() - rest.len() + rest.find('/').unwrap_or(rest.len()));
        let origin = redirect_target(origin)?;
        if origin.ends_with("{uri}") {
            return Ok(redirect(origin, 302));
        }
        route = redirect(origin + "{uri}", 302);
        target = if rest.is_empty() { "/" } else { rest };
    }
    let target =
        expand_variables(target, |name| name.parse::<u8>().ok().map(|group| format!("${{{group}}}")))?;
    let (with, query) = target.split_once('?').unwrap_or((&target, ""));
    let replace = ReplacePathSpec {
        regex: Some(format!("^{}", with_ascii_classes(&prefix_regex(path.text)))),
        with: Some(with.to_owned()),
        query: Some(query.trim_end_matches('?').to_owned()).filter(|query| !query.is_empty()),
        keep_query: target.ends_with('?').then_some(false),
    };
    let prefix = ingress.lenient("x-forwarded-prefix", "a path without variables", |prefix| {
        expand_variables(prefix, |_| None).ok()
    });
    let request_headers = prefix.map(|prefix| HeaderEditSpec {
        set: Map::from([("X-Forwarded-Prefix".into(), prefix)]),
        ..HeaderEditSpec::default()
    });
    route.policies.push(builder.add_policy(
        "rewrite-target",
        PolicySpec { replace_path: Some(replace), request_headers, ..PolicySpec::default() },
    )?);
    Ok(route)
}

/// In `replace_path`, `\w` and `\d` cover all of Unicode, so that `\w{32}` would exceed the size limit.
fn with_ascii_classes(regex: &str) -> String {
    let chunks = regex.split(r"\\").map(|chunk| chunk.replace(r"\w", "[[:word:]]").replace(r"\d", "[0-9]"));
    chunks.collect::<Vec<_>>().join(r"\\")
}

/// Returns the redirect for requests to `/`.
pub(super) fn app_root(ingress: &Ingress<'_>) -> Option<RouteSpec> {
    let is_path = |to: &String| to.starts_with('/') && !to.starts_with("//") && to != "/";
    let to =
        ingress.lenient("app-root", "a path below `/`", |path| redirect_target(path).ok().filter(is_path))?;
    Some(redirect(to, 302))
}
