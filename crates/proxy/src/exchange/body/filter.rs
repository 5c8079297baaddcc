//! The interface through which a stage transforms a response body while it streams.

use std::{
    fmt, io,
    task::{Context, Poll},
};

use bytes::Bytes;
use gogate_http::worker::error::ProxyError;
use http::response;
use http_body::Frame;

pub(in crate::exchange) type FramePoll = Poll<Option<io::Result<Frame<Bytes>>>>;

pub(in crate::exchange) trait BodyFilter: fmt::Debug {
    /// Adapts the head, to which the route's response policies have been applied. Returns `false` if the body is to be
    /// left alone.
    fn begin(&mut self, head: &mut response::Parts, body: BodySize) -> bool;

    /// Polls for the next transformed frame. `source` polls for the next frame of the original body.
    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut dyn FnMut(&mut Context<'_>) -> FramePoll,
    ) -> FramePoll;

    fn is_end_stream(&self) -> bool;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::exchange) enum BodySize {
    /// The response has no body, as with HEAD or 304. Its head may still describe one.
    Omitted,
    Exact(u64),
    Unknown,
}

/// The reason why a stage has aborted a body, which travels inside an `io::Error`.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.report_info().detail)]
pub(in crate::exchange) struct BodyFailure(ProxyError);

impl BodyFailure {
    pub(in crate::exchange) fn wrap(cause: ProxyError) -> io::Error {
        io::Error::other(Self(cause))
    }

    /// Returns `None` if no stage has caused the error.
    pub(in crate::exchange) fn cause_of(error: &io::Error) -> Option<ProxyError> {
        error.get_ref()?.downcast_ref::<Self>().map(|failure| failure.0.clone())
    }
}

/// Polls a body through `filters`, of which the first is closest to `source`.
pub(in crate::exchange) fn poll_filtered(
    filters: &mut [Box<dyn BodyFilter>],
    cx: &mut Context<'_>,
    source: &mut dyn FnMut(&mut Context<'_>) -> FramePoll,
) -> FramePoll {
    match filters.split_last_mut() {
        Some((last, earlier)) => last.poll_frame(cx, &mut |cx| poll_filtered(earlier, cx, source)),
        None => source(cx),
    }
}
