//! The stage that buffers request bodies for the `buffer` policy, because some services require `Content-Length`.

use std::{future::poll_fn, task::Poll, time::Instant};

use bytes::Bytes;
use gogate_http::{
    memory::{Kind, ReservedVec},
    worker::{
        deadline::{TimeLimit, WaitTimer},
        error::ProxyError,
    },
};

use crate::{
    exchange::{
        client::Client,
        reply::Reply,
        stage::{Next, Stage},
        state::Exchange,
        upload::Upload,
    },
    upstream::{
        LocalUpstream,
        body::{RequestBody, StreamingBody},
    },
};

pub(in crate::exchange) struct Buffer<'a> {
    bytes_max: u64,
    upstream: &'a LocalUpstream,
}

impl<'a> Stage<'a> for Buffer<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        let bytes_max =
            exchange.request.policies?.buffered_body_bytes_max().filter(|_| exchange.has_body())?;
        Some(Self { bytes_max, upstream: exchange.upstream? })
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        if let Some(upload) = exchange.begin_upload(self.upstream).filter(|upload| upload.length().is_none())
        {
            let whole =
                read_whole_body(exchange.client, &upload, self.bytes_max, exchange.request.until).await?;
            upload.mark_responded();
            exchange.body = RequestBody::from_buffered(whole);
        }
        next.run(exchange).await
    }
}

async fn read_whole_body(
    client: &Client,
    upload: &Upload,
    bytes_max: u64,
    until: Option<Instant>,
) -> Result<Bytes, ProxyError> {
    let (mut body, mut wait) = (ReservedVec::new(Kind::Buffer), WaitTimer::default());
    loop {
        let frame = poll_fn(|cx| {
            if let Poll::Ready(frame) = upload.poll_frame(cx) {
                return Poll::Ready(Some(frame));
            }
            if upload.take_progress_flag() {
                wait.restart();
            }
            let limit = TimeLimit { time: upload.timeout(), until };
            if wait.is_over(&client.deadline, cx, limit) { Poll::Ready(None) } else { Poll::Pending }
        });
        let Some(frame) = frame.await.ok_or(ProxyError::RequestTimeout)?.transpose().map_err(|_| {
            upload.failure().unwrap_or(ProxyError::Malformed("the request body is broken or ended early"))
        })?
        else {
            return Ok(body.freeze());
        };
        let Some(data) = frame.data_ref() else { continue };
        if (body.len() + data.len()) as u64 > bytes_max {
            return Err(ProxyError::BodyTooLarge);
        }
        if !body.try_extend_from_slice(data) {
            return Err(ProxyError::OutOfMemory);
        }
    }
}
