//! One condition that a request must meet: a policy that asks who it is, or the members of `any_of`.
//!
//! Job: [`Guard`] puts a request to its ways in until one accepts it, and only then changes the request. Invariants: no
//! credential reaches the endpoint that a way reads and that was not verified, for the endpoint could take it for verified;
//! a client that is refused hears the most telling reason, and every scheme that it could use. Neighbours: `policy` calls,
//! `jwt`, `api_key`, `basic_auth` and `forward_auth` judge, `admission` talks to services.

use std::net::IpAddr;

use http::{HeaderMap, HeaderValue, Uri, header, request::Parts, response};

use crate::{
    config::document::{CredentialPlace, PolicyKind},
    proxy::{
        head::{networks::Networks, path::Readings},
        policy::{
            auth::Auth,
            credential::{Cause, Grant, Proof, Refusal, remove_parameter, withdraw},
            forward_auth::ForwardAuth,
            jwt::Claims,
            passwords::{Passwords, Verified},
        },
        worker::error::ProxyError,
    },
};

#[derive(Debug, Default)]
pub(super) struct Guard {
    ways: Vec<Way>,
    /// Where its ways look for credentials.
    places: Vec<CredentialPlace>,
    /// Query parameters with tokens: no service gets them, verified or not.
    token_parameters: Vec<String>,
}

/// One way in.
#[derive(Debug)]
pub(super) enum Way {
    Address(Networks),
    Credential(Auth),
    Service(Box<ForwardAuth>),
}

/// A request before the guards of its route.
pub(super) struct Applicant<'a> {
    pub(super) parts: &'a mut Parts,
    pub(super) uri: &'a mut Uri,
    pub(super) readings: &'a Readings,
    pub(super) client: IpAddr,
    /// All of the route's.
    pub(super) guards: &'a [Guard],
    /// Whether a token in a cookie counts.
    pub(super) cookies_count: bool,
    /// Whether Authorization may have an API key.
    pub(super) bearer_is_free: bool,
    /// What a token has said.
    pub(super) claims: Option<Box<Claims>>,
    /// What services have given the client to keep.
    pub(super) cookies: Vec<HeaderValue>,
}

/// What guards cannot do by themselves.
pub(crate) struct Verifiers<'a, F> {
    pub(crate) passwords: &'a Passwords,
    pub(crate) verified: &'a Verified,
    /// Sends a service a question with these fields, and gives the head of its response and what has the rest.
    pub(crate) ask: F,
}

/// A request is refused.
#[derive(Debug)]
pub(crate) struct Denied<R> {
    pub(crate) error: ProxyError,
    /// The response of the service whose refusal it is.
    pub(crate) response: Option<(response::Parts, R)>,
}

// === impl Guard ===

impl Guard {
    /// Adds the way that was made of `kind`.
    pub(super) fn add(&mut self, kind: &PolicyKind, way: Way) {
        for place in kind.credential_places() {
            match (place, kind) {
                (CredentialPlace::Query(name), PolicyKind::Jwt(_)) => self.token_parameters.push(name),
                (place, _) => self.places.push(place),
            }
        }
        if let Way::Service(service) = &way {
            self.places.extend(service.replaced_credentials());
        }
        self.ways.push(way);
    }

    /// Whether a service is told the request's path.
    pub(super) fn asks_service(&self) -> bool {
        self.ways.iter().any(|way| matches!(way, Way::Service(_)))
    }

    /// Lets a request pass, as its endpoint is to see it, or refuses it.
    pub(super) async fn pass<R>(
        &self,
        request: &mut Applicant<'_>,
        verifiers: &Verifiers<
            '_,
            impl AsyncFn(&ForwardAuth, HeaderMap) -> Result<(response::Parts, R), ProxyError>,
        >,
    ) -> Result<Grant, Denied<R>> {
        let mut denied = Denied { error: ProxyError::IpDenied, response: None };
        let (mut strongest, mut others) = (Cause::Address, Vec::new());
        for way in &self.ways {
            let mut response = None;
            let outcome = match way {
                Way::Address(networks) if networks.contain(request.client) => Ok(Grant::by(Proof::Address)),
                Way::Address(_) => continue,
                Way::Credential(auth) => verify(auth, request, verifiers.passwords, verifiers.verified).await,
                Way::Service(service) => {
                    let question =
                        service.question(request.parts, &without_tokens(request.uri, request.guards));
                    let judged = (verifiers.ask)(service, question)
                        .await
                        .and_then(|asked| service.judge(&response.insert(asked).0, &mut request.cookies));
                    judged.map_err(|error| Refusal { error, cause: Cause::Service })
                }
            };
            match outcome {
                Ok(mut grant) => {
                    self.apply(&mut grant, request);
                    return Ok(grant);
                }
                Err(Refusal { error, cause }) if cause > strongest => {
                    let response = response.filter(|_| matches!(error, ProxyError::AuthDenied(_)));
                    others.push(std::mem::replace(&mut denied, Denied { error, response }).error);
                    strongest = cause;
                }
                Err(Refusal { error, .. }) => others.push(error),
            }
        }
        for other in &others {
            denied.error.offer_schemes_of(other);
        }
        Err(denied)
    }

    /// Takes away what the endpoint must not see, and tells it who it is.
    fn apply(&self, grant: &mut Grant, request: &mut Applicant<'_>) {
        for name in &self.token_parameters {
            remove_parameter(request.uri, name, None);
        }
        let headers = &mut request.parts.headers;
        let kept = match &grant.proof {
            Proof::Credential(credential) if credential.is_forwarded => Some(&*credential.text),
            Proof::Credential(credential) if credential.is_in_authorization => {
                headers.remove(header::AUTHORIZATION);
                None
            }
            _ => None,
        };
        for place in &self.places {
            match (&grant.proof, place) {
                // The endpoint knows that nothing is verified there; and what is no bearer token is its own affair.
                (Proof::SkippedPath, _) | (Proof::Optional, CredentialPlace::Bearer) => {}
                _ => withdraw(place, kept, headers, request.uri),
            }
        }
        // Any other bearer token is the endpoint's own affair.
        let is_key =
            |way: &Way| matches!(way, Way::Credential(Auth::ApiKey(keys)) if keys.is_bearer(headers));
        if request.bearer_is_free && self.ways.iter().any(is_key) {
            withdraw(&CredentialPlace::Bearer, kept, headers, request.uri);
        }
        for (name, _) in &grant.fields {
            headers.remove(name);
        }
        for (name, value) in grant.fields.drain(..) {
            headers.append(name, value);
        }
    }
}

/// A target without the tokens of any of these guards, also of those that have not had their turn.
fn without_tokens(uri: &Uri, guards: &[Guard]) -> Uri {
    let mut uri = uri.clone();
    for name in guards.iter().flat_map(|guard| &guard.token_parameters) {
        remove_parameter(&mut uri, name, None);
    }
    uri
}

async fn verify(
    auth: &Auth,
    request: &mut Applicant<'_>,
    passwords: &Passwords,
    verified: &Verified,
) -> Result<Grant, Refusal> {
    let headers = &request.parts.headers;
    match auth {
        Auth::Jwt(jwt) => {
            let (grant, claims) =
                jwt.check(headers, request.uri, request.readings, request.cookies_count).await?;
            request.claims = claims;
            Ok(grant)
        }
        Auth::ApiKey(api_key) => api_key.check(headers, request.uri, request.bearer_is_free),
        Auth::Basic(basic_auth) => basic_auth.check(headers, request.client, passwords, verified).await,
    }
}
