//! Declares what each kind of policy does, so that other features need not know the individual kinds.

use super::{extension::BodyMode, policy::PolicyKind};

/// The ways in which a policy can affect a request and its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyEffects {
    /// Whether the policy may identify the caller, so that the response may be personal.
    pub identifies_caller: bool,
    /// Whether the policy admits only some clients, by their credentials or their address. Such a policy on `/a/index.html` also
    /// applies to `/a/`, and `gogate check` warns about routes that bypass the policy. Leave this false if any client can satisfy the policy.
    pub restricts_access: bool,
    /// Whether the policy rewrites the path or the query.
    pub changes_target: bool,
    /// Whether the policy's settings determine request headers on which a service may base its response.
    pub changes_request_headers: bool,
    /// Whether the policy may give each request its own path and headers, for reasons that the gateway cannot see.
    pub rewrites_each_request: bool,
    /// Whether the policy's own settings give values to request headers that the author chooses.
    pub(crate) sets_chosen_headers: bool,
    /// Whether the service that the policy consults may set any request header.
    pub(crate) lets_service_set_headers: bool,
    /// Whether the policy chooses the `Host` that the service which it consults receives.
    pub(crate) chooses_consulted_host: bool,
    /// The key by which the policy affects the consumers or hosts of other teams, if it has such a key.
    pub(crate) key_affecting_others: Option<&'static str>,
    /// Whether the policy may read the request body before the service does.
    pub reads_body: bool,
    /// Whether the policy may change the headers of a service's response.
    pub changes_response_headers: bool,
    /// Whether the policy may transform the body of a successful response.
    pub changes_response_body: bool,
    /// Whether a route may have several policies of this kind, which then all apply.
    pub adds_up: bool,
}

const NONE: PolicyEffects = PolicyEffects {
    identifies_caller: false,
    restricts_access: false,
    changes_target: false,
    changes_request_headers: false,
    rewrites_each_request: false,
    sets_chosen_headers: false,
    lets_service_set_headers: false,
    chooses_consulted_host: false,
    key_affecting_others: None,
    reads_body: false,
    changes_response_headers: false,
    changes_response_body: false,
    adds_up: false,
};

/// Authentication adds response headers, such as a renewed cookie or the limits of a consumer's plan.
const AUTHENTICATION: PolicyEffects =
    PolicyEffects { identifies_caller: true, restricts_access: true, changes_response_headers: true, ..NONE };

impl PolicyKind {
    /// Returns what this kind of policy does. The combination test compares these declarations with the behaviour.
    #[must_use]
    pub fn effects(&self) -> PolicyEffects {
        // This match has no wildcard arm, so that a new kind must declare its effects.
        match self {
            Self::ApiKey(_) | Self::BasicAuth(_) => AUTHENTICATION,
            // A team's own token issuer could name any consumer, and so use up its quota and read its metadata.
            Self::Jwt(jwt) => PolicyEffects {
                key_affecting_others: jwt.consumer.as_ref().map(|_| "consumer_claim"),
                ..AUTHENTICATION
            },
            // A cookie for a domain also reaches the hosts of other teams.
            Self::Oidc(oidc) => PolicyEffects {
                key_affecting_others: oidc.cookie_domain.as_ref().map(|_| "cookie_domain"),
                ..AUTHENTICATION
            },
            Self::ForwardAuth(auth) => {
                PolicyEffects { chooses_consulted_host: auth.host.is_some(), ..AUTHENTICATION }
            }
            Self::ExtAuthz(authz) => PolicyEffects {
                changes_target: true,
                lets_service_set_headers: true,
                reads_body: authz.body.is_some(),
                adds_up: true,
                ..AUTHENTICATION
            },
            Self::ExtProc(processor) => PolicyEffects {
                changes_target: true,
                changes_request_headers: true,
                rewrites_each_request: true,
                lets_service_set_headers: true,
                reads_body: true,
                changes_response_headers: processor.response_headers
                    || processor.allow_mode_override
                    || matches!(processor.response_body, BodyMode::Buffered | BodyMode::Streamed),
                changes_response_body: processor.response_headers
                    || processor.allow_mode_override
                    || processor.response_body != BodyMode::None,
                adds_up: true,
                ..NONE
            },
            Self::AnyOf(_) => PolicyEffects { adds_up: true, ..AUTHENTICATION },
            Self::IpAllow(_) | Self::IpDeny(_) => {
                PolicyEffects { restricts_access: true, adds_up: true, ..NONE }
            }
            Self::MaxInFlight(_) | Self::InFlightOf(_) => PolicyEffects { adds_up: true, ..NONE },
            Self::RateLimit(_) | Self::ResponseHeaders(_) => {
                PolicyEffects { changes_response_headers: true, adds_up: true, ..NONE }
            }
            Self::ReplacePath(_) | Self::StripPrefix(_) | Self::AddPrefix(_) => {
                PolicyEffects { changes_target: true, ..NONE }
            }
            Self::RequestHeaders(edit) => PolicyEffects {
                sets_chosen_headers: edit.set.len() + edit.add.len() + edit.replace.len() > 0,
                changes_request_headers: true,
                adds_up: true,
                ..NONE
            },
            Self::Buffer(_) => PolicyEffects { reads_body: true, ..NONE },
            Self::RequestId(_) | Self::Cors(_) | Self::Cache(_) => {
                PolicyEffects { changes_response_headers: true, ..NONE }
            }
            Self::Compress(_) => {
                PolicyEffects { changes_response_headers: true, changes_response_body: true, ..NONE }
            }
            Self::GrpcWeb => PolicyEffects {
                reads_body: true,
                changes_response_headers: true,
                changes_response_body: true,
                ..NONE
            },
            // These policies only refuse requests or replace errors.
            Self::HttpsOnly | Self::BodyLimit(_) | Self::ErrorPages(_) | Self::ErrorService(_) => NONE,
        }
    }

    /// Returns whether a route may have several policies of this kind, which then all apply.
    #[must_use]
    pub fn adds_up(&self) -> bool {
        self.effects().adds_up
    }

    /// Returns the section and the names of the entries that the policy refers to.
    pub(crate) fn referenced_entries(&self) -> (&'static str, &[String]) {
        match self {
            Self::AnyOf(members) => ("policies", members),
            Self::RateLimit(budget) | Self::InFlightOf(budget) => ("budgets", std::slice::from_ref(budget)),
            Self::ErrorService(pages) => ("services", std::slice::from_ref(&pages.service)),
            _ => ("services", self.consulted_service().map_or(&[], std::slice::from_ref)),
        }
    }

    /// Returns whether the policy authenticates clients or filters them by address.
    #[must_use]
    pub fn restricts_access(&self) -> bool {
        self.effects().restricts_access
    }
}
