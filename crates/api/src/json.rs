//! Parsing of responses from nodes of any release.

use serde::de::DeserializeOwned;
use serde_json::Value;

/// Parses a response. If a newer node sends null for a field that is not nullable in this release, nulls are treated
/// as missing fields.
///
/// # Errors
/// Returns an error if a field has the wrong type.
pub fn from_json<T: DeserializeOwned>(response: &Value) -> Result<T, serde_json::Error> {
    T::deserialize(response).or_else(|_| T::deserialize(&without_nulls(response)))
}

fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_nulls).collect(),
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(_, field)| !field.is_null());
            fields.map(|(key, field)| (key.clone(), without_nulls(field))).collect()
        }
        scalar => scalar.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{cluster::Snapshots, traffic::Stats};

    #[test]
    fn missing_null_and_unknown_fields_are_accepted() {
        let stats = json!({
            "new": 1,
            "nodes": [{ "name": null, "rate": 2, "latency_ms": null }, {}],
            "routes": [{ "name": "a", "requests": 7, "latency_ms": { "p99": 1 }, "services": [{ "rate": 0.5 }] }],
        });
        let stats: Stats = from_json(&stats).unwrap();
        assert_eq!((stats.nodes[0].totals.rate, stats.nodes[1].connections.active), (2.0, 0));
        let route = &stats.routes[0];
        assert_eq!((route.totals.requests, route.services[0].totals.rate), (7, 0.5));
        let latency = route.totals.latency_ms;
        assert_eq!((latency.p50, latency.p99), (None, Some(1.0)));
    }

    #[test]
    fn a_null_entry_of_a_map_is_preserved() {
        let snapshots: Snapshots = from_json(&json!({ "nodes": { "n1": null } })).unwrap();
        assert_eq!(snapshots.nodes.get("n1"), Some(&None));
    }
}
