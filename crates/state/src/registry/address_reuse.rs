//! Decides when a registration takes an address from the instances of other services.
//!
//! Container addresses are reused, and a killed container does not deregister. A registration therefore excludes the
//! instances of other services at its address from load balancing, until their next heartbeat shows that they still run.

use std::{collections::BTreeSet, sync::Arc};

use super::{OldAndNewInstance, Registry, RegistrySnapshot};
use crate::{command::Registration, held::HoldReason, types::Instance};

/// The first storage format version in which an instance can take its address back by registering again.
const ADDRESS_RECLAIM_SINCE: u8 = 7;

/// The first storage format version in which an instance with a static check keeps its address.
const STATIC_CHECKS_SPARED_SINCE: u8 = 9;

/// The TTL of a check whose status only a new registration changes, as in Consul's `catalog/register`.
#[doc(hidden)]
pub const STATIC_CHECK_TTL_MS: u64 = 100 * 365 * 24 * 3_600_000;

/// Maximum number of consecutive registrations without a heartbeat that can take an address back. Without a limit, two
/// services that share an address and register periodically instead of sending heartbeats would exclude each other forever.
const RECLAIMS_MAX: u8 = 3;

/// The number of registrations since the last heartbeat, for each instance where that number is not 0.
pub(crate) type RegistrationCounts = Vec<(Arc<str>, u8)>;

/// The effect of a registration on its address. It is computed before the previous registration is replaced.
#[derive(Clone, Copy)]
pub(crate) struct AddressClaim {
    excludes_others: bool,
    spares_static_checks: bool,
    registrations_since_heartbeat: u8,
}

impl Registry {
    /// Decides whether `registration` takes its address from other services. It does so if the instance is new at that
    /// address, or returns to it after it expired or lost the address, as when two containers swap addresses twice.
    pub(crate) fn plan_address_claim(&self, registration: &Registration, format: u8) -> AddressClaim {
        let Registration { id, name, address, ttl_ms, .. } = registration;
        let previous = self
            .live_or_expired_entry(id)
            .filter(|entry| (&entry.instance.name, &entry.instance.address) == (name, address));
        if format < ADDRESS_RECLAIM_SINCE {
            // Storage formats before 6 have no exclusions.
            let excludes_others = format >= 6 && previous.is_none();
            return AddressClaim {
                excludes_others,
                spares_static_checks: false,
                registrations_since_heartbeat: 0,
            };
        }
        let count = previous.map_or(0, |entry| entry.registrations_since_heartbeat);
        let had_lost_address = self.lapsed.contains_key(id) || self.held.has(id, HoldReason::AddressTaken);
        AddressClaim {
            excludes_others: previous.is_none() || (had_lost_address && count < RECLAIMS_MAX),
            spares_static_checks: format >= STATIC_CHECKS_SPARED_SINCE,
            registrations_since_heartbeat: if *ttl_ms > 0 { count.saturating_add(1) } else { 0 },
        }
    }

    /// Applies the claim of a registered instance, and returns the instances of other services that it has excluded from
    /// load balancing.
    ///
    /// An instance without a TTL sends no heartbeats. It is excluded only if its health probes have failed,
    /// because the new service would make those probes pass again. It then has to register again. An instance with a static
    /// check is never excluded, because nothing could show that it still runs.
    pub(crate) fn apply_address_claim(
        &mut self,
        claim: AddressClaim,
        instance: &Instance,
        now_ms: u64,
    ) -> Vec<OldAndNewInstance> {
        self.set_registration_count(&instance.id, claim.registrations_since_heartbeat);
        if !claim.excludes_others || !instance.has_port() {
            return Vec::new();
        }
        let can_be_held = |id: &&Arc<str>| {
            self.instances
                .get(*id)
                .filter(|other| !(claim.spares_static_checks && other.instance.ttl_ms == STATIC_CHECK_TTL_MS))
                .is_some_and(|other| other.deadline_ms.is_some() || other.has_failed_check(now_ms))
        };
        // Sort the instances by id, because nodes of all releases must emit these changes in the same order.
        let others: BTreeSet<_> = self
            .addresses
            .instance_ids_of_other_services(&instance.address, &instance.name)
            .filter(can_be_held)
            .cloned()
            .collect();
        let mut held = Vec::new();
        for id in others {
            self.held.add(id.clone(), HoldReason::AddressTaken, now_ms, None);
            held.extend(self.refresh_hold(&id));
        }
        held
    }

    /// Returns an instance that has `address` and no TTL, and does not belong to `service`.
    #[doc(hidden)]
    #[must_use]
    pub fn neighbour_without_ttl(&self, service: &str, address: &str) -> Option<&Arc<Instance>> {
        let mut ids = self.addresses_without_ttl.instance_ids_of_other_services(address, service);
        self.get(ids.next()?).filter(|other| other.has_port())
    }

    /// Returns an instance of another service than `service` that has lost `address`, and has no TTL whose heartbeats would
    /// return the address to it.
    #[doc(hidden)]
    #[must_use]
    pub fn excluded_neighbour_without_ttl(&self, service: &str, address: &str) -> Option<&Arc<Instance>> {
        self.addresses
            .instance_ids_of_other_services(address, service)
            .filter_map(|id| self.get(id))
            .find(|other| other.ttl_ms == 0 && self.held.has(&other.id, HoldReason::AddressTaken))
    }

    pub(crate) fn set_registration_count(&mut self, id: &str, count: u8) {
        if let Some(entry) = self.instances.get_mut(id) {
            entry.registrations_since_heartbeat = count;
        }
    }
}

impl RegistrySnapshot {
    pub(crate) fn registration_counts(&self) -> RegistrationCounts {
        let counted = self.entries.iter().filter(|entry| entry.registrations_since_heartbeat > 0);
        counted.map(|entry| (entry.instance.id.clone(), entry.registrations_since_heartbeat)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{
        CheckChange, CheckDefinition, CheckKind, CheckStatus, Command, FORMAT, Heartbeat, NewCheck, State,
    };

    fn registration(service: &str) -> Registration {
        Registration {
            id: service.into(),
            name: service.into(),
            address: "10.0.0.1:80".to_owned(),
            ttl_ms: 10_000,
            weight: 1,
            metadata: BTreeMap::new(),
            tags: Vec::new(),
        }
    }

    fn new_state(format: u8) -> State {
        let mut state = State::default();
        state.apply(Command::RaiseFormat { to: format }, 0, &mut Vec::new());
        state
    }

    /// Applies a command, checks that the state survives a snapshot, and returns the services that get requests.
    fn apply(state: &mut State, command: Command) -> Vec<String> {
        state.apply(command, 0, &mut Vec::new());
        assert_eq!(crate::decode_state(&crate::encode_state(&state.freeze())).as_ref(), Ok(&*state));
        let serving = state.registry().iter().filter(|instance| instance.held.is_none());
        serving.map(|instance| instance.name.to_string()).collect()
    }

    fn register(state: &mut State, service: &str) -> Vec<String> {
        apply(state, Command::Register(registration(service)))
    }

    fn send_heartbeat(state: &mut State, service: &str) -> Vec<String> {
        let epoch = state.registry().get(service).unwrap().epoch;
        let heartbeats = vec![Heartbeat { id: service.into(), epoch, age_ms: 0 }];
        apply(state, Command::Tick { elapsed_ms: 1000, heartbeats })
    }

    #[test]
    fn only_the_latest_service_gets_requests_when_containers_keep_swapping_an_address() {
        let mut state = new_state(FORMAT);
        for service in ["hello", "time"].repeat(10) {
            assert_eq!(register(&mut state, service), [service]);
            assert_eq!(send_heartbeat(&mut state, service), [service]);
        }
    }

    #[test]
    fn services_that_share_an_address_and_send_no_heartbeats_stop_excluding_each_other() {
        let mut state = new_state(FORMAT);
        for service in ["hello", "time"].repeat(RECLAIMS_MAX.into()) {
            assert_eq!(register(&mut state, service), [service]);
        }
        for service in ["hello", "time"].repeat(300) {
            assert_eq!(register(&mut state, service), ["hello", "time"]);
        }
    }

    #[test]
    fn an_expired_instance_with_a_check_takes_its_address_back() {
        let (name, notes, kind) = (String::new(), String::new(), CheckKind::Ttl(1000));
        let definition = CheckDefinition { id: "alive".into(), name, notes, kind, deregister_after_ms: None };
        let check = NewCheck { definition: definition.into(), status: Some(CheckStatus::Passing) };
        let register_with_check = Command::Check(CheckChange::Register {
            registration: registration("hello"),
            registrar: None,
            checks: vec![check],
            keeps_others: false,
        });
        let mut state = new_state(FORMAT);
        apply(&mut state, register_with_check.clone());
        assert_eq!(apply(&mut state, Command::Tick { elapsed_ms: 2000, heartbeats: Vec::new() }), [""; 0]);
        assert_eq!(register(&mut state, "time"), ["time"]);
        assert_eq!(apply(&mut state, register_with_check), ["hello"]);
    }

    #[test]
    fn services_with_static_checks_share_an_address() {
        let register_statically = |service: &str| {
            let (name, notes, kind) = (String::new(), String::new(), CheckKind::Ttl(STATIC_CHECK_TTL_MS));
            let definition =
                CheckDefinition { id: service.into(), name, notes, kind, deregister_after_ms: None };
            let checks = vec![NewCheck { definition: definition.into(), status: Some(CheckStatus::Passing) }];
            Command::Check(CheckChange::Register {
                registration: registration(service),
                registrar: None,
                checks,
                keeps_others: false,
            })
        };
        let mut state = new_state(FORMAT);
        apply(&mut state, register_statically("hello"));
        assert_eq!(apply(&mut state, register_statically("time")), ["hello", "time"]);
    }

    #[test]
    fn no_instance_takes_its_address_back_in_the_format_of_release_0_3() {
        let mut state = new_state(6);
        register(&mut state, "hello");
        assert_eq!(register(&mut state, "time"), ["time"]);
        assert_eq!(register(&mut state, "hello"), ["hello", "time"]);
    }
}
