//! Tests TLS for traffic, and the sources of its certificates.

mod acme;
mod certificate_import;
mod certificate_list;
mod dns01;
mod server_names;
mod sessions;
pub(crate) mod tls;
pub(crate) mod tls_passthrough;
mod tls_reads;
