//! A service as the whole node knows it: its endpoints and settings, compiled.
//!
//! Job: [`Upstream`] joins the endpoints that a document declares with those that are registered and those that DNS knows.
//! Invariants: it is never changed, and what the node knows of an endpoint goes on from one to the next, also
//! over a short absence; a name is all
//! addresses that it leads to. Neighbours: `table` holds one for each service, `upstream` is what a worker makes of it.

use std::{
    collections::{BTreeSet, HashMap, hash_map::Entry},
    sync::Arc,
    time::{Duration, Instant},
};

use tracing::warn;

use crate::{
    config::document::{Balance, DnsName, Endpoint, Service},
    proxy::upstream::{
        balance::ring::{Ring, hash_of},
        endpoint::{EndpointState, ServiceState, ejected_max, ms},
        names::Names,
        target::{Location, Target},
        transport::Transport,
    },
};

/// A service's endpoints and settings, as every worker lives them.
#[derive(Debug)]
pub(crate) struct Upstream {
    pub(crate) name: Arc<str>,
    name_hash: u64,
    pub(crate) service: Arc<Service>,
    pub(crate) transport: Transport,
    /// Declared, discovered and registered, in order, each address once.
    pub(crate) endpoints: Vec<PlannedEndpoint>,
    /// What DNS is asked for its sake.
    pub(crate) names: Vec<DnsName>,
    /// Those that its endpoints have; most services have one.
    pub(crate) priorities: BTreeSet<u16>,
    /// For `consistent_hash` alone.
    pub(crate) ring: Option<Ring>,
    pub(crate) state: Arc<ServiceState>,
    /// For `sticky` alone: where the endpoints that [`Upstream::pin`] stands for are.
    pins: HashMap<u64, usize>,
    /// Where the endpoints are, by address.
    places: HashMap<Arc<str>, usize>,
    /// Endpoints that have left after a failure, by address, and when.
    absent: HashMap<Arc<str>, (Instant, Arc<EndpointState>)>,
}

/// An endpoint of an upstream.
#[derive(Debug, Clone)]
pub(crate) struct PlannedEndpoint {
    pub(crate) target: Target,
    pub(crate) weight: u32,
    /// 0 is used first.
    pub(crate) priority: u16,
    pub(crate) source: Source,
    pub(crate) state: Arc<EndpointState>,
}

/// Who knows of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// The document, by its address or by its name.
    Static,
    /// DNS, which the document says to ask.
    Discovered,
    /// The registry.
    Registered,
}

/// Addresses that the name of one registered instance may have: whoever may register says what its name server responds.
const INSTANCE_ADDRESSES_MAX: usize = 8;

/// For how long the failures of an endpoint that has left count when it returns, as with a name whose addresses alternate.
const ABSENT_FOR: Duration = Duration::from_secs(300);
/// Of so many of a service; further ones return as new.
const ABSENT_MAX: usize = 1000;

// === impl Upstream ===

impl Upstream {
    /// An address that the document declares and that cannot be read.
    pub(crate) fn bad_address(service: &Service) -> Option<&str> {
        let bad = service.endpoints.iter().find(|endpoint| Target::new(endpoint).is_none());
        bad.map(|endpoint| endpoint.address.as_str())
    }

    /// Goes on from the plan `before`. A registered address that cannot be read is left out: one bad instance must not
    /// take a service down.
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
        // Who joins a service that is checked waits for its first good probe; who was there before the check does not.
        let joins_checked = before
            .is_some_and(|before| before.service.health_check.is_some() && service.health_check.is_some());
        let state_of = |address: &str, epoch| {
            let known = before.and_then(|before| before.state_of(address, epoch, now));
            let state = known.cloned().unwrap_or_else(|| {
                let new = EndpointState::new(Arc::clone(&state));
                if joins_checked {
                    new.must_prove();
                }
                Arc::new(new)
            });
            state.note_registration(epoch, ms(now));
            state
        };
        let count = service.endpoints.len() + registered.len();
        let (mut endpoints, mut places) = (Vec::with_capacity(count), HashMap::with_capacity(count));
        let mut names = Vec::new();
        let mut add = |target: Target, weight: u32, priority, source, epoch| {
            if let Entry::Vacant(place) = places.entry(Arc::clone(&target.address)) {
                place.insert(endpoints.len());
                let state = state_of(&target.address, epoch);
                endpoints.push(PlannedEndpoint { target, weight: weight.max(1), priority, source, state });
            }
        };
        let discovered = match &service.discover {
            Some(DnsName::Host(address)) => Some(Endpoint::new(address.clone())),
            Some(srv @ DnsName::Srv(_)) => {
                names.push(srv.clone());
                for found in known_names.get(srv).map_or(&[][..], |found| found) {
                    add(Target::found(found, false), found.weight, found.priority, Source::Discovered, 0);
                }
                None
            }
            None => None,
        };
        let declared = service.endpoints.iter().map(|endpoint| (endpoint, Source::Static));
        let discovered = discovered.iter().map(|endpoint| (endpoint, Source::Discovered));
        let registered = registered.iter().map(|endpoint| (endpoint, Source::Registered));
        for (endpoint, source) in declared.chain(discovered).chain(registered) {
            let Endpoint { address, weight, priority, epoch, .. } = endpoint;
            let Some(mut target) = Target::new(endpoint) else {
                warn!(service = %name, %address, "instance skipped: its address is not host:port");
                continue;
            };
            target.is_checked &= !service.allow_loopback;
            if target.location == Location::Name && !target.is_local() {
                let name = DnsName::Host(address.clone());
                let found = known_names.get(&name);
                names.push(name);
                if let Some(found) = found {
                    let count =
                        if source == Source::Registered { INSTANCE_ADDRESSES_MAX } else { usize::MAX };
                    for found in found.iter().take(count) {
                        add(Target::found(found, target.is_checked), *weight, *priority, source, *epoch);
                    }
                    continue;
                }
                if known_names.has_own_servers {
                    target.location = Location::Unknown;
                }
            }
            add(target, *weight, *priority, source, *epoch);
        }
        let ring = matches!(service.balance, Balance::ConsistentHash(_))
            .then(|| Ring::new(endpoints.iter().map(|endpoint| (endpoint.target.id, endpoint.weight))));
        let mut upstream = Upstream {
            name: Arc::clone(name),
            name_hash: hash_of(name.as_bytes()),
            service: Arc::clone(service),
            transport,
            priorities: endpoints.iter().map(|endpoint| endpoint.priority).collect(),
            endpoints,
            names,
            ring,
            state,
            pins: HashMap::new(),
            absent: before.map(|before| before.absent_from(&places, now)).unwrap_or_default(),
            places,
        };
        if service.sticky.is_some() {
            let pins = upstream.endpoints.iter().enumerate();
            upstream.pins = pins.map(|(place, endpoint)| (upstream.pin(endpoint.target.id), place)).collect();
        }
        upstream
    }

    /// What is known of an address that the registration `epoch` has. One that left and was registered anew is a new endpoint.
    fn state_of(&self, address: &str, epoch: u64, now: Instant) -> Option<&Arc<EndpointState>> {
        if let Some(place) = self.place_at(address) {
            return Some(&self.endpoints[place].state);
        }
        let (since, state) = self.absent.get(address)?;
        (state.epoch() >= epoch && now.saturating_duration_since(*since) < ABSENT_FOR).then_some(state)
    }

    /// What a plan with the endpoints `next` keeps of the others.
    fn absent_from(
        &self,
        next: &HashMap<Arc<str>, usize>,
        now: Instant,
    ) -> HashMap<Arc<str>, (Instant, Arc<EndpointState>)> {
        let failed = self.endpoints.iter().filter(|endpoint| endpoint.state.last_error_ms().is_some());
        let leaving = failed.map(|endpoint| (&endpoint.target.address, now, &endpoint.state));
        let absent = self.absent.iter().map(|(address, (since, state))| (address, *since, state));
        let kept = leaving.chain(absent).filter(|(address, since, _)| {
            !next.contains_key(*address) && now.saturating_duration_since(*since) < ABSENT_FOR
        });
        kept.take(ABSENT_MAX)
            .map(|(address, since, state)| (Arc::clone(address), (since, Arc::clone(state))))
            .collect()
    }

    /// Where the endpoint with this address is.
    pub(crate) fn place_at(&self, address: &str) -> Option<usize> {
        self.places.get(address).copied()
    }

    /// An instance was registered again with the address and weight that it had; false if that takes another plan.
    pub(crate) fn note_registration(&self, address: &str, epoch: u64, is_checked: bool) -> bool {
        let Some(endpoint) = self.place_at(address).map(|place| &self.endpoints[place]) else { return false };
        endpoint.state.note_registration(epoch, ms(Instant::now()));
        endpoint.target.is_checked == (is_checked && !self.service.allow_loopback)
    }

    /// Ends the ejections that are too many for these endpoints and settings, those first that would end first.
    pub(crate) fn limit_ejections(&self, now_ms: u64) {
        let Some(outlier) = &self.service.outlier else { return };
        let states = self.endpoints.iter().map(|endpoint| &endpoint.state);
        let mut ejected: Vec<_> =
            states.filter_map(|state| Some((state.outlier.ejected_until(now_ms)?, state))).collect();
        ejected.sort_by_key(|(until, _)| *until);
        let surplus = ejected.len().saturating_sub(ejected_max(outlier, self.endpoints.len()));
        ejected[..surplus].iter().for_each(|(_, state)| state.release(now_ms));
    }

    /// Whether it would be made the same with these settings. What DNS says may have changed.
    pub(crate) fn stays_with(&self, service: &Service) -> bool {
        self.names.is_empty() && (std::ptr::eq(&*self.service, service) || *self.service == *service)
    }

    /// Whether nothing that was written or registered differs.
    pub(crate) fn is_same(&self, other: &Upstream) -> bool {
        let same = |(one, other): (&PlannedEndpoint, &PlannedEndpoint)| {
            (&one.target, one.weight, one.priority, one.source)
                == (&other.target, other.weight, other.priority, other.source)
        };
        self.name == other.name
            && self.service == other.service
            && self.transport == other.transport
            && self.names == other.names
            && self.endpoints.len() == other.endpoints.len()
            && self.endpoints.iter().zip(&other.endpoints).all(same)
    }

    /// What stands for an endpoint of this service and no other one, outside of this process.
    pub(crate) fn pin(&self, id: u64) -> u64 {
        self.name_hash ^ id
    }

    /// Where the endpoint is that a pin stands for.
    pub(crate) fn place_of(&self, pin: u64) -> Option<usize> {
        self.pins.get(&pin).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_but_the_nodes_own_name_servers_is_asked_for_a_name() {
        let endpoints = ["api.internal:80", "localhost:80"].map(|address| Endpoint::new(address.to_owned()));
        let service = Arc::new(Service { endpoints: endpoints.into(), ..Service::default() });
        for (has_own_servers, expected) in [(false, Location::Name), (true, Location::Unknown)] {
            let names = Names::new(has_own_servers);
            let upstream = Upstream::new(&"api".into(), &service, Transport::default(), &[], &names, None);
            let locations = upstream.endpoints.iter().map(|endpoint| &endpoint.target.location);
            assert_eq!(locations.collect::<Vec<_>>(), [&expected, &Location::Name]);
        }
    }
}
