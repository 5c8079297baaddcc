//! The formats of published sites, which the command line, the control plane and the proxy share.

pub mod backup_header;
pub mod manifest;
pub mod pack;
