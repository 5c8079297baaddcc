//! A token taken apart and judged; pure.
//!
//! Job: compact JWS → header, message, signature; claims against a policy at a moment. Invariants: nothing of a
//! token is believed before its signature is; objects with a key twice are refused, for two readers could see two
//! values; what a refusal says to the client is fixed text. Neighbours: `jwt` asks, `config::jose` has the keys.

use std::borrow::Cow;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Map, Value};

use crate::{
    config::{
        StrictJson,
        document::Jwt,
        jose::{self, Algorithm},
    },
    jose::KeySet,
};

/// Longer ones are not looked at.
pub(super) const TOKEN_BYTES_MAX: usize = 16 << 10;

/// Why a token is not let in, as the client is told.
pub(super) type Reason = &'static str;

pub(super) const OTHER_ISSUER: Reason = "the token is from another issuer";

/// A token whose signature was not looked at yet.
#[derive(Debug)]
pub(super) struct Token<'a> {
    pub(super) key_id: Option<String>,
    algorithm: Algorithm,
    /// Header and payload as they were signed.
    message: &'a str,
    payload: &'a str,
    signature: &'a str,
}

/// What a verified token says.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Claims(Map<String, Value>);

// === impl Token ===

impl<'a> Token<'a> {
    /// Takes a token apart, if `algorithms` have its own.
    pub(super) fn read(text: &'a str, algorithms: &[Algorithm]) -> Result<Token<'a>, Reason> {
        if text.len() > TOKEN_BYTES_MAX {
            return Err("the token is too long");
        }
        let parts = text.rsplit_once('.').and_then(|(message, signature)| {
            let (header, payload) = message.split_once('.')?;
            (!payload.contains('.')).then_some((message, header, payload, signature))
        });
        let (message, header, payload, signature) = parts.ok_or("the token is malformed")?;
        let header = object(header)?;
        // RFC 7515, section 4.1.11: what must be understood is not.
        if header.contains_key("crit") {
            return Err("the token has critical extensions");
        }
        let Some(Value::String(name)) = header.get("alg") else { return Err("the token is malformed") };
        let algorithm = jose::algorithm(name).filter(|known| algorithms.contains(known));
        let algorithm = algorithm.ok_or("the token's algorithm is not accepted here")?;
        let key_id = match header.get("kid") {
            None => None,
            Some(Value::String(id)) => Some(id.clone()),
            Some(_) => return Err("the token is malformed"),
        };
        Ok(Token { key_id, algorithm, message, payload, signature })
    }

    /// Whether it names one of these issuers, if there are any. That is a reason to look for its key, and no more.
    pub(super) fn claims_to_be_from(&self, issuers: &[String]) -> bool {
        issuers.is_empty() || object(self.payload).is_ok_and(|claims| Claims(claims).is_from(issuers))
    }

    /// What the token says, if one of the keys signed it.
    pub(super) fn verify(&self, keys: &KeySet) -> Result<Claims, Reason> {
        let mut candidates = keys.candidates(self.key_id.as_deref(), self.algorithm).peekable();
        if candidates.peek().is_none() {
            return Err("the token's key is not known");
        }
        if !candidates.any(|key| key.verifies(self.algorithm, self.message.as_bytes(), self.signature)) {
            return Err("the token's signature is wrong");
        }
        object(self.payload).map(Claims)
    }
}

fn object(part: &str) -> Result<Map<String, Value>, Reason> {
    const MALFORMED: Reason = "the token is malformed";
    let json = URL_SAFE_NO_PAD.decode(part).map_err(|_| MALFORMED)?;
    match serde_json::from_slice(&json) {
        Ok(StrictJson(Value::Object(map))) => Ok(map),
        Ok(_) | Err(_) => Err(MALFORMED),
    }
}

// === impl Claims ===

impl Claims {
    /// Whether they hold for this policy at `now`, in seconds since 1970.
    pub(super) fn check(&self, policy: &Jwt, now: f64) -> Result<(), Reason> {
        let skew = policy.clock_skew.as_secs_f64();
        match self.moment("exp")? {
            // RFC 7519, section 4.1.4: not on or after it.
            Some(expires) if now >= expires + skew => return Err("the token has expired"),
            None if policy.require_exp => return Err("the token has no expiration time"),
            Some(_) | None => {}
        }
        if self.moment("nbf")?.is_some_and(|begins| now + skew < begins) {
            return Err("the token is not valid yet");
        }
        if self.moment("iat")?.is_some_and(|made| now + skew < made) {
            return Err("the token was issued in the future");
        }
        if !policy.issuers.is_empty() && !self.is_from(&policy.issuers) {
            return Err(OTHER_ISSUER);
        }
        if !policy.audiences.is_empty()
            && !self.names("aud", true).any(|name| policy.audiences.iter().any(|a| a == name))
        {
            return Err("the token is for another audience");
        }
        let is_good = |(claim, texts): &(String, Vec<String>)| {
            self.names(claim, true).any(|text| texts.iter().any(|known| known == text))
        };
        if !policy.required.iter().all(is_good) {
            return Err("a claim of the token is not what is required");
        }
        Ok(())
    }

    /// A claim as text: texts as they are, everything else as JSON; none if it is not there or null.
    pub(crate) fn text(&self, claim: &str) -> Option<Cow<'_, str>> {
        match self.0.get(claim)? {
            Value::Null => None,
            Value::String(text) => Some(Cow::Borrowed(text)),
            other => Some(Cow::Owned(other.to_string())),
        }
    }

    fn is_from(&self, issuers: &[String]) -> bool {
        self.names("iss", false).any(|name| issuers.iter().any(|issuer| issuer == name))
    }

    /// A NumericDate (RFC 7519, section 2).
    fn moment(&self, claim: &str) -> Result<Option<f64>, Reason> {
        match self.0.get(claim) {
            None => Ok(None),
            Some(Value::Number(number)) => Ok(number.as_f64()),
            Some(_) => Err("the token is malformed"),
        }
    }

    /// The text of a claim, or its texts if it may be a list.
    fn names<'a>(&'a self, claim: &str, list: bool) -> impl Iterator<Item = &'a str> {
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
