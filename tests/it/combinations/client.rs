//! A client with one connection for each version of HTTP.

use std::{convert::Infallible, net::SocketAddr, sync::Arc};

use bytes::{Buf, Bytes};
use http::{Request, Response, Uri, header};
use http_body_util::{BodyExt, Empty, StreamBody, combinators::BoxBody};
use hyper::{
    body::Frame,
    client::conn::{http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream, rustls::RootCertStore};

use super::site::{Site, host_of};
use crate::{
    harness::{tls_client_builder, upstream::TIMEOUT},
    traffic::http3::Http3Client,
};

type RequestBody = BoxBody<Bytes, Infallible>;
type Error = Box<dyn std::error::Error>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Http1,
    Http2,
    Http3,
}

pub const PROTOCOLS: [Protocol; 3] = [Protocol::Http1, Protocol::Http2, Protocol::Http3];

pub struct Client {
    address: SocketAddr,
    roots: RootCertStore,
    /// `None` after the gateway has announced that it closes the connection.
    http1: Option<http1::SendRequest<RequestBody>>,
    http2: http2::SendRequest<RequestBody>,
    http3: Http3Client,
}

async fn connect_tls(
    address: SocketAddr,
    roots: &RootCertStore,
    protocol: &str,
) -> TokioIo<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let mut config = tls_client_builder().with_root_certificates(roots.clone()).with_no_client_auth();
    config.alpn_protocols = vec![protocol.into()];
    let connector = TlsConnector::from(Arc::new(config));
    TokioIo::new(connector.connect(host_of("any").try_into().unwrap(), stream).await.unwrap())
}

/// Returns a body of unknown length, so that the `buffer` policy has something to do.
fn streamed(body: Bytes) -> RequestBody {
    if body.is_empty() {
        return Empty::new().boxed();
    }
    BodyExt::boxed(StreamBody::new(futures_util::stream::iter([Ok(Frame::data(body))])))
}

impl Client {
    pub async fn connect(site: &Site) -> Self {
        let (address, roots) = (site.address(), site.roots.clone());
        let io = connect_tls(address, &roots, "h2").await;
        let (http2, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
        tokio::spawn(connection);
        let http3 = Http3Client::connect(address, roots.clone(), &host_of("any")).await;
        Self { address, roots, http1: None, http2, http3 }
    }

    /// Sends a request with an absolute URL, and reads the whole response.
    pub async fn send(
        &mut self,
        protocol: Protocol,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, Error> {
        let response = async {
            match protocol {
                Protocol::Http1 => self.send_http1(request).await,
                Protocol::Http2 => read_body(self.http2.send_request(request.map(streamed)).await?).await,
                Protocol::Http3 => self.send_http3(request).await,
            }
        };
        tokio::time::timeout(TIMEOUT, response).await?
    }

    async fn send_http1(&mut self, mut request: Request<Bytes>) -> Result<Response<Bytes>, Error> {
        let mut sender = match self.http1.take() {
            Some(sender) => sender,
            None => {
                let io = connect_tls(self.address, &self.roots, "http/1.1").await;
                let (sender, connection) = http1::handshake(io).await?;
                tokio::spawn(connection);
                sender
            }
        };
        let url = std::mem::take(request.uri_mut());
        *request.uri_mut() = Uri::from(url.path_and_query().unwrap().clone());
        request.headers_mut().insert(header::HOST, url.host().unwrap().parse()?);
        sender.ready().await?;
        let response = read_body(sender.send_request(request.map(streamed)).await?).await?;
        self.http1 = (!response.headers().contains_key(header::CONNECTION)).then_some(sender);
        Ok(response)
    }

    async fn send_http3(&mut self, request: Request<Bytes>) -> Result<Response<Bytes>, Error> {
        let (head, body) = request.into_parts();
        let mut stream = self.http3.requests.send_request(Request::from_parts(head, ())).await?;
        if !body.is_empty() {
            stream.send_data(body).await?;
        }
        stream.finish().await?;
        let (response, mut body) = (stream.recv_response().await?, Vec::new());
        while let Some(mut data) = stream.recv_data().await? {
            body.extend(data.copy_to_bytes(data.remaining()));
        }
        Ok(response.map(|()| body.into()))
    }
}

async fn read_body(response: Response<hyper::body::Incoming>) -> Result<Response<Bytes>, Error> {
    let (head, body) = response.into_parts();
    Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
}
