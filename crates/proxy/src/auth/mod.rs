//! Verifies credentials: JWTs, OpenID Connect sessions and passwords. `policy` decides which of them a route requires.

mod claim_values;
pub(crate) mod credential;
mod credential_cache;
pub(crate) mod jwt;
pub mod oidc;
pub(crate) mod passwords;
pub(crate) mod recovery;
mod unverified_claims;
