//! The `redirect` action and its URL templates.

use serde_json::{Value, json};

use super::{
    super::{
        field::Field,
        kind::{FnParser, fn_parser, ok_or_report},
        problem::{Refusal, shown},
        table::{open, section},
    },
    values::PATH_PREFIX,
};

section! {
    /// An HTTP redirect response.
    pub struct Redirect => RedirectSpec {
        /// The target URL, such as `https://{host}{uri}` or `/new{path}?{query}`.
        to: Vec<Part> as Option<String> = open(REDIRECT_TARGET).required("add to: \"https://{host}{uri}\""),
        /// The status code; 307 and 308 preserve the request method.
        status: u16 = open(fn_parser(parse_redirect_status, || json!({ "enum": REDIRECT_STATUS_CODES }))).or("308"),
        /// Removes this prefix from the path in `{path}` and `{uri}`.
        strip_prefix: Option<String> = open(PATH_PREFIX),
    }
}

impl Redirect {
    /// Returns whether the target has no scheme and no host.
    pub(super) fn is_relative(&self) -> bool {
        match self.to.first() {
            Some(Part::Text(text)) => text.starts_with('/'),
            first => matches!(first, Some(Part::Path | Part::Uri)),
        }
    }

    /// Returns whether the target is independent of the requested path.
    pub(super) fn has_fixed_path(&self) -> bool {
        !self.to.iter().any(|part| matches!(part, Part::Path | Part::Uri))
    }
}

/// Parses a URL template with placeholders such as `{host}`.
pub(super) const REDIRECT_TARGET: FnParser<Vec<Part>> = fn_parser(parse_redirect_to, redirect_to_schema);

const REDIRECT_STATUS_CODES: [u16; 5] = [301, 302, 303, 307, 308];
const REDIRECT_TARGET_BYTES_MAX: usize = 4 << 10;

/// A literal or placeholder in a redirect's `to` template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    /// Literal ASCII text without spaces.
    Text(String),
    /// `{scheme}`: the scheme of the client's request.
    Scheme,
    /// `{host}`: the requested host, without its port.
    Host,
    /// `{path}`: the requested path, in its normal form.
    Path,
    /// `{query}`: the query without `?`. If the query is empty, a preceding `?` or `&` is dropped.
    Query,
    /// `{uri}`: path and query.
    Uri,
}

impl Part {
    /// The placeholder names, without braces.
    pub const NAMES: [(&'static str, Part); 5] = [
        ("scheme", Part::Scheme),
        ("host", Part::Host),
        ("path", Part::Path),
        ("query", Part::Query),
        ("uri", Part::Uri),
    ];
}

// === parsing and validation ===

fn parse_redirect_status(field: &Field<'_>) -> Option<u16> {
    let status = field.integer(300, 399).and_then(|status| u16::try_from(status).ok())?;
    if !REDIRECT_STATUS_CODES.contains(&status) {
        let suggestion = "301, 302, 303, 307 and 308 are; 308 and 307 keep the method".to_owned();
        field.problem(format!("{status} is not a redirect to another place"), Some(suggestion));
        return None;
    }
    Some(status)
}

fn parse_redirect_to(field: &Field<'_>) -> Option<Vec<Part>> {
    ok_or_report(
        field,
        parse_redirect_target(field.scalar_as("a place such as https://{host}{uri} or /new{path}")?),
    )
}

fn redirect_to_schema() -> Value {
    json!({ "type": "string", "pattern": "^(https?://|[{]scheme[}]://|/|[{](path|uri)[}])" })
}

/// Parses a redirect template. Rejects templates in which a client's path or query could change the target
/// host.
fn parse_redirect_target(text: &str) -> Result<Vec<Part>, Refusal> {
    if text.len() > REDIRECT_TARGET_BYTES_MAX {
        return Err((format!("more than {REDIRECT_TARGET_BYTES_MAX} bytes"), None));
    }
    if let Some(c) = text.chars().find(|c| !c.is_ascii_graphic() || "\"<>\\^`|".contains(*c)) {
        let suggestion = "percent-encode it".to_owned();
        return Err((format!("`{}` cannot be in a URL", shown(&c.to_string())), Some(suggestion)));
    }
    let parts = parse_template_parts(text)?;
    let start = match &parts[..] {
        [Part::Scheme, Part::Text(text), ..] if text.starts_with("://") => Some((0, &text[3..])),
        [Part::Text(text), ..] => {
            text.strip_prefix("https://").or_else(|| text.strip_prefix("http://")).map(|rest| (0, rest))
        }
        _ => None,
    };
    let skipped = usize::from(parts.first() == Some(&Part::Scheme));
    match start {
        Some((_, rest)) => check_target_host(rest, &parts[skipped + 1..])?,
        None => check_relative_target(&parts)?,
    }
    Ok(parts)
}

fn parse_template_parts(text: &str) -> Result<Vec<Part>, Refusal> {
    let mut parts = Vec::new();
    let mut rest = text;
    while let Some(open) = rest.find(['{', '}']) {
        let close = rest[open..].find('}').map(|close| open + close);
        let (Some(close), true) = (close, rest[open..].starts_with('{')) else {
            return Err(("a brace stands alone".into(), Some("percent-encode it: %7B, %7D".into())));
        };
        let name = &rest[open + 1..close];
        let Some((_, part)) = Part::NAMES.into_iter().find(|(known, _)| *known == name) else {
            let suggestion = "there are {scheme}, {host}, {path}, {query} and {uri}".to_owned();
            return Err((format!("there is no placeholder `{{{}}}`", shown(name)), Some(suggestion)));
        };
        if open > 0 {
            parts.push(Part::Text(rest[..open].to_owned()));
        }
        parts.push(part);
        rest = &rest[close + 1..];
    }
    if !rest.is_empty() {
        parts.push(Part::Text(rest.to_owned()));
    }
    Ok(parts)
}

/// Checks that a host follows the scheme and contains no placeholder other than `{host}`.
fn check_target_host(first: &str, after: &[Part]) -> Result<(), Refusal> {
    let ends = |text: &str| text.find(['/', '?', '#']);
    let mut length = ends(first).unwrap_or(first.len());
    let mut ended = ends(first).is_some();
    for part in after {
        if ended {
            break;
        }
        match part {
            Part::Text(text) => {
                length += ends(text).unwrap_or(text.len());
                ended = ends(text).is_some();
            }
            Part::Host => length += 1,
            Part::Path | Part::Uri if length > 0 => ended = true,
            Part::Path | Part::Uri => break,
            Part::Query | Part::Scheme => {
                let problem = "the client could change the host, because a placeholder directly follows it";
                return Err((problem.into(), Some("put a `/` after the host".into())));
            }
        }
    }
    if length == 0 {
        return Err(("the host is missing".into(), Some("write https://{host}{uri}".into())));
    }
    Ok(())
}

fn check_relative_target(parts: &[Part]) -> Result<(), Refusal> {
    match parts {
        [Part::Path | Part::Uri, ..] => Ok(()),
        [Part::Text(text), Part::Path | Part::Uri, ..] if text == "/" => {
            let suggestion = "write {path}: it begins with `/`".to_owned();
            Err(("`//` at the beginning would name another host".into(), Some(suggestion)))
        }
        [Part::Text(text), ..] if text.starts_with("//") => {
            let suggestion = "write https:// before it, or one `/`".to_owned();
            Err(("`//` at the beginning would name another host".into(), Some(suggestion)))
        }
        [Part::Text(text), ..] if text.starts_with('/') => Ok(()),
        _ => {
            let problem = "expected http://, https://, {scheme}:// or a path that begins with `/`";
            Err((problem.into(), Some("write https://{host}{uri} or /new{path}".into())))
        }
    }
}

/// Returns whether a redirect targets the requested URL itself. `exact` is the route's exact path, if it has
/// one.
pub(super) fn is_redirect_loop(redirect: &Redirect, exact: Option<&str>) -> bool {
    use Part::{Host, Path, Query, Scheme, Text, Uri};
    let local = match &redirect.to[..] {
        [Scheme, Text(text), Host, rest @ ..] if text == "://" => rest,
        all => all,
    };
    match local {
        [Uri] | [Path] => redirect.strip_prefix.is_none(),
        [Path, Text(text), Query] => text == "?" && redirect.strip_prefix.is_none(),
        [Text(text)] => exact == Some(text.as_str()),
        [Text(text), Query] => text.strip_suffix('?').is_some_and(|path| exact == Some(path)),
        _ => false,
    }
}
