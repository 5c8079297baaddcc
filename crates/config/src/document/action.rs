//! Route actions: forwarding, splitting, redirecting, fixed responses and files.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{
    super::{
        field::{Field, Section},
        kind::{
            BOOLEAN, List, NAME, NestedSection, fn_parser, integer_range, list, nested_section, ok_or_report,
            string_map_schema, text_schema,
        },
        problem::{Refusal, shown},
        table::{Table, open, secret_fields, section},
    },
    files::Files,
    service::{Service, check_service_reference},
    subset::{self, SUBSET, Subset},
    values::is_http_token,
};

section! {
    /// A service and its weight in a route's traffic split.
    pub struct Share => ShareSpec {
        /// The name of the service. Each service or subset may appear once in a split.
        service: String = open(NAME).required("add service: with the name of one under `services`"),
        /// Uses only the registered instances that match this subset.
        subset: Option<Subset> as Option<subset::SubsetSpec> = open(SUBSET),
        /// The service's share of the requests, relative to the other weights.
        weight: u32 = open(integer_range(0, 1_000_000)).required("add weight: with a whole number, the same for equal shares"),
    }
}

section! {
    /// An HTTP redirect response.
    pub struct Redirect => RedirectSpec {
        /// The target URL, such as `https://{host}{uri}` or `/new{path}?{query}`.
        to: Vec<Part> as Option<String> = open(fn_parser(parse_redirect_to, redirect_to_schema)).required("add to: \"https://{host}{uri}\""),
        /// The status code; 307 and 308 preserve the request method.
        status: u16 = open(fn_parser(parse_redirect_status, || json!({ "enum": REDIRECT_STATUS_CODES }))).or("308"),
    }
}

section! {
    /// A fixed response.
    pub struct Respond => RespondSpec {
        /// The status code.
        status: u16 = open(integer_range(200, 599)).or("200"),
        /// The body; 204, 205 and 304 have none.
        body: String = open(fn_parser(parse_response_body, || json!({ "type": "string" }))).or_empty(),
        /// The media type of the body.
        content_type: String = open(fn_parser(parse_content_type, text_schema)).or("text/plain; charset=utf-8"),
        /// Additional response headers. Names are converted to lower case.
        headers: Vec<(String, String)> = secret_fields(fn_parser(parse_response_headers, string_map_schema)).or_empty(),
    }
}

section! {
    /// Settings for copying requests to a second service.
    pub struct Mirror => MirrorSpec {
        /// The service that receives the copies.
        service: String = open(NAME).required("add service: with the name of one under `services`"),
        /// The percentage of requests that are copied.
        percent: u32 = open(integer_range(0, 100)).or("100"),
        /// Whether copies include the client's credentials.
        credentials: bool = open(BOOLEAN).or("false"),
    }
}

pub(super) const TRAFFIC_SPLIT_PARSER: List<NestedSection<Share, Share>> = list(
    "services with weights",
    nested_section(),
)
.not_empty("the list is empty", "write [{ service: NAME, weight: 95 }, { service: OTHER, weight: 5 }]");

const REDIRECT_STATUS_CODES: [u16; 5] = [301, 302, 303, 307, 308];
const ACTION_KEYS: [&str; 5] = ["service", "split", "redirect", "respond", "files"];
const SPLIT_SERVICES_MAX: usize = 64;
/// Maximum length of a split's round-robin cycle, which is the sum of the weights divided by their greatest
/// common divisor.
const SPLIT_CYCLE_LENGTH_MAX: u64 = 10_000;
/// Maximum size of a fixed response body, which every node holds in memory.
const FIXED_RESPONSE_BYTES_MAX: usize = 64 << 10;
const REDIRECT_TARGET_BYTES_MAX: usize = 4 << 10;
const RESPONSE_HEADERS_MAX: usize = 32;

/// What a route does with a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Forwards the request to the named service.
    Service(String),
    /// Chooses a service by weighted round robin. At least one weight is positive.
    Split(Vec<Share>),
    /// Redirects the client.
    Redirect(Redirect),
    /// Sends a fixed response.
    Respond(Respond),
    /// Serves static files.
    Files(Box<Files>),
    /// Rejects every request, because a dependency of the route failed on this node. Documents cannot specify
    /// this action.
    Unavailable,
}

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

impl Action {
    /// Returns the status code of an action that always responds with the same status.
    #[must_use]
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Redirect(Redirect { status, .. }) | Self::Respond(Respond { status, .. }) => Some(*status),
            Self::Service(_) | Self::Split(_) | Self::Files(_) | Self::Unavailable => None,
        }
    }

    /// Returns the services to which the action forwards requests.
    pub fn services(&self) -> impl Iterator<Item = &String> {
        let (one, several) = match self {
            Self::Service(service) => (Some(service), &[][..]),
            Self::Split(shares) => (None, &shares[..]),
            Self::Redirect(_) | Self::Respond(_) | Self::Files(_) | Self::Unavailable => (None, &[][..]),
        };
        one.into_iter().chain(several.iter().map(|share| &share.service))
    }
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

/// Returns the route's action, and reports a problem unless exactly one is set.
pub(super) fn parse_route_action(
    section: &Section<'_>,
    service: Option<String>,
    redirect: Option<Redirect>,
    respond: Option<Respond>,
    files: Option<Files>,
    declared: &BTreeMap<String, Service>,
) -> Option<Action> {
    let written: Vec<&str> = ACTION_KEYS.into_iter().filter(|key| section.get(key).is_some()).collect();
    if let [first, second, ..] = written[..] {
        let suggestion = Some("keep one of them".into());
        section.field.problem(format!("`{first}` and `{second}` cannot both be set"), suggestion);
    }
    if written.is_empty() {
        let suggestion = match declared.keys().next() {
            Some(name) if declared.len() == 1 => format!("add service: {name}"),
            _ => "add service: with the name of one under `services`".into(),
        };
        section.field.problem("`service` is missing", Some(suggestion));
    }
    if let Some(field) = section.get("split") {
        return parse_traffic_split(field, declared).map(Action::Split);
    }
    if let Some(mut files) = files {
        if let Some(part) = section.get("part").and_then(|field| field.name()) {
            files.part = part.into();
        }
        return Some(Action::Files(Box::new(files)));
    }
    let redirect = redirect.map(Action::Redirect).or(respond.map(Action::Respond));
    redirect.or_else(|| {
        Some(Action::Service(check_service_reference(section.get("service")?, service?, declared)?))
    })
}

/// Makes the action forward to the generated services, such as `api[v2]`, that represent subsets of a
/// service's instances. `subset` is the value of the route's `subset` key.
pub(super) fn resolve_subset_services(
    action: &mut Action,
    subset: Option<&Subset>,
    section: &Section<'_>,
    named: &mut subset::SubsetCollector,
) {
    match (action, subset.zip(section.get("subset"))) {
        (Action::Service(service), Some((subset, field))) => named.add(service, subset, field),
        (_, Some((_, field))) => {
            field.problem(
                "`subset` requires `service`",
                Some("put it beside a `service`, in `split` too".into()),
            );
        }
        (Action::Split(shares), None) => {
            for Share { service, subset, .. } in shares {
                if let Some(subset) = subset {
                    named.add(service, subset, &section.field);
                }
            }
        }
        (_, None) => {}
    }
}

// === split, mirror ===

fn parse_traffic_split(field: &Field<'_>, declared: &BTreeMap<String, Service>) -> Option<Vec<Share>> {
    let items = TRAFFIC_SPLIT_PARSER.items(field)?;
    let before = field.report.len();
    if items.len() > SPLIT_SERVICES_MAX {
        field.problem(format!("{} services are more than {SPLIT_SERVICES_MAX}", items.len()), None);
        return None;
    }
    let mut shares: Vec<Share> = Vec::with_capacity(items.len());
    for item in &items {
        let Some(section) = item.section(Share::keys()) else { continue };
        let Some(share) = Share::read(&section) else { continue };
        if let Some(field) = section.get("service") {
            check_service_reference(field, share.service.clone(), declared);
        }
        if shares.iter().any(|known| known.service == share.service && known.subset == share.subset) {
            let problem = format!("`{}` is in the list already", share.service);
            item.problem(problem, Some("keep one of them, with the sum of the weights".into()));
        }
        shares.push(share);
    }
    if !items.is_empty() && field.report.len() == before {
        check_weights(field, &shares);
    }
    (field.report.len() == before).then_some(shares)
}

fn check_weights(field: &Field<'_>, shares: &[Share]) {
    let divisor = shares.iter().fold(0, |divisor, share| greatest_common_divisor(divisor, share.weight));
    let sum: u64 = shares.iter().map(|share| u64::from(share.weight)).sum();
    if divisor == 0 {
        let problem = "every weight is 0, so no request could be sent";
        field.problem(problem, Some("give one of them a weight".into()));
    } else if sum / u64::from(divisor) > SPLIT_CYCLE_LENGTH_MAX {
        field.problem(
            format!(
                "these weights repeat only after {} requests, more than {SPLIT_CYCLE_LENGTH_MAX}",
                sum / u64::from(divisor)
            ),
            Some("use weights with smaller numbers, such as percents".into()),
        );
    }
}

fn greatest_common_divisor(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}

/// Checks that the mirror's service is declared and that the route forwards requests.
pub(super) fn check_mirror(
    field: &Field<'_>,
    mirror: Option<&Mirror>,
    action: Option<&Action>,
    declared: &BTreeMap<String, Service>,
) {
    if let Some(Action::Redirect(_) | Action::Respond(_) | Action::Files(_)) = action {
        let problem = "the route sends nothing to a service, so there is nothing to mirror";
        field.problem(problem, Some("remove `mirror`".into()));
    }
    if let (Some(mirror), Some(field)) = (mirror, field.child("service")) {
        check_service_reference(&field, mirror.service.clone(), declared);
    }
}

// === redirect ===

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
        [Uri] | [Path] => true,
        [Path, Text(text), Query] => text == "?",
        [Text(text)] => exact == Some(text.as_str()),
        [Text(text), Query] => text.strip_suffix('?').is_some_and(|path| exact == Some(path)),
        _ => false,
    }
}

// === respond ===

fn parse_response_body(field: &Field<'_>) -> Option<String> {
    let body = field.possibly_empty_text("text")?;
    if body.len() > FIXED_RESPONSE_BYTES_MAX {
        field.problem(format!("{} bytes are more than {FIXED_RESPONSE_BYTES_MAX}", body.len()), None);
    }
    Some(body.to_owned())
}

fn parse_content_type(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a media type such as application/json")?;
    ok_or_report(field, validate_header_value(text)).map(|()| text.to_owned())
}

pub(super) fn validate_fixed_response(respond: Respond, section: &Section<'_>) -> Option<Respond> {
    if let Some(field) = section.get("body")
        && matches!(respond.status, 204 | 205 | 304)
        && !respond.body.is_empty()
    {
        let problem = format!("a response with status {} has no body", respond.status);
        field.problem(problem, Some("remove `body`".into()));
    }
    Some(respond)
}

fn parse_response_headers(field: &Field<'_>) -> Option<Vec<(String, String)>> {
    // Only the gateway may set framing and hop-by-hop headers.
    const RESERVED_HEADERS: [&str; 9] = [
        "connection",
        "content-length",
        "content-type",
        "keep-alive",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    ];
    let mut fields: Vec<(String, String)> = Vec::new();
    let pairs = field.string_keyed_entries("a mapping from names to values")?;
    if pairs.len() > RESPONSE_HEADERS_MAX {
        field.problem(format!("{} fields are more than {RESPONSE_HEADERS_MAX}", pairs.len()), None);
        return None;
    }
    for (name, field) in pairs {
        let lower = name.to_ascii_lowercase();
        let Some(value) = field.text_as("a value") else { continue };
        if !is_http_token(name) {
            field.problem(format!("`{}` is not the name of a header field", shown(name)), None);
        } else if RESERVED_HEADERS.contains(&lower.as_str()) {
            let suggestion = match lower.as_str() {
                "content-type" => "use `content_type`",
                _ => "remove it",
            };
            field.problem(format!("the gateway sets `{lower}` itself"), Some(suggestion.into()));
        } else if fields.iter().any(|(known, _)| *known == lower) {
            field.problem(format!("`{lower}` is here twice"), Some("keep one of them".into()));
        } else if ok_or_report(&field, validate_header_value(value)).is_some() {
            fields.push((lower, value.to_owned()));
        }
    }
    Some(fields)
}

fn validate_header_value(value: &str) -> Result<(), Refusal> {
    if value.len() <= REDIRECT_TARGET_BYTES_MAX && value.bytes().all(|b| b == b' ' || b.is_ascii_graphic()) {
        return Ok(());
    }
    Err((format!("a field's value here is at most {REDIRECT_TARGET_BYTES_MAX} ASCII characters"), None))
}
