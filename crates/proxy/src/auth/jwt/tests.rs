//! Tests JWT verification with published vectors, forged tokens and single-bit corruptions.

use std::time::Duration;

use gogate_config::document::{JwtKeys, Secret};
use jsonwebtoken::{EncodingKey, crypto::sign};
use serde_json::json;

use super::*;

const JOSE_TEST_VECTORS: &str = include_str!("../../../../../tests/data/jose.json");
const RSA_PRIVATE: &str = include_str!("../../../../../tests/data/rsa.private.pem");
const RSA_PUBLIC: &str = include_str!("../../../../../tests/data/rsa.public.pem");
const SECRET: &[u8] = b"a secret of thirty-two bytes, ok";
const NOW_UNIX_SECONDS: u32 = 1_700_000_000;

fn jwt_policy(algorithms: &[Algorithm]) -> Jwt {
    Jwt::new(algorithms.to_vec(), JwtKeys::Secret(Secret(String::new())))
}

fn encode_segment(json: &str) -> String {
    URL_SAFE_NO_PAD.encode(json)
}

/// Builds a validly signed token from a header and claims.
fn signed_token(header: &str, claims: &str, algorithm: Algorithm, key: &EncodingKey) -> String {
    let message = format!("{}.{}", encode_segment(header), encode_segment(claims));
    let signature = sign(message.as_bytes(), key, algorithm).unwrap();
    format!("{message}.{signature}")
}

fn hs256_token(header: &str, claims: &str) -> String {
    signed_token(header, claims, Algorithm::HS256, &EncodingKey::from_secret(SECRET))
}

fn validate(token: &str, policy: &Jwt, keys: &KeySet, now: f64) -> Result<Claims, Reason> {
    let claims = Token::parse(token, &policy.algorithms)?.verify(keys)?;
    claims.check(policy, now).map(|()| claims)
}

fn validate_hs256(token: &str, policy: &Jwt) -> Result<Claims, Reason> {
    validate(
        token,
        policy,
        &KeySet::of_secret(SECRET, &policy.algorithms).unwrap(),
        f64::from(NOW_UNIX_SECONDS),
    )
}

fn all_algorithms() -> Vec<Algorithm> {
    jose::ALGORITHMS.iter().map(|(_, algorithm)| *algorithm).collect()
}

#[test]
fn rfc_7515_tokens_are_accepted_only_before_they_expire() {
    let vectors: Value = serde_json::from_str(JOSE_TEST_VECTORS).unwrap();
    let mut seen = 0;
    for vector in vectors["vectors"].as_array().unwrap() {
        let (name, token) = (vector["name"].as_str().unwrap(), vector["token"].as_str().unwrap());
        if vector["applies"] == false {
            assert!(Token::parse(token, &all_algorithms()).is_err(), "{name}");
            continue;
        }
        let algorithm = jose::algorithm(vector["algorithm"].as_str().unwrap()).unwrap();
        let policy = jwt_policy(&[algorithm]);
        let set = json!({ "keys": [vector["key"]] }).to_string();
        let keys = KeySet::of_jwks(set.as_bytes(), &policy.algorithms).unwrap();
        if name.starts_with("RFC 7520") {
            // The signature is valid, but the payload is plain text rather than JSON claims.
            assert_eq!(validate(token, &policy, &keys, 0.0), Err("the token is malformed"), "{name}");
            let (rest, _) = token.rsplit_once('.').unwrap();
            let other = format!("{rest}.AAAA");
            assert_eq!(
                validate(&other, &policy, &keys, 0.0),
                Err("the token's signature is wrong"),
                "{name}"
            );
        } else {
            let claims = validate(token, &policy, &keys, 1_300_819_379.0).unwrap();
            assert_eq!(claims.text("iss").as_deref(), Some("joe"), "{name}");
            assert_eq!(
                validate(token, &policy, &keys, 1_300_819_440.0),
                Err("the token has expired"),
                "{name}"
            );
        }
        seen += 1;
    }
    assert_eq!(seen, 6);
}

#[test]
fn unsigned_tokens_are_rejected_for_every_spelling_of_none() {
    let claims = encode_segment(&json!({ "sub": "eve", "exp": NOW_UNIX_SECONDS + 60 }).to_string());
    for algorithm in ["none", "None", "NONE", "nOnE", "noNe", "", " none", "HS256 ", "hs256", "Hs256"] {
        let header = encode_segment(&json!({ "alg": algorithm, "typ": "JWT" }).to_string());
        for signature in ["", "AAAA"] {
            let token = format!("{header}.{claims}.{signature}");
            let refused = validate_hs256(&token, &jwt_policy(&[Algorithm::HS256]));
            assert_eq!(refused, Err("the token's algorithm is not accepted here"), "{algorithm:?}");
        }
    }
    for header in ["{}", r#"{"alg":null}"#, r#"{"alg":["HS256"]}"#, r#"{"alg":256}"#, "[]", "null", ""] {
        let token = hs256_token(header, "{}");
        assert_eq!(
            validate_hs256(&token, &jwt_policy(&[Algorithm::HS256])),
            Err("the token is malformed"),
            "{header}"
        );
    }
}

#[test]
fn a_public_key_is_never_an_hmac_secret() {
    let der = RSA_PUBLIC.lines().filter(|line| !line.starts_with('-')).collect::<String>();
    let der = base64::engine::general_purpose::STANDARD.decode(der).unwrap();
    let keys = KeySet::of_pem(RSA_PUBLIC, &[Algorithm::RS256]).unwrap();
    let claims = json!({ "sub": "eve", "exp": NOW_UNIX_SECONDS + 60 }).to_string();
    let bodies = [RSA_PUBLIC.as_bytes(), RSA_PUBLIC.trim_end().as_bytes(), &der];
    for secret in bodies {
        for (name, algorithm) in &jose::ALGORITHMS[..3] {
            let header = json!({ "alg": name }).to_string();
            let forged = signed_token(&header, &claims, *algorithm, &EncodingKey::from_secret(secret));
            for accepted in [&[Algorithm::RS256][..], &all_algorithms()] {
                assert!(
                    validate(&forged, &jwt_policy(accepted), &keys, f64::from(NOW_UNIX_SECONDS)).is_err(),
                    "{name}"
                );
            }
        }
    }
    let key = EncodingKey::from_rsa_pem(RSA_PRIVATE.as_bytes()).unwrap();
    let good = signed_token(r#"{"alg":"RS256"}"#, &claims, Algorithm::RS256, &key);
    assert!(validate(&good, &jwt_policy(&[Algorithm::RS256]), &keys, f64::from(NOW_UNIX_SECONDS)).is_ok());
    // The key is correct, but the policy does not allow this algorithm.
    let other = signed_token(r#"{"alg":"RS384"}"#, &claims, Algorithm::RS384, &key);
    assert!(validate(&other, &jwt_policy(&[Algorithm::RS256]), &keys, f64::from(NOW_UNIX_SECONDS)).is_err());
    // The header declares RS256, but the token is signed with PS256.
    let mislabelled = signed_token(r#"{"alg":"RS256"}"#, &claims, Algorithm::PS256, &key);
    assert_eq!(
        validate(&mislabelled, &jwt_policy(&[Algorithm::RS256]), &keys, f64::from(NOW_UNIX_SECONDS)),
        Err("the token's signature is wrong")
    );
}

#[test]
fn every_algorithm_accepts_a_valid_signature() {
    let claims = json!({ "exp": NOW_UNIX_SECONDS + 60 }).to_string();
    let pems = [
        ("RS256 RS384 RS512 PS256 PS384 PS512", RSA_PRIVATE, RSA_PUBLIC),
        (
            "ES256",
            include_str!("../../../../../tests/data/ec.private.pem"),
            include_str!("../../../../../tests/data/ec.public.pem"),
        ),
        (
            "ES384",
            include_str!("../../../../../tests/data/ec384.private.pem"),
            include_str!("../../../../../tests/data/ec384.public.pem"),
        ),
        (
            "EdDSA",
            include_str!("../../../../../tests/data/ed25519.private.pem"),
            include_str!("../../../../../tests/data/ed25519.public.pem"),
        ),
    ];
    let mut seen = 0;
    for (names, private, public) in pems {
        for name in names.split(' ') {
            let algorithm = jose::algorithm(name).unwrap();
            let bytes = private.as_bytes();
            let key = EncodingKey::from_rsa_pem(bytes)
                .or_else(|_| EncodingKey::from_ec_pem(bytes))
                .or_else(|_| EncodingKey::from_ed_pem(bytes))
                .unwrap();
            let token = signed_token(&json!({ "alg": name }).to_string(), &claims, algorithm, &key);
            let keys = KeySet::of_pem(public, &[algorithm]).unwrap();
            assert!(
                validate(&token, &jwt_policy(&[algorithm]), &keys, f64::from(NOW_UNIX_SECONDS)).is_ok(),
                "{name}"
            );
            seen += 1;
        }
    }
    for (name, algorithm) in &jose::ALGORITHMS[..3] {
        let header = json!({ "alg": name }).to_string();
        let token = signed_token(&header, &claims, *algorithm, &EncodingKey::from_secret(SECRET));
        assert!(validate_hs256(&token, &jwt_policy(&[*algorithm])).is_ok(), "{name}");
        seen += 1;
    }
    assert_eq!(seen, jose::ALGORITHMS.len());
}

/// Flips each bit of the encoded token, and then each bit of its decoded parts.
#[test]
fn a_token_with_any_bit_changed_is_refused() {
    let key =
        EncodingKey::from_ed_pem(include_bytes!("../../../../../tests/data/ed25519.private.pem")).unwrap();
    let public = include_str!("../../../../../tests/data/ed25519.public.pem");
    let claims = json!({ "sub": "ada", "exp": NOW_UNIX_SECONDS + 60 }).to_string();
    let eddsa = signed_token(r#"{"alg":"EdDSA"}"#, &claims, Algorithm::EdDSA, &key);
    let secret = KeySet::of_secret(SECRET, &[Algorithm::HS256]).unwrap();
    let tokens = [
        (hs256_token(r#"{"alg":"HS256"}"#, &claims), Algorithm::HS256, secret),
        (eddsa, Algorithm::EdDSA, KeySet::of_pem(public, &[Algorithm::EdDSA]).unwrap()),
    ];
    for (token, algorithm, keys) in tokens {
        let policy = jwt_policy(&[algorithm]);
        assert!(validate(&token, &policy, &keys, f64::from(NOW_UNIX_SECONDS)).is_ok());
        let mut changed = 0;
        for (index, bit) in (0..token.len()).flat_map(|index| (0..8).map(move |bit| (index, bit))) {
            let mut bytes = token.clone().into_bytes();
            bytes[index] ^= 1 << bit;
            let Ok(text) = String::from_utf8(bytes) else { continue };
            assert!(validate(&text, &policy, &keys, f64::from(NOW_UNIX_SECONDS)).is_err(), "{text}");
            changed += 1;
        }
        let parts: Vec<&str> = token.split('.').collect();
        for (number, part) in parts.iter().enumerate() {
            let decoded = URL_SAFE_NO_PAD.decode(part).unwrap();
            for (index, bit) in (0..decoded.len()).flat_map(|index| (0..8).map(move |bit| (index, bit))) {
                let mut bytes = decoded.clone();
                bytes[index] ^= 1 << bit;
                let mut parts: Vec<String> = parts.iter().map(|&part| part.to_owned()).collect();
                parts[number] = URL_SAFE_NO_PAD.encode(bytes);
                assert!(
                    validate(&parts.join("."), &policy, &keys, f64::from(NOW_UNIX_SECONDS)).is_err(),
                    "{parts:?}"
                );
                changed += 1;
            }
        }
        for index in 0..token.len() {
            assert!(validate(&token[..index], &policy, &keys, f64::from(NOW_UNIX_SECONDS)).is_err());
        }
        assert!(changed > 1000);
    }
}

#[test]
fn ambiguous_and_malformed_tokens_are_rejected() {
    let policy = jwt_policy(&[Algorithm::HS256]);
    let claims = json!({ "exp": NOW_UNIX_SECONDS + 60 }).to_string();
    for (header, claims, expected) in [
        (r#"{"alg":"HS256","alg":"HS256"}"#, &*claims, "the token is malformed"),
        (r#"{"alg":"HS256"}"#, r#"{"exp":1,"exp":9999999999}"#, "the token is malformed"),
        (r#"{"alg":"HS256"}"#, r#"{"exp":9999999999,"a":{"b":1,"b":2}}"#, "the token is malformed"),
        (r#"{"alg":"HS256"}"#, r#"{"exp":9999999999} x"#, "the token is malformed"),
        (r#"{"alg":"HS256","crit":["exp"]}"#, &*claims, "the token has critical extensions"),
        (r#"{"alg":"HS256","crit":[]}"#, &*claims, "the token has critical extensions"),
        (r#"{"alg":"HS256","kid":7}"#, &*claims, "the token is malformed"),
        (r#"{"alg":"HS256"}"#, r#"{"exp":"9999999999"}"#, "the token is malformed"),
        (r#"{"alg":"HS256"}"#, r#"{"exp":null}"#, "the token is malformed"),
        (r#"{"alg":"HS256"}"#, "[]", "the token is malformed"),
    ] {
        assert_eq!(validate_hs256(&hs256_token(header, claims), &policy), Err(expected), "{header} {claims}");
    }
    let good = hs256_token(r#"{"alg":"HS256"}"#, &claims);
    for token in [format!("{good}."), format!(".{good}"), good.replace('.', ".."), format!("{good}=")] {
        assert!(validate_hs256(&token, &policy).is_err(), "{token}");
    }
    let long = hs256_token(
        r#"{"alg":"HS256"}"#,
        &json!({ "exp": NOW_UNIX_SECONDS + 60, "x": "y".repeat(13_000) }).to_string(),
    );
    assert_eq!(validate_hs256(&long, &policy), Err("the token is too long"));
    let deep = format!("{}1{}", "[".repeat(200), "]".repeat(200));
    let deep = hs256_token(r#"{"alg":"HS256"}"#, &format!(r#"{{"exp":9999999999,"x":{deep}}}"#));
    assert_eq!(validate_hs256(&deep, &policy), Err("the token is malformed"));
}

#[test]
fn a_wrong_key_id_is_refused_even_if_a_key_would_fit() {
    let policy = jwt_policy(&[Algorithm::HS256]);
    let set =
        json!({ "keys": [{ "kty": "oct", "kid": "a", "k": URL_SAFE_NO_PAD.encode(SECRET) }] }).to_string();
    let keys = KeySet::of_jwks(set.as_bytes(), &policy.algorithms).unwrap();
    let claims = json!({ "exp": NOW_UNIX_SECONDS + 60 }).to_string();
    let validate = |header: &str| {
        validate(&hs256_token(header, &claims), &policy, &keys, f64::from(NOW_UNIX_SECONDS)).map(|_| ())
    };
    assert_eq!(validate(r#"{"alg":"HS256","kid":"a"}"#), Ok(()));
    assert_eq!(validate(r#"{"alg":"HS256"}"#), Ok(()));
    for id in ["b", "A", "a ", "", "../a"] {
        let header = json!({ "alg": "HS256", "kid": id }).to_string();
        assert_eq!(validate(&header), Err("the token's key is not known"), "{id:?}");
    }
}

#[test]
fn time_claims_allow_for_clock_skew() {
    let base = jwt_policy(&[Algorithm::HS256]);
    let strict = Jwt { clock_skew: Duration::ZERO, ..base.clone() };
    let lasting = Jwt { require_exp: false, ..base.clone() };
    let fresh = u64::from(NOW_UNIX_SECONDS) + 600;
    for (claims, policy, expected) in [
        (json!({ "exp": NOW_UNIX_SECONDS }), &strict, Err("the token has expired")),
        (json!({ "exp": f64::from(NOW_UNIX_SECONDS) + 0.5 }), &strict, Ok(())),
        (json!({ "exp": NOW_UNIX_SECONDS - 59 }), &base, Ok(())),
        (json!({ "exp": NOW_UNIX_SECONDS - 60 }), &base, Err("the token has expired")),
        (json!({ "exp": -1 }), &base, Err("the token has expired")),
        (json!({}), &base, Err("the token has no expiration time")),
        (json!({}), &lasting, Ok(())),
        (json!({ "exp": NOW_UNIX_SECONDS - 60 }), &lasting, Err("the token has expired")),
        (json!({ "exp": fresh, "nbf": NOW_UNIX_SECONDS + 60 }), &base, Ok(())),
        (json!({ "exp": fresh, "nbf": NOW_UNIX_SECONDS + 61 }), &base, Err("the token is not valid yet")),
        (
            json!({ "exp": fresh, "iat": NOW_UNIX_SECONDS + 61 }),
            &base,
            Err("the token was issued in the future"),
        ),
        (json!({ "exp": 1e300 }), &base, Ok(())),
    ] {
        let token = hs256_token(r#"{"alg":"HS256"}"#, &claims.to_string());
        assert_eq!(validate_hs256(&token, policy).map(|_| ()), expected, "{claims}");
    }
}

#[test]
fn issuer_and_audience_must_match_exactly() {
    let base = Jwt {
        issuers: vec!["https://a".into(), "https://b".into()],
        audiences: vec!["shop".into()],
        ..jwt_policy(&[Algorithm::HS256])
    };
    let (issuer, audience) =
        (Err("the token is from another issuer"), Err("the token is for another audience"));
    for (iss, aud, expected) in [
        (json!("https://a"), json!("shop"), Ok(())),
        (json!("https://b"), json!(["x", "shop"]), Ok(())),
        (json!("https://a/"), json!("shop"), issuer),
        (json!(["https://a"]), json!("shop"), issuer),
        (json!(null), json!("shop"), issuer),
        (json!("https://a"), json!("shops"), audience),
        (json!("https://a"), json!([]), audience),
        (json!("https://a"), json!([["shop"]]), audience),
        (json!("https://a"), json!({ "shop": 1 }), audience),
        (json!("https://a"), json!(null), audience),
    ] {
        let claims = json!({ "exp": NOW_UNIX_SECONDS + 60, "iss": iss, "aud": aud });
        let token = hs256_token(r#"{"alg":"HS256"}"#, &claims.to_string());
        assert_eq!(validate_hs256(&token, &base).map(|_| ()), expected, "{claims}");
    }
    let neither = hs256_token(r#"{"alg":"HS256"}"#, &json!({ "exp": NOW_UNIX_SECONDS + 60 }).to_string());
    assert_eq!(validate_hs256(&neither, &base).map(|_| ()), issuer);
}

#[test]
fn required_claims_can_be_booleans_numbers_or_nested() {
    let claims = r#"{"exp":1e12,"verified":true,"tenant":42,"realm":{"roles":["admin"]},"a.b":"exact","a":{"b":"nested"}}"#;
    let token = hs256_token(r#"{"alg":"HS256"}"#, claims);
    for (claim, value, is_accepted) in [
        ("verified", "true", true),
        ("verified", "false", false),
        ("tenant", "42", true),
        ("tenant", "4", false),
        ("realm.roles", "admin", true),
        ("realm.roles", "user", false),
        ("a.b", "exact", true),
        ("a.b", "nested", false),
    ] {
        let mut policy = jwt_policy(&[Algorithm::HS256]);
        policy.required = vec![(claim.into(), vec![value.into()])];
        assert_eq!(validate_hs256(&token, &policy).is_ok(), is_accepted, "{claim}: {value}");
    }
}

#[test]
fn claims_are_rendered_as_text_or_json() {
    let claims = json!({ "exp": NOW_UNIX_SECONDS + 60, "s": "é", "n": 7, "b": true, "l": ["a", 1], "o": { "k": "v" }, "z": null });
    let claims = validate_hs256(
        &hs256_token(r#"{"alg":"HS256"}"#, &claims.to_string()),
        &jwt_policy(&[Algorithm::HS256]),
    )
    .unwrap();
    for (claim, expected) in [
        ("s", Some("é")),
        ("n", Some("7")),
        ("b", Some("true")),
        ("l", Some(r#"["a",1]"#)),
        ("o", Some(r#"{"k":"v"}"#)),
        ("o.k", Some("v")),
        ("z", None),
        ("none", None),
    ] {
        assert_eq!(claims.text(claim).as_deref(), expected, "{claim}");
    }
}

#[test]
#[ignore = "a benchmark; run it in an optimised build"]
fn prints_the_cost_of_token_verification() {
    let ec_private = include_bytes!("../../../../../tests/data/ec.private.pem");
    let ec_public = include_str!("../../../../../tests/data/ec.public.pem");
    let claims =
        json!({ "sub": "ada", "iss": "me", "aud": ["shop"], "exp": NOW_UNIX_SECONDS + 60 }).to_string();
    for (name, key, keys) in [
        ("HS256", EncodingKey::from_secret(SECRET), KeySet::of_secret(SECRET, &[Algorithm::HS256])),
        (
            "RS256",
            EncodingKey::from_rsa_pem(RSA_PRIVATE.as_bytes()).unwrap(),
            KeySet::of_pem(RSA_PUBLIC, &[Algorithm::RS256]),
        ),
        (
            "ES256",
            EncodingKey::from_ec_pem(ec_private).unwrap(),
            KeySet::of_pem(ec_public, &[Algorithm::ES256]),
        ),
    ] {
        let (algorithm, keys) = (jose::algorithm(name).unwrap(), keys.unwrap());
        let token = signed_token(&json!({ "alg": name }).to_string(), &claims, algorithm, &key);
        let policy = jwt_policy(&[algorithm]);
        crate::cost::print(&format!("a token, {name}"), || {
            validate(&token, &policy, &keys, f64::from(NOW_UNIX_SECONDS)).unwrap()
        });
    }
}
