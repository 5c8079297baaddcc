//! What a route does with a request beside sending it on: a file a kind, and here the order they run in.
//!
//! The order is fixed, whatever the order in the document:
//! 0. `recovery` around all of it, on every route;
//! 1. `request_id`, `https_only`;
//! 2. `ip_filter`: `ip_deny`, then `ip_allow`;
//! 3. `cors` responds to a preflight;
//! 4. `max_in_flight`;
//! 5. `rate_limit` by address, route or all together;
//! 6. `any_of`, `jwt`, `api_key`, `basic_auth`, `forward_auth`: who it is;
//! 7. `rate_limit` by claim or header field;
//! 8. `body_limit`;
//! 9. `rewrite`: `replace_path`, `strip_prefix`, `add_prefix`;
//! 10. `request_headers`, `buffer`, and the request is sent;
//! 11. on every response of the route, the gateway's own included: `rate_limit` tells how the client stands,
//!     `response_headers`, `cors`; on an endpoint's, `compress` last.
//!
//! Invariants: a route without policies pays one branch; what can be decided at once is decided without an
//! `async` function; the state of a policy is the node's, and outlives a document that does not change it.
//! Policies see the head after hop-by-hop fields are gone (`headers::prepare_request`), so that a client cannot
//! name away in `Connection` what a policy adds. Neighbours: `table` has them compiled by `compiler`, `exchange` calls
//! `route_policies`.

pub(super) mod refresher;

mod api_key;
mod auth;
mod basic_auth;
mod body_limit;
mod compiler;
mod compress;
mod cors;
mod credential;
mod credentials;
mod error_pages;
mod forward_auth;
mod guard;
mod headers;
mod ip_filter;
mod jwt;
mod max_in_flight;
mod order;
mod passwords;
mod rate_limit;
pub(crate) mod recovery;
mod request_id;
mod rewrite;
mod route_policies;

pub(crate) use self::{
    auth::{Auths, Unusable},
    compiler::{Compiler, Memory},
    compress::Compressor,
    cors::is_preflight,
    credential::strip,
    credentials::Credentials,
    forward_auth::ForwardAuth,
    guard::{Denied, Verifiers},
    order::{PolicyStep, in_order},
    passwords::{Passwords, Verified},
    rate_limit::RateLimit,
    route_policies::{PolicyInput, ResponsePolicies, RoutePolicies},
};
