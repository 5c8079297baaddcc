//! Tests the warnings about credentials that a rollback or an automatic revert accepts again.

use crate::{
    authentication::{
        jwt::SECRET,
        keys_and_passwords::{BCRYPT_HASH, sha256},
    },
    harness::{TestCluster, json},
};

/// Returns a document in which each of `people` has an API key and a password.
fn document(people: &[&str], signing_secret: &str) -> String {
    let keys: String =
        people.iter().map(|name| format!("{{ name: {name}, sha256: '{}' }},", sha256(name))).collect();
    let users: String = people.iter().map(|name| format!("{name}: '{BCRYPT_HASH}',")).collect();
    format!(
        "policies:
  keys: {{ api_key: {{ keys: [{keys}] }} }}
  staff: {{ basic_auth: {{ users: {{ {users} }} }} }}
  tokens: {{ jwt: {{ algorithms: [HS256], secret: '{signing_secret}' }} }}
routes:
  - {{ name: a, match: {{ path: /a }}, respond: {{}}, policies: [keys] }}
  - {{ name: b, match: {{ path: /b }}, respond: {{}}, policies: [staff] }}
  - {{ name: c, match: {{ path: /c }}, respond: {{}}, policies: [tokens] }}
"
    )
}

const BOBS_CREDENTIALS: &str =
    "the key `bob` in the policy `keys`, the password of `bob` in the policy `staff`";

#[test]
fn a_rollback_names_the_withdrawn_credentials_that_it_accepts_again() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, &document(&["ada", "bob"], SECRET));
    let applied = cluster.apply(0, &document(&["ada"], &format!("new-{SECRET}")));
    assert!(applied.get("credentials_warning").is_none(), "{applied}");
    let (code, output, error) = cluster.cli(None, &["config", "rollback", "1", "--yes"]);
    assert_eq!(code, Some(0), "{error}");
    let expected =
        format!("version 2 did not accept: {BOBS_CREDENTIALS}, the tokens in the policy `tokens`\n");
    assert!(output.contains(&expected), "{output}");

    cluster.apply(0, &document(&["ada", "bob", "eve"], SECRET));
    let (status, applied) = json(cluster.admin(0), "POST", "/v1/config/rollback", r#"{"version":1}"#);
    assert!(status == 200 && applied.get("credentials_warning").is_none(), "{applied}");
}

#[test]
fn a_change_on_trial_names_the_credentials_that_its_revert_would_accept_again() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, &document(&["ada", "bob"], SECRET));
    let (status, applied) = json(cluster.admin(0), "PUT", "/v1/config?watch=1h", &document(&["ada"], SECRET));
    assert_eq!(status, 200, "{applied}");
    assert!(applied["credentials_warning"].as_str().unwrap().contains(BOBS_CREDENTIALS), "{applied}");
}

#[test]
fn a_rollback_names_the_access_that_a_route_lost_with_its_policy() {
    let cluster = TestCluster::start(1);
    let protected = document(&["ada"], SECRET);
    let file = cluster.dir.path().join("keys");
    std::fs::write(&file, "").unwrap();
    let with_file = protected.replace(
        "keys: { api_key",
        &format!("keys: {{ api_key: {{ keys_file: '{}' }} }}\n  unused: {{ api_key", file.display()),
    );
    for (earlier, expected) in [
        (protected.replace("[tokens]", "[]"), "any client on the route `c`"),
        (protected.replace("[tokens]", "[staff]"), "the password of `ada` in the policy `staff`"),
        (with_file, "the `keys_file` in the policy `keys`"),
    ] {
        let request = format!(r#"{{"version":{}}}"#, cluster.apply(0, &earlier)["version"]);
        cluster.apply(0, &protected);
        let (_, applied) = json(cluster.admin(0), "POST", "/v1/config/rollback", &request);
        assert!(
            applied["credentials_warning"].as_str().is_some_and(|text| text.ends_with(expected)),
            "{applied}"
        );
    }
}
