//! TLS configurations, JWT verification and the gateway's own HTTPS requests.
//!
//! - The functions at the top level, such as [`listener`] and [`for_service`], build every rustls configuration in gogate.
//! - [`jose`] verifies the signatures of tokens.
//! - [`http_client`] calls external servers, such as ACME CAs and identity providers. Proxied requests do not use it.
//!
//! This crate is internal to gogate. Other programs should use the paths under `gogate::`, which releases keep stable.

#![forbid(unsafe_code)]

mod client_trust;
mod configs;
mod direct;
pub mod http_client;
pub mod jose;
mod no_clients;
pub mod self_signed;
mod service_trust;
mod service_verifier;
mod shared_verifiers;
mod subject;

pub use self::{
    client_trust::{ClientCas, ClientChain},
    configs::{
        Clients, certified, client, connector, for_service, for_service_with_alt_names, listener,
        listener_with_client_cas, optional_client_cas, server,
    },
    subject::{described, principal},
};
