//! HTTP/1.1 clients for the gateway's own requests, such as to a CA or a token issuer. Proxied requests do not use them. The
//! caller is responsible for the timeout.

mod forward_proxy;
pub mod throttling;

use std::{
    error::Error,
    iter::successors,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, Response, header::USER_AGENT};
use http_body::Body;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioIo},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::{JoinSet, spawn_blocking},
};
use tokio_rustls::rustls;
pub use tokio_rustls::rustls::CertificateError;

use self::forward_proxy::ProxyConnector;
pub use self::forward_proxy::use_forward_proxy;

/// A client that connects to the URL of each request. Its idle connections close when the last clone is dropped.
pub type UrlClient<B> = Client<HttpsConnector<ProxyConnector>, B>;

/// Creates a client that trusts the CAs in `ca_file`, or else the system's. The CAs are read on a blocking thread, because the
/// file system may hang.
pub async fn url_client<B>(is_https: bool, ca_file: Option<PathBuf>) -> Result<UrlClient<B>, String>
where
    B: Body<Data = Bytes> + Send,
{
    let connector = spawn_blocking(move || connector(is_https, ca_file.as_deref(), false)).await;
    Ok(Client::builder(TokioExecutor::new()).build(connector.map_err(|error| error.to_string())??))
}

/// Builds a connector for an external server that honours `HTTPS_PROXY`.
pub fn connector(
    is_https: bool,
    ca_file: Option<&Path>,
    is_http2: bool,
) -> Result<HttpsConnector<ProxyConnector>, String> {
    let builder = HttpsConnectorBuilder::new()
        .with_tls_config(crate::configs::for_external_server(is_https, ca_file)?)
        .https_or_http();
    Ok(if is_http2 {
        builder.enable_http2().wrap_connector(ProxyConnector)
    } else {
        builder.enable_http1().wrap_connector(ProxyConnector)
    })
}

/// The reason why a request got no whole response.
pub struct FetchError {
    /// The message of the innermost error.
    pub message: String,
    /// The reason why the server's certificate was refused, if it was.
    pub certificate: Option<CertificateError>,
}

fn certificate_error(error: &(dyn Error + 'static)) -> Option<CertificateError> {
    if let Some(rustls::Error::InvalidCertificate(reason)) = error.downcast_ref() {
        return Some(reason.clone());
    }
    // The source of an I/O error skips the error that it wraps.
    match error.downcast_ref().and_then(std::io::Error::get_ref) {
        Some(wrapped) => certificate_error(wrapped),
        None => certificate_error(error.source()?),
    }
}

/// Sends a request and reads a whole response of at most `bytes_max` bytes.
pub async fn fetch(
    client: &UrlClient<Full<Bytes>>,
    request: Request<Bytes>,
    bytes_max: usize,
) -> Result<Response<Bytes>, String> {
    fetch_with_cause(client, request, bytes_max).await.map_err(|error| error.message)
}

/// Like [`fetch`], with the kind of the failure. The future is boxed, so that hyper's client is not compiled again in every crate
/// that calls this.
pub fn fetch_with_cause(
    client: &UrlClient<Full<Bytes>>,
    request: Request<Bytes>,
    bytes_max: usize,
) -> BoxFuture<'_, Result<Response<Bytes>, FetchError>> {
    Box::pin(async move {
        let mut request = request.map(Full::new);
        request
            .headers_mut()
            .insert(USER_AGENT, HeaderValue::from_static(concat!("gogate/", env!("CARGO_PKG_VERSION"))));
        let failed =
            |error| FetchError { message: root_cause(&error), certificate: certificate_error(&error) };
        let (head, body) = client.request(request).await.map_err(failed)?.into_parts();
        let body =
            read_body(body, bytes_max).await.map_err(|message| FetchError { message, certificate: None })?;
        Ok(Response::from_parts(head, body))
    })
}

/// Sends one request over an open connection. The connection is driven by a task in `tasks`, and closes when they are dropped.
pub async fn send_over(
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
pub async fn read_body(body: Incoming, bytes_max: usize) -> Result<Bytes, String> {
    let body = Limited::new(body, bytes_max).collect().await;
    Ok(body.map_err(|_| format!("the response ended early or exceeds {bytes_max} bytes"))?.to_bytes())
}

/// Returns the message of the innermost error, because hyper's own message only names the step that failed.
pub fn root_cause(error: &(dyn Error + 'static)) -> String {
    successors(Some(error), |&error| error.source()).last().unwrap_or(error).to_string()
}
