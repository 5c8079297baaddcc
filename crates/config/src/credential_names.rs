//! Recognizes the names of request headers that suggest a credential.

use http::HeaderName;

/// Text that suggests a credential anywhere in a header's name. Names arrive in lower case, so the words of a
/// name such as `X-AccessToken` cannot be separated.
const CREDENTIAL_STEMS: [&str; 22] = [
    "accesskey",
    "apikey",
    "assertion",
    "auth",
    "bearer",
    "cert",
    "cookie",
    "credential",
    "email",
    "hmac",
    "jwt",
    "login",
    "passphrase",
    "passw",
    "principal",
    "secret",
    "sessid",
    "session",
    "signature",
    "ticket",
    "token",
    "user",
];

/// Words that suggest a credential only on their own, because they also occur inside harmless words.
const CREDENTIAL_WORDS: [&str; 8] = ["identity", "otp", "pass", "passcode", "pwd", "sess", "sid", "sig"];

/// Recognizes credentials other than `Cookie` by their header's name, because services also verify headers such as
/// `X-Api-Key`, which the gateway document does not mention. A false match only prevents a cache hit.
#[doc(hidden)]
#[must_use]
pub fn is_credential_header(name: &HeaderName) -> bool {
    let name = name.as_str();
    let is_credential_word = |word: &str| {
        CREDENTIAL_WORDS.contains(&word) || ["key", "keys", "keyid"].iter().any(|end| word.ends_with(end))
    };
    !is_ordinary_header(name)
        && (CREDENTIAL_STEMS.iter().any(|stem| name.contains(stem))
            || name.split(['-', '_', '.']).any(is_credential_word))
}

/// Lists the headers that browsers and the gateway send with most requests. Some would otherwise count as
/// credentials, and the others are listed so that a hit does not have to search their names.
fn is_ordinary_header(name: &str) -> bool {
    matches!(
        name,
        "accept"
            | "accept-encoding"
            | "accept-language"
            | "cache-control"
            | "cookie"
            | "host"
            | "if-modified-since"
            | "if-none-match"
            | "origin"
            | "priority"
            | "referer"
            | "traceparent"
            | "upgrade-insecure-requests"
            | "user-agent"
            | "x-forwarded-for"
            | "x-forwarded-host"
            | "x-forwarded-port"
            | "x-forwarded-proto"
            | "x-real-ip"
            | "x-request-id"
    ) || name.starts_with("sec-fetch-")
        || name.starts_with("sec-ch-")
}
