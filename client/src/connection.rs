//! An HTTP/1.1 connection to a node, used for a single call.
//!
//! hyper's connection future is polled together with the call and is not spawned, so no task outlives the
//! call.

use std::{convert::Infallible, pin::Pin, time::Duration};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper::{
    body::{Body, Incoming},
    client::conn::http1::{self, SendRequest},
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

use super::tls::Tls;

/// Timeout for the TCP connection, and separately for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Connection<B = Full<Bytes>> {
    sender: SendRequest<B>,
    /// hyper's connection future, which performs the I/O, or `None` once the connection has closed.
    driver: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl<B: Body<Data = Bytes, Error = Infallible> + Send + 'static> Connection<B> {
    /// Connects to `node`, a `HOST:PORT`.
    pub(super) async fn open(node: &str, tls: Option<&Tls>) -> Result<Self, String> {
        let stream = match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(node)).await {
            Ok(connected) => connected.map_err(|error| error.to_string())?,
            Err(_) => return Err("connection timed out".into()),
        };
        let _ = stream.set_nodelay(true);
        let Some(tls) = tls else { return Self::from_stream(stream).await };
        match tokio::time::timeout(CONNECT_TIMEOUT, tls.connect(node, stream)).await {
            Ok(stream) => Self::from_stream(stream?).await,
            Err(_) => Err("TLS handshake timed out".into()),
        }
    }

    async fn from_stream(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<Self, String> {
        let handshake = http1::handshake(TokioIo::new(stream)).await;
        let (sender, connection) = handshake.map_err(|error| error.to_string())?;
        let driver = Box::pin(async move {
            // Ignore the error here, because the response future reports it too.
            let _ = connection.await;
        });
        Ok(Self { sender, driver: Some(driver) })
    }

    /// Sends the request and returns as soon as the response headers have arrived.
    pub(super) async fn send(&mut self, request: Request<B>) -> Result<Response<Incoming>, String> {
        let response = self.sender.send_request(request);
        await_while_polling_connection(&mut self.driver, response).await.map_err(|error| error.to_string())
    }

    /// Awaits `work` while polling the connection, so that `work` can read the response body.
    pub(super) async fn drive_until<T>(&mut self, work: impl Future<Output = T>) -> T {
        await_while_polling_connection(&mut self.driver, work).await
    }
}

async fn await_while_polling_connection<T>(
    driver: &mut Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    work: impl Future<Output = T>,
) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        let Some(running) = driver else { return work.await };
        tokio::select! {
            done = work.as_mut() => return done,
            () = running.as_mut() => *driver = None,
        }
    }
}
