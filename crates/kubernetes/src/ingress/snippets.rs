//! Translates the snippets that only set headers, return a status, deny a path or rewrite a path.
//!
//! Any other directive makes the whole snippet unsupported, because that directive may restrict access. The parser, and the
//! translations that do not depend on ingress-nginx, are those of `gogate import nginx`.

use gogate_config::{
    path_regex,
    spec::{HeaderEditSpec, MatchSpec, PolicySpec, RedirectSpec, RespondSpec, RouteSpec},
};
use gogate_import::snippet::{self, SnippetRoute, Statement};

use super::annotations::{SnippetContext, redirect_target};
use crate::part::values::{exact_path, fixed_response, normalize_path};

/// Each location is repeated for every host of the Ingress.
const LOCATIONS_MAX: usize = 64;

// The route with the highest priority wins. These priorities reproduce the order in which nginx handles a request: the server's
// `rewrite` and `return` first, then exact paths, then prefixes with `^~`, then expressions as they are written, and then the longest prefix.
pub(super) const CHALLENGE_PRIORITY: u64 = FIRST_REWRITE_PRIORITY as u64 + 1;
const FIRST_REWRITE_PRIORITY: usize = SERVER_RESPONSE_PRIORITY + LOCATIONS_MAX;
pub(super) const SERVER_RESPONSE_PRIORITY: usize = 4000;
const EXACT_LOCATION_PRIORITY: usize = 3999;
/// The priority of an Ingress's exact paths on a host with locations.
pub(super) const EXACT_PATH_PRIORITY: u64 = 3998;
const PREFERRED_PREFIX_PRIORITY: usize = 2000;
const FIRST_REGEX_PRIORITY: usize = 1999;
const PREFIX_PRIORITY_MAX: usize = 999;

/// The directives whose effect no client notices, or that request what the gateway does anyway.
const SILENT_DIRECTIVES: [&str; 4] = ["access_log", "log_not_found", "proxy_http_version", "server_tokens"];

/// The directives that ingress-nginx writes into every location from its annotations, so that a snippet cannot change them. Each
/// is listed with its annotation.
const OVERRIDDEN_DIRECTIVES: [(&str, &str); 4] = [
    ("client_max_body_size", "proxy-body-size"),
    ("proxy_connect_timeout", "proxy-connect-timeout"),
    ("proxy_read_timeout", "proxy-read-timeout"),
    ("proxy_send_timeout", "proxy-send-timeout"),
];

/// A response header whose name contains one of these words may restrict what browsers and caches do.
const RESTRICTING_HEADER_WORDS: [&str; 8] =
    ["cache-control", "cookie", "disposition", "expires", "options", "policy", "security", "vary"];

#[derive(Default)]
pub(super) struct Snippets {
    request_headers: HeaderEditSpec,
    response_headers: HeaderEditSpec,
    /// The response that replaces the backend on all paths of the Ingress.
    pub response: Option<Box<RouteSpec>>,
    /// The routes of the `location` blocks and of the server's directives, which apply to all paths of a host.
    pub locations: Vec<SnippetRoute>,
    /// One phrase for each directive or response header that is not translated, for the event that warns the owner.
    pub ignored: Vec<String>,
    /// Whether a `server-snippet` could not be translated.
    pub has_host_failure: bool,
}

impl Snippets {
    /// Adds the directives of one annotation. After a failure, the routes of the Ingress must be denied.
    pub fn extend(&mut self, text: &str, context: SnippetContext) -> Result<(), String> {
        let result = snippet::parse(text).and_then(|all| self.add_all(&all, context));
        self.has_host_failure |= result.is_err() && context == SnippetContext::Server;
        result?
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

    /// The inner result is that of the directives for response headers.
    fn add_all(
        &mut self,
        directives: &[Statement],
        context: SnippetContext,
    ) -> Result<Result<(), String>, String> {
        let (mut rewrites, mut has_returned, mut header_failure) = (Vec::new(), false, Ok(()));
        for directive in directives {
            match (&words(directive)[..], context) {
                // nginx never reaches a `rewrite` after a `return`.
                (["rewrite", ..], SnippetContext::Server) if has_returned => {}
                (["rewrite", regex, target, flag @ ..], SnippetContext::Server) if flag.len() <= 1 => {
                    rewrites.push([(*regex).to_owned(), with_standard_variables(target), flag.concat()]);
                }
                (["proxy_set_header", name, value], SnippetContext::Auth)
                    if is_sent_to_auth_service(name, value) => {}
                ([name, ..], _) if directive.block.is_none() && self.skips(name) => {}
                (words, SnippetContext::Auth) => return Err(unsupported(words)),
                // A response header that cannot be translated protects nothing, so the other teams on the host must not be denied.
                (words @ ["add_header" | "more_set_headers", ..], _) => {
                    header_failure = header_failure.and(self.add(words, directive.block.as_deref(), context));
                }
                (words, _) => {
                    has_returned |= words.first() == Some(&"return");
                    self.add(words, directive.block.as_deref(), context)?;
                }
            }
        }
        if rewrites.len() > LOCATIONS_MAX {
            return Err(format!("there are more than {LOCATIONS_MAX} rewrites"));
        }
        for (index, SnippetRoute { route, policy }) in
            snippet::server_rewrites(&rewrites)?.into_iter().enumerate()
        {
            let conditions = route.r#match.clone().unwrap_or_default();
            self.push_location(SnippetRoute { route, policy }, conditions, FIRST_REWRITE_PRIORITY - index)?;
        }
        Ok(header_failure)
    }

    /// Returns whether a directive can be left out.
    fn skips(&mut self, name: &str) -> bool {
        if let Some((_, annotation)) = OVERRIDDEN_DIRECTIVES.iter().find(|(own, _)| *own == name) {
            self.ignored
                .push(format!("the directive `{name}`, for which there is the annotation `{annotation}`,"));
            return true;
        }
        let is_tuning = snippet::is_tuning(name);
        self.ignored.extend(
            (is_tuning && !SILENT_DIRECTIVES.contains(&name)).then(|| format!("the directive `{name}`")),
        );
        is_tuning || SILENT_DIRECTIVES.contains(&name)
    }

    /// Returns whether a response header is left out, because its value has variables and it restricts nothing.
    fn skips_header(&mut self, name: &str, value: &str) -> bool {
        let name = name.trim().to_ascii_lowercase();
        let is_skipped =
            value.contains('$') && !RESTRICTING_HEADER_WORDS.iter().any(|word| name.contains(word));
        self.ignored
            .extend(is_skipped.then(|| format!("the response header `{name}`, which has variables,")));
        is_skipped
    }

    fn add(
        &mut self,
        words: &[&str],
        block: Option<&[Statement]>,
        context: SnippetContext,
    ) -> Result<(), String> {
        match (words, block) {
            (["location", pattern @ ..], Some(block)) => self.add_location(pattern, block)?,
            (["add_header", name, value, ..], None) if self.skips_header(name, value) => {}
            (["add_header", name, value] | ["add_header", name, value, "always"], None) => {
                let earlier =
                    self.response_headers.add.insert(name.to_ascii_lowercase(), fixed_value(value)?);
                if earlier.is_some() {
                    return Err(format!("the header `{name}` is added twice"));
                }
            }
            (["more_set_headers", lines @ ..], None) => {
                let mut lines = lines.to_vec();
                lines.retain(|line| {
                    !line.split_once(':').is_some_and(|(name, value)| self.skips_header(name, value))
                });
                set_lines(&mut self.response_headers, &lines)?;
            }
            (["more_set_input_headers", lines @ ..], None) => set_lines(&mut self.request_headers, lines)?,
            (["proxy_hide_header" | "more_clear_headers", names @ ..], None) => {
                names.iter().try_for_each(|name| set_header(&mut self.response_headers, name, ""))?;
            }
            // Linkerd's header names the Service. It is not needed, because gogate connects to the Pods.
            (["proxy_set_header" | "grpc_set_header", name, value], None)
                if name.eq_ignore_ascii_case("l5d-dst-override") && value.contains('$') =>
            {
                set_header(&mut self.request_headers, name, "")?;
            }
            (["proxy_set_header", name, value], None)
                if snippet::is_redundant_header(name, &with_standard_variables(value)) => {}
            (["proxy_set_header", name, value], None) => set_header(&mut self.request_headers, name, value)?,
            (["return" | "deny", ..], None) if context == SnippetContext::Server => {
                let route = SnippetRoute { route: parse_response(words)?, policy: None };
                self.push_location(route, MatchSpec::default(), SERVER_RESPONSE_PRIORITY)?;
            }
            (["return" | "deny", ..], None) => {
                let route = parse_response(words)?;
                self.response.get_or_insert(Box::new(route));
            }
            _ => return Err(unsupported(words)),
        }
        Ok(())
    }

    fn add_location(&mut self, pattern: &[&str], block: &[Statement]) -> Result<(), String> {
        let mut responses = Vec::new();
        for directive in block {
            match &words(directive)[..] {
                words if directive.block.is_some() => return Err(unsupported(words)),
                [name, ..] if self.skips(name) => {}
                // Such a location has no backend in nginx either.
                ["allow", "all"] => responses.push((true, fixed_response(404))),
                words => responses.push((words.first() != Some(&"return"), parse_response(words)?)),
            }
        }
        // nginx evaluates `return` before `allow` and `deny`, of which the first applies.
        let (_, route) = responses
            .into_iter()
            .min_by_key(|(is_access_rule, _)| *is_access_rule)
            .ok_or("a `location` needs `return`, `allow all` or `deny all`")?;
        let is_valid = |conditions: &MatchSpec| {
            conditions.path_regex.iter().all(|regex| path_regex::check(regex).is_ok())
        };
        let prefix = |path: &str| {
            let path_regex = Some(format!("{}.*", regex::escape(&normalize_path(path)?)));
            Ok::<_, String>(Some(MatchSpec { path_regex, ..MatchSpec::default() }))
        };
        let (conditions, priority) = match *pattern {
            ["=", path] => (Some(exact_path(path)?), EXACT_LOCATION_PRIORITY),
            ["^~", path] => (prefix(path)?, PREFERRED_PREFIX_PRIORITY + path.len().min(PREFIX_PRIORITY_MAX)),
            [sign @ ("~" | "~*"), regex] => {
                (snippet::location_regex(regex, sign == "~*"), FIRST_REGEX_PRIORITY - self.locations.len())
            }
            [path] if path.starts_with('/') => (prefix(path)?, path.len().min(PREFIX_PRIORITY_MAX)),
            _ => (None, 0),
        };
        let conditions = conditions
            .filter(is_valid)
            .ok_or_else(|| format!("`location {}` is not supported", pattern.join(" ")))?;
        self.push_location(SnippetRoute { route, policy: None }, conditions, priority)
    }

    fn push_location(
        &mut self,
        mut location: SnippetRoute,
        conditions: MatchSpec,
        priority: usize,
    ) -> Result<(), String> {
        if self.locations.len() == LOCATIONS_MAX {
            return Err(format!("there are more than {LOCATIONS_MAX} locations"));
        }
        location.route.r#match = Some(MatchSpec { priority: Some(priority as u64), ..conditions });
        self.locations.push(location);
        Ok(())
    }
}

fn words(directive: &Statement) -> Vec<&str> {
    directive.words.iter().map(String::as_str).collect()
}

/// Replaces the variables that ingress-nginx defines with their counterparts in nginx.
fn with_standard_variables(text: &str) -> String {
    text.replace("$best_http_host", "$host")
        .replace("$req_id", "$request_id")
        .replace("$server_name", "$host")
        .replace("$pass_access_scheme", "$scheme")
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

/// Returns whether the gateway's requests to an authentication service have this header anyway.
fn is_sent_to_auth_service(name: &str, value: &str) -> bool {
    let value = with_standard_variables(value).replace("$http_host", "$host");
    matches!(
        (name.to_ascii_lowercase().as_str(), value.as_str()),
        ("x-forwarded-host", "$host")
            | ("x-forwarded-proto", "$scheme")
            | ("x-forwarded-uri", "$request_uri")
            | ("x-forwarded-method" | "x-original-method", "$request_method")
            | ("x-forwarded-for", "$remote_addr" | "$proxy_add_x_forwarded_for")
            | ("x-original-url", "$scheme://$host$request_uri")
    )
}
