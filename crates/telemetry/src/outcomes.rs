//! Response counts by class of error, from which the cluster judges changes and canaries.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::histogram::Histogram;

/// A class of responses that can indicate a wrong configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorClass {
    /// A 5xx status, a truncated response, or a gRPC status that reports a failure of the server.
    Server,
    /// 404.
    NotFound,
    /// 401.
    Unauthorized,
    /// 403.
    Forbidden,
}

/// The number of all responses, and of those in each [`ErrorClass`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseCounts {
    /// The number of all responses.
    pub total: u64,
    errors: [u64; ErrorClass::ALL.len()],
}

/// The statuses and durations of a set of requests.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Outcomes {
    /// The responses by class.
    pub counts: ResponseCounts,
    /// The request durations.
    pub durations: Histogram,
}

/// The outcomes of the requests that one route sent to one service.
#[derive(Debug, Clone)]
pub struct RouteOutcomes {
    /// The route's name, which is empty for requests that matched no route.
    pub route: Arc<str>,
    /// The service's name, which is empty if no service was selected or the cache responded without the service.
    pub service: Arc<str>,
    /// The statuses and durations.
    pub outcomes: Outcomes,
}

impl ErrorClass {
    /// All classes, the most severe first.
    pub const ALL: [Self; 4] = [Self::Server, Self::NotFound, Self::Unauthorized, Self::Forbidden];

    /// Returns the name in messages, such as `5xx`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Server => "5xx",
            Self::NotFound => "404",
            Self::Unauthorized => "401",
            Self::Forbidden => "403",
        }
    }
}

impl ResponseCounts {
    /// Adds `count` responses with this status.
    pub fn record(&mut self, status: u16, count: u64) {
        self.total += count;
        let class = match status {
            500.. => ErrorClass::Server,
            404 => ErrorClass::NotFound,
            401 => ErrorClass::Unauthorized,
            403 => ErrorClass::Forbidden,
            _ => return,
        };
        self.errors[class as usize] += count;
    }

    /// Counts truncated responses as server errors. The total already includes these responses.
    pub fn add_truncated(&mut self, count: u64) {
        self.errors[ErrorClass::Server as usize] += count;
    }

    /// Counts failed gRPC calls as server errors. The larger number applies instead of the sum, because a
    /// failed call may also have had a 5xx status.
    pub fn include_failed_calls(&mut self, failed: u64) {
        let errors = &mut self.errors[ErrorClass::Server as usize];
        *errors = failed.max(*errors);
    }

    /// Returns the number of responses in `class`.
    #[must_use]
    pub fn errors(&self, class: ErrorClass) -> u64 {
        self.errors[class as usize].min(self.total)
    }

    /// Returns the fraction of responses in `class`, or 0 if there are no responses.
    #[must_use]
    pub fn share(&self, class: ErrorClass) -> f64 {
        self.errors(class) as f64 / self.total.max(1) as f64
    }

    /// Adds the counts of other responses.
    pub fn add(&mut self, other: &Self) {
        self.total += other.total;
        self.errors.iter_mut().zip(other.errors).for_each(|(sum, more)| *sum += more);
    }

    /// Returns the counts without those of `subset`.
    #[must_use]
    pub fn without(&self, subset: &Self) -> Self {
        let errors = std::array::from_fn(|class| self.errors[class].saturating_sub(subset.errors[class]));
        Self { total: self.total.saturating_sub(subset.total), errors }
    }
}

impl<'a> std::iter::Sum<&'a Self> for ResponseCounts {
    fn sum<I: Iterator<Item = &'a Self>>(all: I) -> Self {
        let mut sum = Self::default();
        all.for_each(|counts| sum.add(counts));
        sum
    }
}

impl Outcomes {
    /// Adds the outcomes of other requests.
    pub fn add(&mut self, other: &Self) {
        self.counts.add(&other.counts);
        self.durations.add(&other.durations);
    }

    /// Returns the outcomes since the earlier snapshot `before`.
    pub fn since(&self, before: &Self) -> Self {
        Self {
            counts: self.counts.without(&before.counts),
            durations: self.durations.since(&before.durations),
        }
    }
}
