//! A worker's bounded random sample of recent requests, for the impact preview of a dry run.
//!
//! Whenever the buffer is full, half of it is dropped and the sampling rate is halved. The number of sampled
//! requests therefore grows only with the logarithm of the traffic, and every other request costs one decrement.

use std::{
    cell::{Cell, RefCell},
    time::{Duration, Instant},
};

use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};

/// Maximum number of samples in one period.
const SAMPLES_MAX: usize = 384;

/// The samples of the current and the previous period are retained.
const PERIOD: Duration = Duration::from_secs(300);

/// The properties of a request that decide its route. It holds no header or query values.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RequestSample {
    /// The name of the listener that received the request.
    pub listener: Box<str>,
    /// The request method.
    pub method: Box<str>,
    /// The requested host.
    pub host: Box<str>,
    /// The path, without the query.
    pub path: Box<str>,
    /// The ids of the document's header and query conditions that the request met.
    pub conditions: Box<[u64]>,
    /// The number of requests that this sample represents.
    pub weight: u64,
}

/// A bounded random sample of one worker's recent requests.
#[derive(Debug)]
pub struct RequestSampler {
    /// The number of requests to skip before the next sample.
    skip: Cell<u64>,
    /// The mean distance between samples.
    stride: Cell<u64>,
    period_start: Cell<Instant>,
    current: RefCell<Vec<RequestSample>>,
    previous: RefCell<Vec<RequestSample>>,
}

impl RequestSample {
    /// Drops a random half of `samples`, and doubles the weight of the rest.
    pub fn halve(samples: &mut Vec<Self>) {
        samples.shuffle(&mut rand::rng());
        samples.truncate(samples.len() / 2);
        samples.iter_mut().for_each(|sample| sample.weight *= 2);
    }
}

impl RequestSampler {
    pub(crate) fn new() -> Self {
        Self {
            skip: Cell::new(0),
            stride: Cell::new(1),
            period_start: Cell::new(Instant::now()),
            current: RefCell::default(),
            previous: RefCell::default(),
        }
    }

    /// Counts a request, and returns whether the caller must [add](Self::add) it.
    #[inline]
    pub fn is_due(&self) -> bool {
        let skip = self.skip.get();
        self.skip.set(skip.saturating_sub(1));
        skip == 0
    }

    /// Stores a sampled request. If the sample is full, half of it is discarded.
    pub fn add(&self, sample: RequestSample, random: u64) {
        let mut current = self.current.borrow_mut();
        current.push(RequestSample { weight: self.stride.get(), ..sample });
        if current.len() >= SAMPLES_MAX {
            RequestSample::halve(&mut current);
            self.stride.set(self.stride.get() * 2);
        }
        // The distance is random, because a fixed distance could resonate with a client's request pattern.
        self.skip.set(random % (2 * self.stride.get() - 1));
    }

    /// Begins a new period if the current period is over.
    pub fn expire(&self, now: Instant) {
        if now.saturating_duration_since(self.period_start.get()) >= PERIOD {
            self.previous.replace(self.current.take());
            self.period_start.set(now);
            self.stride.set(1);
            self.skip.set(0);
        }
    }

    /// Returns the sampled requests of the current and the previous period.
    pub fn samples(&self) -> Vec<RequestSample> {
        self.previous.borrow().iter().chain(&*self.current.borrow()).cloned().collect()
    }
}
