//! Translates one Ingress host or one HTTP route, or takes its entries from the cache.

use std::hash::Hash;

use super::{
    builder::PartBuilder,
    cache::{TranslatedUnit, TranslationCache},
    output::Part,
};
use crate::resources::{Kind, ObjectId};

impl PartBuilder<'_> {
    /// Adds the entries of one unit, and returns the result of `translate`. That function is not called if the cache has a
    /// unit with equal `inputs`. It returns its result, and whether it had no other effect than on the builder.
    pub fn add_unit<T: Clone + 'static>(
        &mut self,
        inputs: impl Hash,
        translate: impl FnOnce(&mut Self) -> (T, bool),
    ) -> T {
        let Some(cache) = self.cache.take() else { return translate(self).0 };
        let key = cache.key(inputs);
        let cached = cache.previous.remove(&key).and_then(|mut unit| {
            let result =
                unit.revalidate(self.snapshot).then(|| unit.result.downcast_ref::<T>().cloned())??;
            Some((unit, result, true))
        });
        let (unit, result, is_reusable) = cached.unwrap_or_else(|| self.translate_alone(cache, translate));
        self.append(&unit, cache.translation);
        if is_reusable {
            cache.current.insert(key, unit);
        }
        self.cache = Some(cache);
        result
    }

    fn translate_alone<T: Clone + 'static>(
        &self,
        cache: &mut TranslationCache,
        translate: impl FnOnce(&mut Self) -> (T, bool),
    ) -> (TranslatedUnit, T, bool) {
        cache.translated_units += 1;
        let mut builder = self.for_one_unit();
        let (result, is_reusable) = translate(&mut builder);
        let PartBuilder { mut part, routes, service_lookups, .. } = builder;
        let services = service_lookups.take().into_iter().map(|name| ObjectId { kind: Kind::Service, name });
        let lookups = services.chain(part.referenced.iter().cloned());
        let unit = TranslatedUnit {
            routes: routes.into_indexed(),
            lookups: lookups.map(|id| (id.clone(), self.snapshot.revision_of(&id))).collect(),
            checked_at: self.snapshot.lookup_revision,
            entries: cache.entries.take_from(&mut part),
            remainder: (part != Part::default()).then(|| Box::new(part)),
            result: Box::new(result.clone()),
        };
        (unit, result, is_reusable)
    }

    fn append(&mut self, unit: &TranslatedUnit, translation: u64) {
        unit.entries.iter().for_each(|entry| entry.add_to(&mut self.part, translation));
        for route in &unit.routes {
            self.routes.push(route.clone());
        }
        let Some(remainder) = &unit.remainder else { return };
        let Part {
            document,
            routes: _,
            endpoint_sources: _,
            gateway_listeners: _,
            gateway_hostnames: _,
            shadowed_fallbacks: _,
            has_excess_copies: _,
            secrets,
            referenced,
            assumed_outages,
            secret_owners,
            key_pairs,
            server_name_claims,
        } = &**remainder;
        let own = &mut self.part;
        own.document.budgets.extend(document.budgets.clone());
        own.document.certificates.extend(document.certificates.clone());
        for (name, value) in secrets {
            // Thousands of hosts can share one large value, which is copied only for the first.
            own.secrets.entry(name.clone()).or_insert_with(|| value.clone());
        }
        own.key_pairs.extend(key_pairs.iter().cloned());
        own.server_name_claims.extend_from_slice(server_name_claims);
        own.referenced.extend(referenced.iter().cloned());
        own.assumed_outages.extend(assumed_outages.clone());
        for (name, owner) in secret_owners {
            self.record_secret_owner(name, owner.clone());
        }
    }
}
