//! Translates one Ingress host or one HTTP route, or copies its entries from the cache.

use std::{hash::Hash, rc::Rc};

use super::{builder::PartBuilder, cache::TranslatedUnit, output::Part};
use crate::resources::{Kind, ObjectId};

impl PartBuilder<'_> {
    /// Adds the entries of one unit, and returns the result of `translate`. That function is not called if the cache has a
    /// unit with equal `inputs`. It returns its result, and whether it had no other effect than on the builder.
    pub fn add_unit<T: Clone + 'static>(
        &mut self,
        inputs: impl Hash,
        mut translate: impl FnMut(&mut Self) -> (T, bool),
    ) -> T {
        let Some(cache) = self.cache.as_deref_mut() else { return translate(self).0 };
        let (key, snapshot) = (cache.key(inputs), self.snapshot);
        let is_current = |unit: &Rc<TranslatedUnit>| {
            unit.lookups.iter().all(|(id, revision)| snapshot.revision_of(id) == *revision)
                && unit
                    .part
                    .assumed_outages
                    .iter()
                    .all(|(source, is_down)| snapshot.lacks_endpoints(source) == *is_down)
        };
        let (unit, is_reusable) = match cache.previous.remove(&key).filter(is_current) {
            Some(unit) => (unit, true),
            None => {
                cache.translated_units += 1;
                self.translate_alone(&mut translate)
            }
        };
        let Some(result) = unit.result.downcast_ref::<T>().cloned() else {
            return translate(self).0;
        };
        self.append(&unit.part);
        if let Some(cache) = self.cache.as_deref_mut().filter(|_| is_reusable) {
            cache.current.insert(key, unit);
        }
        result
    }

    fn translate_alone<T: 'static>(
        &self,
        translate: impl FnOnce(&mut Self) -> (T, bool),
    ) -> (Rc<TranslatedUnit>, bool) {
        let mut builder = self.for_one_unit();
        let (result, is_reusable) = translate(&mut builder);
        let services =
            builder.service_lookups.take().into_iter().map(|name| ObjectId { kind: Kind::Service, name });
        let part = builder.finish();
        let lookups = services.chain(part.referenced.iter().cloned());
        let lookups = lookups
            .map(|id| (self.snapshot.revision_of(&id), id))
            .map(|(revision, id)| (id, revision))
            .collect();
        (Rc::new(TranslatedUnit { part, lookups, result: Box::new(result) }), is_reusable)
    }

    fn append(&mut self, part: &Part) {
        let Part {
            document,
            secrets,
            endpoint_sources,
            referenced,
            assumed_outages,
            route_owners,
            secret_owners,
            key_pairs,
            stream_owners,
        } = part;
        let own = &mut self.part;
        for (name, service) in &document.services {
            if !own.document.services.contains_key(name) {
                own.document.services.insert(name.clone(), service.clone());
                own.endpoint_sources
                    .extend(endpoint_sources.get(name).map(|source| (name.clone(), source.clone())));
            }
        }
        own.document.policies.extend(document.policies.clone());
        own.document.budgets.extend(document.budgets.clone());
        own.document.certificates.extend(document.certificates.clone());
        own.secrets.extend(secrets.clone());
        own.key_pairs.extend(key_pairs.iter().cloned());
        own.stream_owners.extend_from_slice(stream_owners);
        own.referenced.extend(referenced.iter().cloned());
        own.assumed_outages.extend(assumed_outages.clone());
        for (name, owner) in secret_owners {
            self.record_secret_owner(name, owner.clone());
        }
        for (route, owner) in document.routes.iter().zip(route_owners) {
            self.owner.clone_from(owner);
            self.push_route(route.clone());
        }
    }
}
