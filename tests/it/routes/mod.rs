//! Tests the matching of routes, their actions, and the policies that change requests and responses.

mod browsers;
pub(crate) mod extensions;
mod listener_policies;
mod loops;
mod match_conditions;
mod policies;
mod rewrites;
mod routing;
mod splits;
