//! Compares random replacements of instance sets with a model.

use std::collections::BTreeMap;

use gogate_cluster::{
    state::{ChangeKind, Command, FORMAT, InstanceSet, Outcome, Registrar, SetMember, State},
    storage::codec::{decode_state, encode_state},
};
use proptest::{collection, prelude::*, sample::select};

/// The size with which a member of the service `name` counts towards a quota.
fn member_bytes(name: &str) -> usize {
    format!("set:{name}:h:1{name}h:1").len()
}

proptest! {
    #[test]
    fn a_replacement_is_applied_completely_or_not_at_all(
        steps in collection::vec((
            select(&["a", "ab", "b"][..]),
            collection::btree_map("h:[1-6]", 1..3u32, 0..6),
            proptest::option::of((0..10usize, 0..150usize)),
        ), 1..30),
    ) {
        let mut state = State::default();
        state.apply(Command::RaiseFormat { to: FORMAT }, 0, &mut Vec::new());
        // The weight of each member by service and address, and whether the member counts towards the quota.
        let mut model = BTreeMap::<(&str, String), (u32, bool)>::new();
        for (name, weights, quota) in steps {
            let mut wanted = model.clone();
            wanted.retain(|(service, _), _| *service != name);
            for (address, weight) in &weights {
                wanted.insert((name, address.clone()), (*weight, quota.is_some()));
            }
            let [old, new] = [&model, &wanted].map(|members| {
                let counted = members.iter().filter(|(_, (_, is_counted))| *is_counted);
                (counted.clone().count(), counted.map(|((name, _), _)| member_bytes(name)).sum::<usize>())
            });
            let fits = quota.is_none_or(|max| new.0 <= old.0.max(max.0) && new.1 <= old.1.max(max.1));

            let member = |weight| SetMember { weight, metadata: BTreeMap::new(), tags: Vec::new() };
            let members = weights.into_iter().map(|(address, weight)| (address, member(weight))).collect();
            let registrar = quota.map(|(instances, bytes)| Registrar {
                name: "token".into(),
                instances_max: instances as u64,
                bytes_max: bytes as u64,
                is_checked: true,
            });
            let command = Command::ReplaceInstances { set: InstanceSet { name: name.into(), members }, registrar };
            let (before, mut changes) = (state.clone(), Vec::new());
            let outcome = state.apply(command, 0, &mut changes);
            if !fits {
                prop_assert!(matches!(outcome, Outcome::Refused(_)) && changes.is_empty() && state == before);
                continue;
            }

            let registered = wanted.iter().filter(|(key, value)| model.get(*key) != Some(*value)).count() as u64;
            let removed = model.keys().filter(|key| !wanted.contains_key(*key)).count() as u64;
            let index = before.index() + registered + removed;
            prop_assert_eq!(outcome, Outcome::InstancesReplaced { registered, removed, index });
            prop_assert!(changes.is_sorted_by_key(|change| matches!(change.kind, ChangeKind::Deregistered(_))));
            let stored = state.registry().iter().map(|one| {
                ((&*one.name, one.address.clone()), (one.weight, state.registry().is_checked(&one.id)))
            });
            prop_assert_eq!(&stored.collect::<BTreeMap<_, _>>(), &wanted);
            prop_assert_eq!(&decode_state(&encode_state(&state.freeze())).unwrap(), &state);
            model = wanted;
        }
    }
}
