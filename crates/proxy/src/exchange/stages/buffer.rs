//! The stage that buffers request bodies for the `buffer` policy, because some services require `Content-Length`.

use std::{
    future::poll_fn,
    sync::atomic::{AtomicUsize, Ordering},
    task::Poll,
    time::Instant,
};

use bytes::Bytes;
use gogate_http::worker::{
    deadline::{TimeLimit, WaitTimer},
    error::ProxyError,
    memory::memory_max,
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

/// All buffered bodies together may use the node's memory limit divided by this number.
const MEMORY_LIMIT_DIVISOR: usize = 8;
/// The total size of the bodies that all workers have buffered.
static BUFFERED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// A body whose size is counted in [`BUFFERED_BYTES`] until it is dropped.
#[derive(Default)]
struct BufferedBody(Vec<u8>);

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

/// Returns the total size of the bodies that all workers have buffered.
pub(crate) fn buffered_bytes() -> usize {
    BUFFERED_BYTES.load(Ordering::Relaxed)
}

async fn read_whole_body(
    client: &Client,
    upload: &Upload,
    bytes_max: u64,
    until: Option<Instant>,
) -> Result<Bytes, ProxyError> {
    let (mut body, mut wait) = (BufferedBody::default(), WaitTimer::default());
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
            return Ok(Bytes::from_owner(body));
        };
        if let Some(data) = frame.data_ref() {
            body.append(data, bytes_max)?;
        }
    }
}

impl BufferedBody {
    fn append(&mut self, data: &[u8], bytes_max: u64) -> Result<(), ProxyError> {
        if (self.0.len() + data.len()) as u64 > bytes_max {
            return Err(ProxyError::BodyTooLarge);
        }
        let before = BUFFERED_BYTES.fetch_add(data.len(), Ordering::Relaxed);
        self.0.extend_from_slice(data);
        if before + data.len() > memory_max() / MEMORY_LIMIT_DIVISOR {
            Err(ProxyError::OutOfMemory)
        } else {
            Ok(())
        }
    }
}

impl AsRef<[u8]> for BufferedBody {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for BufferedBody {
    fn drop(&mut self) {
        BUFFERED_BYTES.fetch_sub(self.0.len(), Ordering::Relaxed);
    }
}
