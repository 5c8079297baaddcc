//! Tests that an HTTP/3 stream has the same lifecycle as an HTTP/2 stream. `tests/e2e` covers the rest of HTTP/3.

use std::{
    io::Read,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use h3::error::Code;
use http::Request;
use quinn::crypto::rustls::QuicClientConfig;
use tokio_rustls::rustls::RootCertStore;

use crate::{
    harness::{
        tls_client_builder,
        upstream::{Gateway, Upstream, yaml},
    },
    https::tls::TlsFixture,
};

/// An HTTP/3 connection, which is closed when it is dropped.
pub struct Http3Client {
    pub requests: h3::client::SendRequest<h3_quinn::OpenStreams, Bytes>,
    quic: quinn::Connection,
}

impl Http3Client {
    pub async fn connect(address: SocketAddr, roots: RootCertStore, server_name: &str) -> Self {
        let mut tls = tls_client_builder().with_root_certificates(roots).with_no_client_auth();
        tls.alpn_protocols = vec![b"h3".into()];
        let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
        let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        let quic = endpoint.connect_with(config, address, server_name).unwrap().await.unwrap();
        let (mut driver, requests) = h3::client::new(h3_quinn::Connection::new(quic.clone())).await.unwrap();
        tokio::spawn(async move { driver.wait_idle().await });
        Self { requests, quic }
    }
}

impl Drop for Http3Client {
    fn drop(&mut self) {
        self.quic.close((Code::H3_NO_ERROR.value() as u32).into(), b"");
    }
}

/// Starts a gateway whose only route has the keys `route`, and connects to it.
fn connect(route: &str, service: &Upstream) -> (Gateway, Http3Client) {
    let site = TlsFixture::new();
    let text = site.document_text("").replace("tls: {", "http3: true, tls: {").replace("service: s", route);
    let text =
        text.replace("services: {", &format!("services: {{ own: {{ endpoints: ['{}'] }},", service.address));
    let gateway = Gateway::start(&yaml(&text));
    let client = gateway.runtime.block_on(Http3Client::connect(gateway.address(), site.roots(), "a.example"));
    (gateway, client)
}

fn upload() -> Request<()> {
    Request::post("https://a.example/").body(()).unwrap()
}

#[test]
fn a_rejected_upload_is_read_for_longer_than_an_accepted_one() {
    for (status, is_stopped) in [(200, true), (413, false)] {
        let (gateway, mut client) = connect(&format!("respond: {{ status: {status} }}"), &Upstream::echo());
        gateway.runtime.block_on(async {
            let mut stream = client.requests.send_request(upload()).await.unwrap();
            stream.send_data(Bytes::from_static(b"start")).await.unwrap();
            assert_eq!(stream.recv_response().await.unwrap().status(), status);
            // The brief limit is one second.
            let end = Instant::now() + Duration::from_secs(if is_stopped { 20 } else { 2 });
            let mut pace = tokio::time::interval(Duration::from_millis(50));
            while Instant::now() < end && stream.send_data(Bytes::from_static(b"more")).await.is_ok() {
                pace.tick().await;
            }
            assert_eq!(Instant::now() < end, is_stopped, "{status}");
        });
    }
}

#[test]
fn cancelled_upload_is_counted_as_499() {
    let (arrived, mut arrivals) = tokio::sync::mpsc::unbounded_channel();
    let service = Upstream::start(move |mut peer| {
        let _ = peer.0.read(&mut [0]);
        arrived.send(()).unwrap();
        let _ = peer.0.read_to_end(&mut Vec::new());
    });
    let (gateway, mut client) = connect("service: own", &service);
    gateway.runtime.block_on(async {
        let mut stream = client.requests.send_request(upload()).await.unwrap();
        stream.send_data(Bytes::from_static(b"half")).await.unwrap();
        arrivals.recv().await.unwrap();
        stream.stop_sending(Code::H3_REQUEST_CANCELLED);
        stream.stop_stream(Code::H3_REQUEST_CANCELLED);
    });
    gateway.await_metric(r#"method="POST",code="499"} 1"#);
}
