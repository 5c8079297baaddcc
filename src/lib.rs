//! gogate is an API gateway that is its own Raft cluster. This crate joins the components into the `gogate` program.
//!
//! - [`cli`] is the command line.
//! - [`node`] starts, connects and stops the components of a running node. Start reading here.
//!
//! The components are separate crates, which ARCHITECTURE.md describes. The other modules here re-export their released
//! items. Programs that register services or watch a cluster need only [`client`].

#![forbid(unsafe_code)]

pub mod cli;
mod compat;
pub mod node;

pub use self::compat::released::{client, config, console, control, import, proxy, takeover, telemetry};
