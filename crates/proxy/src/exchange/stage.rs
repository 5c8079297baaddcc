//! The interface of a stage of the pipeline.

use std::pin::Pin;

use gogate_http::worker::error::ProxyError;

use crate::exchange::{reply::Reply, state::Exchange};

pub(super) type StageFuture<'a> = Pin<Box<dyn Future<Output = Result<Reply, ProxyError>> + 'a>>;

/// A step between routing and the route's action, which surrounds all later steps.
///
/// A stage may wait at any point, and can:
///
/// - respond, by returning a reply or an error without running `next`;
/// - change the request head, or replace [`Exchange::body`], before it runs `next`;
/// - change or replace the reply of `next`, or wrap its body with [`Reply::add_filter`].
///
/// The request head is freed while the request is forwarded, so a stage must copy what it needs after `next`.
pub(super) trait Stage<'a>: Sized {
    /// Returns the stage with its settings, or `None` if the stage has nothing to do for this request.
    fn select(exchange: &Exchange<'a>) -> Option<Self>;

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError>;
}

/// The rest of the pipeline.
#[derive(Clone, Copy)]
pub(super) struct Next {
    /// The position of the first remaining stage.
    pub(super) position: usize,
    pub(super) start: for<'a> fn(usize, &'a mut Exchange<'_>) -> StageFuture<'a>,
}

impl Next {
    /// Runs the remaining stages and the route's action.
    pub(super) fn run<'a>(self, exchange: &'a mut Exchange<'_>) -> StageFuture<'a> {
        (self.start)(self.position, exchange)
    }
}
