//! `balance` and `hash_on` of a service: how an endpoint is selected.

use http::HeaderName;
use serde_json::{Value, json};

use super::super::{field::Field, problem::shown};

/// How an endpoint is selected.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Balance {
    /// Selects endpoints in rotation.
    #[default]
    RoundRobin,
    /// Selects endpoints in an evenly interleaved rotation by weight.
    WeightedRoundRobin,
    /// Selects the endpoint with the fewest in-flight requests relative to its weight.
    LeastConnections,
    /// Selects the better of two endpoints by latency and in-flight requests.
    PeakEwma,
    /// Selects a random endpoint in proportion to its weight.
    Random,
    /// Selects the same endpoint for the same hash key.
    ConsistentHash(HashOn),
}

pub(super) const BALANCER_NAMES: [(&str, Balance); 6] = [
    ("round_robin", Balance::RoundRobin),
    ("weighted_round_robin", Balance::WeightedRoundRobin),
    ("least_connections", Balance::LeastConnections),
    ("peak_ewma", Balance::PeakEwma),
    ("random", Balance::Random),
    ("consistent_hash", Balance::ConsistentHash(HashOn::ClientIp)),
];

/// The request attribute used as the key for consistent hashing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HashOn {
    /// The value of a header field.
    Header(HeaderName),
    /// The value of a cookie.
    Cookie(String),
    /// The client's address without its port.
    ClientIp,
    /// The path in its normal form, without the query.
    Path,
}

pub(super) fn parse_hash_on(field: &Field<'_>) -> Option<HashOn> {
    const EXPECTED_HASH_KEYS: &str = "`client_ip`, `path`, `header:NAME` or `cookie:NAME`";
    let text = field.scalar_as(EXPECTED_HASH_KEYS)?;
    match (text, text.split_once(':')) {
        ("client_ip", _) => return Some(HashOn::ClientIp),
        ("path", _) => return Some(HashOn::Path),
        (_, Some(("header", name))) => match HeaderName::try_from(name.trim()) {
            Ok(name) => return Some(HashOn::Header(name)),
            Err(_) => {
                field.problem(format!("`{}` is not the name of a header field", shown(name)), None);
                return None;
            }
        },
        (_, Some(("cookie", name))) => return validate_cookie_name(field, name.trim()).map(HashOn::Cookie),
        _ => {}
    }
    let suggestion =
        field.report.nearest(text, ["client_ip", "path"]).map(|word| format!("did you mean `{word}`?"));
    field.problem(format!("expected {EXPECTED_HASH_KEYS}, found `{}`", shown(text)), suggestion);
    None
}

pub(super) fn hash_on_schema() -> Value {
    json!({ "type": "string", "pattern": "^(client_ip|path|header:.+|cookie:.+)$" })
}

/// Validates a cookie name, which must be a token (RFC 6265, section 4.1.1).
pub(super) fn validate_cookie_name(field: &Field<'_>, name: &str) -> Option<String> {
    let in_token = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
    if !name.is_empty() && name.len() <= 128 && name.bytes().all(in_token) {
        return Some(name.to_owned());
    }
    field.problem(format!("`{}` is not the name of a cookie", shown(name)), None);
    None
}
