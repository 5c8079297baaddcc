//! Handles an attempt whose client leaves before the response head.
//!
//! With `pool.max_requests`, such a request counts as if its client had stayed. Many application servers finish a request although
//! its connection has closed, so impatient clients could otherwise fill them with any number of requests. The connection stays
//! fully open, because Node.js and uvicorn close a half-closed one and keep working.

use std::{cell::Cell, future::poll_fn, time::Instant};

use gogate_config::document::Service;
use gogate_http::worker::{deadline::TimeLimit, error::ProxyError};

use crate::{
    exchange::{body::upload::Upload, record::Record},
    upstream::{SelectedEndpoint, pool::PooledConnection},
};

/// An attempt that waits for its response head. Dropping the value before [`Self::has_ended`] is set cancels the attempt.
pub(in crate::exchange) struct PendingAttempt<'a> {
    pub(in crate::exchange) pooled: &'a mut PooledConnection,
    pub(in crate::exchange) selected: &'a SelectedEndpoint,
    pub(in crate::exchange) service: &'a Service,
    /// The timeout for the response head.
    pub(in crate::exchange) limit: TimeLimit,
    /// The client's request, or `None` if the gateway sends a request of its own.
    pub(in crate::exchange) record: Option<&'a Record>,
    pub(in crate::exchange) upload: Option<&'a Upload>,
    /// Whether the cancellation is a timeout of the caller.
    pub(in crate::exchange) has_timed_out: Option<&'a Cell<bool>>,
    pub(in crate::exchange) has_ended: bool,
}

impl PendingAttempt<'_> {
    #[cold]
    fn cancel(&mut self) {
        if self.has_timed_out.is_some_and(Cell::get) {
            self.selected.record_timeout(self.service.timeouts.request);
            return self.selected.settle_error(&ProxyError::UpstreamTimeout);
        }
        if let Some(record) = self.record
            && self.pooled.connection().is_some_and(|own| own.was_sent())
        {
            record.mark_sent();
            if !self.upload.is_some_and(Upload::waits_for_client) {
                self.selected.record_abandoned_wait();
            }
            record.record_failed_endpoint(&self.selected.pool().target.address);
        }
        if self.service.pool.max_requests.is_none()
            || !self.pooled.connection().is_some_and(|own| own.outlives_cancellation())
        {
            return;
        }
        let end: Instant =
            self.limit.until.into_iter().fold(self.selected.selected_at() + self.limit.time, Ord::min);
        let (mut pooled, selected) = (self.pooled.take(), self.selected.take_over());
        // The number of these tasks is bounded, because each counts against `pool.max_requests`.
        tokio::task::spawn_local(async move {
            let Some(connection) = pooled.connection() else { return };
            let response = poll_fn(|cx| connection.poll_head(cx, drop));
            if let Ok(Ok(_)) = tokio::time::timeout_at(end.into(), response).await {
                selected.record_late_response();
            }
            drop((pooled, selected));
        });
    }
}

impl Drop for PendingAttempt<'_> {
    #[inline]
    fn drop(&mut self) {
        if !self.has_ended {
            self.cancel();
        }
    }
}

/// Runs `connect`, and records it as abandoned if the client leaves before the connection is open.
pub(super) async fn watch_connect<T>(selected: &SelectedEndpoint, connect: impl Future<Output = T>) -> T {
    let mut pending = PendingConnect(Some(selected));
    let result = connect.await;
    pending.0.take();
    result
}

struct PendingConnect<'a>(Option<&'a SelectedEndpoint>);

impl Drop for PendingConnect<'_> {
    fn drop(&mut self) {
        if let Some(selected) = self.0 {
            selected.record_abandoned_connect();
        }
    }
}
