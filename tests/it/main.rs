//! gogate from outside, whole processes or one part with real listeners: one binary, a file per behaviour.

// The helpers of tests may unwrap as tests do.
#![allow(clippy::unwrap_used)]

mod access_log;
mod acme;
mod acme_server;
mod admin_api;
mod auth;
mod backup;
mod bad_input;
mod balance;
mod browsers;
mod budgets;
mod bypass;
mod certificate_list;
mod certificates;
mod cli;
mod client;
mod cluster_view;
mod config_apply;
mod console;
mod containers;
mod discovery;
mod disk;
mod document_parts;
mod explain;
mod grpc;
mod grpc_calls;
mod harness;
mod health;
mod held_back;
mod hostile;
mod http2;
mod import;
mod imports;
#[path = "../../src/config/tests/json_schema.rs"]
mod json_schema;
mod jwt;
mod listener_policies;
mod logins;
mod membership;
mod metrics;
mod observed;
mod openapi;
mod policies;
mod protocols;
mod proxy_http;
mod proxy_lifecycle;
mod proxy_protocol;
mod proxy_upstream;
mod released;
mod resilience;
mod routing;
mod secrets;
mod security;
mod sessions;
mod takeover;
mod tcp;
mod three_nodes;
mod tidy;
mod tls;
mod traces;
mod upgrade;
mod upstream;
mod watch;
mod wire;
