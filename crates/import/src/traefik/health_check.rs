//! Translates the `healthCheck` of a load balancer.

use gogate_config::spec::{DocumentSpec, HealthCheckSpec, ServiceSpec};

use super::tree::Tree;
use crate::{
    output::first_problem,
    values::{convert_duration, list_contains},
};

const TRANSLATED_KEYS: &str = "hostname interval path port status timeout";

/// Returns `None` unless the whole check can be translated, because a partial check could fail on healthy servers. Its keys then
/// stay unmarked and get notes.
pub(super) fn translate(balancer: &Tree) -> Option<HealthCheckSpec> {
    let check = balancer.peek("healthCheck")?;
    if !check.fields.iter().all(|(key, _)| list_contains(TRANSLATED_KEYS, &key.to_ascii_lowercase())) {
        return None;
    }
    // Traefik treats 0 like a missing value.
    let text = |key: &str| check.peek(key).map(|value| value.text.clone()).filter(|text| text != "0");
    let duration = |key: &str, default: &str| {
        text(key).map_or_else(|| default.to_owned(), |time| convert_duration(&time).unwrap_or(time))
    };
    let spec = HealthCheckSpec {
        path: Some(text("path")?),
        port: text("port").map(|port| port.parse::<u16>()).transpose().ok()?,
        host: text("hostname"),
        expect: vec![text("status").unwrap_or_else(|| "200-399".into())],
        interval: Some(duration("interval", "30s")),
        timeout: Some(duration("timeout", "5s")),
        // As in Traefik, a single probe changes the health state.
        unhealthy_after: Some(1),
        healthy_after: Some(1),
        ..Default::default()
    };
    let service = ServiceSpec { health_check: Some(spec.clone()), ..Default::default() };
    let fragment = DocumentSpec { services: [("upstream".into(), service)].into(), ..Default::default() };
    if first_problem(&fragment).is_some() {
        return None;
    }
    check.mark();
    check.fields.iter().for_each(|(_, value)| value.mark());
    Some(spec)
}
