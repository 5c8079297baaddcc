//! Sends requests to a provider's token endpoint, with a method of client authentication that the provider accepts.
//!
//! Discovery documents list the methods of the whole provider, but many providers accept only one method for each client.
//! A provider that refuses the client has not used the code or the refresh token, so the next method can be tried.

use std::sync::atomic::Ordering;

use base64::{Engine, engine::general_purpose::STANDARD};
use gogate_config::document::Secret;
use http::{Request, header};

use super::{
    form::{encode_form, escape},
    provider::{Discovery, Provider},
    token_response::{TokenError, TokenResponse},
};

#[derive(Clone, Copy)]
enum Method<'a> {
    /// The client has no secret.
    Public,
    /// `client_secret_basic`, whose values are form-encoded first (RFC 6749, section 2.3.1).
    Basic(&'a str),
    /// `client_secret_basic` for providers that do not decode the values.
    UnencodedBasic(&'a str),
    /// `client_secret_post`
    Form(&'a str),
}

/// The credentials of a client.
#[derive(Clone, Copy)]
pub(super) struct ClientCredentials<'a> {
    pub(super) id: &'a str,
    pub(super) secret: Option<&'a Secret>,
}

impl<'a> ClientCredentials<'a> {
    /// Requests tokens for a grant. If the provider refuses every method, the first refusal is returned.
    pub(super) async fn request_tokens(
        self,
        provider: &Provider,
        discovery: &Discovery,
        grant: &[(&str, &str)],
    ) -> Result<TokenResponse, TokenError> {
        let methods = self.methods(discovery);
        let first = provider.accepted_method.load(Ordering::Relaxed) % methods.len();
        // Some providers report missing credentials as `invalid_request`. In a refresh, the parameter `scope` is the likelier cause.
        let is_login = grant.iter().any(|(name, _)| *name == "code");
        let refuses_client =
            |error: &TokenError| error.refuses_client || (is_login && error.may_concern_scope);
        let refusal = match self.send(methods[first], discovery, grant).await {
            Err(refusal) if refuses_client(&refusal) => refusal,
            result => return result,
        };
        for (position, method) in methods.into_iter().enumerate().filter(|(position, _)| *position != first) {
            let result = self.send(method, discovery, grant).await;
            if result.is_ok() {
                provider.accepted_method.store(position, Ordering::Relaxed);
            }
            if !result.as_ref().is_err_and(refuses_client) {
                return result;
            }
        }
        Err(refusal)
    }

    /// Returns at least one method, starting with the one that the provider's metadata suggests.
    fn methods(self, discovery: &Discovery) -> Vec<Method<'a>> {
        let Some(Secret(secret)) = self.secret else { return vec![Method::Public] };
        let announced = &discovery.metadata.token_endpoint_auth_methods_supported;
        let offers = |method: &str| announced.iter().flatten().any(|name| name == method);
        let mut methods = vec![Method::Basic(secret), Method::Form(secret)];
        if offers("client_secret_post") && !offers("client_secret_basic") {
            methods.reverse();
        }
        if escape(secret) != *secret || escape(self.id) != self.id {
            methods.push(Method::UnencodedBasic(secret));
        }
        methods
    }

    async fn send(
        self,
        method: Method<'_>,
        discovery: &Discovery,
        grant: &[(&str, &str)],
    ) -> Result<TokenResponse, TokenError> {
        let mut form = grant.to_vec();
        let mut request = Request::post(&discovery.metadata.token_endpoint)
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let basic = |id: &str, secret: &str| format!("Basic {}", STANDARD.encode(format!("{id}:{secret}")));
        match method {
            Method::Public => form.push(("client_id", self.id)),
            Method::Form(secret) => form.extend([("client_id", self.id), ("client_secret", secret)]),
            Method::Basic(secret) => {
                request = request.header(header::AUTHORIZATION, basic(&escape(self.id), &escape(secret)));
            }
            Method::UnencodedBasic(secret) => {
                request = request.header(header::AUTHORIZATION, basic(self.id, secret));
            }
        }
        let (status, body) = discovery.client.send(request, encode_form(form)).await?;
        TokenResponse::parse(status, &body)
    }
}
