//! Compiles the gateway document and the registered instances into a routing table, and matches requests
//! against it.

pub(super) mod action;
pub(super) mod auth_bypass;
pub(super) mod certificate_store;
pub(super) mod certificates;
pub(super) mod compile_error;
pub(super) mod compiled_document;
pub(super) mod datagram_rules;
pub(super) mod listener;
pub(super) mod listener_routes;
pub(super) mod listener_tls;
pub(super) mod managed;
pub(crate) mod mounts;
mod prefix_bypass;
pub(super) mod rejected;
pub(super) mod replay;
pub(super) mod route_match;
pub(super) mod table;
pub(super) mod tickets;
pub(super) mod view;
pub(super) mod weighted_round_robin;
