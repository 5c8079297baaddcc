//! How a listener speaks TLS.
//!
//! Invariant: what did not change goes on with the next document, sessions included. Neighbours: `certificates` chooses
//! what a client is shown, `downstream::tls` shakes hands.

use std::sync::Arc;

use arc_swap::ArcSwap;
use tokio_rustls::rustls::ServerConfig;

use crate::{
    config::document::{self, ClientAuth, Listener, TlsVersion},
    proxy::{
        policy::refresher::{Kept, Watched},
        routing::{
            certificates::{Certificates, Shown},
            managed::ChallengeResponses,
            tickets::{Opened, SharedKeys, Tickets},
        },
    },
    tls,
};

/// How a listener speaks TLS.
#[derive(Debug)]
pub(crate) struct ListenerTls {
    settings: document::ListenerTls,
    is_http: bool,
    shown: Arc<Shown>,
    config: Arc<Watched<Arc<ServerConfig>>>,
    opened: Opened,
    answers: Arc<ArcSwap<ChallengeResponses>>,
}

// === impl ListenerTls ===

impl ListenerTls {
    /// None: the listener speaks clear text. What equals `previous` is carried over.
    pub(super) fn compile(
        listener: &Listener,
        certificates: &Certificates,
        previous: Option<&Arc<Self>>,
    ) -> Result<Option<Arc<Self>>, String> {
        let Some(settings) = &listener.tls else { return Ok(None) };
        let shown = Arc::new(certificates.shown(settings));
        let is_same = |previous: &&Arc<Self>| {
            previous.settings == *settings
                && previous.is_http == listener.is_http()
                && previous.shown == shown
        };
        if let Some(previous) = previous.filter(is_same) {
            return Ok(Some(Arc::clone(previous)));
        }
        // The document has the file exactly if clients show a certificate.
        let files = settings.client_ca_file.iter().cloned().collect();
        let protocols: &[&str] = if listener.is_http() { &["h2", "http/1.1"] } else { &[] };
        let is_required = settings.client_auth == ClientAuth::Required;
        let is_1_3_only = settings.min_version == TlsVersion::V1_3;
        let resolver = Arc::clone(&shown);
        let opened = Opened::default();
        let of_tickets = Arc::clone(&opened);
        let config = Watched::open_all(files, move |cas| {
            let clients = cas.first().map(|cas| (cas.as_str(), is_required));
            tls::listener(resolver.clone(), clients, is_1_3_only, protocols)
                .map(|config| Tickets::add(config, &of_tickets, clients))
        })?;
        Ok(Some(Arc::new(Self {
            settings: settings.clone(),
            is_http: listener.is_http(),
            shown,
            config,
            opened,
            answers: Arc::clone(&certificates.answers),
        })))
    }

    /// From now on its sessions resume at the listener of this name on every node with these keys.
    pub(crate) fn share_sessions(&self, name: &Arc<str>, keys: &SharedKeys) {
        self.opened.get_or_init(|| (Arc::clone(name), Arc::clone(keys)));
    }

    /// None: no CA is expected to check a domain by a handshake.
    pub(crate) fn answers(&self) -> Option<Arc<ChallengeResponses>> {
        let answers = self.answers.load();
        answers.has_tls().then(|| Arc::clone(&answers))
    }

    /// For the next handshake.
    pub(crate) fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.config.value())
    }

    fn kept(&self) -> Arc<dyn Kept> {
        Arc::clone(&self.config) as Arc<dyn Kept>
    }
}

/// What must be kept fresh for listeners and their certificates.
pub(super) fn kept<'a>(
    certificates: &Certificates,
    listeners: impl Iterator<Item = &'a Arc<ListenerTls>>,
) -> Vec<Arc<dyn Kept>> {
    certificates.kept().chain(listeners.map(|listener| listener.kept())).collect()
}
