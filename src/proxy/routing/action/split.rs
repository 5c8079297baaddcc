//! The `split` action, which distributes requests over several services by weight.

use std::sync::Arc;

use http::HeaderMap;

use super::service::ServiceTarget;
use crate::{
    config::document::Share,
    proxy::{
        routing::weighted_round_robin::WeightedRoundRobin,
        upstream::{plan::Upstream, sticky},
    },
};

#[derive(Debug)]
pub(crate) struct Split {
    pub(crate) round_robin: Arc<WeightedRoundRobin>,
    /// The services, in the order of their weights in `round_robin`.
    branches: Box<[ServiceTarget]>,
}

impl Split {
    pub(super) fn new(
        shares: &[Share],
        previous: Option<&Arc<WeightedRoundRobin>>,
        branch: impl FnMut(&Share) -> ServiceTarget,
    ) -> Self {
        let weights = shares.iter().map(|share| (share.service.as_str().into(), share.weight)).collect();
        Self {
            round_robin: WeightedRoundRobin::new(weights, previous),
            branches: shares.iter().map(branch).collect(),
        }
    }

    /// Returns the service to which the client's sticky cookie belongs.
    pub(crate) fn sticky_service(
        &self,
        upstreams: &[Arc<Upstream>],
        headers: &HeaderMap,
    ) -> Option<&ServiceTarget> {
        let upstreams = self.branches.iter().map(|branch| &*upstreams[branch.upstream]);
        sticky::pinned_service_index(upstreams, headers).map(|index| &self.branches[index])
    }

    /// Selects the service of the client's sticky cookie, or else the next service by weight.
    pub(crate) fn select(&self, upstreams: &[Arc<Upstream>], headers: &HeaderMap) -> &ServiceTarget {
        self.sticky_service(upstreams, headers)
            .unwrap_or_else(|| &self.branches[self.round_robin.next_index()])
    }
}
