//! Turns the rejection of a token into an error with its `WWW-Authenticate` challenge (RFC 6750, section 3).

use gogate_config::document::Jwt;
use gogate_http::worker::error::ProxyError;
use http::{HeaderMap, Uri};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::{resource_metadata::metadata_url, token::Reason};
use crate::auth::credential::{Refusal, RefusalCause, www_authenticate_value};

/// The characters that would end or break a quoted parameter, in addition to those outside ASCII.
const UNQUOTABLE_CHARACTERS: &AsciiSet = &CONTROLS.add(b'"').add(b'\\');

/// The reason why the `jwt` policy does not admit a request.
#[derive(Debug, Clone, Copy)]
pub(super) enum Rejection {
    /// The request has no token that counts, so the challenge has no error code.
    NoToken(RefusalCause, Reason),
    InvalidRequest(Reason),
    InvalidToken(RefusalCause, Reason),
    /// The token is valid in every respect except for its scopes.
    InsufficientScope(RefusalCause),
    KeysUnavailable,
}

impl Rejection {
    pub(super) fn into_refusal(self, policy: &Jwt, headers: &HeaderMap, uri: &Uri) -> Refusal {
        let url =
            policy.resource_metadata.as_ref().map(|metadata| metadata_url(metadata, headers, uri.path()));
        let challenge = |code: Option<&str>, description: Option<&str>, names_scopes: bool| {
            let scopes = policy.suggested_scopes().filter(|_| names_scopes);
            let parameters = [
                ("error", code),
                ("error_description", description),
                ("scope", scopes),
                ("resource_metadata", url.as_deref()),
            ];
            let mut text = format!("Bearer realm=\"{}\"", policy.realm);
            for (name, value) in parameters {
                text.extend(value.map(|value| {
                    format!(", {name}=\"{}\"", utf8_percent_encode(value, UNQUOTABLE_CHARACTERS))
                }));
            }
            www_authenticate_value(&text)
        };
        let unauthorized = |code: Option<&str>, reason: Reason| {
            // Clients prefer the scopes of a challenge to `scopes_supported`, which may deliberately list more.
            ProxyError::unauthorized(challenge(code, code.and(Some(reason)), false), reason)
        };
        let (cause, error) = match self {
            Self::NoToken(cause, reason) => (cause, unauthorized(None, reason)),
            Self::InvalidRequest(reason) => {
                (RefusalCause::WrongCredential, unauthorized(Some("invalid_request"), reason))
            }
            Self::InvalidToken(cause, reason) => (cause, unauthorized(Some("invalid_token"), reason)),
            Self::InsufficientScope(cause) => (
                cause,
                ProxyError::InsufficientScope(Box::new(challenge(Some("insufficient_scope"), None, true))),
            ),
            Self::KeysUnavailable => (
                RefusalCause::Unavailable,
                ProxyError::AuthUnavailable("the keys to verify tokens are not available yet"),
            ),
        };
        Refusal { error, cause }
    }
}
