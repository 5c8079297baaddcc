//! What TLS clients of a listener are shown.
//!
//! Job: [`Certificates`] has those of a document, each kept fresh from its files; [`ListenerTls`] chooses one for each
//! client by the name that it asks for. Invariants: what did not change goes on with the next document, sessions
//! included; a certificate that is replaced is shown from the next handshake on, and closes no connection. Neighbours:
//! `config::certificates` reads and judges them, `downstream::tls` shakes hands.

use std::{collections::BTreeMap, sync::Arc};

use prometheus::proto::MetricFamily;
use tokio_rustls::rustls::{
    ServerConfig,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

use crate::{
    config::{
        certificates::{self, Certified},
        document::{self, ClientAuth, Document, Listener, TlsVersion},
    },
    proxy::{
        policy::refresher::{Kept, Watched},
        routing::tickets::{Opened, SharedKeys, Tickets},
    },
    telemetry::metrics,
};

/// The certificates of a document, by name.
#[derive(Debug, Default)]
pub(crate) struct Certificates(BTreeMap<String, (document::Certificate, Arc<Watched<Certified>>)>);

/// How a listener speaks TLS.
#[derive(Debug)]
pub(crate) struct ListenerTls {
    settings: document::ListenerTls,
    is_http: bool,
    shown: Arc<Shown>,
    config: Arc<Watched<Arc<ServerConfig>>>,
    opened: Opened,
}

/// The certificates of a listener, the default first.
#[derive(Debug)]
struct Shown(Vec<Arc<Watched<Certified>>>);

// === impl Certificates ===

impl Certificates {
    /// Reads files; what equals `previous`'s is carried over and reads none. The error names the certificate.
    pub(super) fn compile(document: &Document, previous: &Self) -> Result<Self, (String, String)> {
        let mut all = BTreeMap::new();
        for (name, certificate) in &document.certificates {
            let before = previous.0.get(name).filter(|(known, _)| known == certificate);
            let kept = match before {
                Some((_, kept)) => Arc::clone(kept),
                None => open(certificate).map_err(|reason| (name.clone(), reason))?,
            };
            all.insert(name.clone(), (certificate.clone(), kept));
        }
        Ok(Self(all))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Watched<Certified>> {
        self.0.get(name).map(|(_, kept)| &**kept)
    }

    /// What is wrong with each that can be used all the same.
    pub(crate) fn warnings(&self) -> BTreeMap<String, String> {
        let warning = |(name, (_, kept)): (&String, &(_, Arc<Watched<Certified>>))| {
            Some((name.clone(), kept.value().warning()?))
        };
        self.0.iter().filter_map(warning).collect()
    }

    /// What must be kept fresh for them.
    fn kept(&self) -> impl Iterator<Item = Arc<dyn Kept>> {
        self.0.values().map(|(_, kept)| Arc::clone(kept) as Arc<dyn Kept>)
    }

    /// How long each is still good, for a scrape; none: there are none.
    pub(crate) fn family(&self) -> Option<MetricFamily> {
        let seconds = |kept: &Watched<Certified>| kept.value().seconds_left() as f64;
        let samples =
            self.0.iter().map(|(name, (_, kept))| (vec![("certificate", name.as_str())], seconds(kept)));
        let help = "seconds until a certificate ends";
        (!self.0.is_empty()).then(|| metrics::gauge(metrics::CERTIFICATE_NOT_AFTER_SECONDS, help, samples))
    }
}

fn open(certificate: &document::Certificate) -> Result<Arc<Watched<Certified>>, String> {
    match certificate {
        document::Certificate::Files { cert, key } => {
            Watched::open_all(vec![cert.clone(), key.clone()], |texts| Certified::new(&texts[0], &texts[1]))
        }
        document::Certificate::Inline { cert, key } => {
            let (cert, key) = (cert.clone(), key.0.clone());
            Watched::open_all(Vec::new(), move |_| Certified::new(&cert, &key))
        }
    }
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
        let shown =
            settings.certificates.iter().filter_map(|name| Some(Arc::clone(&certificates.0.get(name)?.1)));
        let shown = Arc::new(Shown(shown.collect()));
        let is_same = |previous: &&Arc<Self>| {
            previous.settings == *settings
                && previous.is_http == listener.is_http()
                && previous.shown.0.iter().map(Arc::as_ptr).eq(shown.0.iter().map(Arc::as_ptr))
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
            certificates::listener(resolver.clone(), clients, is_1_3_only, protocols)
                .map(|config| Tickets::add(config, &of_tickets, clients))
        })?;
        Ok(Some(Arc::new(Self {
            settings: settings.clone(),
            is_http: listener.is_http(),
            shown,
            config,
            opened,
        })))
    }

    /// From now on its sessions resume at the listener of this name on every node with these keys.
    pub(crate) fn share_sessions(&self, name: &Arc<str>, keys: &SharedKeys) {
        self.opened.get_or_init(|| (Arc::clone(name), Arc::clone(keys)));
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

// === impl Shown ===

impl Shown {
    /// The first that is for `name`, or the default.
    fn choose(&self, name: Option<&str>) -> Option<&Arc<Watched<Certified>>> {
        let named = name.and_then(|name| self.0.iter().find(|certificate| certificate.value().covers(name)));
        named.or(self.0.first())
    }
}

impl ResolvesServerCert for Shown {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name().map(str::to_ascii_lowercase);
        self.choose(name.as_deref()).map(|certificate| Arc::clone(&certificate.value().key))
    }
}
