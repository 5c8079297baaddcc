//! Translates the targets of `rewrite` and `redir`, which may use the captures of a `path_regexp` matcher.

use gogate_config::spec::ReplacePathSpec;

use crate::{
    cases::RouteOutcome,
    changes::{PathRewrite, prepend_rewrite_to_outcome, replace_path},
    syntax::Directive,
    values::{rewrite_regex, split_url},
};

/// Translates the target of a `rewrite` into a path change. Returns `None` if it changes the query or has
/// unsupported placeholders.
pub(super) fn parse_rewrite(to: &str) -> Option<PathRewrite> {
    let to = to.strip_suffix("?{query}").unwrap_or(to);
    let prefix = to.strip_suffix("{uri}").or_else(|| to.strip_suffix("{path}"));
    let is_plain = to.starts_with('/') && !prefix.unwrap_or(to).contains(['{', '?', '$']);
    let add = prefix.map(|prefix| PathRewrite::AddPrefix(prefix.trim_end_matches('/').into()));
    is_plain.then(|| add.unwrap_or_else(|| replace_path("^.*$", to)))
}

/// Like [`parse_rewrite`], for a target with captures or a query. The matchers are looked up in the enclosing `blocks`.
pub(super) fn parse_template(to: &str, blocks: &[&[Directive]]) -> Option<ReplacePathSpec> {
    // `{uri}` already ends with the client's query.
    if to.split_once('?').is_some_and(|(path, _)| path.contains("{uri}")) {
        return None;
    }
    let (mut pieces, mut regex) = (to.split('{'), None);
    let mut text = pieces.next().filter(|_| !to.contains('$'))?.to_owned();
    for piece in pieces {
        let (placeholder, rest) = piece.split_once('}')?;
        let value = match placeholder {
            "query" => "{query}".to_owned(),
            "path" | "uri" => "${0}".to_owned(),
            _ => {
                let capture =
                    placeholder.strip_prefix("re.").or_else(|| placeholder.strip_prefix("http.regexp."))?;
                let (name, group) = capture.rsplit_once('.').unwrap_or(("", capture));
                find_path_regexp(name, blocks).filter(|own| *regex.get_or_insert(*own) == *own)?;
                format!("${{{group}}}")
            }
        };
        text.extend([&value, rest]);
    }
    let (path, query) = text.split_once('?').unwrap_or((&text, "{query}"));
    let (client, own): (Vec<_>, Vec<_>) =
        query.split('&').filter(|pair| !pair.is_empty()).partition(|pair| *pair == "{query}");
    // `replace_path` puts its parameters before the client's, which the client could then override.
    if query.contains("{query}&") || own.iter().chain([&path]).any(|text| text.contains("{query}")) {
        return None;
    }
    Some(ReplacePathSpec {
        regex: Some(rewrite_regex(regex.unwrap_or("^"))?),
        with: Some(if path.is_empty() { "${0}" } else { path }.into()),
        query: (!own.is_empty()).then(|| own.join("&")),
        keep_query: client.is_empty().then_some(false),
    })
}

/// Returns the expression of the only `path_regexp` that has this name, or any name if `name` is empty.
fn find_path_regexp<'a>(name: &str, blocks: &[&'a [Directive]]) -> Option<&'a str> {
    let mut found = Vec::new();
    for definition in blocks.iter().copied().flatten().filter(|one| one.name.starts_with('@')) {
        let inline = definition.arguments.get(1..).filter(|_| definition.argument(0) == "path_regexp");
        for arguments in
            definition.children_named("path_regexp").map(|line| &line.arguments[..]).chain(inline)
        {
            let own_name = if let [own, _] = arguments { own } else { &definition.name[1..] };
            found.extend(arguments.last().filter(|_| name.is_empty() || name == own_name));
        }
    }
    if let [only] = found[..] { Some(only) } else { None }
}

pub(super) fn translate_redirect(to: &str, status: &str, blocks: &[&[Directive]]) -> RouteOutcome {
    let status = if status == "permanent" { 301 } else { status.parse().unwrap_or(302) };
    let with_captures = || {
        let first = to.find("{re.").or_else(|| to.find("{http.regexp."))?;
        let (origin, target) = to.split_at(first - split_url(&to[..first]).2.len());
        let placeholder = if target.contains('?') { "{uri}" } else { "{path}" };
        let rewrite = PathRewrite::Replace(parse_template(target, blocks)?);
        prepend_rewrite_to_outcome(RouteOutcome::redirect(&[origin, placeholder].concat(), status), &rewrite)
    };
    with_captures().unwrap_or_else(|| RouteOutcome::redirect(to, status))
}
