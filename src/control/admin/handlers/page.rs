//! Which instances `GET /v1/services` responds with: its filters, its order and its pages.
//!
//! Invariants: filters come before the limit; pages go by id, so that an instance that is there throughout is on exactly one
//! of them, whatever changes in between; without filters a page costs what it holds. Neighbours: `services` asks, `instances`
//! writes.

use std::sync::Arc;

use gogate_cluster::state::{Instance, State};

use super::instances::Life;
use crate::{
    config::problem::shown,
    control::{admin::error::ApiError, search::contains},
};

/// The filters, order and page that a caller requests.
pub(crate) struct PageRequest {
    pub(crate) name: Option<String>,
    pub(crate) tag: Option<String>,
    pub(crate) search: Option<String>,
    pub(crate) after: Option<String>,
    pub(crate) sort: Option<String>,
    pub(crate) limit: Option<u64>,
}

/// A validated [`PageRequest`].
pub(crate) struct Page {
    pub(crate) name: Option<String>,
    pub(crate) tag: Option<String>,
    /// In lower case.
    search: String,
    order: Order,
    limit: usize,
}

enum Order {
    /// From the first id after this one.
    Id(String),
    Expiry,
}

type Instances<'a> = Box<dyn Iterator<Item = &'a Arc<Instance>> + 'a>;

impl Page {
    pub(crate) fn new(request: PageRequest) -> Result<Self, ApiError> {
        let PageRequest { name, tag, search, after, sort, limit } = request;
        let order = match (sort.as_deref(), after) {
            (None | Some("id"), after) => Order::Id(after.unwrap_or_default()),
            (Some("expiry"), None) => Order::Expiry,
            (Some("expiry"), Some(_)) => {
                return Err(ApiError::Malformed("`after` continues a list by id: leave `sort` out".into()));
            }
            (Some(other), _) => {
                return Err(ApiError::Malformed(format!("`sort` is id or expiry, not `{}`", shown(other))));
            }
        };
        let limit = limit.and_then(|limit| usize::try_from(limit).ok());
        let search = search.unwrap_or_default().to_lowercase();
        Ok(Self { name, tag, search, order, limit: limit.unwrap_or(usize::MAX) })
    }

    /// Its instances, and how many fit on all pages.
    pub(crate) fn select(&self, state: &State) -> (Vec<Life>, usize) {
        let registry = state.registry();
        let fits = |instance: &&Arc<Instance>| self.fits(instance);
        let total = match &self.name {
            Some(name) => registry.of_service(name).filter(fits).count(),
            None if self.tag.is_none() && self.search.is_empty() => registry.len(),
            None => registry.iter().filter(fits).count(),
        };
        let page = self.in_order(state).filter(fits).take(self.limit.min(total));
        (page.map(|instance| (state.expires_in_ms(&instance.id), instance.clone())).collect(), total)
    }

    fn in_order<'a>(&'a self, state: &'a State) -> Instances<'a> {
        let registry = state.registry();
        match (&self.name, &self.order) {
            (None, Order::Id(after)) => Box::new(registry.after(after)),
            (None, Order::Expiry) => Box::new(registry.by_expiry()),
            (Some(name), Order::Id(after)) => {
                Box::new(registry.of_service(name).skip_while(move |instance| *instance.id <= **after))
            }
            (Some(name), Order::Expiry) => {
                let mut all: Vec<_> = registry.of_service(name).collect();
                all.sort_by_cached_key(|instance| state.expires_in_ms(&instance.id).unwrap_or(u64::MAX));
                Box::new(all.into_iter())
            }
        }
    }

    fn fits(&self, Instance { id, name, address, tags, .. }: &Instance) -> bool {
        self.tag.as_ref().is_none_or(|tag| tags.contains(tag))
            && [&**id, &**name, address.as_str()].into_iter().any(|text| contains(text, &self.search))
    }
}
