//! Converts values that Kubernetes allows into forms that the gateway document accepts.

use std::time::Duration;

use gogate_config::{
    format_duration, path_regex,
    spec::{DocumentSpec, ListenerSpec, Map, MatchSpec, PolicySpec, RespondSpec, RouteSpec, ServiceSpec},
    url_path::normalize_escapes,
};

const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// Browsers and the gateway limit the lifetime of a cookie to 400 days.
pub(crate) const COOKIE_SECONDS_MAX: u64 = 400 * 24 * 3600;

/// The largest sum of the weights of a split.
const WEIGHT_SUM_MAX: u64 = 10_000;

pub(crate) fn fixed_response(status: u16) -> RouteSpec {
    RouteSpec {
        respond: Some(RespondSpec { status: Some(status), ..RespondSpec::default() }),
        ..RouteSpec::default()
    }
}

/// Formats a timeout. Zero means "no timeout" in Kubernetes, and becomes the gateway's maximum.
pub(crate) fn timeout(duration: Duration) -> String {
    format_duration(if duration.is_zero() { TIMEOUT_MAX } else { duration.min(TIMEOUT_MAX) })
}

/// Scales weights down to the resolution of a split. A positive weight stays positive.
pub(crate) fn scale_weights(weights: &[u64]) -> Vec<u64> {
    let sum: u64 = weights.iter().sum();
    if sum <= WEIGHT_SUM_MAX {
        return weights.to_vec();
    }
    let scaled_sum = WEIGHT_SUM_MAX.saturating_sub(weights.len() as u64);
    weights.iter().map(|weight| (weight * scaled_sum).div_ceil(sum)).collect()
}

/// Percent-encodes a path in the way in which the gateway normalises the paths of requests.
pub(crate) fn normalize_path(path: &str) -> Result<String, String> {
    normalize_escapes(path).map(|(path, _)| path).map_err(|error| format!("the path `{path}` {error}"))
}

/// Matches exactly this path.
pub(crate) fn exact_path(path: &str) -> Result<MatchSpec, String> {
    let path = normalize_path(path)?;
    Ok(if resembles_pattern(&path) {
        MatchSpec { path_regex: Some(regex::escape(&path)), ..MatchSpec::default() }
    } else {
        MatchSpec { path: Some(path), ..MatchSpec::default() }
    })
}

/// Matches this path and everything below it. A trailing slash is ignored.
pub(crate) fn path_prefix(prefix: &str) -> Result<MatchSpec, String> {
    let prefix = normalize_path(prefix.trim_end_matches('/'))?;
    Ok(if resembles_pattern(&prefix) {
        MatchSpec { path_regex: Some(format!("{}(?:/.*)?", regex::escape(&prefix))), ..MatchSpec::default() }
    } else {
        MatchSpec { path_prefix: Some(prefix).filter(|prefix| !prefix.is_empty()), ..MatchSpec::default() }
    })
}

pub(super) fn match_same_requests(one: &RouteSpec, other: &RouteSpec) -> bool {
    one.listeners == other.listeners && one.r#match == other.r#match
}

/// Returns whether every request that meets the conditions of `narrow` also meets those of `wide`. Hosts and paths are not compared.
pub(crate) fn covers_conditions(wide: &MatchSpec, narrow: &MatchSpec) -> bool {
    let is_subset =
        |some: &Map<String>, all: &Map<String>| some.iter().all(|(name, value)| all.get(name) == Some(value));
    // The value `*` requires only the presence of a header or parameter.
    let covers_values = |wide: &Map<String>, exact: &Map<String>, regexes: &Map<String>| {
        wide.iter().all(|(name, value)| {
            exact.get(name) == Some(value)
                || value == "*" && (exact.contains_key(name) || regexes.contains_key(name))
        })
    };
    (wide.methods.is_empty() || wide.methods == narrow.methods)
        && covers_values(&wide.headers, &narrow.headers, &narrow.headers_regex)
        && covers_values(&wide.query, &narrow.query, &narrow.query_regex)
        && is_subset(&wide.headers_regex, &narrow.headers_regex)
        && is_subset(&wide.query_regex, &narrow.query_regex)
        && wide.not.iter().all(|excluded| narrow.not.contains(excluded))
}

/// Returns the plain text with which every path that `regex` matches begins. The expression may be invalid.
pub(crate) fn literal_start(regex: &str) -> String {
    let start = path_regex::start(regex);
    let plain = start.split(|c: char| !c.is_ascii_alphanumeric() && !"/-_".contains(c)).next();
    plain.filter(|plain| plain.starts_with('/')).unwrap_or("/").to_owned()
}

/// The document refuses paths such as `/users/:id` as probable mistakes, but Kubernetes takes them literally.
fn resembles_pattern(path: &str) -> bool {
    path.contains([':', '*', '(', '[', '$']) || path.contains("%7B")
}

/// Returns whether the gateway accepts these conditions. They must be checked before they are added to the routes of other objects.
pub(crate) fn is_valid_match(conditions: &MatchSpec) -> bool {
    is_valid_route(RouteSpec { r#match: Some(conditions.clone()), ..fixed_response(500) }, Map::new())
}

/// Returns whether the gateway accepts a policy that refers to no other entry.
pub(crate) fn is_valid_policy(policy: &PolicySpec) -> bool {
    is_valid_route(fixed_response(500), Map::from([("policy".to_owned(), policy.clone())]))
}

fn is_valid_route(route: RouteSpec, policies: Map<PolicySpec>) -> bool {
    let listener = ListenerSpec { address: Some("0.0.0.0:80".into()), ..ListenerSpec::default() };
    let document = DocumentSpec {
        listeners: Map::from([("listener".to_owned(), listener)]),
        routes: vec![RouteSpec { name: Some("route".into()), ..route }],
        policies,
        ..DocumentSpec::default()
    };
    document.validate().is_ok()
}

/// Checks a host before it becomes a server name of a listener. Listeners are shared by many objects, so an
/// invalid name must be found before the gateway refuses the whole listener.
pub(crate) fn check_server_name(host: &str) -> Result<(), String> {
    let listener = ListenerSpec {
        address: Some("0.0.0.0:443".into()),
        protocol: Some("tls_passthrough".into()),
        sni: Map::from([(host.to_owned(), "service".to_owned())]),
        ..ListenerSpec::default()
    };
    let document = DocumentSpec {
        listeners: Map::from([("listener".to_owned(), listener)]),
        services: Map::from([("service".to_owned(), ServiceSpec::default())]),
        ..DocumentSpec::default()
    };
    match document.validate().err().into_iter().flatten().next() {
        Some(problem) => Err(format!("invalid host name: {}", problem.problem)),
        None => Ok(()),
    }
}
