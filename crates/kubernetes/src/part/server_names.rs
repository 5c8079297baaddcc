//! Finds the growth of the server names that belong to Ingresses.
//!
//! The server name of a served host can grow without a new route, for example when its Secret is created. A wildcard also causes an empty
//! entry for every host below it, in any namespace.

use std::collections::{HashMap, HashSet};

use gogate_config::spec::ServerNameSpec;
use serde_json::{Value, json};

use super::{
    active::ActiveDocument,
    output::Part,
    postponed_routes::wider_hosts,
    served::{ENTRY_OVERHEAD_BYTES, EntryId, ServedEntries},
    size::server_name_owners,
};
use crate::resources::{Kind, object::Owner};

/// The hosts of a namespace may share certificates in any case if the namespace has at most this many server names.
const FEW_SERVER_NAMES_MAX: usize = 50;

/// The growth of one Ingress's server names, in bytes.
#[derive(Default)]
pub(super) struct ServerNameGrowth<'a> {
    /// The hosts that can use the default certificate instead of their first one, each with the size that this saves.
    pub postponable: Vec<(&'a str, usize)>,
    /// The growth that cannot wait, such as that for client authentication.
    pub urgent_bytes: usize,
    /// The size of the new empty entries that the Ingress causes. It is also contained in the other fields.
    pub caused_bytes: usize,
}

/// A server name that is larger than the memory which is used or held for it.
struct GrownEntry<'a> {
    owner: &'a Owner,
    spec: &'a ServerNameSpec,
    added_bytes: usize,
}

impl GrownEntry<'_> {
    fn is_protection(&self) -> bool {
        self.spec.client_auth.is_some() || self.spec.passthrough.is_some()
    }

    /// Returns the part of the growth that the entry would not have without its certificate.
    fn certificate_bytes(&self, caused_bytes: usize) -> usize {
        if self.is_protection() {
            json!({ "certificates": self.spec.certificates }).to_string().len().min(self.added_bytes)
        } else {
            self.added_bytes + caused_bytes
        }
    }
}

/// Compares the server names of `part` with the `served` ones. `document` is the JSON of `part`.
pub(super) fn server_name_growth<'a>(
    part: &'a Part,
    document: &Value,
    served: &ServedEntries,
    active: &ActiveDocument,
) -> HashMap<&'a Owner, ServerNameGrowth<'a>> {
    let (mut grown, mut name_counts, mut certificate_uses) =
        (HashMap::new(), HashMap::<&str, usize>::new(), HashMap::<&str, usize>::new());
    for (owner, listener, host) in server_name_owners(part) {
        let spec = part.document.listeners.get(listener).and_then(|own| own.server_names.get(host));
        let Some(spec) = spec.filter(|_| owner.id.kind == Kind::Ingress) else { continue };
        *name_counts.entry(&owner.id.name.namespace).or_default() += 1;
        spec.certificates.iter().for_each(|name| *certificate_uses.entry(name).or_default() += 1);
        let id = EntryId::ServerName { listener: listener.to_owned(), name: host.to_owned() };
        let bytes = document["listeners"][listener]["server_names"][host].to_string().len();
        let added_bytes = match active.recent_entries.occupied_bytes_of(&id, served) {
            0 => bytes + host.len() + ENTRY_OVERHEAD_BYTES,
            occupied => bytes.saturating_sub(occupied),
        };
        if added_bytes > 0 {
            grown.insert(host, GrownEntry { owner, spec, added_bytes });
        }
    }
    let mut caused = remove_empty_entries(&mut grown);
    let certified: HashSet<&str> = active.served_hosts.iter().map(|(_, host)| host.as_str()).collect();
    let mut by_owner = HashMap::<_, ServerNameGrowth<'_>>::new();
    for (host, entry) in grown {
        let (growth, caused_bytes) =
            (by_owner.entry(entry.owner).or_default(), caused.remove(host).unwrap_or(0));
        let gains_certificate = !entry.spec.certificates.is_empty() && !certified.contains(host);
        let certificate_bytes = if gains_certificate { entry.certificate_bytes(caused_bytes) } else { 0 };
        growth.caused_bytes += caused_bytes;
        growth.urgent_bytes += entry.added_bytes + caused_bytes - certificate_bytes;
        // The memory of a secret includes one server name.
        let is_one_of_many = entry.spec.certificates.iter().any(|name| certificate_uses[&**name] > 1)
            && name_counts[&*entry.owner.id.name.namespace] > FEW_SERVER_NAMES_MAX;
        if gains_certificate && (is_one_of_many || certificate_bytes > entry.added_bytes) {
            growth.postponable.push((host, certificate_bytes));
        }
    }
    by_owner
}

/// Removes the empty entries from `grown`, and returns their size by the wildcard in `grown` that causes them.
fn remove_empty_entries(grown: &mut HashMap<&str, GrownEntry<'_>>) -> HashMap<String, usize> {
    let empty = Vec::from_iter(grown.extract_if(|_, entry| *entry.spec == ServerNameSpec::default()));
    let mut caused = HashMap::<String, usize>::new();
    for (host, entry) in empty {
        if let Some(wildcard) = wider_hosts(host).find(|wider| grown.contains_key(&**wider)) {
            *caused.entry(wildcard).or_default() += entry.added_bytes;
        }
    }
    caused
}
