//! The compiled TLS configuration of a listener.
//!
//! An unchanged configuration is reused across documents, so that its sessions remain resumable.

use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio::sync::oneshot;
use tokio_rustls::rustls::ServerConfig;

use crate::{
    config::document::{self, ClientAuth, Listener, TlsVersion},
    proxy::{
        policy::refresher::{Refreshable, WatchedFiles},
        routing::{
            certificates::{CertificateResolver, Certificates},
            managed::ChallengeResponses,
            tickets::{ClusterTicketer, SharedTicketKeys, TicketScope},
        },
    },
    tls,
};

#[derive(Debug)]
pub(crate) struct ListenerTls {
    settings: document::ListenerTls,
    is_http: bool,
    resolver: Arc<CertificateResolver>,
    config: Arc<WatchedFiles<Arc<ServerConfig>>>,
    ticket_scope: TicketScope,
    answers: Arc<ArcSwap<ChallengeResponses>>,
}

impl ListenerTls {
    /// Returns `None` for a plaintext listener, and reuses `previous` if nothing has changed.
    pub(super) fn compile(
        listener: &Listener,
        certificates: &Certificates,
        previous: Option<&Arc<Self>>,
    ) -> Result<Option<Arc<Self>>, String> {
        let Some(settings) = &listener.tls else { return Ok(None) };
        let resolver = Arc::new(certificates.resolver(settings));
        let is_same = |previous: &&Arc<Self>| {
            previous.settings == *settings
                && previous.is_http == listener.is_http()
                && previous.resolver == resolver
        };
        if let Some(previous) = previous.filter(is_same) {
            return Ok(Some(Arc::clone(previous)));
        }
        // Validation ensures that `client_ca_file` is set exactly when client authentication is enabled.
        let files = settings.client_ca_file.iter().cloned().collect();
        let protocols: &[&str] = if listener.is_http() { &["h2", "http/1.1"] } else { &[] };
        let is_required = settings.client_auth == ClientAuth::Required;
        let is_1_3_only = settings.min_version == TlsVersion::V1_3;
        let shared_resolver = Arc::clone(&resolver);
        let ticket_scope = TicketScope::default();
        let shared_scope = Arc::clone(&ticket_scope);
        let config = WatchedFiles::open_all(files, move |cas| {
            let clients = cas.first().map(|cas| (cas.as_str(), is_required));
            tls::listener(shared_resolver.clone(), clients, is_1_3_only, protocols)
                .map(|config| ClusterTicketer::install_ticketer(config, &shared_scope, clients))
        })?;
        Ok(Some(Arc::new(Self {
            settings: settings.clone(),
            is_http: listener.is_http(),
            resolver,
            config,
            ticket_scope,
            answers: Arc::clone(&certificates.answers),
        })))
    }

    /// Lets TLS sessions resume at the listener called `name` on every node that has these ticket keys.
    pub(crate) fn enable_cluster_session_tickets(&self, name: &Arc<str>, keys: &SharedTicketKeys) {
        self.ticket_scope.get_or_init(|| (Arc::clone(name), Arc::clone(keys)));
    }

    /// Returns whether the ClientHello must be inspected before the handshake, for tls-alpn-01 or on-demand certificates.
    pub(crate) fn inspects_client_hello(&self) -> bool {
        self.resolver.is_on_demand() || self.answers.load().has_tls_alpn01_challenges()
    }

    /// Returns the configuration that answers a pending tls-alpn-01 challenge for `host`.
    pub(crate) fn acme_challenge_config(&self, host: &str) -> Option<Arc<ServerConfig>> {
        self.answers.load().tls_alpn01_config(host)
    }

    /// Requests an on-demand certificate if `host` needs one. The receiver completes when the handshake should continue.
    pub(crate) fn request_missing_certificate(&self, host: &str) -> Option<oneshot::Receiver<()>> {
        self.resolver.request_if_missing(host)
    }

    /// Returns the current rustls configuration.
    pub(crate) fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.config.value())
    }

    fn refreshable(&self) -> Arc<dyn Refreshable> {
        Arc::clone(&self.config) as Arc<dyn Refreshable>
    }
}

/// Returns the certificates and client CA bundles that the file refresher must watch.
pub(super) fn refreshables<'a>(
    certificates: &Certificates,
    listeners: impl Iterator<Item = &'a Arc<ListenerTls>>,
) -> Vec<Arc<dyn Refreshable>> {
    certificates.refreshables().chain(listeners.map(|listener| listener.refreshable())).collect()
}
