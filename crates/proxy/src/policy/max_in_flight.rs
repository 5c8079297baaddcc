//! The `max_in_flight` policy, which rejects requests with 503 above a concurrency limit.
//!
//! The limit applies either to this node or to the whole cluster. A request counts until its response has
//! been sent or aborted.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};

use gogate_http::worker::{error::ProxyError, metrics::WorkerMetrics};

use crate::{
    limiter::Limiter,
    policy::step::{InFlightPermit, RequestStep},
};

/// A concurrency limit, shared by all routes that use the policy.
#[derive(Debug)]
pub(super) enum MaxInFlight {
    /// The limit for this node and the current number of requests.
    Node(usize, Arc<AtomicUsize>),
    Budget(Arc<str>, Arc<Limiter>),
}

impl MaxInFlight {
    pub(super) fn into_request_step(self) -> RequestStep {
        Box::new(move |request, state| {
            state.in_flight.extend(self.try_acquire(request.at, request.metrics)?);
            Ok(None)
        })
    }

    fn try_acquire(
        &self,
        at: Instant,
        metrics: &WorkerMetrics,
    ) -> Result<Option<InFlightPermit>, ProxyError> {
        let allowed = match self {
            Self::Node(max, count) => {
                let before = count.fetch_add(1, Ordering::Relaxed);
                let entered = InFlightPermit::Node(Arc::clone(count));
                (before < *max).then_some(entered)
            }
            Self::Budget(name, limiter) => {
                let entered = limiter
                    .try_acquire_concurrency_slot(at)
                    .then(|| InFlightPermit::Budget(Arc::clone(limiter)));
                let enforced = limiter.budget().enforce;
                metrics.count_rate_limit_decision(name, entered.is_some(), enforced);
                if !enforced {
                    return Ok(entered);
                }
                entered
            }
        };
        allowed.map(Some).ok_or(ProxyError::TooManyInFlight)
    }
}

#[cfg(test)]
mod tests {
    use gogate_config::document::{Budget, BudgetKey, BudgetScope};

    use super::*;

    #[test]
    fn a_finished_request_frees_its_permit_and_a_rejected_request_holds_none() {
        let budget =
            Budget { in_flight: Some(2), scope: BudgetScope::Node, ..Budget::new(1, BudgetKey::Global) };
        let metrics = WorkerMetrics::default();
        for limit in [
            MaxInFlight::Node(2, Arc::default()),
            MaxInFlight::Budget("b".into(), Arc::new(Limiter::concurrency(budget, None))),
        ] {
            let enter = || limit.try_acquire(Instant::now(), &metrics);
            let first = enter().unwrap();
            let _second = enter().unwrap();
            assert!(enter().is_err() && enter().is_err());
            drop(first);
            let _third = enter().unwrap();
            assert!(enter().is_err());
        }
    }
}
