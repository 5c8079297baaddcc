//! The audit log, which has a line for every requested change and every denied call.
//!
//! A line records the caller, address, call and outcome. It never contains a token, nor the query, where a
//! token may have been put by mistake. A call is logged even if the client disconnects, because the change
//! may still be applied. Only the directive `audit=off` in `log.level` disables the log. Lines about
//! unauthenticated and rate-limited calls are limited per address.

use gogate_config::problem::shown;
use http::{HeaderMap, StatusCode, request::Parts};

use crate::{
    auth::{Access, Caller, Origin},
    call::Call,
    response::{CONFIG_VERSION_HEADER, Response},
};

/// The tracing target of audit log lines.
const AUDIT_LOG_TARGET: &str = gogate_telemetry::AUDIT;

/// A response extension that names the affected resource for the audit log.
#[derive(Debug, Clone)]
pub(crate) struct AuditSubject(pub(crate) String);

/// The status that is logged if the client disconnects before the response, as in nginx.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// The details of a request that are collected for the audit log while the request is processed.
pub(crate) struct ReceivedCall<'a> {
    pub(crate) access: &'a Access,
    pub(crate) origin: &'a Origin,
    pub(crate) head: Parts,
    pub(crate) call: Option<&'static Call>,
    pub(crate) caller: Option<Caller>,
    is_logged: bool,
}

impl<'a> ReceivedCall<'a> {
    pub(crate) fn new(access: &'a Access, origin: &'a Origin, head: Parts) -> Self {
        Self { access, origin, head, call: None, caller: None, is_logged: false }
    }

    /// Writes an audit log line if the call is audited, was denied, or has an [`AuditSubject`].
    pub(crate) fn log(mut self, status: StatusCode, response: &Response) {
        self.is_logged = true;
        let refused = matches!(
            status,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS
        );
        let subject = response.extensions().get::<AuditSubject>();
        if !refused && !self.is_audited() && subject.is_none() {
            return;
        }
        let mut last = false;
        if refused && (self.caller_name().is_none() || status == StatusCode::TOO_MANY_REQUESTS) {
            match self.access.should_log_refusal(self.origin) {
                None => return,
                Some(is_last) => last = is_last,
            }
        }
        let version = response.headers().get(CONFIG_VERSION_HEADER).and_then(|value| value.to_str().ok());
        self.write_line(if refused { "refused" } else { "request" }, status.as_u16(), subject, version);
        if last {
            tracing::info!(
                target: AUDIT_LOG_TARGET,
                from = %self.origin.address.ip().to_canonical(),
                "audit: further refusals to this address are not logged for up to a minute (too many admin API requests from this client were denied)"
            );
        }
    }

    fn is_audited(&self) -> bool {
        self.call.is_some_and(Call::is_audited)
    }

    fn caller_name(&self) -> Option<&str> {
        self.caller.as_ref().and_then(Caller::name)
    }

    fn write_line(&self, what: &str, outcome: u16, subject: Option<&AuditSubject>, version: Option<&str>) {
        tracing::info!(
            target: AUDIT_LOG_TARGET,
            by = self.caller_name().unwrap_or("-"),
            from = %self.origin.address.ip().to_canonical(),
            method = %self.head.method,
            path = %shown(self.head.uri.path()),
            outcome,
            about = subject.map(|subject| shown(&subject.0)),
            version,
            request_id = request_id(&self.head.headers),
            "audit: {what}"
        );
    }
}

impl Drop for ReceivedCall<'_> {
    fn drop(&mut self) {
        if !self.is_logged && self.is_audited() {
            self.write_line("request", CLIENT_CLOSED_REQUEST, None, None);
        }
    }
}

/// Returns the caller's `X-Request-Id` if it is short and printable.
fn request_id(headers: &HeaderMap) -> Option<&str> {
    let text = headers.get("x-request-id")?.to_str().ok()?;
    (text.len() <= 128 && text.bytes().all(|byte| byte.is_ascii_graphic())).then_some(text)
}
