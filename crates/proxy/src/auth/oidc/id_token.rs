//! Validates ID tokens. The numbered steps are those of OpenID Connect Core, section 3.1.3.7.
//!
//! Steps 1, 12 and 13 do not apply, because the gateway requests neither encryption, `acr` nor `auth_time`.
//! Step 8 does not apply, because symmetric algorithms are refused.

use std::{slice, time::Duration};

use gogate_config::sha256_hex;
use gogate_telemetry::clock::wall_clock;
use serde_json::Value;

use super::{
    claims::ClaimMap,
    error::{LoginError, quoted},
    provider::{CACHE_LIFETIME, Discovery, Provider, RESPONSE_BYTES_MAX},
    session::Session,
};
use crate::auth::jwt::token::Token;

/// Maximum length of `sub` (OpenID Connect Core, section 2).
const SUBJECT_BYTES_MAX: usize = 255;
const CLOCK_HINT: &str = "check the clocks of this node and of the provider";

/// A validated ID token.
pub(super) struct IdToken {
    pub(super) claims: ClaimMap,
    /// How long the token remains valid.
    pub(super) lifetime: Duration,
}

/// The values that an ID token must match.
pub(super) struct IdTokenRules<'a> {
    pub(super) provider: &'a Provider,
    pub(super) client_id: &'a str,
    pub(super) trusted_audiences: &'a [String],
    pub(super) clock_skew: Duration,
    pub(super) binding: TokenBinding<'a>,
}

/// Ties an ID token to the request that obtained it.
pub(super) enum TokenBinding<'a> {
    /// A login must return the nonce that it sent.
    Nonce(&'a str),
    /// A refresh must return the user of the session, and no other nonce than the login's (OpenID Connect Core, section 12.2).
    Session(&'a Session),
}

/// Shortens a nonce for the session's cookie.
pub(super) fn nonce_hash(nonce: &str) -> String {
    sha256_hex(nonce)[..12].to_owned()
}

impl IdTokenRules<'_> {
    pub(super) async fn validate(&self, text: &str, discovery: &Discovery) -> Result<IdToken, LoginError> {
        let invalid = |reason: &str| LoginError::failed(format!("invalid ID token: {reason}"));
        // Steps 6 and 7: the signature is verified although the token comes directly from the provider.
        let token = Token::parse_up_to(RESPONSE_BYTES_MAX, text, &discovery.algorithms).map_err(invalid)?;
        let mut verified = token.verify(&*self.provider.keys(discovery, CACHE_LIFETIME).await?);
        if verified.is_err() {
            // The provider may have rotated its keys. Clients cannot force this fetch with a token of their own.
            verified = token.verify(&*self.provider.keys(discovery, Duration::ZERO).await?);
        }
        let claims = verified.map_err(invalid)?.into_map();
        let tenant = self.check_tenant(&claims)?;
        let checked = self
            .check_parties(&claims, &discovery.metadata.issuer_of(tenant))
            .and_then(|()| self.check_times(&claims, wall_clock().as_secs_f64()));
        Ok(IdToken { lifetime: checked.map_err(|reason| invalid(&reason))?, claims })
    }

    /// Returns the token's tenant, which must be among the provider's `tenants` if there are any.
    fn check_tenant<'c>(&self, claims: &'c ClaimMap) -> Result<&'c str, LoginError> {
        let tenant = claims.get("tid").and_then(Value::as_str).unwrap_or_default();
        let accepted = &self.provider.settings.tenants;
        if !accepted.is_empty() && !accepted.iter().any(|id| id == tenant) {
            return Err(LoginError::denied(format!(
                "the ID token's `tid` is missing or not in `tenants`: found {}",
                quoted(tenant)
            )));
        }
        Ok(tenant)
    }

    fn check_parties(&self, claims: &ClaimMap, issuer: &str) -> Result<(), String> {
        let text = |name: &str| claims.get(name).and_then(Value::as_str).unwrap_or_default();
        // Step 2.
        if text("iss") != issuer {
            return Err(format!("its issuer is {} instead of `{issuer}`", quoted(text("iss"))));
        }
        // Steps 3 to 5.
        let audiences = match claims.get("aud") {
            Some(Value::Array(audiences)) => audiences.as_slice(),
            audience => audience.map_or(&[][..], slice::from_ref),
        };
        if !audiences.iter().any(|audience| audience == self.client_id) {
            return Err("its audience (`aud`) does not include `client_id`".into());
        }
        if (audiences.len() > 1 || claims.contains_key("azp")) && text("azp") != self.client_id {
            return Err("its authorized party (`azp`) is not `client_id`".into());
        }
        for audience in audiences.iter().map(|audience| audience.as_str().unwrap_or_default()) {
            if audience != self.client_id && !self.trusted_audiences.iter().any(|name| name == audience) {
                return Err(format!("its audience {} is not in `trusted_audiences`", quoted(audience)));
            }
        }
        if !(1..=SUBJECT_BYTES_MAX).contains(&text("sub").len()) {
            return Err("its subject (`sub`) is missing or too long".into());
        }
        match self.binding {
            // Step 11.
            TokenBinding::Nonce(nonce) if text("nonce") != nonce => {
                Err("its nonce is not that of this login".into())
            }
            TokenBinding::Session(session) if text("sub") != session.subject() => {
                Err("its subject is another user".into())
            }
            TokenBinding::Session(Session { nonce_hash: Some(hash), .. })
                if !text("nonce").is_empty() && nonce_hash(text("nonce")) != *hash =>
            {
                Err("its nonce is not that of the session's login".into())
            }
            TokenBinding::Nonce(_) | TokenBinding::Session(_) => Ok(()),
        }
    }

    /// Performs steps 9 and 10, and returns the token's remaining lifetime.
    fn check_times(&self, claims: &ClaimMap, now: f64) -> Result<Duration, String> {
        let time = |name: &str| {
            claims.get(name).and_then(Value::as_f64).ok_or_else(|| format!("it has no valid `{name}`"))
        };
        let (issued, expires, skew) = (time("iat")?, time("exp")?, self.clock_skew.as_secs_f64());
        let begins = if claims.contains_key("nbf") { time("nbf")?.max(issued) } else { issued };
        if begins > now + skew {
            return Err(format!("it becomes valid only in {:.0} s: {CLOCK_HINT}", begins - now));
        }
        // The difference of two times from the provider's clock does not depend on this node's clock.
        let lifetime = (expires - issued).min(expires + skew - now);
        if lifetime <= 0.0 {
            return Err(format!("it expired {:.0} s ago: {CLOCK_HINT}", now - expires));
        }
        Ok(Duration::try_from_secs_f64(lifetime).unwrap_or(Duration::MAX))
    }
}
