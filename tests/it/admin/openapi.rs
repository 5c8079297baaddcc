//! Tests the OpenAPI document itself. The harness validates the responses of all other tests against it.

use std::collections::BTreeSet;

use gogate::control::admin::{calls::CALLS, openapi::describe};
use serde_json::Value;

use crate::harness::{TestCluster, get, openapi::resolved};

/// Calls `found` for `value` and every value nested in it.
fn visit_json_values(value: &Value, found: &mut impl FnMut(&Value)) {
    found(value);
    match value {
        Value::Object(members) => members.values().for_each(|member| visit_json_values(member, found)),
        Value::Array(items) => items.iter().for_each(|item| visit_json_values(item, found)),
        _ => {}
    }
}

#[test]
fn references_resolve_and_operation_ids_are_unique() {
    let mut names = BTreeSet::new();
    visit_json_values(&describe(CALLS, ""), &mut |value| {
        resolved(value);
        if let Some(name) = value["operationId"].as_str() {
            assert!(names.insert(name.to_owned()), "{name} is there twice");
        }
    });
    // The route for the console's assets is not part of the OpenAPI document.
    assert_eq!(names.len(), CALLS.len() - 1);
}

#[test]
fn a_node_serves_the_document_with_its_version_and_lists_every_call() {
    let cluster = TestCluster::start(1);
    let response = get(cluster.admin(0), "/openapi.json").unwrap();
    assert_eq!((response.status, response.header("content-type")), (200, Some("application/json")));
    let version = cluster.cli(None, &["version"]).1.trim().replace("gogate ", "");
    assert_eq!(response.json(), describe(CALLS, &version));

    let list = get(cluster.admin(0), "/").unwrap().text();
    for call in CALLS.iter().filter(|call| !call.path.starts_with("/console/")) {
        let is_it = |line: &str| {
            let (method, target) = line.split_once(' ').unwrap_or_default();
            let path = target.trim_start().split([' ', '?']).next();
            method == call.method && path == Some(call.path)
        };
        assert!(list.lines().any(is_it), "{} {} is not in\n{list}", call.method, call.path);
    }
}

/// Generated clients name their types after the schemas, so renaming a Rust type would break them.
#[test]
fn released_schema_names_are_preserved() {
    let released: Value =
        serde_json::from_str(include_str!("../../data/released/0.3.0/openapi.json")).unwrap();
    let schemas = &describe(CALLS, "")["components"]["schemas"];
    for name in released["components"]["schemas"].as_object().unwrap().keys() {
        assert!(schemas[name].is_object(), "the schema {name} is missing");
    }
}
