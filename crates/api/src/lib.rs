//! The request and response bodies of the admin API, shared by its handlers, its gRPC service and the command line.
//!
//! The schemas of the OpenAPI document are generated from these types, and the doc comments become their descriptions.
//! To add a field to a request or a response, add it here and, if the type names a gRPC message, to `control.proto`.
//!
//! During an upgrade, a client may receive responses from older and newer nodes. Therefore a missing field gets its
//! default, an unknown field is ignored, and states are strings instead of enums.

#![forbid(unsafe_code)]
#![allow(
    missing_docs,
    reason = "a field whose name explains it needs no description in the OpenAPI document"
)]

mod backends;
mod bans;
mod budgets;
mod cache;
mod certificates;
mod cluster;
mod config;
mod consumers;
mod json;
mod login;
mod macros;
mod node;
mod problem;
mod proto;
pub mod request;
mod rollouts;
mod routes;
pub mod schema;
mod secrets;
mod services;
mod sites;
mod traffic;

pub use self::{
    backends::*,
    bans::*,
    budgets::*,
    cache::*,
    certificates::*,
    cluster::*,
    config::*,
    consumers::*,
    json::from_json,
    login::*,
    node::*,
    problem::*,
    proto::{FromProto, IntoProto},
    rollouts::*,
    routes::*,
    secrets::*,
    services::*,
    sites::*,
    traffic::*,
};
