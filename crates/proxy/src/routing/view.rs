//! Combines the shared routing table with a worker's own pools and counters.
//!
//! A [`View`] is rebuilt when the table changes, never per request. Unchanged routes and services keep their
//! state. Removed services are retired immediately, even if requests still refer to them.

use std::{collections::HashMap, rc::Rc, sync::Arc, time::Instant};

use gogate_http::worker::{Worker, metrics::RouteMetrics};

use crate::{routing::table::RoutingTable, shared::Slots, upstream::LocalUpstream};

/// A routing table with one worker's state for it. A request uses the same view until it ends.
#[derive(Debug, Clone, Default)]
pub(crate) struct View {
    pub(crate) table: Arc<RoutingTable>,
    /// This worker's request metrics, with one entry for each pair of route and service in the routing table.
    pub(crate) metrics: Slots<Rc<RouteMetrics>>,
    /// The worker's state for each service, parallel to the table's upstreams.
    pub(crate) upstreams: Slots<Rc<LocalUpstream>>,
}

impl View {
    /// Creates the view of `table`, reusing unchanged state from `previous`.
    pub(crate) fn new(table: Arc<RoutingTable>, previous: Option<&View>, worker: &Worker) -> Self {
        let since = table.since.unwrap_or_else(Instant::now);
        let mut view = previous.cloned().unwrap_or_default();
        let before = std::mem::replace(&mut view.table, table);
        view.update_upstreams(&before, worker, since);
        view.update_metrics(&before, worker, since);
        if !Arc::ptr_eq(&before.routing.budgets, &view.table.routing.budgets) {
            worker.metrics.update_configured_budgets(&view.table.routing.budgets, since);
        }
        view
    }

    /// Replaces the state of the services that have changed since the table `before`. A service is found by its name,
    /// because it gets another index when the whole document is compiled.
    fn update_upstreams(&mut self, before: &RoutingTable, worker: &Worker, since: Instant) {
        let changed = self.table.upstreams.differences(&before.upstreams, Arc::ptr_eq);
        let old = changed.iter().filter_map(|index| self.upstreams.set(*index, None));
        let mut old: HashMap<_, _> =
            old.map(|upstream| (Arc::clone(&upstream.plan.name), upstream)).collect();
        for (index, plan) in
            changed.into_iter().filter_map(|index| Some((index, self.table.upstreams.get(index)?)))
        {
            let upstream = match old.remove(&plan.name) {
                Some(old) if Arc::ptr_eq(&old.plan, plan) => old,
                old => Rc::new(LocalUpstream::new(
                    Arc::clone(plan),
                    old.as_deref(),
                    worker,
                    since,
                    self.table.zone.as_ref(),
                    &self.table.families,
                )),
            };
            self.upstreams.set(index, Some(upstream));
        }
        old.values().for_each(|removed| removed.retire_service(&worker.metrics, since));
    }

    fn update_metrics(&mut self, before: &RoutingTable, worker: &Worker, since: Instant) {
        let (labels, old_labels) = (&self.table.routing.counted, &before.routing.counted);
        let changed = labels.differences(old_labels, PartialEq::eq);
        let mut old: HashMap<_, _> = changed
            .iter()
            .filter_map(|index| Some((old_labels.get(*index)?, self.metrics.set(*index, None)?)))
            .collect();
        for (index, own) in changed.into_iter().filter_map(|index| Some((index, labels.get(index)?))) {
            let metrics =
                old.remove(own).unwrap_or_else(|| worker.metrics.take_retained_route_metrics(&own.0, &own.1));
            self.metrics.set(index, Some(metrics));
        }
        old.values().for_each(|removed| worker.metrics.retain_removed_route(removed, since));
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use super::*;
    use crate::upstream::EndpointQuery;

    #[test]
    #[ignore = "microbenchmark; run it in a release build"]
    fn prints_what_endpoint_selection_costs() {
        for balance in [
            "round_robin",
            "weighted_round_robin",
            "least_connections",
            "peak_ewma",
            "random",
            "consistent_hash, hash_on: path",
        ] {
            for endpoints in [3, 100] {
                let mut text = format!("services: {{ s: {{ balance: {balance}, endpoints: [");
                for number in 1..=endpoints {
                    write!(text, "{{ address: '10.0.0.{number}:80', weight: {} }}, ", number % 3 + 1)
                        .unwrap();
                }
                let document = gogate_config::check::document(&(text + "] } }")).unwrap();
                let table =
                    RoutingTable::compile(1, &document, &[].into(), &RoutingTable::default()).unwrap();
                let view = View::new(Arc::new(table), None, &Worker::new(0, None, None));
                let now = Instant::now();
                let mut hash = 0_u64;
                crate::cost::print(&format!("{balance} among {endpoints}"), || {
                    hash = hash.wrapping_add(0x9e37_79b9_7f4a_7c15);
                    let query = EndpointQuery { hash: Some(hash), ..EndpointQuery::any(now) };
                    view.upstreams[0].choose(&query).unwrap().record_accepted_stream(now);
                });
            }
        }
    }
}
