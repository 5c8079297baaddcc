//! HTTP/1.1 clients for the gateway's own requests, such as to a CA or a token issuer. Proxied requests do not use them. The
//! caller is responsible for the timeout.

use std::{error::Error, iter::successors, path::PathBuf};

use bytes::Bytes;
use http::{Request, Response};
use http_body::Body;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_rustls::HttpsConnector;
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioIo},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::{JoinSet, spawn_blocking},
};

use crate::tls;

/// A client that connects to the URL of each request. Its idle connections close when the last clone is dropped.
pub(crate) type UrlClient<B> = Client<HttpsConnector<HttpConnector>, B>;

/// Creates a client that trusts the CAs in `ca_file`, or else the system's. The CAs are read on a blocking thread, because the
/// file system may hang.
pub(crate) async fn url_client<B>(is_https: bool, ca_file: Option<PathBuf>) -> Result<UrlClient<B>, String>
where
    B: Body<Data = Bytes> + Send,
{
    let connector = spawn_blocking(move || tls::connector(is_https, ca_file.as_deref(), false)).await;
    Ok(Client::builder(TokioExecutor::new()).build(connector.map_err(|error| error.to_string())??))
}

/// Sends one request over an open connection. The connection is driven by a task in `tasks`, and closes when they are dropped.
pub(crate) async fn send_over(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
    head_bytes_max: usize,
    tasks: &mut JoinSet<()>,
) -> hyper::Result<Response<Incoming>> {
    let (mut sender, connection) =
        http1::Builder::new().max_buf_size(head_bytes_max).handshake(TokioIo::new(stream)).await?;
    tasks.spawn(async move { drop(connection.await) });
    sender.send_request(request).await
}

/// Reads a whole response body of at most `bytes_max` bytes.
pub(crate) async fn read_body(body: Incoming, bytes_max: usize) -> Result<Bytes, String> {
    let body = Limited::new(body, bytes_max).collect().await;
    Ok(body.map_err(|_| format!("the response ended early or exceeds {bytes_max} bytes"))?.to_bytes())
}

/// Returns the message of the innermost error, because hyper's own message only names the step that failed.
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    successors(Some(error), |&error| error.source()).last().unwrap_or(error).to_string()
}
