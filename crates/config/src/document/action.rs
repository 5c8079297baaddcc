//! Route actions: forwarding, splitting, redirecting, fixed responses, files and language models.

use std::collections::BTreeMap;

use serde_json::json;

use super::{
    super::{
        field::{Field, Section},
        kind::{BOOLEAN, NAME, fn_parser, integer_range, ok_or_report, string_map_schema, text_schema},
        problem::{Refusal, shown},
        table::{Table, open, secret_fields, section},
    },
    files::{Files, check_files_service},
    models::{Models, parse_models},
    redirect::Redirect,
    service::{Service, check_service_reference},
    split::{Share, ShareTarget, parse_traffic_split},
    subset::{self, Subset},
    values::is_http_token,
};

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

const ACTION_KEYS: [&str; 6] = ["service", "split", "redirect", "respond", "files", "models"];
const MIRRORS_MAX: usize = 16;
/// Maximum size of a fixed response body, which every node holds in memory.
const FIXED_RESPONSE_BYTES_MAX: usize = 64 << 10;
const HEADER_VALUE_BYTES_MAX: usize = 4 << 10;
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
    /// Chooses a service by the language model that the request names.
    Models(Models),
}

impl Action {
    /// Returns the status code of an action that always responds with the same status.
    #[must_use]
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Redirect(Redirect { status, .. }) | Self::Respond(Respond { status, .. }) => Some(*status),
            Self::Service(_) | Self::Split(_) | Self::Files(_) | Self::Models(_) | Self::Unavailable => None,
        }
    }

    /// Returns the shares of a split, or an empty list for any other action.
    #[must_use]
    pub fn shares(&self) -> &[Share] {
        if let Self::Split(shares) = self { shares } else { &[] }
    }

    /// Returns the services to which the action forwards requests.
    pub fn services(&self) -> impl Iterator<Item = &String> {
        let (named, shares) = match self {
            Self::Service(service) => (std::slice::from_ref(service), &[][..]),
            Self::Models(models) => (models.services(), &[][..]),
            Self::Files(files) => (files.service().map_or(&[][..], std::slice::from_ref), &[][..]),
            Self::Split(shares) => (&[][..], &shares[..]),
            Self::Redirect(_) | Self::Respond(_) | Self::Unavailable => (&[][..], &[][..]),
        };
        named.iter().chain(shares.iter().filter_map(Share::service))
    }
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
            Some(name) if declared.len() == 1 && !crate::generated_name::is_generated(name) => {
                format!("add service: {name}")
            }
            _ => "add service: with the name of one under `services`".into(),
        };
        section.field.problem("`service` is missing", Some(suggestion));
    }
    if let Some(field) = section.get("split") {
        return parse_traffic_split(field, declared).map(Action::Split);
    }
    if let Some(field) = section.get("models") {
        return parse_models(field, &|field, name| check_service_reference(field, name, declared))
            .map(Action::Models);
    }
    if let Some(mut files) = files {
        check_files_service(&files, section.get("files")?, declared)?;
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
            for Share { target, subset, .. } in shares {
                if let (ShareTarget::Service(service), Some(subset)) = (target, subset) {
                    named.add(service, subset, &section.field);
                }
            }
        }
        (_, None) => {}
    }
}

// === mirror ===

/// Parses a route's `mirror` and `mirrors` into one list.
pub(super) fn parse_mirrors(
    section: &Section<'_>,
    action: Option<&Action>,
    declared: &BTreeMap<String, Service>,
) -> Vec<Mirror> {
    if action.is_some_and(|action| !matches!(action, Action::Split(_)) && action.services().next().is_none())
    {
        for key in ["mirror", "mirrors"] {
            let Some(field) = section.get(key) else { continue };
            let problem = "the route sends nothing to a service, so there is nothing to mirror";
            field.problem(problem, Some(format!("remove `{key}`")));
        }
    }
    let listed = section.get("mirrors").and_then(|field| field.list("mirrors")).unwrap_or_default();
    let parse = |field: &Field<'_>| {
        let mirror = Mirror::of(field)?;
        check_service_reference(&field.child("service")?, mirror.service.clone(), declared)?;
        Some(mirror)
    };
    let mirrors: Vec<Mirror> = section.get("mirror").into_iter().chain(&listed).filter_map(parse).collect();
    if mirrors.len() > MIRRORS_MAX {
        section.field.problem(format!("{} mirrors are more than {MIRRORS_MAX}", mirrors.len()), None);
    }
    mirrors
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
    if value.len() <= HEADER_VALUE_BYTES_MAX && value.bytes().all(|b| b == b' ' || b.is_ascii_graphic()) {
        return Ok(());
    }
    Err((format!("a field's value here is at most {HEADER_VALUE_BYTES_MAX} ASCII characters"), None))
}
