//! Compares the access that two versions of the gateway document grant.
//!
//! The comparison works on the routes' conditions and not on sample requests, so it also finds openings that no client has used yet.
//! If it cannot decide whether a request exists, for example for two regular expressions, it reports an opening.

mod addresses;
mod comparison;
mod conditions;
mod counterparts;
mod credentials;
mod exclusions;
mod files;
mod listeners;
mod opening;
mod policies;
mod protection;
mod restrictions;
mod rewrites;
mod route_table;

pub use self::{
    comparison::{find_openings, may_change_access},
    counterparts::routes_missing_from,
    credentials::{Credential, fingerprint_of, withdrawn_credentials},
    opening::{Loss, Opening, Subject, summarize},
    restrictions::overwritten_restrictions,
};
pub(crate) use self::{conditions::has_exclusions, protection::is_protected, rewrites::PathRewrite};
