//! Requests through every proxy, all the time, while documents are replaced that do not concern them.
//!
//! Job: a service, a route to it in every document, and clients that each send one request after another to
//! one node, by each protocol in turn. Judged by `checker::traffic`: whatever happens to the others, a node
//! that is up responds (P1, P8, P10).

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
    time::Duration,
};

use rcgen::CertifiedKey;
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;

use super::{Site, Step};
use crate::client::{Client, Patience, Protocol};

/// A request that takes longer counts as one that failed.
const REQUEST_PATIENCE: Patience = Patience { asked: None, own: Duration::from_secs(5) };

/// Between two requests of a client.
const PAUSE: Duration = Duration::from_millis(10);

/// The service's response.
const BODY: &str = "served";

/// The clients. Each node has some, with connections of their own; it is waited until the first document is
/// everywhere.
pub(super) fn clients(site: &Site) -> io::Result<impl Iterator<Item = Step>> {
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).map_err(io::Error::other)?;
    let CertifiedKey { cert, signing_key } = &certified;
    let document = json!({
        "certificates": { "traffic": { "cert": cert.pem(), "key": signing_key.serialize_pem() } },
        "listeners": {
            "web": { "address": "127.0.0.1:8080" },
            "secure": { "address": "127.0.0.1:8443", "tls": { "certificates": ["traffic"] } },
        },
        "services": { "traffic": { "endpoints": [{ "address": serve()?.to_string() }] } },
        "routes": [{ "name": "traffic", "match": { "path": "/traffic" }, "service": "traffic" }],
    });
    let replacer = site.replacer(document, "/traffic")?;
    let mut roots = RootCertStore::empty();
    roots.add(cert.der().clone()).map_err(io::Error::other)?;
    let requests = (0..site.clients).map(move |index| {
        let node = index % site.web.len();
        let mut clients = each_protocol(site, index, &roots);
        Box::new(move || {
            clients.rotate_left(1);
            clients[0].request(node, "/traffic", BODY);
            PAUSE
        }) as Step
    });
    Ok(requests.chain(std::iter::once(replacer)))
}

/// A client for each way to speak to a proxy: HTTP/1.1 and HTTP/2, in clear text and over TLS.
fn each_protocol(site: &Site, index: usize, roots: &RootCertStore) -> Vec<Client> {
    let mut clients = Vec::new();
    for (is_http2, name) in [(false, "http/1.1"), (true, "h2")] {
        let mut config = ClientConfig::builder().with_root_certificates(roots.clone()).with_no_client_auth();
        config.alpn_protocols = vec![name.into()];
        for tls in [None, Some(Arc::new(config))] {
            let (nodes, over) = if tls.is_some() { (&site.secure, "tls") } else { (&site.web, "tcp") };
            let name = format!("r{index}-{name}-{over}");
            let client = Client::new(name, nodes.clone(), site.recorder.clone(), REQUEST_PATIENCE);
            clients.push(client.speaking(Protocol { is_http2, tls }));
        }
    }
    clients
}

/// A service that responds to every request alike, for as long as this process lives.
fn serve() -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || respond_to_all(&stream));
        }
    });
    Ok(address)
}

/// Requests without a body, one after another.
fn respond_to_all(mut stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    for line in BufReader::new(stream).lines() {
        if line?.is_empty() {
            let length = BODY.len();
            write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{BODY}")?;
        }
    }
    Ok(())
}
