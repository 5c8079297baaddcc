//! Translates the `loadbalancer.healthcheck.*` and `loadbalancer.sticky.*` labels of a service.

use std::{collections::BTreeMap, time::Duration};

use gogate_config::{
    parse_duration,
    spec::{HealthCheckSpec, StickySpec},
};

type Options = BTreeMap<String, String>;

/// The stored option of a health check that cannot be sent to the service's port. Its value is the port of the check, or is empty if
/// the check is disabled. Nodes before 0.6.0 disable the check in both cases.
const CHECK_ELSEWHERE_OPTION: &str = "healthcheck.elsewhere";
/// The longest cookie lifetime that browsers and the gateway document accept.
const COOKIE_SECONDS_MAX: u64 = 400 * 24 * 3600;

pub(super) fn is_true(value: &str) -> bool {
    matches!(value.to_ascii_lowercase().as_str(), "true" | "t" | "1")
}

/// Disables a health check that needs another scheme than the service, or a method other than GET or
/// HEAD. Returns the responsible option.
pub(super) fn disable_unsupported_health_check(
    options: &mut Options,
    port: Option<u16>,
) -> Option<&'static str> {
    let scheme = options.get("server.scheme").cloned().unwrap_or_else(|| "http".to_owned());
    let modes: &[&str] = if scheme == "h2c" { &["http", "grpc"] } else { &["http"] };
    let supported: [(&'static str, &[&str]); 3] = [
        ("healthcheck.scheme", &[scheme.as_str()]),
        ("healthcheck.mode", modes),
        ("healthcheck.method", &["get", "head"]),
    ];
    let unsupported = supported.into_iter().find(|(option, values)| {
        options.get(*option).is_some_and(|own| !values.iter().any(|value| own.eq_ignore_ascii_case(value)))
    });
    // A port that equals the service's port is not stored, because it may differ between replicas.
    let other_port = options.remove("healthcheck.port").filter(|own| own != "0" && own.parse().ok() != port);
    let option = match (unsupported, other_port) {
        (Some((option, _)), _) => option,
        (None, Some(other)) if other.parse::<u16>().is_err() => "healthcheck.port",
        (None, other) => {
            options.extend(other.map(|other| (CHECK_ELSEWHERE_OPTION.to_owned(), other)));
            return None;
        }
    };
    options.insert(CHECK_ELSEWHERE_OPTION.to_owned(), String::new());
    Some(option)
}

pub(super) fn health_check(options: &Options) -> Option<HealthCheckSpec> {
    let option = |key: &str| options.get(key).cloned();
    let is_grpc = option("healthcheck.mode").is_some_and(|mode| mode.eq_ignore_ascii_case("grpc"));
    let path = option("healthcheck.path");
    let port = options.get(CHECK_ELSEWHERE_OPTION).map(|port| port.parse()).transpose().ok()?;
    if path.is_none() && !is_grpc {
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
        port,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_health_check_uses_the_port_of_its_label() {
        for (label, expected) in [("80", Some(None)), ("9000", Some(Some(9000))), ("admin", None)] {
            let mut options = Options::from(
                [("healthcheck.path", "/ready"), ("healthcheck.port", label)]
                    .map(|(key, value)| (key.into(), value.into())),
            );
            let unsupported = disable_unsupported_health_check(&mut options, Some(80));
            assert_eq!(health_check(&options).map(|check| check.port), expected, "{label}");
            assert_eq!(unsupported.is_some(), expected.is_none());
        }
    }
}
