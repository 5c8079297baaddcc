//! The format and the fields of the access log.

use http::HeaderName;

use crate::problem::{Refusal, nearest, shown};

/// The words that mark a header as a credential, wherever they appear in its name.
const CREDENTIAL_WORDS: [&str; 8] =
    ["authorization", "cookie", "api-key", "apikey", "token", "secret", "password", "jwt"];

/// The settings `log.access_format` and `log.access_fields`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessLayout {
    /// The format of a line, or `None` to follow `log.format`.
    pub format: Option<AccessFormat>,
    /// The names and sources of the chosen fields. An empty list selects the format's default fields.
    pub fields: Vec<(String, AccessField)>,
}

/// The format of an access log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessFormat {
    /// Fields as `name=value`.
    Text,
    /// One JSON object.
    Json,
    /// The combined format of Apache and nginx.
    Combined,
}

/// The source of a field's value.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "docs/operations/logs.md describes each field")]
pub enum AccessField {
    Time,
    Client,
    Method,
    Target,
    Protocol,
    Status,
    Host,
    User,
    Listener,
    Route,
    Service,
    Endpoint,
    Attempts,
    QueueMs,
    ConnectMs,
    FirstByteMs,
    TotalMs,
    RequestBytes,
    ResponseBytes,
    Reason,
    RequestId,
    TraceId,
    UserAgent,
    RequestHeader(HeaderName),
    ResponseHeader(HeaderName),
    Responder,
    ServiceStatus,
    KeyId,
    Model,
    InputTokens,
    OutputTokens,
    Usage,
}

static NAMED_FIELDS: [(&str, AccessField); 30] = [
    ("time", AccessField::Time),
    ("client", AccessField::Client),
    ("method", AccessField::Method),
    ("target", AccessField::Target),
    ("protocol", AccessField::Protocol),
    ("status", AccessField::Status),
    ("host", AccessField::Host),
    ("user", AccessField::User),
    ("listener", AccessField::Listener),
    ("route", AccessField::Route),
    ("service", AccessField::Service),
    ("endpoint", AccessField::Endpoint),
    ("attempts", AccessField::Attempts),
    ("queue_ms", AccessField::QueueMs),
    ("connect_ms", AccessField::ConnectMs),
    ("first_byte_ms", AccessField::FirstByteMs),
    ("total_ms", AccessField::TotalMs),
    ("request_bytes", AccessField::RequestBytes),
    ("response_bytes", AccessField::ResponseBytes),
    ("reason", AccessField::Reason),
    ("request_id", AccessField::RequestId),
    ("trace_id", AccessField::TraceId),
    ("user_agent", AccessField::UserAgent),
    ("responder", AccessField::Responder),
    ("service_status", AccessField::ServiceStatus),
    ("key_id", AccessField::KeyId),
    ("model", AccessField::Model),
    ("input_tokens", AccessField::InputTokens),
    ("output_tokens", AccessField::OutputTokens),
    ("usage", AccessField::Usage),
];

impl AccessField {
    pub(crate) fn parse(name: &str) -> Result<Self, Refusal> {
        match name.split_once('.') {
            Some(("request_header", header)) => parse_header(header).map(Self::RequestHeader),
            Some(("response_header", header)) => parse_header(header).map(Self::ResponseHeader),
            _ => NAMED_FIELDS
                .iter()
                .find(|(known, _)| *known == name)
                .map(|(_, field)| field.clone())
                .ok_or_else(|| {
                    (format!("the access log has no field `{}`", shown(name)), Some(suggest_field(name)))
                }),
        }
    }
}

fn suggest_field(unknown: &str) -> String {
    let names = NAMED_FIELDS.each_ref().map(|(name, _)| *name);
    if unknown.contains(['[', ']']) {
        "separate the fields with commas, without brackets".to_owned()
    } else if let Some(name) = nearest(unknown, names) {
        format!("did you mean `{name}`?")
    } else {
        format!("use request_header.NAME, response_header.NAME or one of {}", names.join(", "))
    }
}

fn parse_header(name: &str) -> Result<HeaderName, Refusal> {
    // HTTP allows `*` in a header name, but an operator who writes it expects a wildcard.
    if name.contains('*') {
        let problem = format!("`{}` contains a wildcard, which is not supported", shown(name));
        return Err((problem, Some("list each header by its name".into())));
    }
    let header: HeaderName =
        name.parse().map_err(|_| (format!("`{}` is not a header name", shown(name)), None))?;
    let normalized = header.as_str().replace('_', "-");
    if let Some(word) = CREDENTIAL_WORDS.iter().find(|word| normalized.contains(*word)) {
        let suggestion = "remove the field; `user` logs the authenticated caller";
        return Err((
            format!("the header `{header}` may carry credentials, because its name contains `{word}`"),
            Some(suggestion.into()),
        ));
    }
    Ok(header)
}
