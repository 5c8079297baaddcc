//! The compiled TLS configuration of a listener.
//!
//! An unchanged configuration is reused across documents, so that its sessions remain resumable.

use std::{path::Path, sync::Arc};

use arc_swap::ArcSwap;
use gogate_config::document::{ClientAuth, Listener, ServerNameTls, TlsVersion};
use gogate_http::head::headers::ClientVerification;
use gogate_telemetry::clock::wall_clock;
use gogate_tls::{ClientCas, ClientChain};
use tokio::sync::oneshot;
use tokio_rustls::rustls::ServerConfig;

use crate::{
    reloading::refresher::{Refreshable, WatchedFiles},
    routing::{
        certificates::{CertificateResolver, Certificates},
        managed::ChallengeResponses,
        tickets::{ClusterTicketer, SharedTicketKeys, TicketScope},
    },
};

#[derive(Debug)]
pub(crate) struct ListenerTls {
    options: HandshakeOptions,
    resolver: Arc<CertificateResolver>,
    config: Arc<WatchedFiles<LoadedTls>>,
    ticket_scope: TicketScope,
    answers: Arc<ArcSwap<ChallengeResponses>>,
}

/// The configuration that results from the current content of the file with the client CAs.
#[derive(Debug)]
pub(crate) struct LoadedTls {
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) client_cas: Option<ClientCas>,
}

#[derive(Debug, PartialEq, Eq)]
struct HandshakeOptions {
    is_http: bool,
    is_1_3_only: bool,
    clients: Option<Arc<ClientVerification>>,
}

/// Validation ensures that `ca_file` is set exactly when client authentication is enabled.
fn client_verification(client_auth: ClientAuth, ca_file: Option<&Path>) -> Option<Arc<ClientVerification>> {
    Some(Arc::new(ClientVerification {
        is_required: client_auth == ClientAuth::Required,
        ca_file: ca_file?.into(),
    }))
}

impl ListenerTls {
    /// Returns `None` for a plaintext listener, and reuses `previous` if nothing has changed.
    pub(super) fn compile(
        listener: &Listener,
        certificates: &Certificates,
        previous: Option<&Arc<Self>>,
    ) -> Result<Option<Arc<Self>>, String> {
        let Some(settings) = &listener.tls else { return Ok(None) };
        let resolver = Arc::new(certificates.resolver(&settings.certificates, settings.acme.as_ref()));
        let options = HandshakeOptions {
            is_http: listener.is_http(),
            is_1_3_only: settings.min_version == TlsVersion::V1_3,
            clients: client_verification(settings.client_auth, settings.client_ca_file.as_deref()),
        };
        Self::reuse_or_build(options, resolver, certificates, previous.into_iter()).map(Some)
    }

    /// Compiles the settings of one server name. Reuses the `listener`'s configuration or `previous` if either is equal.
    pub(super) fn for_server_name(
        settings: &ServerNameTls,
        is_http: bool,
        certificates: &Certificates,
        listener: Option<&Arc<Self>>,
        previous: Option<&Arc<Self>>,
    ) -> Result<Arc<Self>, String> {
        let resolver = match listener.filter(|_| settings.certificates.is_empty()) {
            Some(listener) => Arc::clone(&listener.resolver),
            None => Arc::new(certificates.resolver(&settings.certificates, None)),
        };
        let options = HandshakeOptions {
            is_http,
            is_1_3_only: listener.is_some_and(|listener| listener.options.is_1_3_only),
            clients: client_verification(settings.client_auth, settings.client_ca_file.as_deref()),
        };
        Self::reuse_or_build(options, resolver, certificates, listener.into_iter().chain(previous))
    }

    fn reuse_or_build<'a>(
        options: HandshakeOptions,
        resolver: Arc<CertificateResolver>,
        certificates: &Certificates,
        mut existing: impl Iterator<Item = &'a Arc<Self>>,
    ) -> Result<Arc<Self>, String> {
        let has_resolver =
            |other: &Self| Arc::ptr_eq(&other.resolver, &resolver) || other.resolver == resolver;
        if let Some(same) = existing.find(|other| other.options == options && has_resolver(other)) {
            return Ok(Arc::clone(same));
        }
        let files = options.clients.iter().map(|clients| clients.ca_file.clone()).collect();
        let protocols: &[&str] = if options.is_http { &["h2", "http/1.1", "http/1.0"] } else { &[] };
        let is_required = options.clients.as_ref().is_some_and(|clients| clients.is_required);
        let is_1_3_only = options.is_1_3_only;
        let shared_resolver = Arc::clone(&resolver);
        let ticket_scope = TicketScope::default();
        let shared_scope = Arc::clone(&ticket_scope);
        let config = WatchedFiles::open_all(files, move |cas| {
            let clients = cas.first().map(|cas| (cas.as_str(), is_required));
            let (server, client_cas) = gogate_tls::listener_with_client_cas(
                shared_resolver.clone(),
                clients,
                is_1_3_only,
                protocols,
            )?;
            Ok(LoadedTls {
                server: ClusterTicketer::install_ticketer(server, &shared_scope, clients),
                client_cas,
            })
        })?;
        Ok(Arc::new(Self {
            options,
            resolver,
            config,
            ticket_scope,
            answers: Arc::clone(&certificates.answers),
        }))
    }

    /// Returns how client certificates are verified, or `None` if none is requested.
    pub(crate) fn client_verification(&self) -> Option<&Arc<ClientVerification>> {
        self.options.clients.as_ref()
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
        Arc::clone(&self.config.value().server)
    }

    /// Returns the current rustls configuration together with its client CAs.
    pub(crate) fn loaded(&self) -> Arc<LoadedTls> {
        Arc::clone(&self.config.value())
    }

    /// Returns whether the current settings accept a client that sent `chain` in an earlier handshake.
    pub(crate) fn accepts_client(&self, chain: Option<&ClientChain>) -> bool {
        self.options.clients.is_none()
            || self.config.value().client_cas.as_ref().is_some_and(|cas| cas.accept(chain, wall_clock()))
    }

    /// Returns the client CA file that the file refresher must watch, if there is one.
    pub(super) fn refreshable(&self) -> Option<Arc<dyn Refreshable>> {
        self.options.clients.is_some().then(|| Arc::clone(&self.config) as Arc<dyn Refreshable>)
    }
}
