//! Combines the shared routing table with a worker's own pools and counters.
//!
//! A [`View`] is rebuilt when the table changes, never per request. Unchanged routes and services keep their
//! state. Removed services are retired immediately, even if requests still refer to them.

use std::{collections::HashMap, rc::Rc, sync::Arc, time::Instant};

use gogate_http::worker::{Worker, metrics::RouteMetrics};

use crate::{routing::table::RoutingTable, upstream::LocalUpstream};

/// A routing table with one worker's state for it. A request uses the same view until it ends.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) table: Arc<RoutingTable>,
    /// This worker's request metrics, with one entry for each pair of route and service in the routing table.
    pub(crate) metrics: Vec<Rc<RouteMetrics>>,
    /// The worker's state for each service, parallel to the table's upstreams.
    pub(crate) upstreams: Vec<Rc<LocalUpstream>>,
}

impl View {
    /// Creates the view of `table`, reusing unchanged state from `previous`.
    pub(crate) fn new(table: Arc<RoutingTable>, previous: Option<&View>, worker: &Worker) -> Self {
        let since = table.since.unwrap_or_else(Instant::now);
        let upstream = |plan: &_, before: Option<&Rc<LocalUpstream>>| match before {
            Some(before) if Arc::ptr_eq(&before.plan, plan) => Rc::clone(before),
            before => Rc::new(LocalUpstream::new(Arc::clone(plan), before.map(Rc::as_ref), worker, since)),
        };
        // If only endpoints have changed, reuse the metrics and pair old and new services by index instead of
        // by name.
        if let Some(view) = previous.filter(|view| Arc::ptr_eq(&view.table.routing, &table.routing)) {
            let upstreams = table.upstreams.iter().zip(&view.upstreams);
            let upstreams = upstreams.map(|(plan, before)| upstream(plan, Some(before))).collect();
            return Self { metrics: view.metrics.clone(), upstreams, table };
        }
        let (routes, services) = previous.map_or((&[][..], &[][..]), |view| (&view.metrics, &view.upstreams));
        let mut services: HashMap<_, _> =
            services.iter().map(|before| (&*before.plan.name, before)).collect();
        let upstreams =
            table.upstreams.iter().map(|plan| upstream(plan, services.remove(&*plan.name))).collect();
        services.values().for_each(|gone| gone.retire_service(&worker.metrics, since));
        let mut routes: HashMap<_, _> =
            routes.iter().map(|metrics| (metrics.route_and_service_names(), metrics)).collect();
        let metrics = table.routing.counted.iter().map(|(route, service)| {
            routes
                .remove(&(route, service))
                .cloned()
                .unwrap_or_else(|| worker.metrics.take_retained_route_metrics(route, service))
        });
        let metrics = metrics.collect();
        routes.values().for_each(|gone| worker.metrics.retain_removed_route(gone, since));
        worker.metrics.update_configured_budgets(&table.routing.budgets, since);
        Self { metrics, upstreams, table }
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
                    let query = EndpointQuery { hash: Some(hash), pinned: None, tried: &[], now };
                    view.upstreams[0].choose(&query).unwrap().record_success(now);
                });
            }
        }
    }
}
