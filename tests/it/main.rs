//! Integration tests that run whole gogate processes, or the proxy alone on real listeners. They form one
//! binary with a directory for each subject.

// Test support functions may unwrap, like the tests themselves.
#![allow(clippy::unwrap_used)]

mod admin;
mod authentication;
mod balancing;
mod cli;
mod cluster;
mod combinations;
mod configuration;
mod content;
mod harness;
mod https;
#[path = "../../crates/config/src/tests/json_schema.rs"]
mod json_schema;
mod metering;
mod project;
mod registry;
mod routes;
mod telemetry;
mod traffic;
