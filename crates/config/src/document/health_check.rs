//! `health_check` of a service: how endpoints are probed.

use std::{ops::RangeInclusive, time::Duration};

use http::{HeaderName, HeaderValue, header};
use serde_json::{Value, json};

use super::{
    super::{
        address,
        field::{Field, Section},
        kind::{
            DAY, TIMEOUT, duration_range, fn_parser, integer_range, keywords, list, ok_or_report,
            path_schema, string_map_schema, text_schema,
        },
        problem::shown,
        table::{open, secret_fields, secret_query, section},
    },
    values::parse_header_map,
};

section! {
    /// How endpoints are probed.
    pub struct HealthCheck: Default => HealthCheckSpec {
        /// `tcp` only connects; `grpc` calls `grpc.health.v1.Health/Check`.
        r#type: Probe as Option<String> = open(keywords(&[("http", Probe::Http), ("tcp", Probe::Tcp), ("grpc", Probe::Grpc)])).or("http"),
        /// The TCP port to probe; by default the endpoint's port.
        port: Option<u16> = open(integer_range(1, 65_535)),
        /// The path to request, with `type: http`.
        path: String = secret_query(fn_parser(parse_probe_path, path_schema)).or("/"),
        /// The `Host` header of probes; by default the only exact host of the service's routes, else the
        /// endpoint's address.
        host: Option<String> = open(fn_parser(parse_probe_host, text_schema)),
        /// Additional headers to send with each probe.
        headers: Vec<(HeaderName, HeaderValue)> = secret_fields(fn_parser(|field| parse_header_map(field, &[header::HOST]), string_map_schema)).or_empty(),
        /// Which status codes are healthy, with `type: http`.
        expect: Vec<RangeInclusive<u16>> as Vec<String> = open(list("status codes", fn_parser(parse_status_codes, status_codes_schema))
            .not_empty("the list is empty, so no response would be healthy", "write [200-299]")).or("[200-299]"),
        /// The gRPC service to check, with `type: grpc`; by default the whole server.
        grpc_service: Option<String> = open(fn_parser(parse_grpc_service, text_schema)),
        /// The time between probes.
        interval: Duration = open(duration_range(INTERVAL_MIN, DAY)).or("5s"),
        /// How long a probe may take.
        timeout: Duration = open(TIMEOUT).or("2s"),
        /// Failed probes in a row after which an endpoint gets no requests.
        unhealthy_after: u32 = open(integer_range(1, 1_000)).or("3"),
        /// Successful probes in a row after which an endpoint gets requests again.
        healthy_after: u32 = open(integer_range(1, 1_000)).or("2"),
    }
}

/// Minimum probe interval, so that probes do not overload an endpoint.
const INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The protocol of a health check probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// Opens a connection.
    Tcp,
    /// Calls `grpc.health.v1.Health/Check`.
    Grpc,
    /// Sends a GET.
    Http,
}

// === parsing and validation ===

pub(super) fn validate_health_check(mut check: HealthCheck, section: &Section<'_>) -> Option<HealthCheck> {
    if let Some(place) = check.headers.iter().position(|(name, _)| *name == header::HOST) {
        let (_, value) = check.headers.remove(place);
        check.host = value.to_str().ok().map(str::to_owned);
    }
    if check.r#type != Probe::Http {
        let word = section.get("type").and_then(Field::scalar).unwrap_or_default();
        for field in ["path", "expect"].into_iter().filter_map(|key| section.get(key)) {
            field.problem(format!("a check of `type: {word}` asks for no path"), Some("remove it".into()));
        }
    }
    if check.r#type != Probe::Grpc
        && let Some(field) = section.get("grpc_service")
    {
        field.problem("only a gRPC check asks about a service", Some("add type: grpc, or remove it".into()));
    }
    Some(check)
}

fn parse_grpc_service(field: &Field<'_>) -> Option<String> {
    field.text_as("a gRPC service such as shop.Cart").map(str::to_owned)
}

/// Parses a host name or IP address with an optional port.
fn parse_probe_host(field: &Field<'_>) -> Option<String> {
    let text = field.scalar_as("a host such as shop.example.com")?;
    ok_or_report(
        field,
        address::parse_host_name(text).or_else(|refusal| address::reach(text).map_err(|_| refusal)),
    )
}

/// Parses the probe's path, which is sent without normalization.
pub(super) fn parse_probe_path(field: &Field<'_>) -> Option<String> {
    let text = field.scalar_as("a path such as /healthz")?;
    let good = text.starts_with('/') && text.bytes().all(|b| b.is_ascii_graphic() && b != b'#');
    if !good {
        let suggestion = if text.starts_with('/') { None } else { Some(format!("write /{}", shown(text))) };
        field.problem(format!("`{}` is not a path", shown(text)), suggestion);
        return None;
    }
    Some(text.to_owned())
}

/// Parses a status code such as `200` or a range such as `300-399`.
pub(super) fn parse_status_codes(field: &Field<'_>) -> Option<RangeInclusive<u16>> {
    let text = field.scalar().unwrap_or_default();
    let (from, to) = text.split_once('-').unwrap_or((text, text));
    let code = |text: &str| text.trim().parse::<u16>().ok().filter(|code| (100..=599).contains(code));
    match (code(from), code(to)) {
        (Some(from), Some(to)) if from <= to => Some(from..=to),
        _ => {
            let suggestion = "write 200 or 200-299, from 100 to 599";
            let problem = format!("`{}` is not a status code or a range of them", shown(text));
            field.problem(problem, Some(suggestion.into()));
            None
        }
    }
}

pub(super) fn status_codes_schema() -> Value {
    json!({
        "type": ["integer", "string"],
        "minimum": 100,
        "maximum": 599,
        "pattern": r"^\s*[1-5][0-9][0-9]\s*(-\s*[1-5][0-9][0-9]\s*)?$",
    })
}
