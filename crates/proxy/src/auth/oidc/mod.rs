//! Single sign-on with OpenID Connect: the `oidc` policy, and the protocol code that the admin API shares.
//!
//! A session is encrypted with a key of the cluster and stored in the browser, so that every node verifies it
//! from its own memory. Only refreshes and logouts involve other nodes. They are passed to the control plane
//! through [`Sessions`]. docs/design/sessions.md explains the design.

mod browser;
mod cache;
mod claims;
mod client_authentication;
mod cookies;
mod ended;
mod endpoints;
mod error;
mod form;
mod id_token;
mod key;
mod logout;
mod policy;
mod prefetch;
mod provider;
mod provider_logout;
mod relying_party;
mod scope;
mod session;
mod sessions;
mod token_response;
mod userinfo;

pub(crate) use self::{
    browser::{BrowserRequest, is_navigation},
    cache::{Identity, SessionCache},
    cookies::LoginCookies,
    endpoints::{LoginEndpoint, LoginEndpoints},
    policy::{OidcPolicy, SessionContext, Site},
    prefetch::may_refresh_session,
};
pub use self::{
    claims::{ClaimMap, NeededClaims, describe_mismatch, has_any_value},
    ended::EndedSessions,
    error::LoginError,
    key::SessionKey,
    provider::{Provider, ProviderSettings},
    provider_logout::ProviderLogout,
    relying_party::{
        CallbackQuery, ClientSettings, PendingLogin, RefreshError, RefreshRecovery, RelyingParty,
    },
    session::{Session, SessionId},
    sessions::{SessionEvent, SessionJob, Sessions},
};
