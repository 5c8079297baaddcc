//! The resources of the admin API. Each module has the declarations, the adapters and the handlers of one resource.
//!
//! A module lists its calls in `CALLS`. Each call adds a role, handlers and documentation to an operation of
//! `gogate_api`, which defines the method, the path and the type of the response.
//!
//! A call that has a gRPC method needs two adapters. Each adapter decodes the request of its protocol, passes typed
//! values to the shared handler, and encodes the result. The handler of an HTTP-only call needs no adapter.

mod budgets;
mod cache;
mod certificates;
mod cluster;
pub(crate) mod common;
mod config;
mod consumers;
pub(crate) mod login;
pub(crate) mod node;
mod rollouts;
mod secrets;
pub(crate) mod services;
mod sites;
mod traffic;

use crate::call::Call;

/// The calls of each resource, in the order in which `GET /` lists them.
pub(crate) const RESOURCES: &[&[Call]] = &[
    node::CALLS,
    login::CALLS,
    services::CALLS,
    config::CALLS,
    rollouts::CALLS,
    secrets::CALLS,
    consumers::CALLS,
    budgets::CALLS,
    certificates::CALLS,
    cache::CALLS,
    sites::CALLS,
    traffic::CALLS,
    cluster::CALLS,
];
