//! Tests that secrets in the gateway document are redacted in the admin API and never logged.

use crate::harness::{TestCluster, call, gogate, guarded::SecuredNode, run};

const DOCUMENT_WITH_SECRETS: &str = "\
# what runs
services: { api: {} }
policies:
  login: { jwt: { algorithms: [HS256], secret: \"jwt-hunter2-jwt-hunter2-jwt-hunter2\" } }   # for all
  keys: { api_key: { keys: [{ name: a, sha256: 2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b }] } }
  users: { basic_auth: { users: { ann: \"$2b$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW\" } } }
  onward: { request_headers: { set: { Authorization: \"Basic b253YXJkLWh1bnRlcjI=\" } } }
routes: [{ name: a, match: { path_prefix: /a }, service: api, policies: [login, onward] }]
";

/// Fragments of [`DOCUMENT_WITH_SECRETS`] that must be redacted.
const SECRET_FRAGMENTS: [&str; 4] = ["jwt-hunter2", "2bb80d53", "CCCCCCCCCCCC", "b253YXJk"];

#[test]
fn secrets_are_shown_only_to_admins_on_request() {
    let node = SecuredNode::start();
    let (code, response) = node.json("write", "PUT", "/v1/config", DOCUMENT_WITH_SECRETS);
    assert_eq!(code, 200, "{response}");
    for name in ["read", "write", "admin"] {
        let (code, shown) = node.json(name, "GET", "/v1/config", "");
        let shown = shown.as_str().unwrap();
        assert_eq!(code, 200);
        assert_eq!(SECRET_FRAGMENTS.iter().find(|secret| shown.contains(**secret)), None, "{shown}");
        assert!(shown.starts_with("# what runs\n") && shown.contains("secret: \"***\" } }   # for all"));
        let (code, response) = node.json("write", "PUT", "/v1/config", shown);
        assert_eq!(
            (code, &response["version"], &response["changed"]),
            (200, &1.into(), &false.into()),
            "{response}"
        );
        let (_, diff) = node.json(name, "GET", "/v1/config/diff", "");
        assert_eq!(
            SECRET_FRAGMENTS.iter().find(|secret| diff.to_string().contains(**secret)),
            None,
            "{diff}"
        );
    }
    for name in ["read", "write"] {
        assert_eq!(node.json(name, "GET", "/v1/config?secrets=true", "").0, 403);
    }
    assert_eq!(node.json("admin", "GET", "/v1/config?secrets=true", "").1, DOCUMENT_WITH_SECRETS);
    let patch = r#"{"policies":{"tidy":{"body_limit":"1MiB"}}}"#;
    assert_eq!(node.json("write", "PATCH", "/v1/config", patch).0, 200, "secrets stay in a patched document");
    let (_, whole) = node.json("admin", "GET", "/v1/config?secrets=true", "");
    assert!(whole.to_string().contains("jwt-hunter2"), "{whole}");

    let admin = format!("http://{}", node.admin());
    let get = |name: &str, more: &[&str]| {
        let token = node.token(name);
        run(gogate().env("GOGATE_TOKEN", token).args(["--admin", &admin, "config", "get"]).args(more))
    };
    assert!(!get("admin", &[]).1.contains("jwt-hunter2"));
    assert!(get("admin", &["--secrets"]).1.contains("jwt-hunter2"));
    let (code, _, stderr) = get("write", &["--secrets"]);
    assert!(code == Some(1) && stderr.contains("role admin"), "{stderr}");
    let (code, _, stderr) = run(gogate().args(["--admin", &admin, "config", "get"]));
    assert!(code == Some(1) && stderr.contains("--token"), "{stderr}");
}

/// A gateway document in which every value that contains `hunter2` is a secret and must be redacted.
const DOCUMENT_WITH_URL_AND_HEADER_SECRETS: &str = "\
services: { api: { health_check: { path: /up?key=probe-hunter2 } } }
policies:
  ask: { forward_auth: { service: api, path: /ask?key=ask-hunter2 } }
  keys: { jwt: { algorithms: [RS256], jwks_url: \"http://127.0.0.1:9/keys?key=url-hunter2\" } }
  sign:
    request_headers: { set: { X-Sign-Key: sign-hunter2, X-Zone: no-store } }
    response_headers: { add: { X-Session-Token: session-hunter2 } }
routes:
  - { name: a, match: { headers: { x-gate-token: gate-hunter2 }, query: { key: query-hunter2 } }, service: api, policies: [sign] }
";

#[test]
fn writer_can_edit_a_document_with_redacted_values() {
    let node = SecuredNode::start();
    assert_eq!(node.json("write", "PUT", "/v1/config", DOCUMENT_WITH_URL_AND_HEADER_SECRETS).0, 200);
    let (_, shown) = node.json("read", "GET", "/v1/config", "");
    let shown = shown.as_str().unwrap();
    assert!(!shown.contains("hunter2") && shown.contains("X-Zone: no-store"), "{shown}");
    assert_eq!(shown.matches("***").count(), 7, "{shown}");
    let whole = || node.json("admin", "GET", "/v1/config?secrets=true", "").1;

    let admin = format!("http://{}", node.admin());
    let edit = |editor: &str| {
        let edit = ["--admin", &admin, "config", "edit"];
        run(gogate()
            .env("GOGATE_TOKEN", node.token("write"))
            .env("VISUAL", "")
            .env("EDITOR", editor)
            .args(edit))
    };
    let (code, stdout, stderr) = edit("sed -i s/no-store/no-cache/");
    assert!(code == Some(0) && stdout.contains("version 2 runs"), "{stdout}{stderr}");
    let edited = DOCUMENT_WITH_URL_AND_HEADER_SECRETS.replace("no-store", "no-cache");
    assert_eq!(whole(), edited);

    let moved = shown.replace("X-Sign-Key", "X-Other-Key");
    let (code, response) = node.json("write", "PUT", "/v1/config", &moved);
    assert_eq!((code, response["problems"].as_array().unwrap().len()), (422, 1), "{response}");
    assert_eq!(
        response["problems"][0]["path"], "policies.sign.request_headers.set.X-Other-Key",
        "{response}"
    );

    let patch = |name: &str| {
        format!(r#"{{"policies":{{"sign":{{"request_headers":{{"set":{{"{name}":"***"}}}}}}}}}}"#)
    };
    assert_eq!(node.json("write", "PATCH", "/v1/config", &patch("X-Sign-Key")).0, 200);
    assert_eq!(whole().to_string().matches("hunter2").count(), 7, "{}", whole());
    let (code, response) = node.json("write", "PATCH", "/v1/config", &patch("X-Other-Key"));
    assert!(code == 422 && response.to_string().contains("set.X-Other-Key"), "{response}");
}

#[test]
fn secrets_are_redacted_by_default_even_without_tokens() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, DOCUMENT_WITH_SECRETS);
    let shown = |path: &str| call(cluster.admin(0), "GET", path, &[], "").unwrap();
    assert!(!shown("/v1/config").text().contains("jwt-hunter2"));
    assert_eq!(shown("/v1/config?secrets=true").text(), DOCUMENT_WITH_SECRETS);
    assert_eq!(shown("/v1/config").header("etag"), Some("\"1\""));
}

#[test]
fn secrets_never_appear_in_the_trace_log() {
    let node = SecuredNode::start_with(|content| format!("{content}log: {{ level: \"trace\" }}\n"));
    assert_eq!(node.json("write", "PUT", "/v1/config", DOCUMENT_WITH_SECRETS).0, 200);
    // Submit a document with one error next to a secret and another inside a secret.
    let wrong = DOCUMENT_WITH_SECRETS.replace("HS256", "RS256").replace("2bb80d53", "zz");
    let (code, problem) = node.json("write", "PUT", "/v1/config", &wrong);
    assert_eq!(code, 422);
    assert_eq!(
        SECRET_FRAGMENTS.iter().find(|secret| problem.to_string().contains(**secret)),
        None,
        "{problem}"
    );
    let misplaced = "policies: { login: { jwt: jwt-hunter2 } }";
    assert_eq!(node.json("write", "PUT", "/v1/config", misplaced).0, 422);
    node.get_with_token("token-hunter2");
    call(node.admin(), "GET", "/v1/config?token=query-hunter2", &[], "").unwrap();
    call(node.admin(), "PUT", "/v1/config?token=query-hunter2", &[], "").unwrap();
    let bearer = format!("Bearer {}", node.token("admin"));
    call(node.admin(), "DELETE", "/v1/services/x", &[("authorization", &bearer)], "").unwrap();
    node.await_log(&["audit", "path=/v1/services/x"]);
    let log = node.log();
    let tokens = node.tokens.iter().skip(1).map(|(_, token)| token.as_str());
    let file = std::fs::read_to_string(node.tokens_file()).unwrap();
    let hashes = file.split('"').filter(|word| word.len() == 64);
    let others = ["peer-hunter2", "token-hunter2", "query-hunter2"];
    for secret in SECRET_FRAGMENTS.into_iter().chain(others).chain(tokens).chain(hashes) {
        assert!(!log.contains(secret), "`{secret}` is in the log:\n{log}");
    }
}

#[test]
fn version_hash_covers_the_text_visible_to_the_caller() {
    let node = SecuredNode::start();
    assert_eq!(node.json("admin", "PUT", "/v1/config", DOCUMENT_WITH_SECRETS).0, 200);
    for (role, path) in
        [("read", "/v1/config"), ("write", "/v1/config"), ("admin", "/v1/config?secrets=true")]
    {
        let (_, versions) = node.json(role, "GET", "/v1/config/versions", "");
        assert_eq!(versions[0]["version"], 1, "{versions}");
        let (_, text) = node.json(role, "GET", path, "");
        assert_eq!(versions[0]["sha256"], gogate::config::sha256_hex(text.as_str().unwrap()), "{role}");
    }
}
