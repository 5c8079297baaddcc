//! The certificates of a document, and which of them a client is shown.
//!
//! Invariants: what did not change goes on with the next document; a certificate that is replaced is shown from the next
//! handshake on, and closes no connection; a self-signed one is shown only where no other is for the host. Neighbours:
//! `config::certificates` reads and judges them, `managed` has those that are ordered, `listener_tls` asks.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use arc_swap::ArcSwap;
use prometheus::proto::MetricFamily;
use tokio_rustls::rustls::{
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

use crate::{
    config::{
        certificates::Certified,
        document::{Certificate, Document, ListenerTls},
    },
    proxy::{
        policy::refresher::{Kept, Watched},
        routing::managed::{ChallengeResponses, Managed},
    },
    telemetry::metrics,
};

/// The certificates of a document, by name.
#[derive(Debug, Default)]
pub(crate) struct Certificates {
    all: BTreeMap<String, (Certificate, Source)>,
    /// The same from one document to the next.
    pub(crate) answers: Arc<ArcSwap<ChallengeResponses>>,
    /// By host: the listener to which its requests in clear text are redirected.
    redirected: HashMap<String, String>,
    /// By host: the certificates that each of its listeners names.
    others: HashMap<String, Vec<Arc<[Source]>>>,
}

/// Where a certificate comes from.
#[derive(Debug, Clone)]
pub(crate) enum Source {
    /// From files or the document.
    Given(Arc<Watched<Certified>>),
    Managed(Arc<Managed>),
}

/// The certificates of a listener.
#[derive(Debug, PartialEq)]
pub(super) struct Shown {
    /// Those that it names, the default first.
    named: Vec<Source>,
    /// Those of its routes' hosts; a wildcard's has no `*` before its dot.
    hosts: BTreeMap<String, Source>,
}

// === impl Certificates ===

impl Certificates {
    /// Reads files; what equals `previous`'s is carried over and reads none. The error names the certificate.
    pub(super) fn compile(document: &Document, previous: &Self) -> Result<Self, (String, String)> {
        let mut compiled = Self { answers: Arc::clone(&previous.answers), ..Self::default() };
        for (name, certificate) in &document.certificates {
            let source = match previous.all.get(name).filter(|(known, _)| known == certificate) {
                Some((_, source)) => source.clone(),
                None => Source::open(certificate).map_err(|reason| (name.clone(), reason))?,
            };
            compiled.all.insert(name.clone(), (certificate.clone(), source));
        }
        for (name, listener) in &document.listeners {
            let Some(tls) = &listener.tls else { continue };
            let named: Arc<[Source]> = compiled.named(tls).into();
            for host in tls.hosts() {
                let redirected = compiled.redirected.entry(key_of(host).to_owned());
                let to = redirected.or_insert_with(|| name.clone());
                if listener.address.port() == 443 {
                    to.clone_from(name);
                }
                compiled.others.entry(host.clone()).or_default().push(Arc::clone(&named));
            }
        }
        Ok(compiled)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Source> {
        self.all.get(name).map(|(_, source)| source)
    }

    /// Whether it is for a route's host, for which each listener has another certificate: nobody needs it.
    pub(crate) fn is_superseded(&self, name: &str) -> bool {
        let has_other = |named: &Arc<[Source]>| named.iter().any(|source| source.is_for(name));
        matches!(self.all.get(name), Some((Certificate::Acme { is_of_route: true, .. }, _)))
            && self.others.get(name).is_some_and(|listeners| listeners.iter().all(has_other))
    }

    /// Those that the cluster is to order and renew.
    pub(crate) fn managed(&self) -> impl Iterator<Item = (&str, &Arc<Managed>)> {
        self.needed().filter_map(|(name, source)| match source {
            Source::Managed(managed) => Some((name, managed)),
            Source::Given(_) => None,
        })
    }

    fn needed(&self) -> impl Iterator<Item = (&str, &Source)> {
        let all = self.all.iter().map(|(name, (_, source))| (name.as_str(), source));
        all.filter(|(name, _)| !self.is_superseded(name))
    }

    /// Whether requests of some host are redirected to HTTPS.
    pub(crate) fn redirects(&self) -> bool {
        !self.redirected.is_empty()
    }

    /// The listener that serves `host`, in lower case, by a certificate that is ordered for it.
    pub(crate) fn listener_of(&self, host: &str) -> Option<&str> {
        // As routes have it: a wildcard stands for any number of labels.
        let wildcard = || host.match_indices('.').find_map(|(dot, _)| self.redirected.get(&host[dot..]));
        self.redirected.get(host).or_else(wildcard).map(String::as_str)
    }

    /// What is wrong with each that can be used all the same.
    pub(crate) fn warnings(&self) -> BTreeMap<String, String> {
        self.needed().filter_map(|(name, source)| Some((name.to_owned(), source.warning()?))).collect()
    }

    /// What must be kept fresh for them.
    pub(super) fn kept(&self) -> impl Iterator<Item = Arc<dyn Kept>> {
        self.all.values().filter_map(|(_, source)| match source {
            Source::Given(kept) => Some(Arc::clone(kept) as Arc<dyn Kept>),
            Source::Managed(_) => None,
        })
    }

    /// How long each is still good, for a scrape; none: there are none.
    pub(crate) fn family(&self) -> Option<MetricFamily> {
        let samples = self.needed().filter_map(|(name, source)| {
            Some((vec![("certificate", name)], source.certified()?.seconds_left() as f64))
        });
        let help = "seconds until a certificate ends";
        let family = metrics::gauge(metrics::CERTIFICATE_NOT_AFTER_SECONDS, help, samples);
        (!family.get_metric().is_empty()).then_some(family)
    }

    /// Those of a listener.
    pub(super) fn shown(&self, tls: &ListenerTls) -> Shown {
        let host = |host: &String| Some((key_of(host).to_owned(), self.get(host)?.clone()));
        Shown { named: self.named(tls), hosts: tls.hosts().iter().filter_map(host).collect() }
    }

    fn named(&self, tls: &ListenerTls) -> Vec<Source> {
        tls.certificates.iter().filter_map(|name| self.get(name).cloned()).collect()
    }
}

/// So that a wildcard is found by the end of a host's name, without making a text.
fn key_of(host: &str) -> &str {
    host.trim_start_matches('*')
}

// === impl Source ===

impl Source {
    fn open(certificate: &Certificate) -> Result<Self, String> {
        match certificate {
            Certificate::Files { cert, key } => {
                let files = vec![cert.clone(), key.clone()];
                Watched::open_all(files, |texts| Certified::new(&texts[0], &texts[1])).map(Self::Given)
            }
            Certificate::Inline { cert, key } => {
                let (cert, key) = (cert.clone(), key.0.clone());
                Watched::open_all(Vec::new(), move |_| Certified::new(&cert, &key)).map(Self::Given)
            }
            Certificate::Acme { acme, .. } => Ok(Self::Managed(Arc::new(Managed::new(acme)?))),
        }
    }

    /// None: the CA has not issued it yet.
    pub(crate) fn certified(&self) -> Option<Arc<Certified>> {
        match self {
            Self::Given(kept) => Some(Arc::clone(&kept.value())),
            Self::Managed(managed) => managed.issued(),
        }
    }

    /// Why its files cannot be used as they are now.
    pub(crate) fn problem(&self) -> Option<String> {
        match self {
            Self::Given(kept) => kept.problem().map(|problem| (*problem).clone()),
            Self::Managed(_) => None,
        }
    }

    /// What is wrong with it though it can be used.
    pub(crate) fn warning(&self) -> Option<String> {
        match self {
            Self::Given(kept) => kept.value().warning(),
            Self::Managed(managed) => managed.warning(),
        }
    }

    /// Of the cluster's record that it shows; 0: it has none.
    pub(crate) fn revision(&self) -> u64 {
        match self {
            Self::Given(_) => 0,
            Self::Managed(managed) => managed.revision(),
        }
    }

    /// Whether it is for `host`, or will be.
    fn is_for(&self, host: &str) -> bool {
        match self {
            Self::Given(kept) => kept.value().covers(host),
            Self::Managed(managed) => managed.acme.is_for(host),
        }
    }

    fn key(&self) -> Arc<CertifiedKey> {
        match self {
            Self::Given(kept) => Arc::clone(&kept.value().key),
            Self::Managed(managed) => managed
                .issued()
                .map_or_else(|| Arc::clone(&managed.placeholder), |issued| Arc::clone(&issued.key)),
        }
    }
}

impl PartialEq for Source {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Given(one), Self::Given(other)) => Arc::ptr_eq(one, other),
            (Self::Managed(one), Self::Managed(other)) => Arc::ptr_eq(one, other),
            _ => false,
        }
    }
}

// === impl Shown ===

impl Shown {
    /// The first that is for `host`; else a self-signed one in the place of one that is ordered for it.
    fn of_host(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let wildcard = host.find('.').and_then(|dot| self.hosts.get(&host[dot..]));
        let mut all = self.named.iter().chain(self.hosts.get(host)).chain(wildcard);
        if let Some(certified) = all.clone().filter_map(Source::certified).find(|one| one.covers(host)) {
            return Some(Arc::clone(&certified.key));
        }
        all.find_map(|source| match source {
            Source::Managed(managed) if managed.acme.is_for(host) => Some(Arc::clone(&managed.placeholder)),
            Source::Managed(_) | Source::Given(_) => None,
        })
    }
}

impl ResolvesServerCert for Shown {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let own = hello.server_name().and_then(|name| self.of_host(&name.to_ascii_lowercase()));
        own.or_else(|| self.named.iter().chain(self.hosts.values()).next().map(Source::key))
    }
}
