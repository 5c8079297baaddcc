//! Calls whose request or response is too large for memory. The client's timeout applies to each chunk.

use std::{
    convert::Infallible,
    io,
    pin::Pin,
    sync::atomic::Ordering,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Frame, Incoming};
use tokio::{sync::mpsc, time::timeout};

use super::{Call, Client, Error, RESPONSE_BYTES_MAX, Reply, connection::Connection, hangs::HANG_MESSAGE};

const TIMEOUT_MESSAGE: &str = "the node did not respond in time";

/// The body of a successful response, which is read in chunks.
pub struct Download {
    connection: Connection,
    body: Incoming,
    chunk_timeout: Duration,
}

struct ChannelBody(mpsc::Receiver<Bytes>);

impl Client {
    /// Sends a read-only call, failing over between nodes until a response begins.
    ///
    /// # Errors
    /// Returns an error if the status is not 2xx or no node responds.
    pub async fn download(&self, call: &Call) -> Result<Download, Error> {
        let (mut failures, mut refusal) = (Vec::new(), None);
        let nodes: Vec<_> = self.nodes_by_preference().collect();
        for (position, &(_, node)) in nodes.iter().enumerate() {
            let begin = timeout(self.response_timeout, self.begin_download(node, call));
            let begun = self.read_unless_hanging(node, &nodes[position + 1..], begin).await;
            let begun = begun.unwrap_or_else(|| Ok(Err(HANG_MESSAGE.into())));
            match begun.unwrap_or_else(|_| Err(TIMEOUT_MESSAGE.into())) {
                Ok(Ok(download)) => return Ok(download),
                Ok(Err(reply)) if reply.status == StatusCode::SERVICE_UNAVAILABLE => refusal = Some(reply),
                Ok(Err(reply)) => return Err(reply.into_error()),
                Err(problem) => failures.push((node, problem)),
            }
        }
        Err(refusal.map_or_else(|| self.unreachable_error(&failures), Reply::into_error))
    }

    async fn begin_download(&self, node: &str, call: &Call) -> Result<Result<Download, Reply>, String> {
        let request = self.build_request(node, call).map_err(|error| error.to_string())?;
        let mut connection = Connection::<Full<Bytes>>::open(node, self.tls.as_ref()).await?;
        let response = connection.send(request).await?;
        if !response.status().is_success() {
            return connection.drive_until(read_reply(response)).await.map(Err);
        }
        Ok(Ok(Download { connection, body: response.into_body(), chunk_timeout: self.response_timeout }))
    }

    /// Sends a call with `chunks` as its body to the first node that accepts a connection.
    ///
    /// # Errors
    /// Returns an error if the status is not 2xx, no node responds, or the transfer is interrupted.
    pub async fn upload(
        &self,
        call: &Call,
        chunks: impl Iterator<Item = io::Result<Bytes>>,
    ) -> Result<Reply, Error> {
        let mut failures = Vec::new();
        let nodes: Vec<_> = self.nodes_by_preference().collect();
        for (position, &(index, node)) in nodes.iter().enumerate() {
            if self.hangs_before_write(node, &nodes[position + 1..]).await {
                failures.push((node, HANG_MESSAGE.into()));
                continue;
            }
            let mut connection = match Connection::<ChannelBody>::open(node, self.tls.as_ref()).await {
                Ok(connection) => connection,
                Err(problem) => {
                    failures.push((node, problem));
                    continue;
                }
            };
            self.preferred_node.store(index, Ordering::Relaxed);
            let (sender, receiver) = mpsc::channel(1);
            let exchange = async {
                let request = self.build_request(node, call).map_err(|error| error.to_string())?;
                let response = connection.send(request.map(|_| ChannelBody(receiver))).await?;
                connection.drive_until(read_reply(response)).await
            };
            let reply = tokio::select! {
                reply = exchange => reply,
                problem = feed_body(chunks, sender, self.response_timeout) => Err(problem),
            };
            let reply =
                reply.map_err(|problem| Error::Unknown(format!("the upload to {node} failed: {problem}")))?;
            return if reply.status.is_success() { Ok(reply) } else { Err(reply.into_error()) };
        }
        Err(self.unreachable_error(&failures))
    }
}

/// Passes `chunks` to the request body. Returns only if the upload fails or its response is overdue.
async fn feed_body(
    chunks: impl Iterator<Item = io::Result<Bytes>>,
    body: mpsc::Sender<Bytes>,
    limit: Duration,
) -> String {
    for chunk in chunks {
        let chunk = match chunk {
            Ok(chunk) => chunk,
            Err(error) => return error.to_string(),
        };
        match timeout(limit, body.send(chunk)).await {
            Ok(Ok(())) => {}
            // The node has stopped reading, and its response contains the reason.
            Ok(Err(_)) => break,
            Err(_) => return TIMEOUT_MESSAGE.into(),
        }
    }
    drop(body);
    tokio::time::sleep(limit).await;
    TIMEOUT_MESSAGE.into()
}

async fn read_reply(response: Response<Incoming>) -> Result<Reply, String> {
    let status = response.status();
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    Ok(Reply { status, body: body.map_err(|error| error.to_string())?.to_bytes() })
}

impl Download {
    /// Returns the next chunk, or `None` at the end of the body.
    ///
    /// # Errors
    /// Fails if the connection breaks or stalls.
    pub async fn chunk(&mut self) -> io::Result<Option<Bytes>> {
        let frame = timeout(self.chunk_timeout, self.connection.drive_until(self.body.frame())).await?;
        Ok(frame.transpose().map_err(io::Error::other)?.and_then(|frame| frame.into_data().ok()))
    }
}

impl Body for ChannelBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}
