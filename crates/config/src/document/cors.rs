//! The `cors` policy.

use std::time::Duration;

use http::{HeaderName, Method};

use super::{
    super::{
        address::{self, Origin},
        field::{Field, Section},
        kind::{
            BOOLEAN, DAY, FnParser, List, ValueParser, ValueSchema, duration_range, fn_parser, list,
            ok_or_report, text_schema,
        },
        problem::shown,
        table::{derived_from_key, open, section},
    },
    values::HEADER,
};

section! {
    /// Settings for cross-origin resource sharing (CORS).
    pub struct Cors => CorsSpec {
        /// Allowed origins, such as `https://app.example.com` or `https://*.example.com`; `"*"` allows all.
        allowed_origins: Vec<Origin> as Vec<String> = open(fn_parser(parse_origins, || ORIGINS.schema()))
            .required("add allowed_origins: [\"https://app.example.com\"]"),
        /// Allowed methods; by default the method that the preflight requests.
        allowed_methods: Vec<Method> = open(list("methods", fn_parser(parse_method, text_schema))).or_empty(),
        /// Allowed request headers; by default those that the preflight requests.
        allowed_headers: Vec<HeaderName> = open(list("names of header fields", HEADER)).or_empty(),
        /// Header fields of the response that a page may read.
        exposed_headers: Vec<HeaderName> = open(list("names of header fields", HEADER)).or_empty(),
        /// Whether cross-origin requests may include credentials such as cookies.
        credentials: bool = open(BOOLEAN).or("false"),
        /// How long browsers may cache a preflight response.
        max_age: Option<Duration> = open(duration_range(Duration::ZERO, DAY)),
    } also {
        /// Whether all origins are allowed. If so, `allowed_origins` is empty and `credentials` is false.
        any_origin: bool = derived_from_key("allowed_origins", fn_parser(has_wildcard_origin, text_schema), false),
    }
}

const ORIGINS: List<FnParser<Option<Origin>>> = list("origins", fn_parser(parse_origin, text_schema))
    .not_empty("the list is empty", "name an origin such as https://app.example.com, or \"*\" for all");

/// Parses an allowed origin. Returns `Some(None)` for `*`.
fn parse_origin(field: &Field<'_>) -> Option<Option<Origin>> {
    let text = field.scalar_as("an origin such as https://app.example.com")?;
    if text == "*" { Some(None) } else { ok_or_report(field, address::parse_cors_origin(text)).map(Some) }
}

fn parse_origins(field: &Field<'_>) -> Option<Vec<Origin>> {
    let all = ORIGINS.read(field)?;
    let origins: Vec<Origin> = all.iter().flatten().cloned().collect();
    if !origins.is_empty() && origins.len() < all.len() {
        field.problem("`*` allows the other origins as well", Some("keep `*` or name the origins".into()));
    }
    Some(origins)
}

fn has_wildcard_origin(field: &Field<'_>) -> Option<bool> {
    Some(ORIGINS.read(field)?.contains(&None))
}

fn parse_method(field: &Field<'_>) -> Option<Method> {
    let text = field.text_as("a method such as GET")?;
    let method = Method::from_bytes(text.as_bytes());
    if method.is_err() {
        field.problem(format!("`{}` is not a method", shown(text)), None);
    }
    method.ok()
}

pub(super) fn validate_cors(cors: Cors, section: &Section<'_>) -> Option<Cors> {
    if cors.credentials && cors.any_origin {
        section.field.problem(
            "`credentials: true` with the origin `*` would let every site act as whoever visits it",
            Some("name the origins, or leave `credentials` out".into()),
        );
    }
    Some(cors)
}
