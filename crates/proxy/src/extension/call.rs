//! The settings of an extension, and the ways in which a call can end.

use std::{
    borrow::Cow,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use gogate_config::header_text::utf8_header_value;
use gogate_http::{
    head::grpc,
    worker::{
        error::{ExtensionFault, ProxyError},
        metrics::ServiceMetrics,
    },
};
use gogate_telemetry::clock::wall_clock_ms;
use http::{HeaderValue, StatusCode};

/// The minimum time between two warnings about one extension.
const WARNING_INTERVAL_MS: u64 = 10_000;

/// Maximum number of ignored fields that are remembered for one extension.
const LOGGED_FIELDS_MAX: usize = 32;

/// The size up to which gRPC servers and clients accept messages by default.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// The gRPC statuses with which servers refuse a large message: `RESOURCE_EXHAUSTED`, and `OUT_OF_RANGE` in tonic.
const OVERSIZE_STATUSES: [u8; 2] = [8, 11];
/// After a smaller body, these statuses mean an overload, unless their message reports a size.
const OVERSIZE_BYTES_MIN: usize = 64 << 10;

/// The service that a policy calls, and the rules for its failures.
#[derive(Debug)]
pub(crate) struct Extension {
    /// The name of the policy.
    name: Arc<str>,
    service: String,
    /// The index of the service in the table's upstreams.
    pub(crate) upstream: usize,
    /// The `:authority` of the calls.
    pub(crate) authority: HeaderValue,
    pub(crate) timeout: Duration,
    fails_open: bool,
    /// Maximum size of a message from the extension.
    pub(crate) message_bytes_max: usize,
    last_warning_ms: AtomicU64,
    /// The ignored fields that have been logged.
    logged_fields: [OnceLock<Box<str>>; LOGGED_FIELDS_MAX],
}

/// The reason why a call of an extension has failed.
#[derive(Debug)]
pub(crate) struct CallFailure {
    pub(crate) fault: ExtensionFault,
    /// The explanation for the operator. Clients never see it.
    pub(crate) cause: Cow<'static, str>,
    /// The status with which the extension itself has ended the call, if it has done so.
    pub(crate) grpc_status: Option<u8>,
}

/// The result of one request's call of an extension, as `gogate_extension_calls_total` reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallResult {
    /// The extension has let the request continue, with or without changes.
    Continued,
    /// The extension has denied the request, or has responded itself.
    Responded,
    Failed,
    FailedOpen,
    /// The request has ended while the extension was working on it.
    Cancelled,
}

impl Extension {
    pub(crate) fn new(
        name: &str,
        service: &str,
        upstream: usize,
        timeout: Duration,
        fails_open: bool,
    ) -> Self {
        // The name of a container's service has characters that are not allowed in a host name.
        let host = service.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
        Self {
            name: name.into(),
            service: service.to_owned(),
            upstream,
            authority: utf8_header_value(host).unwrap_or(HeaderValue::from_static("extension")),
            timeout,
            fails_open,
            message_bytes_max: MESSAGE_BYTES_MAX,
            last_warning_ms: AtomicU64::new(0),
            logged_fields: [const { OnceLock::new() }; LOGGED_FIELDS_MAX],
        }
    }

    /// Sends `host` as the `:authority` of the calls, in place of the service's name.
    pub(crate) fn with_host(mut self, host: Option<&HeaderValue>) -> Self {
        if let Some(host) = host {
            self.authority = host.clone();
        }
        self
    }

    /// Accepts messages that are large enough to replace a buffered body of `bytes`.
    pub(crate) fn with_body_size(self, bytes: usize) -> Self {
        Self { message_bytes_max: self.message_bytes_max + bytes, ..self }
    }

    /// Adds advice to a failure that may come from a proxy in front of the extension, which has no route for the call's host.
    pub(crate) fn explain(&self, failure: CallFailure, status: StatusCode) -> CallFailure {
        let may_lack_route = matches!(status, StatusCode::NOT_FOUND | StatusCode::MISDIRECTED_REQUEST)
            || failure.grpc_status == Some(grpc::UNIMPLEMENTED);
        if !may_lack_route {
            return failure;
        }
        let cause = format!(
            "{}; the call was for the host `{}`: if the extension is behind a proxy that routes by host, set the policy's `host`",
            failure.cause,
            self.authority.to_str().unwrap_or_default()
        );
        CallFailure { cause: cause.into(), ..failure }
    }

    /// Logs a failure, and returns the error for the client.
    pub(crate) fn report(&self, failure: &CallFailure) -> ProxyError {
        self.warn("an extension failed", &failure.cause);
        self.error(failure.fault)
    }

    /// Returns whether the request continues after `failure`. A body that may have been refused for its size never does,
    /// because a client could otherwise bypass the extension by padding the body.
    pub(crate) fn may_fail_open(&self, failure: &CallFailure, body_bytes: usize) -> bool {
        let is_oversize = (body_bytes >= OVERSIZE_BYTES_MIN || failure.cause.contains("large"))
            && failure.grpc_status.is_some_and(|status| OVERSIZE_STATUSES.contains(&status));
        self.fails_open && !is_oversize
    }

    /// Logs the header that makes a body unreadable, and returns the error for the client.
    pub(crate) fn refuse_encoded_body(&self, fault: ExtensionFault, label: &str) -> ProxyError {
        self.warn("refused a body with an encoding that an extension cannot read", label);
        self.error(fault)
    }

    pub(crate) fn error(&self, fault: ExtensionFault) -> ProxyError {
        ProxyError::Extension(Arc::clone(&self.name), fault)
    }

    /// Logs that a field of an answer has no effect. Each field is logged once, because an extension may set it in every answer.
    pub(crate) fn log_ignored(&self, field: &str) {
        const PROBLEM: &str = "ignored a field in an extension's answer";
        let mut is_new = false;
        let is_remembered = self.logged_fields.iter().any(|slot| {
            let logged = slot.get_or_init(|| {
                is_new = true;
                field.into()
            });
            **logged == *field
        });
        if is_new {
            tracing::warn!(policy = &*self.name, service = self.service, cause = field, "{PROBLEM}");
        } else if !is_remembered {
            self.warn(PROBLEM, field);
        }
    }

    /// Logs a warning, unless this extension has caused one recently.
    pub(crate) fn warn(&self, problem: &'static str, cause: &str) {
        let (now, last) = (wall_clock_ms(), self.last_warning_ms.load(Ordering::Relaxed));
        if now.abs_diff(last) >= WARNING_INTERVAL_MS {
            self.last_warning_ms.store(now, Ordering::Relaxed);
            tracing::warn!(
                policy = &*self.name,
                service = self.service,
                fail_open = self.fails_open,
                cause,
                "{problem}"
            );
        }
    }
}

impl CallFailure {
    pub(crate) const TIMEOUT: Self = Self {
        fault: ExtensionFault::Timeout,
        cause: Cow::Borrowed("no response within the policy's timeout"),
        grpc_status: None,
    };

    pub(crate) fn unavailable(cause: impl Into<Cow<'static, str>>) -> Self {
        Self { fault: ExtensionFault::Unavailable, cause: cause.into(), grpc_status: None }
    }

    pub(crate) fn invalid(cause: impl Into<Cow<'static, str>>) -> Self {
        Self { fault: ExtensionFault::Invalid, cause: cause.into(), grpc_status: None }
    }
}

impl CallResult {
    pub(crate) fn count(self, metrics: &ServiceMetrics) {
        metrics.count_extension_call(match self {
            Self::Continued => "continued",
            Self::Responded => "responded",
            Self::Failed => "failed",
            Self::FailedOpen => "failed_open",
            Self::Cancelled => "cancelled",
        });
    }
}
