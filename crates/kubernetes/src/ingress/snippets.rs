//! Translates the snippets that only set headers, return a status or deny a path.
//!
//! Any other directive makes the whole snippet unsupported, because that directive may restrict access.

mod parser;

use gogate_config::{
    path_regex,
    spec::{HeaderEditSpec, MatchSpec, PolicySpec, RedirectSpec, RespondSpec, RouteSpec},
};

use self::parser::Directive;
use super::annotations::{SnippetContext, is_host_variable, redirect_target};
use crate::part::values::{exact_path, fixed_response, normalize_path};

/// Each location is repeated for every host of the Ingress.
const LOCATIONS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Snippets {
    request_headers: HeaderEditSpec,
    response_headers: HeaderEditSpec,
    /// The response that replaces the backend on all paths of the Ingress.
    pub response: Option<Box<RouteSpec>>,
    /// The routes of the `location` blocks, which take precedence over all paths of a host.
    pub locations: Vec<RouteSpec>,
    /// Whether a `server-snippet` could not be translated.
    pub has_host_failure: bool,
}

impl Snippets {
    /// Adds the directives of one annotation. After a failure, the routes of the Ingress must be denied.
    pub fn extend(&mut self, text: &str, context: SnippetContext) -> Result<(), String> {
        let result = parser::parse(text)
            .and_then(|all| all.iter().try_for_each(|directive| self.add(directive, context)));
        self.has_host_failure |= result.is_err() && context == SnippetContext::Server;
        result
    }

    pub fn restricts_access(&self) -> bool {
        self.response.is_some() || !self.locations.is_empty()
    }

    pub fn header_policy(&self) -> Option<PolicySpec> {
        let edit = |edit: &HeaderEditSpec| (*edit != HeaderEditSpec::default()).then(|| edit.clone());
        let (request_headers, response_headers) = (edit(&self.request_headers), edit(&self.response_headers));
        (request_headers.is_some() || response_headers.is_some()).then(|| PolicySpec {
            request_headers,
            response_headers,
            ..PolicySpec::default()
        })
    }

    fn add(&mut self, directive: &Directive, context: SnippetContext) -> Result<(), String> {
        let words: Vec<&str> = directive.words.iter().map(String::as_str).collect();
        match (&words[..], &directive.block) {
            (["location", pattern @ ..], Some(block)) => self.add_location(pattern, block)?,
            (["add_header", name, value] | ["add_header", name, value, "always"], None) => {
                let earlier =
                    self.response_headers.add.insert(name.to_ascii_lowercase(), fixed_value(value)?);
                if earlier.is_some() {
                    return Err(format!("the header `{name}` is added twice"));
                }
            }
            (["more_set_headers", lines @ ..], None) => set_lines(&mut self.response_headers, lines)?,
            (["more_set_input_headers", lines @ ..], None) => set_lines(&mut self.request_headers, lines)?,
            (["proxy_hide_header" | "more_clear_headers", names @ ..], None) => {
                names.iter().try_for_each(|name| set_header(&mut self.response_headers, name, ""))?;
            }
            (["proxy_set_header", name, value], None) if is_set_by_gateway(name, value) => {}
            (["proxy_set_header", name, value], None) => set_header(&mut self.request_headers, name, value)?,
            (["proxy_http_version", "1.1"], None) => {}
            (["return" | "deny", ..], None) if context == SnippetContext::Server => {
                let route = parse_response(&words)?;
                self.push_location(route, MatchSpec::default(), 4000)?;
            }
            (["return" | "deny", ..], None) => {
                let route = parse_response(&words)?;
                self.response.get_or_insert(Box::new(route));
            }
            _ => return Err(unsupported(&words)),
        }
        Ok(())
    }

    fn add_location(&mut self, pattern: &[&str], block: &[Directive]) -> Result<(), String> {
        let mut responses = Vec::new();
        for directive in block {
            let words: Vec<&str> = directive.words.iter().map(String::as_str).collect();
            if !matches!(words[..], ["access_log" | "log_not_found", "off"]) {
                responses.push((words.first() != Some(&"return"), parse_response(&words)?));
            }
        }
        // nginx evaluates `return` before `deny`.
        let (_, route) = responses
            .into_iter()
            .min_by_key(|(is_deny, _)| *is_deny)
            .ok_or("a `location` needs `return` or `deny all`")?;
        let regex = |regex: String| match path_regex::check(&regex) {
            Ok(()) => Ok(MatchSpec { path_regex: Some(regex), ..MatchSpec::default() }),
            Err(_) => Err(format!("the expression of `location {}` is not supported", pattern.join(" "))),
        };
        let prefix = |path: &str| regex(format!("{}.*", regex::escape(&normalize_path(path)?)));
        // The route with the highest priority wins. These priorities reproduce the order in which nginx selects a location:
        // exact paths first, then prefixes with `^~`, then expressions as they are written, and then the longest prefix.
        let (conditions, priority) = match *pattern {
            ["=", path] => (exact_path(path)?, 3999),
            ["^~", path] => (prefix(path)?, 2000 + path.len().min(999)),
            ["~", text] => (regex(format!(".*?(?:{text}).*"))?, 1999 - self.locations.len()),
            ["~*", text] => (regex(format!("(?i).*?(?:{text}).*"))?, 1999 - self.locations.len()),
            [path] if path.starts_with('/') => (prefix(path)?, path.len().min(999)),
            _ => return Err(format!("`location {}` is not supported", pattern.join(" "))),
        };
        self.push_location(route, conditions, priority)
    }

    fn push_location(
        &mut self,
        route: RouteSpec,
        conditions: MatchSpec,
        priority: usize,
    ) -> Result<(), String> {
        if self.locations.len() == LOCATIONS_MAX {
            return Err(format!("there are more than {LOCATIONS_MAX} locations"));
        }
        let conditions = MatchSpec { priority: Some(priority as u64), ..conditions };
        self.locations.push(RouteSpec { r#match: Some(conditions), ..route });
        Ok(())
    }
}

fn unsupported(words: &[&str]) -> String {
    format!("the directive `{}` is not supported in this form", words.first().unwrap_or(&""))
}

/// Translates `return` or `deny all`.
fn parse_response(words: &[&str]) -> Result<RouteSpec, String> {
    let (status, text) = match *words {
        ["deny", "all"] => return Ok(fixed_response(403)),
        ["return", url] if url.contains("://") => ("302", Some(url)),
        ["return", status] => (status, None),
        ["return", status, text] => (status, Some(text)),
        _ => return Err(unsupported(words)),
    };
    Ok(match (status.parse().map_err(|_| unsupported(words))?, text) {
        (status @ (301..=303 | 307 | 308), Some(url)) => {
            let redirect = RedirectSpec {
                to: Some(redirect_target(url)?),
                status: Some(status),
                ..RedirectSpec::default()
            };
            RouteSpec { redirect: Some(redirect), ..RouteSpec::default() }
        }
        (status, text) => {
            let body = text.map(fixed_value).transpose()?;
            RouteSpec {
                respond: Some(RespondSpec { status: Some(status), body, ..RespondSpec::default() }),
                ..RouteSpec::default()
            }
        }
    })
}

fn fixed_value(text: &str) -> Result<String, String> {
    if text.contains('$') {
        Err("variables are supported only in the target of a redirect".into())
    } else {
        Ok(text.to_owned())
    }
}

/// Sets a header for each argument of `more_set_headers` or `more_set_input_headers`, such as `X-Team: shop`.
fn set_lines(edit: &mut HeaderEditSpec, lines: &[&str]) -> Result<(), String> {
    lines.iter().try_for_each(|line| {
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        set_header(edit, name.trim(), value.trim())
    })
}

/// As in nginx, an empty value removes the header.
fn set_header(edit: &mut HeaderEditSpec, name: &str, value: &str) -> Result<(), String> {
    if name.starts_with('-') || name.contains('*') {
        return Err(format!("`{name}` is not supported as the name of a header"));
    }
    if value.is_empty() {
        edit.remove.push(name.to_ascii_lowercase());
    } else {
        edit.set.insert(name.to_ascii_lowercase(), fixed_value(value)?);
    }
    Ok(())
}

/// Returns whether `proxy_set_header` only requests what the gateway does anyway.
fn is_set_by_gateway(name: &str, value: &str) -> bool {
    match (name.to_ascii_lowercase().as_str(), value) {
        ("host" | "x-forwarded-host", _) => value.strip_prefix('$').is_some_and(is_host_variable),
        ("connection", _)
        | ("upgrade", "$http_upgrade")
        | ("x-real-ip", "$remote_addr")
        | ("x-forwarded-for", "$remote_addr" | "$proxy_add_x_forwarded_for")
        | ("x-forwarded-proto", "$scheme") => true,
        _ => false,
    }
}
