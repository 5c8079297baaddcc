//! The facts about the running gateway on which a translation depends.

use std::{
    collections::{BTreeSet, HashMap, HashSet, VecDeque},
    mem::replace,
    ops::Bound,
};

use gogate_config::spec::Credential;

use super::{
    names::{entry_name, identifying_label, label_prefix_of, namespace_of_entry},
    output::Part,
    recent_entries::RecentEntries,
    served::ServedEntries,
    vacancies::SecretHistory,
};
use crate::resources::{Kind, QualifiedName};

/// The number of removed certificates, and that of removed CAs, that may return when the nodes' memory is full. They fit into the reserve of a small node.
const REMOVED_SECRETS_MAX: usize = 100;

/// An entry of the document that verifies its peers with stored CA certificates.
#[derive(PartialEq, Eq, Hash)]
pub(crate) enum CaUser {
    /// A listener's name, and one of its server names or else the empty string.
    Listener(String, String),
    /// The beginning that the names of all services for one backend share.
    Backend(String),
}

impl CaUser {
    pub fn of_service(name: &str) -> Self {
        Self::Backend(label_prefix_of(name).unwrap_or(name).to_owned())
    }
}

/// The effect of a new secret on the space in the store.
#[derive(Clone, Copy)]
pub(crate) enum SecretRole {
    /// Its predecessor is deleted once the secret is in use.
    Renewal,
    /// It follows a secret that is already deleted, and whose space others may have taken.
    Return,
    Addition,
}

/// The default describes a gateway of the newest release that has no document.
#[derive(Default)]
pub(crate) struct ActiveDocument {
    /// Whether `follow_redirect` and `buffer.stream_larger` are unavailable, because a node may run a release before 0.6.0.
    pub lacks_format_9: bool,
    /// The shared policies that have the key `buffer`, which a route may have only once.
    pub buffering_policies: BTreeSet<String>,
    /// The shared policies that change the path of a request.
    pub rewriting_policies: BTreeSet<String>,
    /// The names of the stored certificates and keys that the controller's active part uses.
    pub key_pairs: BTreeSet<String>,
    /// The latest key pairs that the part has lost without a successor, oldest first. The gateway cannot report them.
    pub removed_key_pairs: VecDeque<String>,
    /// The sizes of the active secrets and the removed key pairs, as far as the controller has read their values.
    pub secret_bytes: HashMap<String, usize>,
    /// The names of the other stored secrets that the active part uses, which hold passwords and CA certificates.
    pub other_secrets: BTreeSet<String>,
    pub secret_history: SecretHistory,
    /// The stored CA certificates of each listener, server name and service, by its [`CaUser`].
    pub cas: HashMap<CaUser, String>,
    /// The latest entries that have lost their CA certificates, oldest first. The gateway cannot report them.
    pub removed_cas: VecDeque<(CaUser, String)>,
    /// The CA certificates of the next part that take the place of other ones, each with the name of its predecessor.
    pub replaced_cas: HashMap<String, String>,
    /// The name of each key pair with each host for which it is served.
    pub served_hosts: HashSet<(String, String)>,
    /// The hosts with a route that redirected to HTTPS when the document was read.
    pub redirected_hosts: HashSet<String>,
    /// Is `None` until a limit is reached, because measuring the active part takes time.
    pub served_entries: Option<ServedEntries>,
    pub recent_entries: RecentEntries,
    /// The optional kinds on which protected routes depended when the document was read.
    pub protecting_kinds: Vec<Kind>,
    /// The kinds of which each watched namespace had objects when the document was read, with the namespace's name and UID.
    pub sources: Vec<(Kind, String, String)>,
}

impl ActiveDocument {
    /// Takes over the secrets of a part that has become active.
    pub fn record(&mut self, part: &Part) {
        self.served_entries = None;
        self.secret_history.record(part);
        let removed: Vec<_> = self.key_pairs_missing_from(part).cloned().collect();
        self.removed_key_pairs.extend(removed);
        self.removed_key_pairs.drain(..self.removed_key_pairs.len().saturating_sub(REMOVED_SECRETS_MAX));
        self.key_pairs.clone_from(&part.key_pairs);
        self.other_secrets =
            part.secret_owners.keys().filter(|name| !part.key_pairs.contains(*name)).cloned().collect();
        let size_of = |name: &String| {
            let bytes = part.secrets.get(name).map(String::len).or(self.secret_bytes.get(name).copied())?;
            Some((name.clone(), bytes))
        };
        self.secret_bytes = self
            .key_pairs
            .iter()
            .chain(&self.other_secrets)
            .chain(&self.removed_key_pairs)
            .filter_map(size_of)
            .collect();
        self.served_hosts =
            served_hosts(part).map(|(pair, host)| (pair.to_owned(), host.to_owned())).collect();
        let previous = replace(&mut self.cas, cas(part).map(|(user, name)| (user, name.clone())).collect());
        self.removed_cas.extend(previous);
        self.removed_cas.retain(|(user, _)| !self.cas.contains_key(user));
        self.removed_cas.drain(..self.removed_cas.len().saturating_sub(REMOVED_SECRETS_MAX));
    }

    /// Finds the CA certificates of `part` that an entry uses in place of those from other objects, or after a gap. They count as renewals,
    /// because the entry refuses all peers without them.
    pub fn record_replaced_cas(&mut self, part: &Part) {
        let removed = |user| self.removed_cas.iter().find(|(own, _)| *own == user).map(|(_, name)| name);
        let new = cas(part).filter(|(_, name)| !has_version_of(&self.other_secrets, name));
        self.replaced_cas = new
            .filter_map(|(user, name)| {
                Some((name.clone(), self.cas.get(&user).or_else(|| removed(user))?.clone()))
            })
            .collect();
    }

    /// Returns the role of each of the `new` secrets of `part`. A namespace may add one secret for each that it stops using, because tools
    /// such as Kustomize give every version of a Secret a new name.
    pub fn roles_of<'a>(
        &self,
        part: &Part,
        new: impl Iterator<Item = &'a String>,
    ) -> HashMap<&'a String, SecretRole> {
        let new = Vec::from_iter(new);
        if new.is_empty() {
            return HashMap::new();
        }
        let used: BTreeSet<_> = part.secret_owners.keys().cloned().collect();
        let leaving = self.key_pairs.union(&self.other_secrets).filter(|name| !has_version_of(&used, name));
        let mut leaving = Vec::from_iter(leaving.map(|name| namespace_of_entry(name)));
        let mut vacancies = self.secret_history.vacancies.clone();
        let mut role_of = |name: &'a str| {
            let (namespace, replaced_ca) = (namespace_of_entry(name), self.replaced_cas.get(name));
            if [&self.key_pairs, &self.other_secrets].into_iter().any(|names| has_version_of(names, name))
                || replaced_ca.is_some_and(|old| self.other_secrets.contains(old))
                || leaving.extract_if(.., |own| *own == namespace).next().is_some()
            {
                SecretRole::Renewal
            } else if vacancies.fill(part, name) || replaced_ca.is_some() {
                SecretRole::Return
            } else {
                SecretRole::Addition
            }
        };
        new.into_iter().map(|name| (name, role_of(name))).collect()
    }

    /// Takes over what only the controller remembers from an `earlier` reading of the document.
    pub fn inherit(&mut self, earlier: Self) {
        self.removed_key_pairs = earlier.removed_key_pairs;
        self.removed_cas = earlier.removed_cas;
        if !earlier.secret_history.is_empty() {
            self.secret_history = earlier.secret_history;
        }
        self.secret_bytes = earlier.secret_bytes;
        self.recent_entries = earlier.recent_entries;
    }

    /// Returns the active key pairs of which `part` has no version.
    pub fn key_pairs_missing_from<'a>(&'a self, part: &'a Part) -> impl Iterator<Item = &'a String> {
        self.key_pairs.difference(&part.key_pairs).filter(|name| !has_version_of(&part.key_pairs, name))
    }

    /// Returns a key pair from `namespace` with which the gateway serves `host`.
    pub fn key_pair_for_host(&self, host: &str, namespace: &str) -> Option<&String> {
        let of_host = self.served_hosts.iter().filter(|(_, served)| served == host);
        of_host.map(|(pair, _)| pair).filter(|pair| namespace_of_entry(pair) == namespace).min()
    }

    /// Returns the key pairs of `part` that serve a host which already has a certificate.
    pub fn successors_in<'a>(&self, part: &'a Part) -> HashSet<&'a str> {
        let certified: HashSet<&str> = self.served_hosts.iter().map(|(_, host)| host.as_str()).collect();
        served_hosts(part).filter(|(_, host)| certified.contains(host)).map(|(pair, _)| pair).collect()
    }

    /// Returns the stored secret with the certificate and key that the active part has from a TLS Secret. The value cannot be read
    /// back, but the name remains usable.
    pub fn key_pair_of(&self, secret: &QualifiedName) -> Option<&String> {
        names_with_label(&self.key_pairs, &secret.to_string()).first().copied()
    }

    /// Returns whether the active part uses the stored secret `name`, an earlier value of the same object, or CAs that `name` replaces.
    pub fn uses_version_of(&self, name: &str) -> bool {
        has_version_of(&self.key_pairs, name)
            || has_version_of(&self.other_secrets, name)
            || self.replaced_cas.contains_key(name)
    }

    /// Returns the active key pair that is `name`, or an earlier value of the same Secret.
    pub fn key_pair_version_of(&self, name: &str) -> Option<&String> {
        versions_of(&self.key_pairs, name).first().copied()
    }

    /// Returns the earlier value that the active part uses in place of the stored secret `name`.
    pub fn earlier_version_of(&self, name: &str) -> Option<&String> {
        let versions = [&self.key_pairs, &self.other_secrets].map(|names| versions_of(names, name)).concat();
        let earlier = versions.first().copied().filter(|_| versions.iter().all(|version| *version != name));
        earlier.or_else(|| self.replaced_cas.get(name))
    }

    /// Returns an earlier value of the key pair `name`, if it is among the latest that were removed.
    pub fn removed_version_of(&self, name: &str) -> Option<&String> {
        let prefix = label_prefix_of(name)?;
        self.removed_key_pairs.iter().rfind(|removed| label_prefix_of(removed) == Some(prefix))
    }

    /// Returns the stored passwords or CA certificates with this label, or `None` if there are none or several.
    pub fn other_secret_labelled(&self, label: &str) -> Option<&String> {
        if let [name] = names_with_label(&self.other_secrets, label)[..] { Some(name) } else { None }
    }
}

/// Returns the name of each stored key pair of `part` with each host for which it is served.
fn served_hosts(part: &Part) -> impl Iterator<Item = (&str, &str)> {
    let server_names = part.document.listeners.values().flat_map(|listener| &listener.server_names);
    server_names.flat_map(move |(host, entry)| {
        entry.certificates.iter().filter_map(move |name| match &part.document.certificates.get(name)?.key {
            Some(Credential::Stored(pair)) => Some((pair.as_str(), host.as_str())),
            _ => None,
        })
    })
}

/// Returns the names of the stored CA certificates of `part`, each with an entry that uses them.
fn cas(part: &Part) -> impl Iterator<Item = (CaUser, &String)> {
    let of_listeners = part.document.listeners.iter().flat_map(|(name, listener)| {
        let own = listener.tls.iter().map(|tls| ("", &tls.client_ca_file));
        let entries =
            listener.server_names.iter().map(|(host, entry)| (host.as_str(), &entry.client_ca_file));
        own.chain(entries).filter_map(|(host, ca)| {
            stored_name(ca.as_ref()?).map(|ca| (CaUser::Listener(name.clone(), host.to_owned()), ca))
        })
    });
    let of_services = part.document.services.iter().filter_map(|(name, service)| {
        stored_name(service.tls.as_ref()?.ca_file.as_ref()?).map(|ca| (CaUser::of_service(name), ca))
    });
    of_listeners.chain(of_services)
}

fn stored_name(credential: &Credential) -> Option<&String> {
    if let Credential::Stored(name) = credential { Some(name) } else { None }
}

fn has_version_of(names: &BTreeSet<String>, name: &str) -> bool {
    !versions_of(names, name).is_empty()
}

fn versions_of<'a>(names: &'a BTreeSet<String>, name: &str) -> Vec<&'a String> {
    versions(names, label_prefix_of(name).unwrap_or(name), name.len())
}

fn names_with_label<'a>(names: &'a BTreeSet<String>, label: &str) -> Vec<&'a String> {
    let example = entry_name(&identifying_label(label), &());
    label_prefix_of(&example).map(|prefix| versions(names, prefix, example.len())).unwrap_or_default()
}

/// Returns the names that differ only in the hash after `prefix`.
fn versions<'a>(names: &'a BTreeSet<String>, prefix: &str, length: usize) -> Vec<&'a String> {
    let following = names.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
    following.take_while(|name| name.starts_with(prefix)).filter(|name| name.len() == length).collect()
}
