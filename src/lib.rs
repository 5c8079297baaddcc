//! gogate is an API gateway that is its own Raft cluster. This crate contains the whole `gogate` program.
//!
//! Each of these modules uses only those after it:
//! - [`cli`] is the command line.
//! - [`node`] starts, connects and stops the components of a running node. Start reading here.
//! - [`control`] is the control plane. It serves the admin API and turns the replicated state into routing tables.
//! - [`proxy`] is the data plane, which forwards requests.
//! - [`telemetry`] provides logs, metrics and traces.
//! - [`config`] parses and validates the gateway document and the node file.
//!
//! Only `node` and `control` use `gogate_cluster`, so requests are still served while the cluster is unavailable. Programs that
//! register services or watch a cluster need only [`client`]. ARCHITECTURE.md describes the design, and `tests/it/tidy.rs` checks
//! the import rules.

#![forbid(unsafe_code)]

pub mod cli;
mod clock;
pub mod console;
pub mod control;
#[cfg(test)]
mod cost;
mod http_client;
mod jose;
pub mod node;
pub mod proxy;
mod reloading;
mod site;
pub mod takeover;
pub mod telemetry;
mod tls;

pub use gogate_client as client;
pub use gogate_import as import;

/// The configuration formats. This re-exports [`gogate_config`], and adds the TLS and JOSE items that are public under this path.
pub mod config {
    pub use gogate_config::*;

    /// Certificates, and the rustls configurations that are built from them.
    pub mod certificates {
        pub use gogate_config::certificates::*;

        pub use crate::tls::*;
    }

    /// JWT signature algorithms and verification keys.
    pub mod jose {
        pub use gogate_config::jose::*;

        pub use crate::jose::*;
    }
}
