//! `retries` of a route: when a request is sent again.

use std::time::Duration;

use super::super::{
    field::Field,
    kind::{
        DAY, KeywordParser, List, ValueParser, ValueSchema, duration_range, fn_parser, integer_range,
        keywords, list,
    },
    table::{open, section},
};

section! {
    /// Settings for retrying failed requests.
    pub struct Retries: Default => RetriesSpec {
        /// Maximum number of retries after the first attempt.
        attempts: u32 = open(integer_range(1, 10)).or("1"),
        /// The failures that trigger a retry.
        on: RetryOn as Vec<String> = open(fn_parser(parse_retry_on, || RETRY_ON.schema())).or("[connect, reset]"),
        /// Maximum delay before the first retry; it doubles with each retry.
        backoff: Duration = open(duration_range(Duration::ZERO, DAY)).or("25ms"),
        /// Maximum number of retries per 100 requests to the service.
        budget_percent: u32 = open(integer_range(0, 100)).or("20"),
    }
}

const RETRY_ON: List<KeywordParser<RetryOn>> = list("failures", keywords(&RetryOn::FAILURE_NAMES))
    .not_empty("the list is empty, so nothing would be sent again", "remove `retries`")
    .unique();

/// The failures that trigger a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RetryOn {
    /// The connection could not be established.
    pub connect: bool,
    /// The connection ended before the response, or the response is not HTTP.
    pub reset: bool,
    /// No response within the service's `timeouts.request`.
    pub timeout: bool,
    /// The endpoint responded with status 502.
    pub bad_gateway: bool,
    /// The endpoint responded with status 503.
    pub service_unavailable: bool,
    /// The endpoint responded with status 504.
    pub gateway_timeout: bool,
    /// A bit mask of the gRPC status codes to retry.
    pub grpc: u32,
}

impl RetryOn {
    const NO_FAILURES: Self = Self {
        connect: false,
        reset: false,
        timeout: false,
        bad_gateway: false,
        service_unavailable: false,
        gateway_timeout: false,
        grpc: 0,
    };

    /// The values accepted in `on`, including the retryable gRPC statuses.
    const FAILURE_NAMES: [(&str, Self); 12] = [
        ("connect", Self { connect: true, ..Self::NO_FAILURES }),
        ("reset", Self { reset: true, ..Self::NO_FAILURES }),
        ("timeout", Self { timeout: true, ..Self::NO_FAILURES }),
        ("502", Self { bad_gateway: true, ..Self::NO_FAILURES }),
        ("503", Self { service_unavailable: true, ..Self::NO_FAILURES }),
        ("504", Self { gateway_timeout: true, ..Self::NO_FAILURES }),
        ("grpc:aborted", Self { grpc: 1 << 10, ..Self::NO_FAILURES }),
        ("grpc:cancelled", Self { grpc: 1 << 1, ..Self::NO_FAILURES }),
        ("grpc:deadline_exceeded", Self { grpc: 1 << 4, ..Self::NO_FAILURES }),
        ("grpc:internal", Self { grpc: 1 << 13, ..Self::NO_FAILURES }),
        ("grpc:resource_exhausted", Self { grpc: 1 << 8, ..Self::NO_FAILURES }),
        ("grpc:unavailable", Self { grpc: 1 << 14, ..Self::NO_FAILURES }),
    ];

    fn union(self, other: Self) -> Self {
        Self {
            connect: self.connect || other.connect,
            reset: self.reset || other.reset,
            timeout: self.timeout || other.timeout,
            bad_gateway: self.bad_gateway || other.bad_gateway,
            service_unavailable: self.service_unavailable || other.service_unavailable,
            gateway_timeout: self.gateway_timeout || other.gateway_timeout,
            grpc: self.grpc | other.grpc,
        }
    }

    /// Returns whether any selected failure occurs after the request has been sent.
    #[must_use]
    pub fn is_after_sending(self) -> bool {
        Self { connect: false, ..self } != Self::NO_FAILURES
    }
}

fn parse_retry_on(field: &Field<'_>) -> Option<RetryOn> {
    Some(RETRY_ON.read(field)?.into_iter().fold(RetryOn::NO_FAILURES, RetryOn::union))
}
