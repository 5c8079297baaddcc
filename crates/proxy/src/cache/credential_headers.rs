//! Recognizes the request headers that identify a user.

use std::sync::Arc;

use gogate_config::is_credential_header;
use gogate_http::head::headers::X_FORWARDED_CLIENT_CERT;
use http::{HeaderName, header};

/// The headers through which the gateway's authentication learns and reports who the user is.
#[derive(Debug)]
pub(crate) struct AuthenticationHeaders {
    /// The headers from which the route's policies read credentials.
    pub(crate) credentials: Arc<[HeaderName]>,
    /// The headers in which the gateway reports the user to the service.
    pub(crate) identity: Arc<[HeaderName]>,
}

impl AuthenticationHeaders {
    /// Adds the route's credential and identity headers to `vary` if it names a credential. The service then intends one response for
    /// each user, but it cannot know in which form the gateway received the credential. For example, a service
    /// may send `Vary: X-API-Key` although the client sent its key as a bearer token.
    pub(super) fn extend_vary(&self, vary: &mut Vec<HeaderName>) {
        let is_credential = |name: &HeaderName| {
            name == header::COOKIE || self.credentials.contains(name) || is_credential_header(name)
        };
        // An identity header such as `X-User-Plan` may have the same value for many users, who share responses.
        if vary.iter().any(|name| is_credential(name) && !self.identity.contains(name)) {
            vary.extend(
                self.credentials.iter().chain(&*self.identity).cloned().chain([X_FORWARDED_CLIENT_CERT]),
            );
        }
    }
}
