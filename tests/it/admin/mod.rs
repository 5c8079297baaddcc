//! Tests the admin API, its security, its clients and the console.

mod calls;
pub(crate) mod certificates;
mod client;
mod console;
mod explain;
pub(crate) mod grpc;
mod hidden_secrets;
mod observed;
mod open_ports;
mod openapi;
mod security;
