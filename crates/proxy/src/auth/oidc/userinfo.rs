//! Reads a user's claims from the userinfo endpoint, and combines them with those of the ID token.

use gogate_config::StrictJson;
use http::{Request, StatusCode, header};
use serde_json::Value;

use super::{
    claims::{ClaimMap, NeededClaims},
    error::LoginError,
    provider::Discovery,
};
use crate::auth::unverified_claims::{VERIFIABLE_CLAIMS, VerifiableClaim};

/// Returns the claims of a validated ID token, together with those of the userinfo endpoint. If that endpoint
/// refuses the client, as at AD FS and Entra ID, the ID token decides. An outage is tolerated only if the ID token has
/// all the needed claims. Flags such as `email_verified` are among those, unless the client `trusts_unverified` addresses.
pub(super) async fn collect_claims(
    discovery: &Discovery,
    access_token: &str,
    mut id_claims: ClaimMap,
    needed: &NeededClaims,
    trusts_unverified: bool,
) -> Result<ClaimMap, LoginError> {
    match fetch(discovery, access_token).await {
        // OpenID Connect Core, section 5.3.2.
        Ok(Some(userinfo)) if userinfo.get("sub") != id_claims.get("sub") => {
            Err(LoginError::failed("the userinfo response has another subject than the ID token"))
        }
        Ok(userinfo) => Ok(merge(id_claims, userinfo.unwrap_or_default())),
        Err(error) if !error.is_temporary || needed.are_all_in(&id_claims) => {
            // A provider may put an address into the ID token, and its flag only into the userinfo response.
            let announced = discovery.metadata.claims_supported.as_array();
            let is_expected = |claim: VerifiableClaim| {
                error.is_temporary
                    && announced.is_none_or(|names| names.iter().any(|name| name == claim.flag))
            };
            match distrust_lost_flags(&mut id_claims, needed, is_expected) {
                Some(_) if !trusts_unverified => Err(error),
                Some(_) | None => Ok(id_claims),
            }
        }
        Err(error) => Err(error),
    }
}

/// Returns the claims of `subject` after a refresh that has returned no ID token.
pub(super) async fn fetch_current_claims(
    discovery: &Discovery,
    access_token: &str,
    subject: &str,
) -> Result<ClaimMap, LoginError> {
    let error = match fetch(discovery, access_token).await {
        Ok(Some(claims)) if claims.get("sub").is_some_and(|found| found == subject) => return Ok(claims),
        Ok(Some(_)) => LoginError::failed("the userinfo response has another subject than the session"),
        Ok(None) => LoginError::failed("the provider has no userinfo endpoint"),
        Err(error) => error,
    };
    Err(LoginError { cause: format!("the refresh returned no ID token, and {}", error.cause), ..error })
}

/// Marks each address as unverified whose flag `is_expected` but missing. Returns the name of such a flag if it is
/// needed, so that the caller can demand a new login instead of continuing without the address.
pub(super) fn distrust_lost_flags(
    claims: &mut ClaimMap,
    needed: &NeededClaims,
    is_expected: impl Fn(VerifiableClaim) -> bool,
) -> Option<&'static str> {
    let mut needed_flag = None;
    for claim in VERIFIABLE_CLAIMS {
        if claim.lacks_flag(claims) && is_expected(claim) {
            claim.mark_unverified(claims);
            needed_flag = needed_flag.or_else(|| needed.contains(claim.flag).then_some(claim.flag));
        }
    }
    needed_flag
}

/// Combines both sources. The ID token takes precedence, except that either can mark an address as unverified.
fn merge(mut id_claims: ClaimMap, mut userinfo: ClaimMap) -> ClaimMap {
    for claim in VERIFIABLE_CLAIMS {
        let has_other_address = match (id_claims.get(claim.name), userinfo.get(claim.name)) {
            (Some(Value::String(first)), Some(Value::String(second))) => !first.eq_ignore_ascii_case(second),
            _ => false,
        };
        match (claim.is_verified(&id_claims), claim.is_verified(&userinfo)) {
            (Some(true), Some(false)) => claim.mark_unverified(&mut id_claims),
            // The flag of the userinfo response does not describe the address of the ID token.
            (None, Some(true)) if has_other_address => claim.mark_unverified(&mut id_claims),
            // A flag that is `null` in the ID token must not replace that of the userinfo response.
            (None, Some(_)) => drop(id_claims.remove(claim.flag)),
            _ => {}
        }
    }
    userinfo.extend(id_claims);
    userinfo
}

/// Returns `None` if the provider has no userinfo endpoint, or has sent no access token for it.
async fn fetch(discovery: &Discovery, access_token: &str) -> Result<Option<ClaimMap>, LoginError> {
    let Some(url) = discovery.metadata.userinfo_endpoint.as_ref().filter(|_| !access_token.is_empty()) else {
        return Ok(None);
    };
    let request =
        Request::get(url).header(header::AUTHORIZATION, format!("Bearer {access_token}").into_bytes());
    let response = discovery.client.send(request, String::new()).await;
    let (status, body) = response.map_err(|failure| failure.error)?;
    match (status, serde_json::from_slice(&body)) {
        (StatusCode::OK, Ok(StrictJson(Value::Object(claims)))) => Ok(Some(claims)),
        (StatusCode::OK, _) => Err(LoginError::failed(format!("{url} did not respond with a JSON object"))),
        _ => Err(LoginError::of_status(url, status)),
    }
}
