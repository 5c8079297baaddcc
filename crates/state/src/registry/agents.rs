//! Finds the instance that a Consul client means by an id, and stores the instances' [`ConsulDetails`].

use std::{collections::BTreeMap, sync::Arc};

use super::{
    super::{
        command::Registration,
        consul::{Agent, ConsulDetails, ConsulDetailsList, Ownership},
    },
    InstanceHealth, Registry, RegistryEntry, RegistrySnapshot,
};

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// Iterates over the entries whose key is `id` with an agent's suffix.
fn suffixed<'a, T>(
    map: &'a BTreeMap<Arc<str>, T>,
    id: &str,
) -> impl Iterator<Item = (&'a Arc<str>, &'a T)> + use<'a, T> {
    let prefix = Arc::<str>::from(format!("{id}@"));
    map.range(prefix.clone()..).take_while(move |(key, _)| key.starts_with(&*prefix))
}

fn details_of<'a>(entries: impl Iterator<Item = &'a RegistryEntry>) -> ConsulDetailsList {
    entries.filter_map(|entry| Some((entry.instance.id.clone(), entry.consul.clone()?))).collect()
}

impl InstanceHealth {
    /// Returns the instance's Consul attributes, if it has any.
    #[must_use]
    pub fn consul(&self) -> Option<&ConsulDetails> {
        self.consul.as_deref()
    }

    /// Returns the text that the registry appended to the ids of the instance and its checks.
    #[must_use]
    pub fn id_suffix(&self) -> &str {
        self.consul().map_or("", |details| &details.id_suffix)
    }

    /// Returns the id of this instance or of one of its checks as the client registered it.
    #[must_use]
    pub fn plain_id<'a>(&self, id: &'a str) -> &'a str {
        id.strip_suffix(self.id_suffix()).unwrap_or(id)
    }

    /// Returns how closely `caller` matches the owner of this registration.
    #[must_use]
    pub fn ownership(&self, caller: &Agent) -> Ownership {
        let owner = self.consul().and_then(|details| details.agent.as_ref());
        caller.ownership(owner, host_of(&self.instance.address))
    }

    /// Returns the instance's weight while one of its checks warns.
    #[must_use]
    pub fn warning_weight(&self) -> u16 {
        self.consul().and_then(|details| details.warning_weight).unwrap_or(1)
    }

    /// A plain id is valid for every caller, and a suffixed id only for its owner.
    fn is_addressable_by(&self, caller: &Agent) -> bool {
        self.id_suffix().is_empty() || self.ownership(caller) > Ownership::Foreign
    }
}

impl Registry {
    /// Returns the instance that `caller` means by `id`: the caller's own, or else the one stored under `id`.
    #[must_use]
    pub fn resolve_instance(&self, id: &str, caller: &Agent) -> Option<InstanceHealth> {
        let own = self.suffixed_instances(id).filter(|listed| listed.is_addressable_by(caller));
        own.chain(self.listed(id)).max_by_key(|listed| listed.ownership(caller))
    }

    /// Iterates over the instances with a check that `caller` may mean by `id`, each with the check's stored id.
    pub fn resolve_check(
        &self,
        id: &str,
        caller: &Agent,
    ) -> impl Iterator<Item = (InstanceHealth, Arc<str>)> {
        let checks = self.check_ids.get_key_value(id).into_iter().chain(suffixed(&self.check_ids, id));
        checks
            .flat_map(|(check, _)| self.with_check(check).map(|listed| (listed, check.clone())))
            .filter(move |(listed, check)| listed.plain_id(check) == id && listed.is_addressable_by(caller))
    }

    /// Returns the suffix under which `caller`'s registration is stored, so that it replaces the caller's own
    /// earlier registration and no other agent's.
    #[must_use]
    pub fn id_suffix_for(&self, registration: &Registration, caller: &Agent) -> String {
        let id = &registration.id;
        let rank = |listed: &InstanceHealth| match listed.instance.address == registration.address {
            true => Ownership::SameMachine,
            false => listed.ownership(caller),
        };
        match self.suffixed_instances(id).chain(self.listed(id)).max_by_key(rank) {
            Some(best) if rank(&best) > Ownership::Foreign => best.instance.id[id.len()..].to_owned(),
            Some(_) => caller.id_suffix(),
            None => String::new(),
        }
    }

    fn suffixed_instances(&self, id: &str) -> impl Iterator<Item = InstanceHealth> {
        suffixed(&self.instances, id)
            .chain(suffixed(&self.lapsed, id))
            .filter_map(|(stored, _)| self.listed(stored))
            .filter(move |listed| listed.plain_id(&listed.instance.id) == id)
    }

    /// Returns the details of the live instances.
    #[must_use]
    pub fn consul_details(&self) -> ConsulDetailsList {
        details_of(self.instances.values())
    }

    pub(crate) fn set_consul_details(
        &mut self,
        all: impl IntoIterator<Item = (Arc<str>, Arc<ConsulDetails>)>,
    ) {
        for (id, details) in all {
            if let Some(entry) = self.instances.get_mut(&id).or_else(|| self.lapsed.get_mut(&id)) {
                entry.consul = Some(details);
            }
        }
    }
}

impl RegistrySnapshot {
    pub(crate) fn consul_details(&self) -> ConsulDetailsList {
        details_of(self.entries.iter().chain(&self.lapsed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CheckChange, CheckDefinition, CheckKind, Command, NewCheck, Outcome, State};

    fn agent(node: &str, host: &str) -> Agent {
        Agent::Client { node: node.into(), host: host.into() }
    }

    fn register(state: &mut State, node: &str, host: &str) {
        let registration = Registration {
            id: "web".into(),
            name: "web".into(),
            address: format!("{host}:80"),
            ttl_ms: 0,
            weight: 1,
            metadata: BTreeMap::new(),
            tags: Vec::new(),
        };
        let definition = CheckDefinition {
            id: "service:web".into(),
            name: String::new(),
            notes: String::new(),
            kind: CheckKind::Ttl(1000),
            deregister_after_ms: None,
        };
        let checks = vec![NewCheck { definition: definition.into(), status: None }];
        let details = ConsulDetails { agent: Some(agent(node, host)), ..ConsulDetails::default() }.into();
        let change = CheckChange::RegisterAtAgent {
            registration,
            registrar: None,
            checks,
            keeps_others: true,
            details,
        };
        assert_eq!(state.apply(Command::Check(change), 0, &mut Vec::new()), Outcome::Checked);
    }

    #[test]
    fn two_machines_with_one_id_each_address_their_own_instance() {
        let mut state = State::default();
        for (node, host) in [("n1", "a"), ("n2", "b"), ("n3", "b")] {
            register(&mut state, node, host);
        }
        let registry = state.registry();
        assert_eq!(registry.len(), 2, "a machine that fails over to another node replaces its own instance");
        for (node, host, expected) in
            [("n1", "a", "a:80"), ("n1", "b", "b:80"), ("n3", "c", "b:80"), ("n4", "c", "a:80")]
        {
            let caller = agent(node, host);
            assert_eq!(registry.resolve_instance("web", &caller).unwrap().instance.address, expected);
            let by_check = registry
                .resolve_check("service:web", &caller)
                .max_by_key(|(listed, _)| listed.ownership(&caller));
            assert_eq!(by_check.unwrap().0.instance.address, expected);
        }
    }

    #[test]
    fn a_container_with_a_new_address_replaces_its_instance_at_the_same_node() {
        let mut state = State::default();
        register(&mut state, "n1", "old");
        register(&mut state, "n1", "new");
        assert_eq!(state.registry().iter().map(|instance| &instance.address).collect::<Vec<_>>(), ["new:80"]);
    }
}
