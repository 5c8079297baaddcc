//! Stores one copy of each service and policy for all cached units, because thousands of hosts can use the same ones.

use std::{cell::Cell, collections::HashMap, rc::Rc};

use gogate_config::spec::{PolicySpec, ServiceSpec};

use super::output::Part;
use crate::resources::endpoints::EndpointSource;

#[derive(PartialEq)]
enum Content {
    Service(Box<ServiceSpec>, Option<EndpointSource>),
    Policy(Box<PolicySpec>),
}

pub(super) struct SharedEntry {
    name: String,
    content: Content,
    /// The number of the latest translation that has received this entry.
    added_in: Cell<u64>,
}

impl SharedEntry {
    /// Copies the entry into the part of the translation with this number, unless the part has an entry of that name.
    pub fn add_to(&self, part: &mut Part, translation: u64) {
        if self.added_in.replace(translation) == translation {
            return;
        }
        match &self.content {
            Content::Service(service, source) => {
                if !part.document.services.contains_key(&self.name) {
                    part.document.services.insert(self.name.clone(), ServiceSpec::clone(service));
                    part.endpoint_sources.extend(source.clone().map(|source| (self.name.clone(), source)));
                }
            }
            Content::Policy(policy) => {
                part.document.policies.entry(self.name.clone()).or_insert_with(|| PolicySpec::clone(policy));
            }
        }
    }
}

#[derive(Default)]
pub(super) struct SharedEntries(HashMap<String, Rc<SharedEntry>>);

impl SharedEntries {
    /// Moves the services and policies out of `part`, and returns their shared copies.
    pub fn take_from(&mut self, part: &mut Part) -> Box<[Rc<SharedEntry>]> {
        let mut sources = std::mem::take(&mut part.endpoint_sources);
        let services = std::mem::take(&mut part.document.services).into_iter().map(|(name, service)| {
            let source = sources.remove(&name);
            (name, Content::Service(Box::new(service), source))
        });
        let policies = std::mem::take(&mut part.document.policies).into_iter();
        let policies = policies.map(|(name, policy)| (name, Content::Policy(Box::new(policy))));
        services.chain(policies).map(|(name, content)| self.share(name, content)).collect()
    }

    fn share(&mut self, name: String, content: Content) -> Rc<SharedEntry> {
        if let Some(entry) = self.0.get(&name).filter(|entry| entry.content == content) {
            return Rc::clone(entry);
        }
        let entry = Rc::new(SharedEntry { name: name.clone(), content, added_in: Cell::new(0) });
        self.0.insert(name, Rc::clone(&entry));
        entry
    }

    /// Drops the entries that no unit uses.
    pub fn remove_unused(&mut self) {
        self.0.retain(|_, entry| Rc::strong_count(entry) > 1);
    }
}
