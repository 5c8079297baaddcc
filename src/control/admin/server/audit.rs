//! A line in the log for every change that was requested, and for every call that was refused.
//!
//! Invariants: a caller that leaves before its response is logged, too, for what it requested may be done; a line says
//! who, from where, what and with what outcome, and never a token nor a query, in which one may have been put by
//! mistake; `log.level` does not silence it, but for a directive of its own (`audit=off`); an address that is refused
//! again and again does not fill the log. Neighbour: the router calls.

use http::{HeaderMap, StatusCode, request::Parts};

use super::auth::{Access, Caller, Origin};
use crate::{
    config::problem::shown,
    control::admin::{
        call::Call,
        response::{Response, VERSION},
    },
};

/// Lines have this target.
const TARGET: &str = crate::telemetry::AUDIT;

/// What a handler says that its response is about; put into the response's extensions.
#[derive(Debug, Clone)]
pub(crate) struct Subject(pub(crate) String);

/// The outcome of a call whose caller left before it was known; nginx has the number for it.
const LEFT: u16 = 499;

/// A call, and what became known of it.
pub(crate) struct ReceivedCall<'a> {
    pub(crate) access: &'a Access,
    pub(crate) origin: &'a Origin,
    pub(crate) head: Parts,
    pub(crate) call: Option<&'static Call>,
    pub(crate) caller: Option<Caller>,
    is_logged: bool,
}

// === impl ReceivedCall ===

impl<'a> ReceivedCall<'a> {
    pub(crate) fn new(access: &'a Access, origin: &'a Origin, head: Parts) -> Self {
        Self { access, origin, head, call: None, caller: None, is_logged: false }
    }

    /// Logs the call, if that is worth it.
    pub(crate) fn log(mut self, status: StatusCode, response: &Response) {
        self.is_logged = true;
        let refused = matches!(
            status,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS
        );
        let subject = response.extensions().get::<Subject>();
        if !refused && !self.is_audited() && subject.is_none() {
            return;
        }
        let mut last = false;
        if refused && (self.name().is_none() || status == StatusCode::TOO_MANY_REQUESTS) {
            match self.access.tells(self.origin) {
                None => return,
                Some(is_last) => last = is_last,
            }
        }
        let version = response.headers().get(VERSION).and_then(|value| value.to_str().ok());
        self.line(if refused { "refused" } else { "request" }, status.as_u16(), subject, version);
        if last {
            tracing::info!(
                target: TARGET,
                from = %self.origin.address.ip().to_canonical(),
                "audit: further refusals to this address are not logged for up to a minute"
            );
        }
    }

    fn is_audited(&self) -> bool {
        self.call.is_some_and(Call::is_audited)
    }

    fn name(&self) -> Option<&str> {
        self.caller.as_ref().and_then(Caller::name)
    }

    fn line(&self, what: &str, outcome: u16, subject: Option<&Subject>, version: Option<&str>) {
        tracing::info!(
            target: TARGET,
            by = self.name().unwrap_or("-"),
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
            self.line("request", LEFT, None, None);
        }
    }
}

/// As the caller gave it, if it is well-formed.
fn request_id(headers: &HeaderMap) -> Option<&str> {
    let text = headers.get("x-request-id")?.to_str().ok()?;
    (text.len() <= 128 && text.bytes().all(|byte| byte.is_ascii_graphic())).then_some(text)
}
