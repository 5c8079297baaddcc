//! Tests the fields by which programs recognise why a change was refused.

use std::net::TcpListener;

use serde_json::json;

use crate::harness::{self, TestCluster};

#[test]
fn a_refusal_has_a_code_and_names_its_entry() {
    let (cluster, taken) = (TestCluster::start(1), TcpListener::bind("127.0.0.1:0").unwrap());
    let missing = cluster.dir.path().join("missing");
    let with_file = format!("policies: {{ keys: {{ api_key: {{ keys_file: '{}' }} }} }}", missing.display());
    let with_port = format!("listeners: {{ other: {{ address: '{}' }} }}", taken.local_addr().unwrap());
    for (text, status, list, expected) in [
        ("forwarded: 7", 422, "problems", json!(["invalid", "forwarded", null])),
        (&with_file, 422, "problems", json!(["cannot-run", "", "policies.keys"])),
        (&with_port, 409, "refusals", json!(["cannot-run", "", "listeners.other"])),
    ] {
        let error = cluster.write_once(0, "PUT", "/v1/config", text, &[status]);
        assert_eq!(json!(["code", "path", "entry"].map(|key| &error[list][0][key])), expected, "{error}");
        assert!(error.get("retryable").is_none(), "{error}");
    }
}

#[test]
fn a_change_without_a_majority_is_retryable() {
    let mut cluster = TestCluster::start(2);
    cluster.kill(1);
    let (_, error) = harness::json(cluster.admin(0), "PUT", "/v1/config?timeout=1s", "forwarded: true");
    assert_eq!(error["retryable"], true, "{error}");
}
