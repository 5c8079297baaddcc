//! Remembers the secrets that the part has lost, so that their successors are stored even if other secrets have taken their space.
//!
//! While a namespace refers to a Secret or ConfigMap that does not exist, its vacancies are also saved in the part, where a restarted
//! controller finds them. As with the [sources](super::sources), the record is a policy that no route uses.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use super::{
    limits::SECRETS_MAX,
    names::{label_prefix_of, namespace_of_entry, short_hash},
    output::Part,
    sources::record_of,
};
use crate::resources::{Snapshot, object::Owner};

/// The name of a record consists of this prefix and the namespace.
pub(crate) const VACANCIES_PREFIX: &str = "k8s.lost-secrets-in.";

/// The number of vacancies in one record. More certificates than that do not fit into the space for returning secrets.
const SAVED_VACANCIES_MAX: usize = 64;

/// A secret that the part has lost.
#[derive(Clone)]
struct Vacancy {
    namespace: String,
    /// A hash that all values from the same Secret share.
    source: String,
    /// A hash of the object that used the secret. It is empty once that object has got another secret instead. The lost secret may still
    /// return then, because the other one may be an unrelated addition.
    user: String,
}

/// The latest secrets that the part has lost without a successor, oldest first.
#[derive(Clone, Default)]
pub(super) struct Vacancies(VecDeque<Vacancy>);

/// The secrets of the active part, and the vacancies that earlier ones have left.
#[derive(Default)]
pub(crate) struct SecretHistory {
    /// The oldest user of each stored secret. The user is unknown until the controller has read the secret's value.
    users: BTreeMap<String, Option<Arc<Owner>>>,
    pub(super) vacancies: Vacancies,
}

impl Vacancy {
    fn of(name: &str, user: Option<&Owner>) -> Self {
        Self {
            namespace: namespace_of_entry(name).to_owned(),
            source: short_hash(&label_prefix_of(name).unwrap_or(name)),
            user: short_hash(&user.map(|owner| owner.id.to_string())),
        }
    }
}

impl Vacancies {
    /// Records that the secret `name` of `part` fills a vacancy, and returns whether there was one. That is the vacancy of the same
    /// Secret, or else one that the same object had in the same namespace.
    pub fn fill(&mut self, part: &Part, name: &str) -> bool {
        let new = Vacancy::of(name, part.secret_owners.get(name).and_then(Option::as_deref));
        if let Some(index) = self.0.iter().position(|own| own.source == new.source) {
            return self.0.remove(index).is_some();
        }
        let of_user = self.0.iter_mut().find(|own| own.user == new.user && own.namespace == new.namespace);
        of_user.map(|own| own.user.clear()).is_some()
    }
}

impl SecretHistory {
    /// Adds the names of the secrets that the gateway's document uses.
    pub fn restore_secrets<'a>(&mut self, names: impl Iterator<Item = &'a String>) {
        self.users.extend(names.map(|name| (name.clone(), None)));
    }

    /// Adds the vacancies from the record of one namespace.
    pub fn restore_vacancies<'a>(&mut self, namespace: &str, items: impl Iterator<Item = &'a str>) {
        self.vacancies.0.extend(items.filter_map(|item| item.split_once('-')).map(|(source, user)| {
            Vacancy { namespace: namespace.to_owned(), source: source.to_owned(), user: user.to_owned() }
        }));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.users.is_empty() && self.vacancies.0.is_empty()
    }

    /// Takes over the secrets of a part that has become active.
    pub(super) fn record(&mut self, part: &Part) {
        self.vacancies = self.vacancies_beside(part);
        self.users.retain(|name, _| part.uses_secret(name));
        for name in part.secrets.keys() {
            let user = part.secret_owners.get(name).cloned().flatten();
            match self.users.get_mut(name) {
                Some(known) => *known = user,
                None => _ = self.users.insert(name.clone(), user),
            }
        }
    }

    /// Adds to `part` the record of each namespace that has vacancies and waits for an object.
    pub fn save_in(&self, part: &mut Part, snapshot: &Snapshot) {
        let missing = part.referenced.iter().filter(|id| snapshot.contents(id).is_none());
        let mut records = BTreeMap::from_iter(missing.map(|id| (&id.name.namespace, BTreeSet::new())));
        if records.is_empty() {
            return;
        }
        for Vacancy { namespace, source, user } in self.vacancies_beside(part).0.iter().rev() {
            if let Some(items) = records.get_mut(namespace).filter(|own| own.len() < SAVED_VACANCIES_MAX) {
                items.insert(format!("{source}-{user}"));
            }
        }
        for (namespace, items) in records.into_iter().filter(|(_, items)| !items.is_empty()) {
            part.document.policies.insert(format!("{VACANCIES_PREFIX}{namespace}"), record_of(items));
        }
    }

    /// Returns the vacancies that exist once `part` is active.
    fn vacancies_beside(&self, part: &Part) -> Vacancies {
        let mut vacancies = self.vacancies.clone();
        let lost = self.users.iter().filter(|(name, _)| !part.uses_secret(name));
        vacancies.0.extend(lost.map(|(name, user)| Vacancy::of(name, user.as_deref())));
        for name in part.secrets.keys().filter(|name| !self.users.contains_key(*name)) {
            vacancies.fill(part, name);
        }
        vacancies.0.drain(..vacancies.0.len().saturating_sub(SECRETS_MAX));
        vacancies
    }
}
