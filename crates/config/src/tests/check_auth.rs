//! Validation tests for the authentication policies.

use std::{path::Path, time::Duration};

use crate::{
    check::tests::{self, check},
    document::{JwtKeys, PolicyKind, SkipPath, parse_api_keys},
    jose::Algorithm,
};

const BCRYPT: &str = "$2b$05$xSDFDm4f40x70jJMg/StdO6u92XmuCB5.MBF3lSI0tlsTWkTKF/qO";
const SHA256: &str = "0123456789abcdef0123456789ABCDEF0123456789abcdef0123456789abcdef";

/// A document whose line 1 declares policy `p`.
fn document_with_policy(policy: &str) -> String {
    let rest = "services: { api: {}, auth: {} }\nroutes: [{ name: a, service: api, policies: [p] }]";
    format!("policies: {{ p: {{ {policy} }} }}\n{rest}")
}

/// Asserts a policy's error message, given without the prefix `f:1: policies.p.`. An empty `expected` means
/// that it is valid.
fn check_policy(policy: &str, expected: &str) {
    let expected = if expected.is_empty() { String::new() } else { format!("f:1: policies.p.{expected}") };
    check(&document_with_policy(policy), &expected);
}

fn parse_valid_policy(policy: &str) -> PolicyKind {
    let mut document = tests::valid(&document_with_policy(policy));
    document.policies.remove("p").unwrap().kinds.remove(0)
}

#[test]
fn jwt_settings_and_defaults_are_parsed() {
    let PolicyKind::Jwt(jwt) = parse_valid_policy(
        "jwt: { algorithms: [RS256, ES384], jwks_url: 'http://issuer.example:8080/keys?v=1', issuer: me,
        audience: [a, b], clock_skew: 5s, require_exp: false, optional: true, skip_paths: [/health, /public/*],
        forward_claims: { sub: X-User, 'https://x.example/roles': X-Roles }, forward_credential: false, realm: shop }",
    ) else {
        panic!("unexpected policy kind")
    };
    assert_eq!(jwt.algorithms, [Algorithm::RS256, Algorithm::ES384]);
    let JwtKeys::JwksUrl { url, ca_file: None } = jwt.keys else { panic!("unexpected key source") };
    assert_eq!(
        (url.is_secure, &*url.address, &*url.host, &*url.target),
        (false, "issuer.example:8080", "issuer.example:8080", "/keys?v=1")
    );
    assert_eq!((jwt.issuers, jwt.audiences), (vec!["me".to_owned()], vec!["a".to_owned(), "b".to_owned()]));
    assert_eq!(jwt.clock_skew, Duration::from_secs(5));
    assert_eq!((jwt.require_exp, jwt.optional, jwt.forward_credential), (false, true, false));
    assert_eq!(jwt.skip_paths, [SkipPath::Exact("/health".into()), SkipPath::Below("/public/".into())]);
    let claims: Vec<_> = jwt.forward_claims.iter().map(|(claim, field)| (&**claim, field.as_str())).collect();
    assert_eq!(claims, [("sub", "x-user"), ("https://x.example/roles", "x-roles")]);
    assert_eq!(jwt.realm, "shop");

    let PolicyKind::Jwt(jwt) = parse_valid_policy(
        "jwt: { algorithms: [RS256], jwks_url: 'https://issuer.example/keys', ca_file: ca.pem }",
    ) else {
        panic!("unexpected policy kind")
    };
    let JwtKeys::JwksUrl { url, ca_file: Some(ca_file) } = jwt.keys else { panic!("unexpected key source") };
    assert_eq!((url.is_secure, &*url.address, &*url.host), (true, "issuer.example:443", "issuer.example"));
    assert_eq!(ca_file, Path::new("ca.pem"));

    let PolicyKind::Jwt(jwt) = parse_valid_policy("jwt: { algorithms: [HS256], secret: 123456 }") else {
        panic!("unexpected policy kind")
    };
    assert_eq!(jwt.clock_skew, Duration::from_secs(60));
    assert_eq!((jwt.require_exp, jwt.optional, jwt.forward_credential), (true, false, true));
    assert_eq!(jwt.realm, "gogate");
    assert!(!format!("{jwt:?}").contains("123456"), "Debug output must not contain the secret");
    for keys in ["secret_file: s", "jwks_file: /etc/keys.json"] {
        parse_valid_policy(&format!("jwt: {{ algorithms: [HS512], {keys} }}"));
    }
    for keys in ["jwks_file: k", "public_key_file: k.pem", "jwks_url: 'http://h'"] {
        parse_valid_policy(&format!("jwt: {{ algorithms: [EdDSA], {keys} }}"));
    }
}

#[test]
fn jwt_requires_one_key_source_that_suits_its_algorithms() {
    for (keys, expected) in [
        (
            "secret: s",
            "jwt: `algorithms` is missing (add algorithms: [RS256], with what the issuer signs with)",
        ),
        (
            "algorithms: [], secret: s",
            "jwt.algorithms: the list is empty (name what the issuer signs with, such as RS256)",
        ),
        (
            "algorithms: [NONE], secret: s",
            "jwt.algorithms[0]: `NONE` would accept unsigned tokens (remove it)",
        ),
        (
            "algorithms: [ES512], jwks_file: k",
            "jwt.algorithms[0]: `ES512` is not supported (the algorithms are HS256, HS384, HS512, RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA)",
        ),
        (
            "algorithms: [RS256, RS256], jwks_file: k",
            "jwt.algorithms[1]: `RS256` is in the list already (remove it)",
        ),
        (
            "algorithms: [RS256, HS256], jwks_file: k",
            "jwt.algorithms: HS256 needs a secret and RS256 a key pair (make a policy for each)",
        ),
        ("algorithms: [HS256]", "jwt: nothing to verify a token with (add `secret_file` or `secret`)"),
        (
            "algorithms: [RS256]",
            "jwt: nothing to verify a token with (add `jwks_url`, `jwks_file`, `public_key_file` or `public_key`)",
        ),
        (
            "algorithms: [RS256], jwks_file: a, jwks_url: 'http://b'",
            "jwt: `jwks_file` and `jwks_url` cannot both be set (keep one of them)",
        ),
        (
            "algorithms: [RS256], secret: s3cr3t",
            "jwt.secret: RS256 cannot be verified with `secret` (it needs `public_key`, `public_key_file`, `jwks_file` or `jwks_url`)",
        ),
        (
            "algorithms: [HS256], public_key: p",
            "jwt.public_key: HS256 cannot be verified with `public_key` (it needs `secret`, `secret_file` or `jwks_file`)",
        ),
        (
            "algorithms: [HS256], jwks_url: 'http://h/'",
            "jwt.jwks_url: HS256 cannot be verified with `jwks_url` (it needs `secret`, `secret_file` or `jwks_file`)",
        ),
        ("algorithms: [HS256], secret: [s3cr3t]", "jwt.secret: expected a secret"),
        (
            "algorithms: [RS256], public_key: s3cr3t",
            "jwt.public_key: this is not a PEM (a public key begins with -----BEGIN PUBLIC KEY-----)",
        ),
        (
            "algorithms: [RS256], public_key: '-----BEGIN PRIVATE KEY-----'",
            "jwt.public_key: this is a private key, which only the issuer may have (openssl pkey -in FILE -pubout prints its public key)",
        ),
        (
            "algorithms: [RS256], jwks_url: 'http://issuer.example/keys', ca_file: ca.pem",
            "jwt.ca_file: only a `jwks_url` that begins with https:// has a CA (remove it)",
        ),
        ("algorithms: [RS256], jwks_url: issuer", "jwt.jwks_url: `issuer` is not an https:// or http:// URL"),
        (
            "algorithms: [RS256], jwks_url: 'http://h:0/'",
            "jwt.jwks_url: `0` is not a port (ports are numbers from 1 to 65535)",
        ),
    ] {
        check_policy(&format!("jwt: {{ {keys} }}"), expected);
    }
}

#[test]
fn invalid_jwt_options_are_rejected() {
    let head = "algorithms: [HS256], secret: s";
    for (keys, expected) in [
        ("clock_skew: 1h", "jwt.clock_skew: `1h` is not from 0ms to 10m"),
        (
            "issuer: []",
            "jwt.issuer: the list is empty, so no token would be accepted (name one, or remove it)",
        ),
        ("skip_paths: [health]", "jwt.skip_paths[0]: `health` does not begin with `/` (write \"/health\")"),
        (
            "skip_paths: ['/a/*/b']",
            "jwt.skip_paths[0]: `/a/*/b` has a `*` that is not the last segment (/public/* is everything below /public/)",
        ),
        (
            "skip_paths: [/a/../b]",
            "jwt.skip_paths[0]: `/a/../b` is not in normal form, so that no request would match it (write \"/b\")",
        ),
        (
            "forward_claims: { sub: Host }",
            "jwt.forward_claims.sub: `host` is a reserved header that only the gateway may set (remove it)",
        ),
        (
            "forward_claims: { sub: Authorization }",
            "jwt.forward_claims.sub: `authorization` carries credentials and cannot be used here (choose another field)",
        ),
        (
            "forward_claims: { sub: X-User, email: x-user }",
            "jwt.forward_claims.email: the claim `sub` is forwarded as `x-user` already (give each claim a field of its own)",
        ),
        (
            "realm: 'a\"b'",
            "jwt.realm: `a\"b` cannot be a realm (use printable ASCII characters other than `\"` and `\\`)",
        ),
        ("audiences: [a]", "jwt.audiences: unknown key `audiences` (did you mean `audience`?)"),
    ] {
        check_policy(&format!("jwt: {{ {head}, {keys} }}"), expected);
    }
}

#[test]
fn api_keys_are_configured_only_as_hashes() {
    let PolicyKind::ApiKey(api_key) =
        parse_valid_policy(&format!("api_key: {{ keys: [{{ name: shop, sha256: {SHA256} }}] }}"))
    else {
        panic!("unexpected policy kind")
    };
    assert_eq!((api_key.header.as_str(), api_key.forward_name.as_str()), ("x-api-key", "x-consumer"));
    assert_eq!((api_key.query.as_deref(), api_key.forward_credential), (None, false));
    let keys = api_key.keys;
    assert_eq!((&*keys[0].0, keys[0].1[..3].to_vec()), ("shop", vec![0x01, 0x23, 0x45]));
    let PolicyKind::ApiKey(api_key) = parse_valid_policy(
        "api_key: { header: X-Key, query: key, keys_file: keys, forward_name: X-Who, forward_credential: true }",
    ) else {
        panic!("unexpected policy kind")
    };
    assert_eq!((api_key.header.as_str(), api_key.forward_name.as_str()), ("x-key", "x-who"));
    assert_eq!((api_key.query.as_deref(), api_key.forward_credential), (Some("key"), true));

    let how = "(printf %s KEY | sha256sum prints the hash, 64 hexadecimal digits)";
    for (keys, expected) in [
        ("", "api_key: no key would be accepted (add keys: [{ name: NAME, sha256: HASH }] or `keys_file`)".to_owned()),
        ("keys: []", "api_key.keys: the list is empty, so no key would be accepted (add { name: NAME, sha256: HASH })".to_owned()),
        (&format!("keys: [{{ name: a, sha256: {SHA256} }}], keys_file: f"), "api_key: `keys` and `keys_file` cannot both be set (keep one of them)".to_owned()),
        (
            "keys: [{ name: a, key: t0ps3cr3t }]",
            format!("api_key.keys[0]: a key is never written down, its hash is: `sha256` {how}"),
        ),
        ("keys: [{ name: a }]", format!("api_key.keys[0]: `sha256` is missing {how}")),
        ("keys: [{ name: a, sha256: t0ps3cr3t }]", format!("api_key.keys[0].sha256: this is not a SHA-256 hash {how}")),
        (
            &format!("keys: [{{ sha256: {SHA256} }}]"),
            "api_key.keys[0]: `name` is missing (add name: with whose key it is)".to_owned(),
        ),
        (
            &format!("keys: [{{ name: a, sha256: {SHA256} }}, {{ name: b, sha256: {SHA256} }}]"),
            "api_key.keys[1]: this key is there already, on line 1 (keep one of them)".to_owned(),
        ),
        (
            "keys_file: f, header: X-Consumer",
            "api_key: `x-consumer` cannot have both the key and its name (choose another `forward_name`)".to_owned(),
        ),
        (
            "keys_file: f, query: 'a b'",
            "api_key.query: `a b` cannot be the name of a query parameter (use letters, digits, `-`, `.`, `_` and `~`)".to_owned(),
        ),
    ] {
        check_policy(&format!("api_key: {{ {keys} }}"), &expected);
    }
}

#[test]
fn a_file_of_api_keys_is_read_line_by_line() {
    let keys = parse_api_keys(&format!("# keys\n\nshop:{SHA256}\n")).unwrap();
    assert_eq!(keys[0].0, "shop");
    for (text, expected) in [
        ("", "there is no key in it, so none would be accepted"),
        ("# later\n", "there is no key in it, so none would be accepted"),
        ("t0ps3cr3t", "line 1: there is no `:`"),
        ("\na b:x", "line 2: this cannot be a name"),
        ("a:t0ps3cr3t", "line 1: this is not a SHA-256 hash"),
        (&format!("a:{SHA256}\nb:{SHA256}"), "line 2: this key is there already"),
    ] {
        assert_eq!(parse_api_keys(text).unwrap_err().0, expected);
    }
}

#[test]
fn passwords_are_configured_only_as_hashes() {
    let PolicyKind::BasicAuth(basic_auth) =
        parse_valid_policy(&format!("basic_auth: {{ users: {{ 'ada@x.example': {BCRYPT} }} }}"))
    else {
        panic!("unexpected policy kind")
    };
    assert_eq!((basic_auth.forward_user.as_str(), basic_auth.forward_credential), ("x-user", false));
    assert!(basic_auth.users["ada@x.example"].verifies(b"secret"));
    assert!(!format!("{basic_auth:?}").contains(BCRYPT));
    parse_valid_policy(
        "basic_auth: { users_file: /etc/users, realm: shop, forward_user: X-Who, forward_credential: true }",
    );

    let how = "(htpasswd -nB NAME makes a bcrypt hash, argon2 SALT -id -e an argon2id one)";
    for (keys, expected) in [
        ("", "basic_auth: nobody would be accepted (add users: { NAME: HASH } or `users_file`, an htpasswd file)".to_owned()),
        ("users: {}", "basic_auth.users: nobody would be accepted (add NAME: HASH; htpasswd -nB NAME prints both)".to_owned()),
        (
            &format!("users: {{ ada: {BCRYPT} }}, users_file: f"),
            "basic_auth: `users` and `users_file` cannot both be set (keep one of them)".to_owned(),
        ),
        (
            "users: { ada: hunter2 }",
            format!("basic_auth.users.ada: this is not a hash: passwords must not be stored in plain text {how}"),
        ),
        ("users: { ada: 12345 }", format!("basic_auth.users.ada: this is not a hash: passwords must not be stored in plain text {how}")),
        (
            "users: { ada: '$apr1$x$y' }",
            format!("basic_auth.users.ada: this MD5 hash is malformed {how}"),
        ),
        (
            &format!("users: {{ 'a:b': {BCRYPT} }}"),
            "basic_auth.users.a:b: `a:b` cannot be a user (users have no spaces, control characters or `:`)".to_owned(),
        ),
    ] {
        check_policy(&format!("basic_auth: {{ {keys} }}"), &expected);
    }
}

#[test]
fn forward_auth_settings_are_parsed_and_validated() {
    let PolicyKind::ForwardAuth(forward_auth) = parse_valid_policy("forward_auth: { service: auth }") else {
        panic!("unexpected policy kind")
    };
    assert_eq!((&*forward_auth.service, &*forward_auth.path), ("auth", "/"));
    assert_eq!((forward_auth.request_headers, forward_auth.timeout), (None, Duration::from_secs(5)));
    let PolicyKind::ForwardAuth(forward_auth) = parse_valid_policy(
        "forward_auth: { service: auth, path: '/verify?full=1', request_headers: [Authorization, Cookie],
        response_headers: [X-User, Authorization], timeout: 250ms }",
    ) else {
        panic!("unexpected policy kind")
    };
    assert_eq!(forward_auth.path, "/verify?full=1");
    assert_eq!(forward_auth.request_headers.unwrap(), ["authorization", "cookie"]);
    assert_eq!(forward_auth.response_headers, ["x-user", "authorization"]);
    for (keys, expected) in [
        ("", "forward_auth: `service` is missing (add service: with the name of one under `services`)"),
        ("service: auht", "forward_auth.service: there is no service `auht` (did you mean `auth`?)"),
        (
            "service: zzzz",
            "forward_auth.service: there is no service `zzzz` (declare it under `services`: `zzzz: {}` is enough, instances registered under that name join it)",
        ),
        (
            "service: auth, path: verify",
            "forward_auth.path: `verify` does not begin with `/` (write \"/verify\")",
        ),
        ("service: auth, path: '/a?b#c'", "forward_auth.path: `/a?b#c` has a query that cannot be sent"),
        (
            "service: auth, response_headers: [Content-Length]",
            "forward_auth.response_headers[0]: `content-length` is a reserved header that only the gateway may set (remove it)",
        ),
    ] {
        check_policy(&format!("forward_auth: {{ {keys} }}"), expected);
    }
}

#[test]
fn resource_metadata_takes_its_defaults_from_the_policy_and_needs_an_authorization_server() {
    let policy = |keys: &str| {
        format!("jwt: {{ algorithms: [RS256], jwks_url: 'https://id.test/keys', audience: api, {keys} }}")
    };
    let metadata = |keys: &str| match parse_valid_policy(&policy(keys)) {
        PolicyKind::Jwt(jwt) => jwt
            .resource_metadata
            .map(|own| [own.authorization_servers.join(","), own.scopes_supported.join(",")]),
        _ => panic!("unexpected policy kind"),
    };
    assert_eq!(metadata("resource_metadata: false"), None);
    assert_eq!(
        metadata("issuer: [id.test, 'https://id.test'], require: { scope: [read write, admin] }, resource_metadata: true").unwrap(),
        ["https://id.test", "read,write"]
    );
    assert_eq!(
        metadata(
            "resource_metadata: { authorization_servers: ['https://a.test'], scopes_supported: [tools] }"
        )
        .unwrap(),
        ["https://a.test", "tools"]
    );
    for (keys, expected) in [
        ("issuer: me, resource_metadata: true", "add `authorization_servers`"),
        ("issuer: 'https://id.test', resource_metadata: { resource: /mcp }", "`/mcp` is not an https://"),
    ] {
        let problems = crate::check::document(&document_with_policy(&policy(keys))).unwrap_err();
        assert!(format!("{problems:?}").contains(expected), "{problems:?}");
    }
}
