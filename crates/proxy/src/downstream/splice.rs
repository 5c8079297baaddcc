//! Sends a large response from an HTTP/1 endpoint to an HTTP/1 client without copying it through the process.
//!
//! Only bytes that are waiting in the endpoint's socket take this shortcut. Whenever there are none, the body is polled as usual,
//! so that timeouts and errors are handled in one place.

use std::{future::poll_fn, pin::Pin, rc::Rc, task::Poll};

use bytes::Bytes;
use gogate_http::net::{body_pipe::BodyPipe, socket::DisconnectWatch};
use http_body::Body;

use crate::{
    downstream::plain_write::write_all,
    exchange::{body::response::ResponseBody, client::Client, input::reader::Reader},
};

/// A shorter body is copied, because most of it arrives with its head or in one more read.
pub(super) const SPLICED_BYTES_MIN: u64 = 192 << 10;

/// Writes `head` and `body` to a client whose connection is not encrypted. Returns `None` if the response was not sent completely.
pub(super) async fn splice_response(
    client: &Client,
    reader: &Reader,
    head: Rc<[u8]>,
    mut body: Box<ResponseBody>,
    mut pipe: BodyPipe<'_>,
) -> Option<()> {
    let (tcp, timeout) = (reader.io.tcp(), body.client_read_timeout());
    let (mut head, mut watch) = (Some(head), DisconnectWatch::new(tcp));
    while !body.is_end_stream() {
        // The chunk is empty if the next bytes are in the pipe, or if only the head can be sent so far.
        let chunk = poll_fn(|cx| {
            // The pipe stays empty until the head is written, because only `poll_write` counts its bytes against the memory limit.
            if head.is_none() && body.splice_into(cx, &mut pipe) {
                return Poll::Ready(Some(Bytes::new()));
            }
            match Pin::new(&mut *body).poll_frame(cx) {
                Poll::Ready(frame) => Poll::Ready(frame.and_then(|frame| frame.ok()?.into_data().ok())),
                Poll::Pending if head.is_some() => Poll::Ready(Some(Bytes::new())),
                Poll::Pending if reader.poll_disconnected(cx, &mut watch) => Poll::Ready(None),
                Poll::Pending => Poll::Pending,
            }
        })
        .await?;
        if let Some(head) = head.take() {
            write_all(client, tcp, &head, !chunk.is_empty(), timeout).await?;
        }
        write_all(client, tcp, &chunk, false, timeout).await?;
        while !pipe.is_empty() {
            client.deadline.run_with_timeout(timeout, poll_fn(|cx| pipe.poll_write(cx, tcp))).await?.ok()?;
        }
    }
    Some(())
}
