//! The `split` action, which distributes requests over several services by weight.

use std::sync::Arc;

use gogate_config::document::Share;
use http::{HeaderMap, StatusCode};

use super::service::ServiceTarget;
use crate::{
    policy::ShareEdits,
    routing::weighted_round_robin::WeightedRoundRobin,
    shared::Slots,
    upstream::{plan::Upstream, sticky},
};

#[derive(Debug)]
pub(crate) struct Split {
    pub(crate) round_robin: Arc<WeightedRoundRobin>,
    /// The shares, in the order of their weights in `round_robin`.
    pub(super) branches: Box<[Branch]>,
}

/// The destination of one share of the requests.
#[derive(Debug)]
pub(crate) enum Branch {
    Service(ServiceTarget, Option<Arc<ShareEdits>>),
    Status(StatusCode),
}

impl Branch {
    pub(crate) fn service(&self) -> Option<&ServiceTarget> {
        if let Self::Service(target, _) = self { Some(target) } else { None }
    }
}

impl Split {
    pub(super) fn new(
        shares: &[Share],
        previous: Option<&Arc<WeightedRoundRobin>>,
        branch: impl FnMut(&Share) -> Branch,
    ) -> Self {
        let weights = shares.iter().map(|share| (share.target.to_string().into(), share.weight)).collect();
        Self {
            round_robin: WeightedRoundRobin::new(weights, previous),
            branches: shares.iter().map(branch).collect(),
        }
    }

    /// Returns the first share of the service to which the client's sticky cookie belongs.
    pub(crate) fn sticky_branch(
        &self,
        upstreams: &Slots<Arc<Upstream>>,
        headers: &HeaderMap,
    ) -> Option<&Branch> {
        let mut services = self.branches.iter().filter_map(|branch| Some((branch, branch.service()?)));
        let upstreams = services.clone().map(|(_, target)| &*upstreams[target.upstream]);
        services.nth(sticky::pinned_service_index(upstreams, headers)?).map(|(branch, _)| branch)
    }

    /// Selects the share of the client's sticky cookie, or else the next share by weight.
    pub(crate) fn select(&self, upstreams: &Slots<Arc<Upstream>>, headers: &HeaderMap) -> &Branch {
        self.sticky_branch(upstreams, headers)
            .unwrap_or_else(|| &self.branches[self.round_robin.next_index()])
    }
}
