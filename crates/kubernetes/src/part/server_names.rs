//! Finds the server names that Ingresses add to the active part.
//!
//! A host that is already served gains a server name without gaining a route, for example when its Secret is created. A wildcard also
//! causes an empty entry for every host below it, in any namespace.

use std::collections::HashMap;

use gogate_config::spec::ServerNameSpec;
use serde_json::Value;

use super::{
    limits::{Size, server_name_owners},
    memory_budget::{MEMORY_PER_CERTIFIED_NAME, memory_of_entries},
    output::Part,
    postponed_routes::wider_hosts,
    recent_entries::RecentEntries,
    served::{EntryId, ServedEntries},
};
use crate::resources::{Kind, object::Owner};

/// The hosts of a namespace may share certificates in any case if the namespace has at most this many server names.
const FEW_SERVER_NAMES_MAX: usize = 50;

/// An empty entry needs as much memory as this many bytes of routes, in addition to its host.
const EMPTY_ENTRY_BYTES: usize = 24;

/// The new server names of one Ingress.
#[derive(Default)]
pub(super) struct NewServerNames<'a> {
    /// The hosts that can use the default certificate instead, each with the memory that its entry needs.
    pub postponable: Vec<(&'a str, usize)>,
    /// The size of the entries for client authentication and passthrough, which cannot wait, with the empty entries that they cause.
    pub urgent_bytes: usize,
    /// The size of all empty entries that the Ingress causes.
    pub caused_bytes: usize,
}

/// Returns the server names that are not served, and for which no memory is held. `document` is the JSON of `part`.
pub(super) fn new_server_names<'a>(
    part: &'a Part,
    document: &Value,
    served: &ServedEntries,
    recent: &RecentEntries,
) -> HashMap<&'a Owner, NewServerNames<'a>> {
    let (mut new, mut name_counts, mut certificate_uses) =
        (HashMap::new(), HashMap::<&str, usize>::new(), HashMap::<&str, usize>::new());
    for (owner, listener, host) in server_name_owners(part) {
        let entry = part.document.listeners.get(listener).and_then(|own| own.server_names.get(host));
        let Some(entry) = entry.filter(|_| owner.id.kind == Kind::Ingress) else { continue };
        *name_counts.entry(&owner.id.name.namespace).or_default() += 1;
        entry.certificates.iter().for_each(|name| *certificate_uses.entry(name).or_default() += 1);
        let id = EntryId::ServerName { listener: listener.to_owned(), name: host.to_owned() };
        if !served.bytes.contains_key(&id) && recent.held_bytes_of([&id]) == 0 {
            new.insert(host, (owner, listener, entry));
        }
    }
    let empty = new.extract_if(|_, (.., entry)| **entry == ServerNameSpec::default());
    let empty_hosts = Vec::from_iter(empty.map(|(host, _)| host));
    let mut caused = HashMap::<String, usize>::new();
    for host in empty_hosts {
        if let Some(wildcard) = wider_hosts(host).find(|wider| new.contains_key(&**wider)) {
            *caused.entry(wildcard).or_default() += host.len() + EMPTY_ENTRY_BYTES;
        }
    }
    let mut by_owner = HashMap::<_, NewServerNames<'_>>::new();
    for (host, (owner, listener, entry)) in new {
        let (names, caused_bytes) = (by_owner.entry(owner).or_default(), caused.remove(host).unwrap_or(0));
        names.caused_bytes += caused_bytes;
        // The memory of a secret includes one server name.
        let is_shared = entry.certificates.iter().any(|name| certificate_uses[&**name] > 1);
        if entry.client_auth.is_some() || entry.passthrough.is_some() {
            let json = &document["listeners"][listener]["server_names"][host];
            names.urgent_bytes += host.len() + json.to_string().len() + caused_bytes;
        } else if caused_bytes > 0
            || is_shared && name_counts[&*owner.id.name.namespace] > FEW_SERVER_NAMES_MAX
        {
            let memory = MEMORY_PER_CERTIFIED_NAME + memory_of_entries(Size::of_bytes(caused_bytes));
            names.postponable.push((host, memory));
        }
    }
    by_owner
}
