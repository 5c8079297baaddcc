//! Tests that need no Kubernetes cluster. tests/e2e/kubernetes runs the controller in a real cluster.

#![allow(clippy::unwrap_used, reason = "a test helper should panic on failure")]

mod blocked_paths;
mod ca_bundles;
mod capacity;
mod certificates;
mod check;
mod endpoints;
mod external_auth;
mod gateways;
mod harness;
mod ingress;
mod listener_changes;
mod memory_budget;
mod memory_of_copies;
mod memory_of_gateways;
mod memory_of_secrets;
mod memory_of_server_names;
mod mock_servers;
mod permissions;
mod routes;
mod saved_objects;
mod secret_store;
mod shared_gateway;
mod statuses;
mod tenants;
mod udp;
