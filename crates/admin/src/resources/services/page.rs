//! Filtering, sorting and pagination for `GET /v1/services`.
//!
//! Filters apply before the limit. Pages are keyed by id, so an instance that stays registered appears on
//! exactly one page despite concurrent changes. Without filters, the cost of a page is proportional to its
//! size.

use std::sync::Arc;

use gogate_cluster::state::{Instance, State};
use gogate_config::problem::shown;
use gogate_control::search::contains;

use super::instances::ExpiringInstance;
use crate::error::ApiError;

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
    /// The search text, in lower case.
    search: String,
    order: Order,
    limit: usize,
}

enum Order {
    /// Sorts by id, starting after the given id.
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

    /// Returns the instances on this page, and the number of matches on all pages.
    pub(crate) fn select(&self, state: &State) -> (Vec<ExpiringInstance>, usize) {
        let registry = state.registry();
        let matches = |instance: &&Arc<Instance>| self.matches(instance);
        let total = match &self.name {
            Some(name) => registry.of_service(name).filter(matches).count(),
            None if self.tag.is_none() && self.search.is_empty() => registry.len(),
            None => registry.iter().filter(matches).count(),
        };
        let page = self.sorted_instances(state).filter(matches).take(self.limit.min(total));
        (page.map(|instance| (state.expires_in_ms(&instance.id), instance.clone())).collect(), total)
    }

    fn sorted_instances<'a>(&'a self, state: &'a State) -> Instances<'a> {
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

    fn matches(&self, Instance { id, name, address, tags, .. }: &Instance) -> bool {
        self.tag.as_ref().is_none_or(|tag| tags.contains(tag))
            && [&**id, &**name, address.as_str()].into_iter().any(|text| contains(text, &self.search))
    }
}
