//! Begins the TLS configurations of test clients.

use tokio_rustls::rustls::{
    ClientConfig, ConfigBuilder, DEFAULT_VERSIONS, SupportedProtocolVersion, WantsVerifier, crypto::aws_lc_rs,
};

/// Returns a builder for a client with the default protocol versions.
pub fn tls_client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    tls_client_builder_for(DEFAULT_VERSIONS)
}

/// Returns a builder for a client that offers only these protocol `versions`.
pub fn tls_client_builder_for(
    versions: &[&'static SupportedProtocolVersion],
) -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
        .with_protocol_versions(versions)
        .unwrap()
}
