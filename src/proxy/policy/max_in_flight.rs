//! `max_in_flight`: no more requests than this at a time, on this node or, of a budget, in the cluster; others get 503 at
//! once.
//!
//! Invariant: a request counts from here to the last byte of its response, whatever becomes of it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};

use crate::proxy::{
    limiter::Limiter,
    policy::step::{InFlight, RequestStep},
    worker::{error::ProxyError, metrics::WorkerMetrics},
};

/// A policy's requests, counted over all routes that have it.
#[derive(Debug)]
pub(super) enum MaxInFlight {
    /// So many, and how many there are now.
    Own(usize, Arc<AtomicUsize>),
    Budget(Arc<str>, Arc<Limiter>),
}

// === impl MaxInFlight ===

impl MaxInFlight {
    pub(super) fn step(self) -> RequestStep {
        Box::new(move |request, state| {
            state.in_flight.extend(self.enter(request.at, request.metrics)?);
            Ok(None)
        })
    }

    fn enter(&self, at: Instant, metrics: &WorkerMetrics) -> Result<Option<InFlight>, ProxyError> {
        let allowed = match self {
            Self::Own(max, now) => {
                let before = now.fetch_add(1, Ordering::Relaxed);
                let entered = InFlight::Own(Arc::clone(now));
                (before < *max).then_some(entered)
            }
            Self::Budget(name, limiter) => {
                let entered = limiter.enter(at).then(|| InFlight::Budget(Arc::clone(limiter)));
                let enforced = limiter.budget().enforce;
                metrics.decide(name, entered.is_some(), enforced);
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
    use super::*;
    use crate::config::document::{Budget, BudgetKey, BudgetScope};

    #[test]
    fn who_leaves_makes_room_and_who_was_refused_takes_none() {
        let budget =
            Budget { in_flight: Some(2), scope: BudgetScope::Node, ..Budget::new(1, BudgetKey::Global) };
        let metrics = WorkerMetrics::default();
        for limit in [
            MaxInFlight::Own(2, Arc::default()),
            MaxInFlight::Budget("b".into(), Arc::new(Limiter::at_a_time(budget, None))),
        ] {
            let enter = || limit.enter(Instant::now(), &metrics);
            let first = enter().unwrap();
            let _second = enter().unwrap();
            assert!(enter().is_err() && enter().is_err());
            drop(first);
            let _third = enter().unwrap();
            assert!(enter().is_err());
        }
    }
}
