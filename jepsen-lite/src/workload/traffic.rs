//! Sends requests continuously through every proxy to a backend, during unrelated changes of the gateway
//! document.
//!
//! Each client sends sequential requests to one node, rotating through the protocols.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
    time::Duration,
};

use rcgen::CertifiedKey;
use rustls::RootCertStore;
use serde_json::json;

use super::{ClientStepFn, WorkloadEnv};
use crate::client::{Client, Protocol, Timeouts, handshake::tls_client_builder};

/// A proxied request counts as failed after this timeout.
const REQUEST_TIMEOUTS: Timeouts = Timeouts { server: None, client: Duration::from_secs(5) };

/// The pause between two requests of a client.
const PAUSE_BETWEEN_REQUESTS: Duration = Duration::from_millis(10);

const BACKEND_RESPONSE_BODY: &str = "served";

/// Waits until the route is active on every node, and returns the clients, which are spread evenly over the
/// nodes.
pub(super) fn clients(env: &WorkloadEnv) -> io::Result<impl Iterator<Item = ClientStepFn>> {
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).map_err(io::Error::other)?;
    let CertifiedKey { cert, signing_key } = &certified;
    let document = json!({
        "certificates": { "traffic": { "cert": cert.pem(), "key": signing_key.serialize_pem() } },
        "listeners": {
            "web": { "address": "127.0.0.1:8080" },
            "secure": { "address": "127.0.0.1:8443", "tls": { "certificates": ["traffic"] } },
        },
        "services": { "traffic": { "endpoints": [{ "address": start_backend()?.to_string() }] } },
        "routes": [{ "name": "traffic", "match": { "path": "/traffic" }, "service": "traffic" }],
    });
    let document_updater = env.document_updater(document, "/traffic")?;
    let mut roots = RootCertStore::empty();
    roots.add(cert.der().clone()).map_err(io::Error::other)?;
    let requests = (0..env.clients).map(move |index| {
        let node = index % env.web.len();
        let mut clients = client_per_protocol(env, index, &roots);
        Box::new(move || {
            clients.rotate_left(1);
            clients[0].request(node, "/traffic", BACKEND_RESPONSE_BODY);
            PAUSE_BETWEEN_REQUESTS
        }) as ClientStepFn
    });
    Ok(requests.chain(std::iter::once(document_updater)))
}

/// Returns one client for each of HTTP/1.1 and HTTP/2, with and without TLS.
fn client_per_protocol(env: &WorkloadEnv, index: usize, roots: &RootCertStore) -> Vec<Client> {
    let mut clients = Vec::new();
    for (is_http2, name) in [(false, "http/1.1"), (true, "h2")] {
        let mut config = tls_client_builder().with_root_certificates(roots.clone()).with_no_client_auth();
        config.alpn_protocols = vec![name.into()];
        for tls in [None, Some(Arc::new(config))] {
            let (nodes, over) = if tls.is_some() { (&env.secure, "tls") } else { (&env.web, "tcp") };
            let name = format!("r{index}-{name}-{over}");
            let client = Client::new(name, nodes.clone(), env.recorder.clone(), REQUEST_TIMEOUTS);
            clients.push(client.with_protocol(Protocol { is_http2, tls }));
        }
    }
    clients
}

/// Starts a backend that responds to every request with [`BACKEND_RESPONSE_BODY`], until this process exits.
fn start_backend() -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || respond_to_all(&stream));
        }
    });
    Ok(address)
}

/// Responds to each request on a connection. Requests must have no body.
fn respond_to_all(mut stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    for line in BufReader::new(stream).lines() {
        if line?.is_empty() {
            let length = BACKEND_RESPONSE_BODY.len();
            write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{BACKEND_RESPONSE_BODY}")?;
        }
    }
    Ok(())
}
