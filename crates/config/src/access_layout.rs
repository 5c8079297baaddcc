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
#[allow(missing_docs, reason = "docs/logs.md describes each field")]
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
}

static NAMED_FIELDS: [(&str, AccessField); 23] = [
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
                    let suggestion = nearest(name, NAMED_FIELDS.iter().map(|(known, _)| *known)).map_or_else(
                        || {
                            "use a field of the default log, request_header.NAME or response_header.NAME"
                                .to_owned()
                        },
                        |known| format!("did you mean `{known}`?"),
                    );
                    (format!("the access log has no field `{}`", shown(name)), Some(suggestion))
                }),
        }
    }
}

fn parse_header(name: &str) -> Result<HeaderName, Refusal> {
    let header: HeaderName =
        name.parse().map_err(|_| (format!("`{}` is not a header name", shown(name)), None))?;
    let normalized = header.as_str().replace('_', "-");
    if CREDENTIAL_WORDS.iter().any(|word| normalized.contains(word)) {
        let suggestion = "use the field `user` to log the authenticated caller";
        return Err((
            format!("the header `{header}` carries credentials, which are never logged"),
            Some(suggestion.into()),
        ));
    }
    Ok(header)
}
