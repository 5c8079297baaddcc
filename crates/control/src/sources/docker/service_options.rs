//! Translates the `loadbalancer.healthcheck.*` and `loadbalancer.sticky.*` labels of a service.

use std::{collections::BTreeMap, time::Duration};

use gogate_config::{
    parse_duration,
    spec::{HealthCheckSpec, StickySpec},
};

type Options = BTreeMap<String, String>;

/// The stored option that marks a health check as disabled.
const DISABLED_CHECK_OPTION: &str = "healthcheck.elsewhere";
/// The longest cookie lifetime that browsers and the gateway document accept.
const COOKIE_SECONDS_MAX: u64 = 400 * 24 * 3600;

pub(super) fn is_true(value: &str) -> bool {
    matches!(value.to_ascii_lowercase().as_str(), "true" | "t" | "1")
}

/// Disables a health check that needs another port or scheme than the service, or a method other than GET or
/// HEAD. Returns the responsible option.
pub(super) fn disable_unsupported_health_check(
    options: &mut Options,
    port: Option<u16>,
) -> Option<&'static str> {
    let port = port.unwrap_or(0).to_string();
    let scheme = options.get("server.scheme").cloned().unwrap_or_else(|| "http".to_owned());
    let modes: &[&str] = if scheme == "h2c" { &["http", "grpc"] } else { &["http"] };
    let supported: [(&'static str, &[&str]); 4] = [
        ("healthcheck.port", &[port.as_str()]),
        ("healthcheck.scheme", &[scheme.as_str()]),
        ("healthcheck.mode", modes),
        ("healthcheck.method", &["get", "head"]),
    ];
    let unsupported = supported.into_iter().find(|(option, values)| {
        options.get(*option).is_some_and(|own| !values.iter().any(|value| own.eq_ignore_ascii_case(value)))
    });
    // The port is not stored, because it may differ between replicas.
    options.remove("healthcheck.port");
    let (option, _) = unsupported?;
    options.insert(DISABLED_CHECK_OPTION.to_owned(), String::new());
    Some(option)
}

pub(super) fn health_check(options: &Options) -> Option<HealthCheckSpec> {
    let option = |key: &str| options.get(key).cloned();
    let is_grpc = option("healthcheck.mode").is_some_and(|mode| mode.eq_ignore_ascii_case("grpc"));
    let path = option("healthcheck.path");
    if options.contains_key(DISABLED_CHECK_OPTION) || path.is_none() && !is_grpc {
        return None;
    }
    let seconds = |key: &str, default: u64| {
        // Traefik reads a number without a unit as seconds.
        let time = option(key)
            .and_then(|text| text.parse().map(Duration::from_secs).ok().or(parse_duration(&text).ok()));
        time.map_or(default, |time| time.as_secs().clamp(1, 3600))
    };
    let interval = seconds("healthcheck.interval", 30);
    let headers = options.iter().filter_map(|(key, value)| {
        Some((key.strip_prefix("healthcheck.headers.")?.to_owned(), value.clone()))
    });
    let status =
        option("healthcheck.status").filter(|status| status != "0").unwrap_or_else(|| "200-399".into());
    Some(HealthCheckSpec {
        r#type: is_grpc.then(|| "grpc".to_owned()),
        path: path.filter(|_| !is_grpc).map(|path| format!("/{}", path.trim_start_matches('/'))),
        host: option("healthcheck.hostname"),
        headers: headers.collect(),
        expect: if is_grpc { Vec::new() } else { vec![status] },
        interval: Some(format!("{interval}s")),
        timeout: Some(format!("{}s", seconds("healthcheck.timeout", interval.min(5)))),
        // As in Traefik, a single probe changes the health state.
        unhealthy_after: Some(1),
        healthy_after: Some(1),
        ..Default::default()
    })
}

/// Returns the name of the session cookie, which is empty if no label specifies it, or `None` without sticky sessions.
pub(super) fn sticky_cookie_name(options: &Options) -> Option<String> {
    let enables = |(key, value): (&String, &String)| {
        key.starts_with("sticky.cookie.") || key.starts_with("sticky") && value != "false"
    };
    options.iter().any(enables).then(|| options.get("sticky.cookie.name").cloned().unwrap_or_default())
}

pub(super) fn set_cookie_attributes(sticky: &mut StickySpec, options: &Options) {
    let seconds = options.get("sticky.cookie.maxage").and_then(|text| text.parse::<u64>().ok());
    sticky.ttl =
        seconds.filter(|seconds| *seconds > 0).map(|seconds| format!("{}s", seconds.min(COOKIE_SECONDS_MAX)));
    sticky.secure = options.get("sticky.cookie.secure").is_some_and(|value| is_true(value)).then_some(true);
    let same_site = options.get("sticky.cookie.samesite").map(|value| value.to_ascii_lowercase());
    sticky.same_site = same_site.filter(|value| matches!(value.as_str(), "lax" | "strict" | "none"));
}
