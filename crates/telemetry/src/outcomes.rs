//! Response counts by class of error, from which the cluster judges changes and canaries.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use super::{histogram::Histogram, logins::LoginCounts, waits::WaitCounts};

/// Follows the name of a route in [`RouteOutcomes::route`] to name its logins. They are judged separately, because the requests of
/// users who are already logged in would hide that all logins fail.
pub const LOGINS_SUFFIX: &str = " (logins)";
/// Follows the name of a route to name the sticky sessions that began during its canary's current step. The route's own outcomes
/// include those requests too.
pub const NEW_SESSIONS_SUFFIX: &str = " (new sessions)";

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
    /// 400.
    BadRequest,
    /// 429.
    TooManyRequests,
    /// Any other 4xx status, or a gRPC status that has no class of its own.
    OtherClientError,
    /// A redirect to the requested URL, or to a URL from which the client has just been redirected.
    RedirectLoop,
}

/// The meaning of one request for the analysis of changes and canaries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    /// The request has ended with a success, or with an error of this class.
    Response(Option<ErrorClass>),
    /// The client has left while it waited.
    Abandonment,
}

/// The number of classes that release 0.4.0 counts. They are serialized separately, because that release must be able to
/// parse the counts during a rolling upgrade.
const FIRST_CLASSES: usize = 4;

/// The number of all responses, and of those in each [`ErrorClass`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseCounts {
    /// The number of all responses.
    pub total: u64,
    errors: [u64; FIRST_CLASSES],
    #[serde(default)]
    later_errors: [u64; ErrorClass::BY_SEVERITY.len() - FIRST_CLASSES],
    /// The number of responses that were checked for `later_errors`.
    #[serde(default)]
    later_total: u64,
    /// The waiting times, which also count the requests that have received no response.
    #[doc(hidden)]
    #[serde(default)]
    pub waits: WaitCounts,
    /// The requests that needed a login.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "LoginCounts::is_empty")]
    pub logins: LoginCounts,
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
    /// The classes of release 0.4.0.
    #[deprecated(since = "0.5.0", note = "use `BY_SEVERITY`, which also has the newer classes")]
    pub const ALL: [Self; 4] = [Self::Server, Self::NotFound, Self::Unauthorized, Self::Forbidden];

    /// All classes, the most severe first.
    pub const BY_SEVERITY: [Self; 8] = [
        Self::Server,
        Self::NotFound,
        Self::Unauthorized,
        Self::Forbidden,
        Self::BadRequest,
        Self::TooManyRequests,
        Self::OtherClientError,
        Self::RedirectLoop,
    ];

    /// Returns the class of an HTTP status, or `None` if the status is no error. 499 means that the client has left.
    #[must_use]
    #[inline]
    pub fn of_status(status: u16) -> Option<Self> {
        match status {
            ..400 | 499 => None,
            500.. => Some(Self::Server),
            404 => Some(Self::NotFound),
            401 => Some(Self::Unauthorized),
            403 => Some(Self::Forbidden),
            400 => Some(Self::BadRequest),
            429 => Some(Self::TooManyRequests),
            _ => Some(Self::OtherClientError),
        }
    }

    /// Returns the class of a gRPC status, or `None` for OK and CANCELLED.
    #[must_use]
    pub fn of_grpc_status(status: u8) -> Option<Self> {
        match status {
            0 | 1 => None,
            2 | 4 | 12..=15 => Some(Self::Server),
            5 => Some(Self::NotFound),
            16 => Some(Self::Unauthorized),
            7 => Some(Self::Forbidden),
            3 => Some(Self::BadRequest),
            8 => Some(Self::TooManyRequests),
            _ => Some(Self::OtherClientError),
        }
    }

    /// Returns the name in messages, such as `5xx`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Server => "5xx",
            Self::NotFound => "404",
            Self::Unauthorized => "401",
            Self::Forbidden => "403",
            Self::BadRequest => "400",
            Self::TooManyRequests => "429",
            Self::OtherClientError => "other 4xx",
            Self::RedirectLoop => "redirect loops",
        }
    }
}

impl ResponseCounts {
    /// Adds `count` responses with this status.
    pub fn record(&mut self, status: u16, count: u64) {
        self.record_class(ErrorClass::of_status(status), count);
    }

    /// Adds `count` responses of this class, which is `None` for successes.
    #[inline]
    pub fn record_class(&mut self, class: Option<ErrorClass>, count: u64) {
        self.total += count;
        self.later_total += count;
        if let Some(class) = class {
            self.add_errors(class, count);
        }
    }

    /// Counts responses as errors of `class`. The total already includes these responses.
    pub fn add_errors(&mut self, class: ErrorClass, count: u64) {
        match (class as usize).checked_sub(FIRST_CLASSES) {
            None => self.errors[class as usize] += count,
            Some(index) => self.later_errors[index] += count,
        }
    }

    /// Counts truncated responses as server errors. The total already includes these responses.
    pub fn add_truncated(&mut self, count: u64) {
        self.add_errors(ErrorClass::Server, count);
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
        let index = (class as usize).checked_sub(FIRST_CLASSES);
        index
            .map_or_else(|| self.errors[class as usize], |index| self.later_errors[index])
            .min(self.sample_size(class))
    }

    /// Returns the number of responses that were checked for `class`. It is below the total if nodes of an earlier release
    /// have counted some responses.
    #[must_use]
    pub fn sample_size(&self, class: ErrorClass) -> u64 {
        if (class as usize) < FIRST_CLASSES { self.total } else { self.later_total }
    }

    /// Returns the fraction of responses in `class`, or 0 if there are no responses.
    #[must_use]
    pub fn share(&self, class: ErrorClass) -> f64 {
        self.errors(class) as f64 / self.sample_size(class).max(1) as f64
    }

    /// Adds the counts of other responses.
    pub fn add(&mut self, other: &Self) {
        self.total += other.total;
        self.logins = self.logins.combine(other.logins, u32::saturating_add);
        self.waits = self.waits.plus(&other.waits);
        self.errors.iter_mut().zip(other.errors).for_each(|(sum, more)| *sum += more);
        self.later_total += other.later_total;
        self.later_errors.iter_mut().zip(other.later_errors).for_each(|(sum, more)| *sum += more);
    }

    /// Returns the counts without those of `subset`.
    #[must_use]
    pub fn without(&self, subset: &Self) -> Self {
        Self {
            waits: self.waits.minus(&subset.waits),
            logins: self.logins.combine(subset.logins, u32::saturating_sub),
            total: self.total.saturating_sub(subset.total),
            errors: std::array::from_fn(|class| self.errors[class].saturating_sub(subset.errors[class])),
            later_total: self.later_total.saturating_sub(subset.later_total),
            later_errors: std::array::from_fn(|class| {
                self.later_errors[class].saturating_sub(subset.later_errors[class])
            }),
        }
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
    /// Counts a request. For an abandoned request, `duration` is the time for which its client has waited.
    #[doc(hidden)]
    #[inline]
    pub fn record(&mut self, evidence: Evidence, duration: Duration) {
        let Evidence::Response(error) = evidence else { return self.counts.waits.record_abandoned(duration) };
        self.counts.record_class(error, 1);
        self.counts.waits.record_answered(duration);
        self.durations.observe(duration);
    }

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
