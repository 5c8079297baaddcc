//! `retries` of a route: when a request is sent again.

use std::{
    ops::{Deref, RangeInclusive},
    time::Duration,
};

use serde_json::Value;

use super::super::{
    field::Field,
    kind::{
        DAY, FnParser, List, ValueParser, ValueSchema, duration_range, fn_parser, integer_range, keywords,
        list,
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

const RETRY_ON: List<FnParser<RetryOn>> = list("failures", fn_parser(parse_failure, failure_schema))
    .not_empty("the list is empty, so nothing would be sent again", "remove `retries`")
    .unique();

const ERROR_STATUSES: RangeInclusive<u16> = 400..=599;

/// The failures that trigger a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RetryOn {
    /// The connection could not be established.
    pub connect: bool,
    /// The connection ended before the response, or the response is not HTTP.
    pub reset: bool,
    /// No response within the service's `timeouts.request`.
    pub timeout: bool,
    /// Bit masks of the 4xx and the 5xx statuses to retry, indexed by their last two digits.
    pub statuses: [u128; 2],
    /// A bit mask of the gRPC status codes to retry.
    pub grpc: u32,
}

impl RetryOn {
    const NO_FAILURES: Self =
        Self { connect: false, reset: false, timeout: false, statuses: [0; 2], grpc: 0 };

    /// The keywords accepted in `on`, including the retryable gRPC statuses.
    const FAILURE_NAMES: [(&str, Self); 9] = [
        ("connect", Self { connect: true, ..Self::NO_FAILURES }),
        ("reset", Self { reset: true, ..Self::NO_FAILURES }),
        ("timeout", Self { timeout: true, ..Self::NO_FAILURES }),
        ("grpc:aborted", Self { grpc: 1 << 10, ..Self::NO_FAILURES }),
        ("grpc:cancelled", Self { grpc: 1 << 1, ..Self::NO_FAILURES }),
        ("grpc:deadline_exceeded", Self { grpc: 1 << 4, ..Self::NO_FAILURES }),
        ("grpc:internal", Self { grpc: 1 << 13, ..Self::NO_FAILURES }),
        ("grpc:resource_exhausted", Self { grpc: 1 << 8, ..Self::NO_FAILURES }),
        ("grpc:unavailable", Self { grpc: 1 << 14, ..Self::NO_FAILURES }),
    ];

    /// Adds an HTTP status to the failures. Ignores a status that is not from 400 to 599.
    #[must_use]
    pub fn with_status(mut self, status: u16) -> Self {
        if ERROR_STATUSES.contains(&status) {
            self.statuses[usize::from(status >= 500)] |= 1 << (status % 100);
        }
        self
    }

    /// Returns whether a response with this HTTP status triggers a retry.
    #[must_use]
    pub fn has_status(self, status: u16) -> bool {
        ERROR_STATUSES.contains(&status) && self.with_status(status) == self
    }

    fn union(self, other: Self) -> Self {
        Self {
            connect: self.connect || other.connect,
            reset: self.reset || other.reset,
            timeout: self.timeout || other.timeout,
            statuses: [self.statuses[0] | other.statuses[0], self.statuses[1] | other.statuses[1]],
            grpc: self.grpc | other.grpc,
        }
    }

    /// Returns whether any selected failure occurs after the request has been sent.
    #[must_use]
    pub fn is_after_sending(self) -> bool {
        Self { connect: false, ..self } != Self::NO_FAILURES
    }
}

/// The fields by which release 0.3.0 described three statuses. They can be read through a [`RetryOn`].
#[derive(Debug)]
pub struct GatewayStatuses {
    /// Whether 502 triggers a retry.
    #[deprecated(since = "0.4.0", note = "use `has_status(502)`")]
    pub bad_gateway: bool,
    /// Whether 503 triggers a retry.
    #[deprecated(since = "0.4.0", note = "use `has_status(503)`")]
    pub service_unavailable: bool,
    /// Whether 504 triggers a retry.
    #[deprecated(since = "0.4.0", note = "use `has_status(504)`")]
    pub gateway_timeout: bool,
}

// Real fields would break the programs for 0.4.0 that list all fields of a `RetryOn`.
impl Deref for RetryOn {
    type Target = GatewayStatuses;

    #[expect(deprecated, reason = "this provides the deprecated fields")]
    fn deref(&self) -> &GatewayStatuses {
        const fn from_bits(bits: u8) -> GatewayStatuses {
            GatewayStatuses {
                bad_gateway: bits & 1 != 0,
                service_unavailable: bits & 2 != 0,
                gateway_timeout: bits & 4 != 0,
            }
        }
        static ALL: [GatewayStatuses; 8] = [
            from_bits(0),
            from_bits(1),
            from_bits(2),
            from_bits(3),
            from_bits(4),
            from_bits(5),
            from_bits(6),
            from_bits(7),
        ];
        &ALL[(502..=504).rev().fold(0, |bits, status| bits << 1 | usize::from(self.has_status(status)))]
    }
}

fn parse_retry_on(field: &Field<'_>) -> Option<RetryOn> {
    Some(RETRY_ON.read(field)?.into_iter().fold(RetryOn::NO_FAILURES, RetryOn::union))
}

fn parse_failure(field: &Field<'_>) -> Option<RetryOn> {
    let Some(text) = field.scalar().filter(|text| text.starts_with(|c: char| c.is_ascii_digit())) else {
        return keywords(&RetryOn::FAILURE_NAMES).read(field);
    };
    let status = text.parse().ok().filter(|status| text.len() == 3 && ERROR_STATUSES.contains(status));
    if status.is_none() {
        field.problem("expected a single status from 400 to 599", None);
    }
    Some(RetryOn::NO_FAILURES.with_status(status?))
}

fn failure_schema() -> Value {
    let names = RetryOn::FAILURE_NAMES.iter().map(|(name, _)| Value::from(*name));
    let statuses = ERROR_STATUSES.flat_map(|status| [Value::from(status.to_string()), Value::from(status)]);
    serde_json::json!({ "enum": names.chain(statuses).collect::<Value>() })
}
