//! Tests that no change removes a protection, or brings withdrawn access back, without reporting that.

mod automatic;
mod consumers;
mod openings;
mod problems;
mod random_changes;
mod revisions;

use super::rollouts::LISTENERS;
use crate::{authentication::keys_and_passwords::sha256, harness::TestCluster};

/// Returns a document whose route `admin` has `policies`, and whose policy `keys` accepts `holders`.
fn document(policies: &str, holders: &[&str]) -> String {
    let keys: String =
        holders.iter().map(|name| format!("{{ name: {name}, sha256: '{}' }},", sha256(name))).collect();
    format!(
        "{LISTENERS}policies:
  office: {{ ip_allow: [192.0.2.0/24] }}
  keys: {{ api_key: {{ keys: [{keys}] }} }}
routes:
  - {{ name: admin, match: {{ path_prefix: /admin }}, respond: {{}}, policies: [{policies}] }}
"
    )
}

fn status(cluster: &TestCluster, path: &str, key: &str) -> u16 {
    crate::harness::call(cluster.web(0), "GET", path, &[("x-api-key", key)], "").unwrap().status
}

/// Writes a file, and returns its path.
fn save(cluster: &TestCluster, name: &str, text: &str) -> String {
    let path = cluster.dir.path().join(name);
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// Runs a command that must exit with `expected`, and returns its standard output followed by its standard error.
#[track_caller]
fn run(cluster: &TestCluster, expected: i32, arguments: &[&str]) -> String {
    let (code, output, errors) = cluster.cli(Some(0), arguments);
    assert_eq!(code, Some(expected), "{arguments:?}: {output}{errors}");
    output + &errors
}
