//! Counts a request against `pool.max_requests` until its endpoint has finished it, even if the client has left or timed out.
//!
//! Many application servers finish a request although its connection has closed, so that impatient clients could fill them with any
//! number of requests. The connection stays fully open, because Node.js and uvicorn close a half-closed one and keep working.

use std::{future::poll_fn, time::Duration};

use gogate_config::document::Service;
use gogate_http::worker::error::ProxyError;

use crate::upstream::{SelectedEndpoint, pool::PooledConnection};

/// An attempt that waits for its response head. If it is dropped before that head or an error, it may continue in the background.
pub(super) struct PendingAttempt<'a> {
    pub(super) pooled: &'a mut PooledConnection,
    pub(super) selected: &'a SelectedEndpoint,
    pub(super) service: &'a Service,
    /// The route's timeout for the response head.
    pub(super) response_timeout: Duration,
    pub(super) has_ended: bool,
}

impl PendingAttempt<'_> {
    #[cold]
    fn continue_in_background(&mut self) {
        let timeout = self.response_timeout.max(self.service.timeouts.request);
        let time_left = timeout.saturating_sub(self.selected.selected_at().elapsed());
        if time_left.is_zero() || !self.pooled.connection().is_some_and(|own| own.outlives_cancellation()) {
            return;
        }
        let (mut pooled, selected) = (self.pooled.take(), self.selected.take_over());
        // The number of these tasks is bounded, because each counts against `pool.max_requests`.
        tokio::task::spawn_local(async move {
            let Some(connection) = pooled.connection() else { return };
            match tokio::time::timeout(time_left, poll_fn(|cx| connection.poll_head(cx, drop))).await {
                Ok(Ok(_)) => selected.record_late_response(),
                Ok(Err(_)) => {}
                Err(_) => selected.record_missing_response(ProxyError::UpstreamTimeout.operator_detail()),
            }
            drop((pooled, selected));
        });
    }
}

impl Drop for PendingAttempt<'_> {
    #[inline]
    fn drop(&mut self) {
        if !self.has_ended && self.service.pool.max_requests.is_some() {
            self.continue_in_background();
        }
    }
}
