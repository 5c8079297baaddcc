//! The formats of published sites, which the command line, the control plane and the proxy share.
//!
//! This crate is internal to gogate.

#![forbid(unsafe_code)]

pub mod backup_header;
pub mod manifest;
pub mod pack;
pub mod retention;
pub mod rules;
