//! gogate: an API gateway that is its own cluster.
//!
//! Two planes and one state. [`proxy`] moves bytes, [`control`] moves decisions, `gogate_cluster` makes
//! decisions agreed and durable; the folder tells which plane you are in, the plane tells what you may import:
//! `main → node → control → proxy → {telemetry, config}`, and only `node` and `control` may name
//! `gogate_cluster`. [`client`] is for programs that talk to a cluster, as the command line does; it knows
//! neither plane. ARCHITECTURE.md is the map; `tests/it/tidy.rs` holds the rules.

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
