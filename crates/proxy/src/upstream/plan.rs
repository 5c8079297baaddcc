//! The compiled, immutable form of a service, shared by all workers.
//!
//! [`Upstream`] merges declared, registered and DNS-discovered endpoints, with one endpoint per resolved
//! address. An endpoint's health state carries over to the next version, even after a short absence.

use std::{
    collections::{BTreeSet, HashMap, hash_map::Entry},
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_config::document::{Balance, DnsName, Endpoint, Service};
use tracing::warn;

use crate::upstream::{
    balance::ring::{HashRing, stable_hash},
    clock::instant_to_ms,
    endpoint::{Availability, EndpointState, ejected_endpoints_max},
    names::Names,
    origins::Origins,
    service_state::ServiceState,
    target::{Target, TargetResolution},
    traffic::ServiceTraffic,
    transport::Transport,
};

/// A service's endpoints and settings, shared by all workers.
#[derive(Debug)]
pub struct Upstream {
    pub(crate) name: Arc<str>,
    /// The hash of the name under which clients got their sticky cookies.
    name_hash: u64,
    /// The release whose endpoints a canary's last good service has.
    release: Option<ReleaseIdentity>,
    pub(crate) service: Arc<Service>,
    pub(crate) transport: Transport,
    /// The declared, discovered and registered endpoints, without duplicate addresses.
    pub(crate) endpoints: Vec<PlannedEndpoint>,
    /// The DNS names that must be resolved for this service.
    pub(crate) names: Vec<DnsName>,
    /// The distinct priorities of the endpoints.
    pub(crate) priorities: BTreeSet<u16>,
    /// The hash ring, if the service uses `consistent_hash`.
    pub(crate) ring: Option<HashRing>,
    pub(crate) state: Arc<ServiceState>,
    pub(crate) traffic: Arc<ServiceTraffic>,
    /// Maps sticky-cookie values to endpoint indexes. Empty unless the service is `sticky`.
    pins: HashMap<u64, usize>,
    pub(crate) origins: Origins,
    /// Maps addresses to endpoint indexes.
    indexes: HashMap<Arc<str>, usize>,
    /// The removal time and state of recently removed endpoints that had failed, by address.
    absent: HashMap<Arc<str>, (Instant, Arc<EndpointState>)>,
}

/// Identifies a release that a canary has promoted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseIdentity {
    /// The name of the canary's service at that time.
    pub service: String,
    /// A text that differs between the releases of one service.
    pub description: String,
}

/// The configuration and shared state of one endpoint.
#[derive(Debug, Clone)]
pub(crate) struct PlannedEndpoint {
    pub(crate) target: Target,
    pub(crate) weight: u32,
    /// Endpoints with lower values are used first.
    pub(crate) priority: u16,
    pub(crate) zone: Option<Arc<str>>,
    pub(crate) source: EndpointSource,
    pub(crate) state: Arc<EndpointState>,
}

/// The origin of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EndpointSource {
    /// Declared in the gateway document.
    Static,
    /// Found by DNS discovery.
    Discovered,
    /// Registered in the service registry.
    Registered,
}

/// Maximum number of addresses per registered host name, because the registrant may control the DNS response.
const ADDRESSES_PER_REGISTERED_HOST_MAX: usize = 8;

/// How long the failures of a removed endpoint are remembered, in case it returns, as with rotating DNS
/// answers.
const REMOVED_ENDPOINT_RETENTION: Duration = Duration::from_secs(300);
/// Maximum number of removed endpoints to remember per service.
const REMOVED_ENDPOINTS_MAX: usize = 1000;

impl Upstream {
    /// Returns whether requests can keep going to one endpoint while another is idle.
    pub(super) fn prefers_some_endpoints(&self) -> bool {
        let has_affinity = self.service.prefer_zone || self.service.sticky.is_some() || self.ring.is_some();
        self.priorities.len() > 1 || (has_affinity && self.endpoints.len() > 1)
    }

    /// Returns the first declared endpoint address that cannot be parsed.
    pub(crate) fn find_invalid_address(service: &Service) -> Option<&str> {
        let bad = service.endpoints.iter().find(|endpoint| Target::new(endpoint).is_none());
        bad.map(|endpoint| endpoint.address.as_str())
    }

    /// Compiles a service, carrying over endpoint state from `before`. Invalid registered addresses are
    /// skipped, so that one bad instance cannot take the service down.
    pub(crate) fn new(
        name: &Arc<str>,
        service: &Arc<Service>,
        transport: Transport,
        registered: &[Endpoint],
        known_names: &Names,
        before: Option<&Arc<Upstream>>,
    ) -> Upstream {
        let state = before.map_or_else(Arc::default, |before| Arc::clone(&before.state));
        let now = Instant::now();
        // New endpoints must pass a health check before they get traffic, but only if the previous
        // configuration had health checks too.
        let joins_checked = before
            .is_some_and(|before| before.service.health_check.is_some() && service.health_check.is_some());
        let endpoint_state_for = |address: &str, epoch| {
            let existing = before.and_then(|before| before.endpoint_state_for(address, epoch, now));
            let state = existing.cloned().unwrap_or_else(|| {
                let new = EndpointState::new(Arc::clone(&state));
                if joins_checked {
                    new.require_health_check();
                }
                // Only an endpoint that joins a running service has a slow start.
                new.slow_start.note_availability(before.is_none(), service, instant_to_ms(now));
                Arc::new(new)
            });
            state.note_registration(epoch, instant_to_ms(now));
            state
        };
        // Otherwise, any caller that may register an instance could receive the provider's key.
        let has_fixed_provider =
            service.provider.is_some() && (!service.endpoints.is_empty() || service.discover.is_some());
        let registered = if has_fixed_provider { &[] } else { registered };
        let count = service.endpoints.len() + registered.len();
        let (mut endpoints, mut indexes) = (Vec::with_capacity(count), HashMap::with_capacity(count));
        let mut names = Vec::new();
        let mut add = |target: Target, weight: u32, priority, source, epoch, zone: Option<&str>| {
            if let Entry::Vacant(entry) = indexes.entry(Arc::clone(&target.address)) {
                entry.insert(endpoints.len());
                let state = endpoint_state_for(&target.address, epoch);
                let (weight, zone) = (weight.max(1), zone.map(Arc::from));
                endpoints.push(PlannedEndpoint { target, weight, priority, zone, source, state });
            }
        };
        let mut registered_priority = 0;
        let discovered = match &service.discover {
            Some(DnsName::Host(address)) => Some(Endpoint::new(address.clone())),
            Some(srv @ DnsName::Srv(_)) => {
                names.push(srv.clone());
                let records = known_names.get(srv).map_or(&[][..], |found| found);
                // SRV priorities only order the records, and Consul's begin at 1. Registered instances therefore share the
                // requests with the preferred records, unless a fixed endpoint ranks at least as high as those.
                let preferred = records.iter().map(|found| found.priority).min();
                registered_priority = preferred
                    .filter(|preferred| service.endpoints.iter().all(|own| own.priority > *preferred))
                    .unwrap_or(0);
                for found in records {
                    add(
                        Target::from_dns_result(found, false),
                        found.weight,
                        found.priority,
                        EndpointSource::Discovered,
                        0,
                        None,
                    );
                }
                None
            }
            None => None,
        };
        let declared = service.endpoints.iter().map(|endpoint| (endpoint, EndpointSource::Static));
        let discovered = discovered.iter().map(|endpoint| (endpoint, EndpointSource::Discovered));
        let registered = registered.iter().map(|endpoint| (endpoint, EndpointSource::Registered));
        for (endpoint, source) in declared.chain(discovered).chain(registered) {
            let Endpoint { address, weight, priority, epoch, zone, .. } = endpoint;
            let priority = &if source == EndpointSource::Registered {
                registered_priority.max(*priority)
            } else {
                *priority
            };
            let may_use = source == EndpointSource::Static || endpoint.unix_socket().is_none();
            let Some(mut target) = Target::new(endpoint).filter(|_| may_use) else {
                warn!(service = %name, %address, "service instance skipped: its address is not host:port, so the instance receives no requests");
                continue;
            };
            target.is_checked &= !service.allow_loopback;
            if target.location == TargetResolution::Name && !target.is_localhost() {
                let name = DnsName::Host(address.clone());
                let found = known_names.get(&name);
                names.push(name);
                if let Some(found) = found {
                    let count = if source == EndpointSource::Registered {
                        ADDRESSES_PER_REGISTERED_HOST_MAX
                    } else {
                        usize::MAX
                    };
                    for found in found.iter().take(count) {
                        add(
                            Target::from_dns_result(found, target.is_checked),
                            *weight,
                            *priority,
                            source,
                            *epoch,
                            zone.as_deref(),
                        );
                    }
                    continue;
                }
                if known_names.has_own_servers {
                    target.location = TargetResolution::Unknown;
                }
            }
            add(target, *weight, *priority, source, *epoch, zone.as_deref());
        }
        let ring = matches!(service.balance, Balance::ConsistentHash(_))
            .then(|| HashRing::new(endpoints.iter().map(|endpoint| (endpoint.target.id, endpoint.weight))));
        let mut upstream = Upstream {
            name: Arc::clone(name),
            name_hash: before.map_or_else(|| stable_hash(name.as_bytes()), |before| before.name_hash),
            release: before.and_then(|before| before.release.clone()),
            service: Arc::clone(service),
            transport,
            priorities: endpoints.iter().map(|endpoint| endpoint.priority).collect(),
            endpoints,
            names,
            ring,
            state,
            traffic: before.map_or_else(Arc::default, |before| Arc::clone(&before.traffic)),
            pins: HashMap::new(),
            origins: match before {
                Some(before) if Arc::ptr_eq(&before.service, service) => before.origins.clone(),
                _ => Origins::new(service, before.map(|before| (&*before.service, &before.origins))),
            },
            absent: before
                .map(|before| before.removed_endpoints_to_retain(&indexes, now))
                .unwrap_or_default(),
            indexes,
        };
        upstream.index_pins();
        upstream
    }

    fn index_pins(&mut self) {
        if self.service.sticky.is_some() {
            let pins = self.endpoints.iter().map(|endpoint| self.sticky_cookie_value(endpoint.target.id));
            self.pins = pins.zip(0..).collect();
        }
    }

    pub(crate) fn has_release(&self) -> bool {
        self.release.is_some()
    }

    /// Makes this the upstream of `release`. The release's sticky sessions continue, and the cached responses of another
    /// release expire.
    pub(crate) fn set_release(&mut self, release: Option<ReleaseIdentity>) {
        if self.release != release {
            self.name_hash = stable_hash(release.as_ref().map_or(&*self.name, |own| &own.service).as_bytes());
            (self.release, self.origins) = (release, Origins::new(&self.service, None));
            self.index_pins();
        }
    }

    /// Returns the health state to carry over for `address`. Returns `None` if the address is unknown, or was
    /// removed and has since registered again with a higher `epoch`.
    fn endpoint_state_for(&self, address: &str, epoch: u64, now: Instant) -> Option<&Arc<EndpointState>> {
        if let Some(index) = self.index_of_address(address) {
            return Some(&self.endpoints[index].state);
        }
        let (since, state) = self.absent.get(address)?;
        (state.registration_epoch() >= epoch
            && now.saturating_duration_since(*since) < REMOVED_ENDPOINT_RETENTION)
            .then_some(state)
    }

    /// Returns the endpoints with recorded errors that the `next` configuration no longer contains, so that
    /// their health state is restored if they return.
    fn removed_endpoints_to_retain(
        &self,
        next: &HashMap<Arc<str>, usize>,
        now: Instant,
    ) -> HashMap<Arc<str>, (Instant, Arc<EndpointState>)> {
        let failed = self.endpoints.iter().filter(|endpoint| endpoint.state.last_error_ms().is_some());
        let leaving = failed.map(|endpoint| (&endpoint.target.address, now, &endpoint.state));
        let absent = self.absent.iter().map(|(address, (since, state))| (address, *since, state));
        let retained = leaving.chain(absent).filter(|(address, since, _)| {
            !next.contains_key(*address) && now.saturating_duration_since(*since) < REMOVED_ENDPOINT_RETENTION
        });
        retained
            .take(REMOVED_ENDPOINTS_MAX)
            .map(|(address, since, state)| (Arc::clone(address), (since, Arc::clone(state))))
            .collect()
    }

    /// Returns the index of the endpoint with this address.
    pub(crate) fn index_of_address(&self, address: &str) -> Option<usize> {
        self.indexes.get(address).copied()
    }

    /// Handles an instance that registers again with an unchanged address and weight. Returns false if this
    /// `Upstream` must be rebuilt instead, because the address is unknown or its SSRF check has changed.
    pub(crate) fn note_registration(&self, address: &str, epoch: u64, is_checked: bool) -> bool {
        let Some(endpoint) = self.index_of_address(address).map(|index| &self.endpoints[index]) else {
            return false;
        };
        endpoint.state.note_registration(epoch, instant_to_ms(Instant::now()));
        endpoint.target.is_checked == (is_checked && !self.service.allow_loopback)
    }

    /// If no endpoint is up, makes each open circuit breaker half-open whose requests other endpoints have served meanwhile. That is
    /// the pattern of a rolling restart. A service that fails as a whole is still spared for all of `open_for`.
    pub(super) fn retry_breakers_as_last_resort(&self, now_ms: u64) {
        let states = || self.endpoints.iter().map(|endpoint| &endpoint.state);
        if self.service.circuit_breaker.is_none()
            || states().any(|state| state.availability(&self.service, now_ms) == Availability::Up)
        {
            return;
        }
        for state in states() {
            if state
                .breaker
                .open_since_ms(now_ms)
                .is_some_and(|since| self.traffic.responses.has_succeeded_since(since))
                && state.breaker.force_half_open()
            {
                self.state.bump_version();
            }
        }
    }

    /// Ends the ejections that exceed `max_ejected_percent`, starting with those closest to expiry.
    pub(crate) fn limit_ejections(&self, now_ms: u64) {
        let Some(outlier) = &self.service.outlier else { return };
        let states = self.endpoints.iter().map(|endpoint| &endpoint.state);
        let mut ejected: Vec<_> =
            states.filter_map(|state| Some((state.outlier.ejected_until(now_ms)?, state))).collect();
        ejected.sort_by_key(|(until, _)| *until);
        let surplus = ejected.len().saturating_sub(ejected_endpoints_max(outlier, self.endpoints.len()));
        ejected[..surplus].iter().for_each(|(_, state)| state.end_ejection(now_ms));
    }

    /// Returns whether this `Upstream` can be reused for `service`: the settings are equal, and no endpoint
    /// depends on DNS.
    pub(crate) fn is_up_to_date(&self, service: &Service) -> bool {
        self.names.is_empty() && (std::ptr::eq(&*self.service, service) || *self.service == *service)
    }

    /// Returns `previous` if it is the same as this upstream, so that workers keep their state for it.
    pub(crate) fn or_unchanged(self, previous: Option<&Arc<Upstream>>) -> Arc<Upstream> {
        previous.filter(|previous| previous.is_same(&self)).map_or_else(|| Arc::new(self), Arc::clone)
    }

    /// Returns whether `other` has the same service settings and endpoints.
    pub(crate) fn is_same(&self, other: &Upstream) -> bool {
        let same = |(one, other): (&PlannedEndpoint, &PlannedEndpoint)| {
            (&one.target, one.weight, one.priority, &one.zone, one.source)
                == (&other.target, other.weight, other.priority, &other.zone, other.source)
        };
        self.name == other.name
            && self.release == other.release
            && self.service == other.service
            && self.transport == other.transport
            && self.names == other.names
            && self.endpoints.len() == other.endpoints.len()
            && self.endpoints.iter().zip(&other.endpoints).all(same)
    }

    /// Returns the id of the setting that selects an endpoint, or `None` if the endpoint is unknown.
    pub(crate) fn origin_of(&self, target: &Target) -> Option<u64> {
        match self.endpoints[self.index_of_address(&target.address)?].source {
            EndpointSource::Static => self.origins.of_address(&target.host),
            EndpointSource::Discovered => Some(self.origins.discovered),
            EndpointSource::Registered => Some(self.origins.registered),
        }
    }

    /// Returns the sticky-cookie value for an endpoint id. The value is specific to this service.
    pub(crate) fn sticky_cookie_value(&self, id: u64) -> u64 {
        self.name_hash ^ id
    }

    /// Returns the index of the endpoint that a sticky-cookie value names.
    pub(crate) fn endpoint_index_for_sticky_value(&self, pin: u64) -> Option<usize> {
        self.pins.get(&pin).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_name_servers_disable_the_system_resolver() {
        let endpoints = ["api.internal:80", "localhost:80"].map(|address| Endpoint::new(address.to_owned()));
        let service = Arc::new(Service { endpoints: endpoints.into(), ..Service::default() });
        for (has_own_servers, expected) in
            [(false, TargetResolution::Name), (true, TargetResolution::Unknown)]
        {
            let names = Names::new(has_own_servers);
            let upstream = Upstream::new(&"api".into(), &service, Transport::default(), &[], &names, None);
            let locations = upstream.endpoints.iter().map(|endpoint| &endpoint.target.location);
            assert_eq!(locations.collect::<Vec<_>>(), [&expected, &TargetResolution::Name]);
        }
    }
}
