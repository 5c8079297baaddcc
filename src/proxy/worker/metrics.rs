//! What a worker counts.
//!
//! Job: plain integers that only one thread touches, keyed by what requests already hold; strings and label sets are
//! made at the scrape. Neighbours: `exchange` and `forward` count, `thread` turns it into [`Traffic`].

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    sync::Arc,
    time::Duration,
};

use http::Method;

use super::{activity::Activity, refused::RefusedKeys};
use crate::telemetry::metrics::{Bytes, Histogram, OTHER, RequestLabels, RequestTotals, Traffic};

/// What can be decided about a request that spends a budget: the last one passes all the same.
const DECISIONS: [&str; 3] = ["allowed", "refused", "tolerated"];

/// A number that goes up.
#[derive(Debug, Default)]
pub(crate) struct Counter(Cell<u64>);

/// What is counted for the worker as a whole.
#[derive(Debug, Default)]
pub(crate) struct WorkerMetrics {
    pub(crate) bytes: BodyBytes,
    pub(crate) refused: RefusedKeys,
    rejections: RefCell<BTreeMap<&'static str, u64>>,
    /// By budget: each of [`DECISIONS`]. A document has few: a short list is cheaper than a map.
    decisions: RefCell<Vec<(Arc<str>, [u64; DECISIONS.len()])>>,
    retries: RefCell<BTreeMap<(Arc<str>, &'static str), u64>>,
    mirrors: RefCell<BTreeMap<(Arc<str>, &'static str), u64>>,
}

/// Bytes of bodies that went between clients and endpoints.
#[derive(Debug, Default)]
pub(crate) struct BodyBytes {
    pub(crate) request: Counter,
    pub(crate) response: Counter,
}

/// What is counted for an endpoint.
#[derive(Debug, Default)]
pub(crate) struct EndpointMetrics {
    /// By status.
    responses: RefCell<Vec<(u16, u64)>>,
    durations: RefCell<Histogram>,
    pub(crate) bytes: BodyBytes,
}

/// What is counted for a route.
#[derive(Debug)]
pub(crate) struct RouteMetrics {
    route: Arc<str>,
    service: Arc<str>,
    pub(crate) bytes: BodyBytes,
    /// A route sees few methods and codes: a short list is cheaper than a map.
    responses: RefCell<Vec<(&'static str, u16, u64)>>,
    /// By `grpc-status`.
    grpc: RefCell<Vec<(u8, u64)>>,
    durations: RefCell<Histogram>,
}

// === impl Counter ===

impl Counter {
    pub(crate) fn add(&self, more: u64) {
        self.0.set(self.0.get() + more);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.get()
    }
}

// === impl WorkerMetrics ===

impl WorkerMetrics {
    /// Counts a request that the gateway refused or that failed.
    pub(crate) fn reject(&self, reason: &'static str) {
        *self.rejections.borrow_mut().entry(reason).or_default() += 1;
    }

    /// Counts a request that is sent again.
    pub(crate) fn retry(&self, service: &Arc<str>, reason: &'static str) {
        *self.retries.borrow_mut().entry((Arc::clone(service), reason)).or_default() += 1;
    }

    /// Counts a decision about a budget, which may only be tried out.
    pub(crate) fn decide(&self, budget: &Arc<str>, allowed: bool, enforced: bool) {
        let mut decisions = self.decisions.borrow_mut();
        let place = decisions
            .iter()
            .position(|(known, _)| Arc::ptr_eq(known, budget))
            .or_else(|| decisions.iter().position(|(known, _)| known == budget))
            .unwrap_or_else(|| {
                decisions.push((Arc::clone(budget), [0; DECISIONS.len()]));
                decisions.len() - 1
            });
        decisions[place].1[if allowed { 0 } else { 1 + usize::from(!enforced) }] += 1;
    }

    /// Counts what became of a copy of a request.
    pub(crate) fn mirror(&self, service: &Arc<str>, result: &'static str) {
        *self.mirrors.borrow_mut().entry((Arc::clone(service), result)).or_default() += 1;
    }

    /// Copies the metrics for a scrape.
    pub(crate) fn copy_to(&self, traffic: &mut Traffic) {
        traffic.bytes.add(self.bytes.get());
        traffic.rejections.clone_from(&self.rejections.borrow());
        traffic.retries.clone_from(&self.retries.borrow());
        for (budget, counts) in self.decisions.borrow().iter() {
            for (decision, count) in DECISIONS.into_iter().zip(counts) {
                *traffic.decisions.entry((Arc::clone(budget), decision)).or_default() += count;
            }
        }
        traffic.mirrors.clone_from(&self.mirrors.borrow());
    }
}

// === impl BodyBytes ===

impl BodyBytes {
    fn get(&self) -> Bytes {
        Bytes { request: self.request.get(), response: self.response.get() }
    }
}

// === impl EndpointMetrics ===

impl EndpointMetrics {
    /// Counts a request by the status of its response.
    pub(crate) fn count(&self, code: u16, duration: Duration) {
        self.durations.borrow_mut().observe(duration);
        let mut responses = self.responses.borrow_mut();
        match responses.iter_mut().find(|(seen, _)| *seen == code) {
            Some((_, count)) => *count += 1,
            None => responses.push((code, 1)),
        }
    }

    /// The metrics for a scrape.
    pub(crate) fn traffic(&self) -> RequestTotals {
        RequestTotals {
            codes: self.responses.borrow().iter().copied().collect(),
            durations: *self.durations.borrow(),
            bytes: self.bytes.get(),
            ..RequestTotals::default()
        }
    }
}

// === impl RouteMetrics ===

impl RouteMetrics {
    pub(crate) fn new(route: &Arc<str>, service: &Arc<str>) -> Self {
        Self {
            route: Arc::clone(route),
            service: Arc::clone(service),
            bytes: BodyBytes::default(),
            responses: RefCell::default(),
            grpc: RefCell::default(),
            durations: RefCell::default(),
        }
    }

    /// The route's and the service's name.
    pub(crate) fn names(&self) -> (&Arc<str>, &Arc<str>) {
        (&self.route, &self.service)
    }

    /// Counts a response.
    pub(crate) fn count(&self, method: &'static str, code: u16, duration: Duration) {
        self.durations.borrow_mut().observe(duration);
        let mut responses = self.responses.borrow_mut();
        let same = |(known, seen, _): &&mut (&'static str, u16, u64)| *seen == code && *known == method;
        match responses.iter_mut().find(same) {
            Some((_, _, count)) => *count += 1,
            None => responses.push((method, code, 1)),
        }
    }

    pub(crate) fn add_to(&self, activity: &mut Activity) {
        let responses = self.responses.borrow();
        if !responses.is_empty() {
            let from = |least| responses.iter().filter(|(_, code, _)| *code >= least).map(|own| own.2).sum();
            activity.count(Arc::clone(&self.route), [from(0), from(500)]);
            activity.durations.add(&self.durations.borrow());
        }
    }

    /// Counts what a gRPC call came to.
    pub(crate) fn count_grpc(&self, status: u8) {
        let mut grpc = self.grpc.borrow_mut();
        match grpc.iter_mut().find(|(seen, _)| *seen == status) {
            Some((_, count)) => *count += 1,
            None => grpc.push((status, 1)),
        }
    }

    /// Copies the metrics for a scrape.
    pub(crate) fn copy_to(&self, traffic: &mut Traffic) {
        let names = || (Arc::clone(&self.route), Arc::clone(&self.service));
        for (status, count) in self.grpc.borrow().iter() {
            let (route, service) = names();
            *traffic.grpc.entry((route, service, *status)).or_default() += count;
        }
        for (method, code, count) in self.responses.borrow().iter() {
            let (route, service) = names();
            *traffic.requests.entry(RequestLabels { route, service, method, code: *code }).or_default() +=
                count;
        }
        if self.durations.borrow().count() > 0 {
            traffic.durations.insert(names(), *self.durations.borrow());
            traffic.services.entry(Arc::clone(&self.service)).or_default().add(self.bytes.get());
        }
    }
}

/// A method as a label: from a closed set.
pub(crate) fn method_label(method: &Method) -> &'static str {
    match *method {
        Method::GET => "GET",
        Method::POST => "POST",
        Method::PUT => "PUT",
        Method::PATCH => "PATCH",
        Method::DELETE => "DELETE",
        Method::HEAD => "HEAD",
        Method::OPTIONS => "OPTIONS",
        Method::CONNECT => "CONNECT",
        Method::TRACE => "TRACE",
        _ => OTHER,
    }
}
