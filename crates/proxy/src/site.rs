//! The formats of published sites, which the command line, the control plane and the proxy share.

pub(crate) mod backup_header;
pub(crate) mod manifest;
pub(crate) mod pack;
