//! Remembers the secrets that the part has lost, so that their successors are stored even if other secrets have taken their space.
//!
//! The vacancies for which an object may still wait are also saved in the part, where a restarted controller finds them. As with the
//! [sources](super::sources), each record is a policy that no route uses.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use super::{
    names::{label_prefix_of, namespace_of_entry, short_hash},
    output::{Part, SECRETS_MAX},
    sources::record_of,
};
use crate::resources::{Kind, ObjectId, QualifiedName, Snapshot, object::Owner};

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
    substitute: Substitute,
}

/// Selects the other Secrets of the namespace that may take the place of a lost one.
#[derive(Clone, PartialEq)]
enum Substitute {
    UsedBy(ObjectId),
    /// The object that used the lost secret is unknown.
    Any,
    /// A substitute is already stored. The lost Secret may still return, because the substitute may be an unrelated addition.
    Stored,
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
            substitute: user.map_or(Substitute::Any, |owner| Substitute::UsedBy(owner.id.clone())),
        }
    }

    /// Returns the item of a record. A tilde is valid in a header name, and does not occur in the names of objects.
    fn to_item(&self) -> String {
        let substitute = match &self.substitute {
            Substitute::UsedBy(ObjectId { kind, name }) => {
                format!("{}~{}~{}", kind.name(), name.namespace, name.name)
            }
            Substitute::Any => "any".into(),
            Substitute::Stored => "stored".into(),
        };
        format!("{}~{substitute}", self.source)
    }

    fn from_item(namespace: &str, item: &str) -> Option<Self> {
        let (source, substitute) = item.split_once('~')?;
        let substitute = match Vec::from_iter(substitute.split('~'))[..] {
            [kind, namespace, name] => Substitute::UsedBy(ObjectId {
                kind: *Kind::ALL.iter().find(|own| own.name() == kind)?,
                name: QualifiedName::new(namespace, name),
            }),
            ["any"] => Substitute::Any,
            _ => Substitute::Stored,
        };
        Some(Self { namespace: namespace.to_owned(), source: source.to_owned(), substitute })
    }
}

impl Vacancies {
    /// Records that the secret `name` of `part` fills a vacancy, and returns whether there was one. That is the vacancy of the same
    /// Secret, or else one that accepts the secret as its substitute.
    pub fn fill(&mut self, part: &Part, name: &str) -> bool {
        let new = Vacancy::of(name, part.secret_owners.get(name).and_then(Option::as_deref));
        if let Some(index) = self.0.iter().position(|own| own.source == new.source) {
            return self.0.remove(index).is_some();
        }
        [new.substitute, Substitute::Any].iter().any(|wanted| {
            let vacancy =
                self.0.iter_mut().find(|own| own.substitute == *wanted && own.namespace == new.namespace);
            vacancy.map(|own| own.substitute = Substitute::Stored).is_some()
        })
    }
}

impl SecretHistory {
    /// Adds the names of the secrets that the gateway's document uses.
    pub fn restore_secrets<'a>(&mut self, names: impl Iterator<Item = &'a String>) {
        self.users.extend(names.map(|name| (name.clone(), None)));
    }

    /// Adds the vacancies from the record of one namespace.
    pub fn restore_vacancies<'a>(&mut self, namespace: &str, items: impl Iterator<Item = &'a str>) {
        self.vacancies.0.extend(items.filter_map(|item| Vacancy::from_item(namespace, item)));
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

    /// Saves in `part` the latest vacancies of the objects that still exist. The other vacancies of a namespace are saved only while
    /// that namespace refers to a missing Secret or ConfigMap.
    pub fn save_in(&self, part: &mut Part, snapshot: &Snapshot) {
        let vacancies = self.vacancies_beside(part);
        let (of_objects, others): (Vec<_>, Vec<_>) = vacancies.0.iter().rev().partition(
            |own| matches!(&own.substitute, Substitute::UsedBy(user) if snapshot.statuses.contains_key(user)),
        );
        let missing =
            part.referenced.iter().filter(|id| !others.is_empty() && snapshot.contents(id).is_none());
        let waiting = BTreeSet::from_iter(missing.map(|id| &id.name.namespace));
        let mut records = BTreeMap::<_, Vec<_>>::new();
        for vacancy in of_objects.iter().chain(others.iter().filter(|own| waiting.contains(&own.namespace))) {
            let items = records.entry(&vacancy.namespace).or_default();
            if items.len() < SAVED_VACANCIES_MAX {
                items.push(vacancy.to_item());
            }
        }
        for (namespace, mut items) in records {
            // A restarted controller must arrive at the same record.
            items.sort();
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
