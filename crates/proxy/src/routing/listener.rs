//! The compiled settings of a listener, and the selection of TLS settings and a destination by SNI.

use std::{
    borrow::Cow,
    collections::{HashMap, hash_map::Entry},
    sync::Arc,
    time::Duration,
};

use gogate_config::document::{ConnectionRate, HostPattern, Listener, Protocol, ServerName, StreamShare};
use gogate_http::{head::headers::TlsSelection, worker::error::ProxyError};

use crate::{
    policy::RateLimit,
    routing::{
        action::service::resolve_service_index,
        certificates::Certificates,
        datagram_rules::{DatagramRules, SESSIONS_MAX_DEFAULT},
        listener_tls::ListenerTls,
        weighted_round_robin::WeightedRoundRobin,
    },
    shared::NameMap,
};

#[cfg(test)]
#[path = "tests/listener.rs"]
mod tests;

/// The settings that a listener applies to new connections.
#[derive(Debug)]
pub(crate) struct CompiledListener {
    /// The destination of the connections that match no server name.
    pub(crate) destination: Destination,
    pub(crate) proxy_protocol: bool,
    pub(crate) connections_max: usize,
    pub(crate) rate: Option<ConnectionRate>,
    pub(crate) budget: Option<RateLimit>,
    /// The idle timeout of TCP streams. If `None`, the service's timeout applies.
    pub(crate) idle: Option<Duration>,
    /// The TLS settings of the connections that match no server name, or `None` if these are not decrypted.
    pub(crate) tls: Option<Arc<ListenerTls>>,
    /// Whether the listener terminates TLS for at least one server name or by default.
    pub(crate) terminates_tls: bool,
    /// Whether the ClientHello must be read before a connection can be served.
    pub(crate) selects_by_sni: bool,
    /// The settings of a `udp` listener, or `None` for any other protocol.
    pub(crate) datagrams: Option<DatagramRules>,
    /// The entries of `server_names` and `sni`. The key for `*.example.com` is `.example.com`.
    names: HashMap<String, NameEntry>,
}

/// The destination of a connection.
#[derive(Debug, Clone)]
pub(crate) enum Destination {
    /// Each HTTP request is matched against the routes.
    Routes,
    Streams(StreamSplit),
}

/// The services that receive whole connections.
#[derive(Debug, Clone)]
pub(crate) struct StreamSplit {
    pub(crate) round_robin: Arc<WeightedRoundRobin>,
    /// The upstream index of each share, or `None` for a share whose connections are closed.
    pub(crate) upstreams: Box<[Option<usize>]>,
}

#[derive(Debug)]
struct NameEntry {
    tls: Option<Arc<ListenerTls>>,
    destination: Destination,
    is_isolated: bool,
}

/// A failure to load the client CAs of a listener or of one of its server names.
pub(super) struct ClientCaError {
    pub(super) server_name: Option<HostPattern>,
    pub(super) reason: String,
}

impl CompiledListener {
    /// Compiles a listener, reusing the unchanged TLS configurations and round-robin positions of `previous`.
    pub(super) fn new(
        listener: &Listener,
        budget: Option<RateLimit>,
        datagrams: Option<DatagramRules>,
        certificates: &Certificates,
        services: &NameMap<usize>,
        previous: Option<&Self>,
    ) -> Result<Self, ClientCaError> {
        let tls = ListenerTls::compile(listener, certificates, previous.and_then(|old| old.tls.as_ref()))
            .map_err(|reason| ClientCaError { server_name: None, reason })?;
        let single = |service: Option<&String>| {
            Destination::streams(&[StreamShare { service: service.cloned(), weight: 1 }], services, None)
        };
        let destination = match &listener.protocol {
            Protocol::Http => Destination::Routes,
            Protocol::Tcp { service } => single(Some(service)),
            Protocol::TlsPassthrough { service, .. } | Protocol::Udp { service, .. }
                if listener.split.is_empty() =>
            {
                single(service.as_ref())
            }
            Protocol::TcpSplit | Protocol::TlsPassthrough { .. } | Protocol::Udp { .. } => {
                Destination::streams(&listener.split, services, previous.map(|old| &old.destination))
            }
        };
        let mut names = HashMap::new();
        if let Protocol::TlsPassthrough { sni, .. } = &listener.protocol {
            for (host, service) in sni {
                let entry = NameEntry { tls: None, destination: single(Some(service)), is_isolated: false };
                names.insert(lookup_key(host), entry);
            }
        }
        // Names with equal settings share a configuration. The known names come first, so that a new name does not replace theirs.
        let mut configs = HashMap::new();
        let (known, new): (Vec<_>, Vec<_>) = listener
            .server_names
            .iter()
            .partition(|name| previous.is_some_and(|old| old.names.contains_key(&lookup_key(&name.host))));
        for ServerName { host, tls: settings, split, isolated } in known.into_iter().chain(new) {
            let key = lookup_key(host);
            let old = previous.and_then(|old| old.names.get(&key));
            let destination = if split.is_empty() {
                destination.clone()
            } else {
                Destination::streams(split, services, old.map(|old| &old.destination))
            };
            let (is_http, old_tls) = (destination.is_routes(), old.and_then(|old| old.tls.as_ref()));
            let tls = settings
                .as_ref()
                .map(|settings| match configs.entry((settings, is_http)) {
                    Entry::Occupied(shared) => Ok(Arc::clone(shared.get())),
                    Entry::Vacant(vacant) => {
                        ListenerTls::for_server_name(settings, is_http, certificates, tls.as_ref(), old_tls)
                            .map(|config| Arc::clone(vacant.insert(config)))
                    }
                })
                .transpose()
                .map_err(|reason| ClientCaError { server_name: Some(host.clone()), reason })?;
            names.insert(key, NameEntry { tls, destination, is_isolated: *isolated });
        }
        Ok(Self {
            destination,
            proxy_protocol: listener.proxy_protocol,
            connections_max: listener.connections.unwrap_or(if listener.is_udp() {
                SESSIONS_MAX_DEFAULT
            } else {
                usize::MAX
            }),
            rate: listener.connection_rate,
            budget,
            idle: listener.idle_timeout,
            tls,
            terminates_tls: listener.terminates_tls(),
            selects_by_sni: !names.is_empty() || matches!(listener.protocol, Protocol::TlsPassthrough { .. }),
            datagrams,
            names,
        })
    }

    /// Returns the TLS settings and the destination for an SNI name in lower case.
    pub(crate) fn select(&self, server_name: Option<&str>) -> (Option<&Arc<ListenerTls>>, &Destination) {
        self.settings_of(server_name.and_then(|name| self.find(name)))
    }

    /// Returns whether a request for `host`, which has no port, may use a connection with this handshake.
    pub(crate) fn serves_host(&self, host: &str, connection: &TlsSelection) -> bool {
        let mut host = Cow::Borrowed(host.trim_end_matches('.'));
        if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
            host.to_mut().make_ascii_lowercase();
        }
        let (wanted, server_name) = (self.find(&host), connection.server_name.as_deref());
        let (Some(tls), Destination::Routes) = self.settings_of(wanted) else { return false };
        let selected =
            if server_name == Some(&host) { wanted } else { server_name.and_then(|name| self.find(name)) };
        let may_share = wanted.map(std::ptr::from_ref) == selected.map(std::ptr::from_ref)
            || !wanted.into_iter().chain(selected).any(|entry| entry.is_isolated);
        // The CAs may have changed since the handshake, so each request checks the client's certificate against the current CAs of the
        // connection's server name. `host` must use the same CAs. If client authentication was turned on or off, the client must reconnect.
        let verification = tls.client_verification();
        may_share
            && self.settings_of(selected).0.is_some_and(|own| own.client_verification() == verification)
            && verification.is_some() == connection.client_verification.is_some()
    }

    /// Returns the error for a connection that is closed because its destination has no service.
    pub(crate) fn no_service_error(&self) -> ProxyError {
        if self.selects_by_sni { ProxyError::NoServerName } else { ProxyError::NoEndpoint }
    }

    /// Returns the TLS configurations of the listener and its server names. Several names may share one.
    pub(crate) fn tls_configs(&self) -> impl Iterator<Item = &Arc<ListenerTls>> {
        self.names.values().filter_map(|entry| entry.tls.as_ref()).chain(&self.tls)
    }

    /// Returns the entry with the exact name, or else with the longest wildcard.
    fn find(&self, name: &str) -> Option<&NameEntry> {
        let wildcard = || name.match_indices('.').find_map(|(dot, _)| self.names.get(&name[dot..]));
        self.names.get(name).or_else(wildcard)
    }

    fn settings_of<'a>(
        &'a self,
        entry: Option<&'a NameEntry>,
    ) -> (Option<&'a Arc<ListenerTls>>, &'a Destination) {
        entry.map_or((self.tls.as_ref(), &self.destination), |entry| (entry.tls.as_ref(), &entry.destination))
    }
}

fn lookup_key(host: &HostPattern) -> String {
    host.to_string().replacen('*', "", 1)
}

impl Destination {
    fn streams(shares: &[StreamShare], services: &NameMap<usize>, previous: Option<&Self>) -> Self {
        let resolve = |share: &StreamShare| {
            let (name, upstream) =
                share.service.as_ref().map(|name| resolve_service_index(services, name)).unzip();
            ((name.unwrap_or_default(), share.weight), upstream)
        };
        let (weights, upstreams): (Vec<_>, Vec<_>) = shares.iter().map(resolve).unzip();
        let previous =
            if let Some(Self::Streams(split)) = previous { Some(&split.round_robin) } else { None };
        Self::Streams(StreamSplit {
            round_robin: WeightedRoundRobin::new(weights, previous),
            upstreams: upstreams.into(),
        })
    }

    pub(crate) fn is_routes(&self) -> bool {
        matches!(self, Self::Routes)
    }
}

impl StreamSplit {
    /// Returns the upstream index for the next connection, or `None` if the connection must be closed.
    pub(crate) fn next_upstream(&self) -> Option<usize> {
        match &*self.upstreams {
            [only] => *only,
            upstreams => *upstreams.get(self.round_robin.next_index())?,
        }
    }
}
