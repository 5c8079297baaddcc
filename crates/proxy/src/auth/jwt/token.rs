//! Parses a compact JWS and validates its signature and claims, without I/O.
//!
//! No claim is trusted before the signature is verified. Duplicate JSON keys are rejected, because two
//! parsers could read different values. Error messages are constant and never quote the token.

use std::{borrow::Cow, sync::Arc};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use gogate_config::{
    StrictJson,
    document::Jwt,
    jose::{self, Algorithm},
};
use gogate_tls::jose::KeySet;
use serde_json::{Map, Value};

use crate::auth::{
    claim_values::{find_claim, is_or_contains_accepted},
    unverified_claims::remove_unverified,
};

/// Longer tokens are rejected without being parsed.
pub(super) const TOKEN_BYTES_MAX: usize = 16 << 10;

/// The message that a client receives when its token is rejected.
pub(super) type Reason = &'static str;

pub(super) const WRONG_ISSUER_REASON: Reason = "the token is from another issuer";

/// A parsed token whose signature has not been verified yet.
#[derive(Debug)]
pub(crate) struct Token<'a> {
    pub(super) key_id: Option<String>,
    algorithm: Algorithm,
    /// The signing input: the encoded header and payload.
    message: &'a str,
    payload: &'a str,
    signature: &'a str,
}

/// The claims of a verified token.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Claims(Arc<Map<String, Value>>);

impl<'a> Token<'a> {
    /// Parses a token, and rejects it unless its algorithm is in `algorithms`.
    pub(super) fn parse(text: &'a str, algorithms: &[Algorithm]) -> Result<Token<'a>, Reason> {
        Self::parse_up_to(TOKEN_BYTES_MAX, text, algorithms)
    }

    /// Like [`Self::parse`], but with another limit on the token's length.
    pub(crate) fn parse_up_to(
        bytes_max: usize,
        text: &'a str,
        algorithms: &[Algorithm],
    ) -> Result<Token<'a>, Reason> {
        if text.len() > bytes_max {
            return Err("the token is too long");
        }
        let parts = text.rsplit_once('.').and_then(|(message, signature)| {
            let (header, payload) = message.split_once('.')?;
            (!payload.contains('.')).then_some((message, header, payload, signature))
        });
        let (message, header, payload, signature) = parts.ok_or("the token is malformed")?;
        let header = decode_json_segment(header)?;
        // No extensions are supported, so any critical extension must be rejected (RFC 7515, section 4.1.11).
        if header.contains_key("crit") {
            return Err("the token has critical extensions");
        }
        let Some(Value::String(name)) = header.get("alg") else { return Err("the token is malformed") };
        let algorithm = jose::algorithm(name).filter(|value| algorithms.contains(value));
        let algorithm = algorithm.ok_or("the token's algorithm is not accepted here")?;
        let key_id = match header.get("kid") {
            None => None,
            Some(Value::String(id)) => Some(id.clone()),
            Some(_) => return Err("the token is malformed"),
        };
        Ok(Token { key_id, algorithm, message, payload, signature })
    }

    /// Returns whether the unverified issuer is acceptable. Use this only to decide whether to fetch keys.
    pub(super) fn unverified_issuer_is_in(&self, issuers: &[String]) -> bool {
        issuers.is_empty()
            || decode_json_segment(self.payload)
                .is_ok_and(|claims| Claims::from_map(claims).is_issued_by(issuers))
    }

    /// Verifies the signature and returns the claims.
    pub(crate) fn verify(&self, keys: &KeySet) -> Result<Claims, Reason> {
        let mut candidates = keys.candidates(self.key_id.as_deref(), self.algorithm).peekable();
        if candidates.peek().is_none() {
            return Err("the token's key is not known");
        }
        if !candidates.any(|key| key.verifies(self.algorithm, self.message.as_bytes(), self.signature)) {
            return Err("the token's signature is wrong");
        }
        decode_json_segment(self.payload).map(Claims::from_map)
    }
}

/// Returns the Unix time in `exp` without verifying the token, or `None` if `text` is not a JWT that expires.
pub(crate) fn unverified_expiry(text: &str) -> Option<f64> {
    decode_json_segment(text.split('.').nth(1)?).ok()?.get("exp")?.as_f64()
}

fn decode_json_segment(part: &str) -> Result<Map<String, Value>, Reason> {
    const MALFORMED_TOKEN_REASON: Reason = "the token is malformed";
    let json = URL_SAFE_NO_PAD.decode(part).map_err(|_| MALFORMED_TOKEN_REASON)?;
    match serde_json::from_slice(&json) {
        Ok(StrictJson(Value::Object(map))) => Ok(map),
        Ok(_) | Err(_) => Err(MALFORMED_TOKEN_REASON),
    }
}

impl Claims {
    pub(crate) fn from_map(claims: Map<String, Value>) -> Self {
        Self(Arc::new(claims))
    }

    pub(crate) fn as_map(&self) -> &Map<String, Value> {
        &self.0
    }

    pub(crate) fn into_map(self) -> Map<String, Value> {
        Arc::unwrap_or_clone(self.0)
    }

    pub(super) fn remove_unverified(&mut self) {
        remove_unverified(Arc::make_mut(&mut self.0));
    }

    /// Validates the claims against a policy at the Unix time `now`, in seconds. The scopes have [their own check](Self::has_required_scopes).
    pub(super) fn check(&self, policy: &Jwt, now: f64) -> Result<(), Reason> {
        let skew = policy.clock_skew.as_secs_f64();
        match self.timestamp_claim("exp")? {
            // A token is already invalid at the instant of `exp` (RFC 7519, section 4.1.4).
            Some(expires) if now >= expires + skew => return Err("the token has expired"),
            None if policy.require_exp => return Err("the token has no expiration time"),
            Some(_) | None => {}
        }
        if self.timestamp_claim("nbf")?.is_some_and(|begins| now + skew < begins) {
            return Err("the token is not valid yet");
        }
        if self.timestamp_claim("iat")?.is_some_and(|made| now + skew < made) {
            return Err("the token was issued in the future");
        }
        if !policy.issuers.is_empty() && !self.is_issued_by(&policy.issuers) {
            return Err(WRONG_ISSUER_REASON);
        }
        if !policy.audiences.is_empty()
            && !self.claim_strings("aud", true).any(|name| policy.audiences.iter().any(|a| a == name))
        {
            return Err("the token is for another audience");
        }
        let is_good = |(claim, texts): &(String, Vec<String>)| {
            Jwt::is_scope_claim(claim)
                || find_claim(&self.0, claim).is_some_and(|value| is_or_contains_accepted(value, texts))
        };
        if !policy.required.iter().all(is_good) {
            return Err("a claim of the token is not what is required");
        }
        Ok(())
    }

    /// Returns whether the token has all the scopes of one of the values that `require` accepts (RFC 9068, section 2.2.3).
    pub(super) fn has_required_scopes(&self, policy: &Jwt) -> bool {
        policy.required.iter().filter(|(claim, _)| Jwt::is_scope_claim(claim)).all(|(claim, accepted)| {
            let is_granted = |scope: &str| {
                self.claim_strings(claim, true).flat_map(|text| text.split(' ')).any(|own| own == scope)
            };
            accepted.iter().any(|scopes| scopes.split(' ').filter(|scope| !scope.is_empty()).all(is_granted))
        })
    }

    /// Returns a string claim as it is and any other claim as JSON, or `None` if it is missing or null.
    pub(crate) fn text(&self, claim: &str) -> Option<Cow<'_, str>> {
        match find_claim(&self.0, claim)? {
            Value::Null => None,
            Value::String(text) => Some(Cow::Borrowed(text)),
            other => Some(Cow::Owned(other.to_string())),
        }
    }

    fn is_issued_by(&self, issuers: &[String]) -> bool {
        self.claim_strings("iss", false).any(|name| issuers.iter().any(|issuer| issuer == name))
    }

    /// Reads a claim as a NumericDate (RFC 7519, section 2).
    fn timestamp_claim(&self, claim: &str) -> Result<Option<f64>, Reason> {
        match self.0.get(claim) {
            None => Ok(None),
            Some(Value::Number(number)) => Ok(number.as_f64()),
            Some(_) => Err("the token is malformed"),
        }
    }

    /// Returns the value of a string claim or, if `list` is set, the strings of an array claim.
    fn claim_strings<'a>(&'a self, claim: &str, list: bool) -> impl Iterator<Item = &'a str> {
        let values = match self.0.get(claim) {
            Some(Value::Array(values)) if list => values.as_slice(),
            Some(value @ Value::String(_)) => std::slice::from_ref(value),
            Some(_) | None => &[],
        };
        values.iter().filter_map(Value::as_str)
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
