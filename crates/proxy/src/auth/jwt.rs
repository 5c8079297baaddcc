//! The `jwt` policy, which verifies JSON Web Tokens in the gateway.
//!
//! A token must use one of the policy's algorithms. Its claims are retained for rate limits keyed by a claim.

mod challenge;
mod jwks;
pub(crate) mod resource_metadata;
mod secret_file;
pub(super) mod token;
mod verified;

use std::{borrow::Cow, sync::Arc, time::Duration};

use gogate_config::document::{self, JwtKeys, ResourceMetadata, Secret};
use gogate_http::head::{cookie, path::PathInterpretations};
use gogate_telemetry::clock::wall_clock;
use gogate_tls::jose::KeySet;
use http::{HeaderMap, HeaderValue, Uri, header};

use self::{
    challenge::Rejection,
    jwks::Jwks,
    token::{Reason, Token, WRONG_ISSUER_REASON},
};
use super::{
    credential::{
        AuthGrant, AuthGrantReason, Refusal, RefusalCause, VerifiedCredential, credential,
        query_parameter_values,
    },
    unverified_claims::WithheldClaimLog,
};
use crate::reloading::refresher::{ParsedContent, Refreshable, WatchedFiles};

pub(crate) use self::token::Claims;
pub(crate) use self::verified::resize_token_cache;

const CROSS_ORIGIN_COOKIE_REASON: Reason =
    "the token in the cookie does not count for this request of another origin";

#[derive(Debug)]
pub(crate) struct Jwt {
    policy: document::Jwt,
    keys: VerificationKeySource,
    withheld_claims: WithheldClaimLog,
}

#[derive(Debug)]
enum VerificationKeySource {
    Fixed(Arc<KeySet>),
    File(Arc<WatchedFiles<Arc<KeySet>>>),
    Fetched(Arc<Jwks>),
}

/// The part of the request that carried the token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TokenSource {
    Authorization,
    Query,
    Cookie,
}

type PresentedToken<'a> = (Cow<'a, [u8]>, TokenSource);

impl Jwt {
    /// Creates the verifier. It continues with the fetched keys of the policy's `previous` version if their source is the same, so
    /// that an edit does not depend on the issuer being available.
    pub(crate) fn new(name: &str, policy: &document::Jwt, previous: Option<&Jwt>) -> Result<Jwt, String> {
        let previous = previous
            .filter(|own| own.policy.keys == policy.keys && own.policy.algorithms == policy.algorithms);
        let keys = match previous.map(|own| &own.keys) {
            Some(VerificationKeySource::Fetched(jwks)) => VerificationKeySource::Fetched(Arc::clone(jwks)),
            _ => VerificationKeySource::new(name, policy)?,
        };
        Ok(Jwt { keys, policy: policy.clone(), withheld_claims: WithheldClaimLog::new(name) })
    }

    pub(crate) fn resource_metadata(&self) -> Option<&ResourceMetadata> {
        self.policy.resource_metadata.as_deref()
    }

    /// Returns the claim that names a consumer, and the settings for consumers.
    pub(crate) fn consumer_settings(&self) -> Option<&(String, document::ConsumerAccess)> {
        self.policy.consumer.as_deref()
    }

    pub(crate) fn refreshable(&self) -> Option<Arc<dyn Refreshable>> {
        match &self.keys {
            VerificationKeySource::Fixed(_) => None,
            VerificationKeySource::File(file) => Some(Arc::clone(file) as _),
            VerificationKeySource::Fetched(jwks) => Some(Arc::clone(jwks) as _),
        }
    }

    /// Accepts a request that has a valid token or needs none. A cookie is used only if `accepts_cookies` is
    /// set.
    pub(crate) async fn verify_request(
        &self,
        headers: &HeaderMap,
        uri: &Uri,
        readings: &PathInterpretations,
        accepts_cookies: bool,
    ) -> Result<(AuthGrant, Option<Box<Claims>>), Refusal> {
        let is_skipped = |path: &str| self.policy.skip_paths.iter().any(|skipped| skipped.matches(path));
        if readings.all_interpretations_satisfy(uri.path(), is_skipped) {
            return Ok((AuthGrant::without_user(AuthGrantReason::SkippedPath), None));
        }
        let refuse = |rejection: Rejection| rejection.into_refusal(&self.policy, headers, uri);
        let (text, source) = match self.find_token(headers, uri) {
            Ok(Some((text, source))) if accepts_cookies || source != TokenSource::Cookie => (text, source),
            Ok(_) if self.policy.optional => {
                return Ok((AuthGrant::without_user(AuthGrantReason::Optional), None));
            }
            Ok(Some(_)) => {
                return Err(refuse(Rejection::NoToken(RefusalCause::Cookie, CROSS_ORIGIN_COOKIE_REASON)));
            }
            Ok(None) => {
                let reason = match self.policy.cookie {
                    Some(_) => "a token is required, as a bearer token or in a cookie",
                    None => "a bearer token is required",
                };
                return Err(refuse(Rejection::NoToken(RefusalCause::NoCredential, reason)));
            }
            Err(reason) => return Err(refuse(Rejection::InvalidRequest(reason))),
        };
        let claims = self.verify(&text, source, wall_clock).await.map_err(refuse)?;
        let forwarded = self.policy.forward_claims.iter();
        let mut fields: Vec<_> = forwarded
            .filter_map(|(claim, field)| Some((field.clone(), claim_to_header_value(claim, &claims)?)))
            .collect();
        if source == TokenSource::Query && self.policy.forward_credential {
            // Forward a token from the query string in `Authorization`, because its query parameter is
            // removed.
            let bearer = HeaderValue::try_from([b"Bearer ", &*text].concat());
            fields.extend(bearer.ok().map(|bearer| (header::AUTHORIZATION, bearer)));
        }
        let basis = AuthGrantReason::Credential(VerifiedCredential {
            text: text.into_owned(),
            field: header::AUTHORIZATION,
            is_in_authorization: source == TokenSource::Authorization,
            is_forwarded: self.policy.forward_credential,
            basic_user: None,
        });
        let user = claims.text("sub").map(|subject| subject.as_bytes().to_vec());
        Ok((AuthGrant { basis, user, fields }, Some(Box::new(claims))))
    }

    /// Returns the first token found in `Authorization`, the query or the cookie, in that order.
    fn find_token<'a>(
        &'a self,
        headers: &'a HeaderMap,
        uri: &'a Uri,
    ) -> Result<Option<PresentedToken<'a>>, Reason> {
        if let Some(text) = credential(headers, "bearer")? {
            return Ok(Some((text.as_bytes().into(), TokenSource::Authorization)));
        }
        let query = self.policy.query.as_ref().and_then(|name| query_parameter_values(uri, name).next());
        let cookie = self.policy.cookie.as_ref().and_then(|name| cookie::value(headers, name));
        let all =
            [query.zip(Some(TokenSource::Query)), cookie.map(|text| (text.into(), TokenSource::Cookie))];
        Ok(all.into_iter().flatten().find(|(text, _)| !text.is_empty()))
    }

    /// Verifies a token and returns its claims.
    async fn verify(
        &self,
        text: &[u8],
        source: TokenSource,
        clock: impl Fn() -> Duration,
    ) -> Result<Claims, Rejection> {
        let unless_cookie = |cause| if source == TokenSource::Cookie { RefusalCause::Cookie } else { cause };
        let validate = |claims: Claims| {
            let cause = unless_cookie(RefusalCause::Claims);
            claims
                .check(&self.policy, clock().as_secs_f64())
                .map_err(|reason| Rejection::InvalidToken(cause, reason))?;
            if claims.has_required_scopes(&self.policy) {
                Ok(claims)
            } else {
                Err(Rejection::InsufficientScope(cause))
            }
        };
        if let Some(claims) = self.keys.cached_keys(None).ok().and_then(|keys| verified::get(&keys, text)) {
            return validate(claims);
        }
        let wrong = |reason| Rejection::InvalidToken(unless_cookie(RefusalCause::WrongCredential), reason);
        let text = std::str::from_utf8(text).map_err(|_| wrong("the token is malformed"))?;
        let token = Token::parse(text, &self.policy.algorithms).map_err(wrong)?;
        let keys = match self.keys.cached_keys(token.key_id.as_deref()) {
            Ok(keys) => keys,
            // The signing key is not cached and the token names a different issuer. Reject it without waiting
            // for a JWKS fetch, because another JWT policy of the route may accept it.
            Err(_) if !token.unverified_issuer_is_in(&self.policy.issuers) => {
                return Err(wrong(WRONG_ISSUER_REASON));
            }
            Err(jwks) => {
                jwks.wait_for_key(token.key_id.as_deref()).await.ok_or(Rejection::KeysUnavailable)?
            }
        };
        let mut claims = token.verify(&keys).map_err(wrong)?;
        if !self.policy.trust_unverified_email {
            self.withheld_claims.report(claims.as_map(), |claim| self.reads_claim(claim));
            claims.remove_unverified();
        }
        let claims = validate(claims)?;
        verified::insert(&keys, text.as_bytes(), &claims);
        Ok(claims)
    }

    fn reads_claim(&self, claim: &str) -> bool {
        self.policy.forward_claims.iter().any(|(name, _)| name == claim)
            || self.policy.required.iter().any(|(name, _)| name == claim)
            || self.consumer_settings().is_some_and(|(name, _)| name == claim)
    }
}

/// Converts a claim to a header value, trimming spaces. Returns `None` if the claim has control characters,
/// or if trimming would change the subject into a different user.
pub(crate) fn claim_to_header_value(claim: &str, claims: &Claims) -> Option<HeaderValue> {
    let text = claims.text(claim)?;
    let trimmed = text.trim_matches(' ');
    if text.bytes().any(|byte| byte.is_ascii_control()) || (claim == "sub" && trimmed != text) {
        return None;
    }
    HeaderValue::from_bytes(trimmed.as_bytes()).ok()
}

impl VerificationKeySource {
    fn new(name: &str, policy: &document::Jwt) -> Result<VerificationKeySource, String> {
        let algorithms = policy.algorithms.clone();
        let fixed = |read: Result<KeySet, gogate_config::Refusal>| {
            read.map(|keys| VerificationKeySource::Fixed(Arc::new(keys))).map_err(|(problem, _)| problem)
        };
        let no_keys = || Arc::new(KeySet::empty());
        match &policy.keys {
            JwtKeys::Secret(Secret(secret)) => {
                secret_file::warn_of_short_secret(name, secret.len(), &policy.algorithms);
                fixed(KeySet::of_secret(secret.as_bytes(), &policy.algorithms))
            }
            JwtKeys::PublicKey(pem) => fixed(KeySet::of_pem(pem, &policy.algorithms)),
            JwtKeys::SecretFile(path) => {
                secret_file::watch(name, path, algorithms).map(VerificationKeySource::File)
            }
            JwtKeys::PublicKeyFile(path) => {
                let parse = move |text: &str| {
                    KeySet::of_pem(text, &algorithms).map(|keys| ParsedContent::complete(Arc::new(keys)))
                };
                WatchedFiles::open_key_list(path, no_keys, parse).map(VerificationKeySource::File)
            }
            JwtKeys::JwksFile(path) => {
                let parse = move |text: &str| {
                    KeySet::parse_jwks(text.as_bytes(), &algorithms)
                        .map(|(keys, skipped)| ParsedContent { value: Arc::new(keys), skipped })
                };
                WatchedFiles::open_key_list(path, no_keys, parse).map(VerificationKeySource::File)
            }
            JwtKeys::JwksUrl { url, ca_file } => {
                Jwks::new(url.clone(), ca_file.clone(), policy.algorithms.clone())
                    .map(VerificationKeySource::Fetched)
            }
        }
    }

    /// Returns the available keys, or the JWKS source to fetch from if the token's key is missing.
    fn cached_keys(&self, key_id: Option<&str>) -> Result<Arc<KeySet>, &Jwks> {
        match self {
            Self::Fixed(keys) => Ok(Arc::clone(keys)),
            Self::File(file) => Ok(Arc::clone(&file.value())),
            Self::Fetched(jwks) => {
                jwks.keys().filter(|keys| key_id.is_none_or(|id| keys.has(id))).ok_or(&**jwks)
            }
        }
    }
}
