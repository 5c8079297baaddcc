//! An HTTP/2 client for tests, and the helpers that the modules share.

mod clients;
mod services;
mod websockets;

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use h2::{
    Reason,
    client::{ResponseFuture, SendRequest},
};
use http::{HeaderMap, Request, Response, StatusCode};

use gogate::config::document::ServiceProtocol;

use crate::harness::upstream::{Gateway, Upstream, document, service};

/// A prior-knowledge (h2c) client with its own runtime.
pub struct Client {
    pub runtime: tokio::runtime::Runtime,
    pub requests: SendRequest<Bytes>,
}

impl Client {
    pub fn connect(address: SocketAddr) -> Client {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let requests = runtime.block_on(async {
            let tcp = tokio::net::TcpStream::connect(address).await.unwrap();
            // Use a large connection window, so that unread responses do not block the one being read.
            let mut builder = h2::client::Builder::new();
            let greeted = builder.initial_connection_window_size(16 << 20).handshake(tcp).await;
            let (requests, connection) = greeted.unwrap();
            tokio::spawn(connection);
            requests.ready().await.unwrap()
        });
        Client { runtime, requests }
    }

    /// Sends a request with a complete body.
    pub fn send(&mut self, request: http::request::Builder, body: &str) -> ResponseFuture {
        // Clone the handle, because a `SendRequest` accepts no new request while its previous stream is
        // pending.
        let (response, mut sending) =
            self.requests.clone().send_request(request.body(()).unwrap(), body.is_empty()).unwrap();
        if !body.is_empty() {
            sending.send_data(Bytes::copy_from_slice(body.as_bytes()), true).unwrap();
        }
        response
    }

    /// Reads the head, body and trailers of a response, or returns the HTTP/2 error code.
    pub fn read(
        &self,
        response: ResponseFuture,
    ) -> Result<(Response<()>, String, Option<HeaderMap>), Reason> {
        self.runtime.block_on(async {
            let reason = |error: h2::Error| error.reason().unwrap();
            let (head, mut body) = response.await.map_err(reason)?.into_parts();
            let mut text = Vec::new();
            while let Some(data) = body.data().await {
                let data = data.map_err(reason)?;
                text.extend_from_slice(&data);
                body.flow_control().release_capacity(data.len()).unwrap();
            }
            let trailers = body.trailers().await.map_err(reason)?;
            Ok((Response::from_parts(head, ()), String::from_utf8(text).unwrap(), trailers))
        })
    }

    fn send_and_read(&mut self, request: http::request::Builder, body: &str) -> (StatusCode, String) {
        let response = self.send(request, body);
        let (head, text, _) = self.read(response).unwrap();
        (head.status(), text)
    }
}

/// Starts an endpoint that delays responses to `path` while the returned mutex is locked.
fn pausable_upstream(path: &'static str) -> (Upstream, Arc<Mutex<()>>) {
    let held = Arc::new(Mutex::new(()));
    let lock = Arc::clone(&held);
    let upstream = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            if request.start.starts_with(&format!("GET {path} ")) {
                drop(lock.lock());
            }
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
        }
    });
    (upstream, held)
}

fn get_request(path: &str) -> http::request::Builder {
    Request::get(format!("http://a.example{path}"))
}

/// Starts two gateways connected by HTTP/2. The second one forwards to `endpoint`.
fn start_chained_gateways(endpoint: SocketAddr) -> (Gateway, Gateway) {
    let behind = Gateway::start(&document(&[endpoint]));
    let mut document = document(&[behind.address()]);
    service(&mut document).protocol = ServiceProtocol::Http2;
    (Gateway::start_with(1, Duration::ZERO, &document), behind)
}
