//! Support for tests of load balancing: endpoints whose responses the test releases one by one.

use std::{
    net::SocketAddr,
    sync::mpsc::{self, Receiver},
    time::Duration,
};

use gogate::config::document::Document;

use super::upstream::{Gateway, Peer, TIMEOUT, Upstream, yaml};

/// A service whose endpoints pass each request to the test.
pub struct PacedService {
    pub addresses: Vec<SocketAddr>,
    arrivals: Receiver<Arrival>,
}

/// A request that an endpoint has received. Dropping it closes the connection without a response.
#[derive(Debug)]
pub struct Arrival {
    /// The index of the endpoint.
    pub endpoint: usize,
    pub path: String,
    peer: Peer,
}

impl PacedService {
    pub fn start(endpoints: usize) -> Self {
        let (sender, arrivals) = mpsc::channel();
        let start = |endpoint| {
            let sender = sender.clone();
            Upstream::start(move |mut peer| {
                let Some(request) = peer.request() else { return };
                let path = request.start.split(' ').nth(1).unwrap().to_owned();
                // The test may have ended.
                let _ = sender.send(Arrival { endpoint, path, peer });
            })
        };
        Self { addresses: (0..endpoints).map(|endpoint| start(endpoint).address).collect(), arrivals }
    }

    /// Waits for the next request at any endpoint.
    #[track_caller]
    pub fn next(&self) -> Arrival {
        self.arrivals.recv_timeout(TIMEOUT).unwrap()
    }

    /// Sends a request on a new connection, and returns that connection with the request's arrival.
    #[track_caller]
    pub fn request(&self, gateway: &Gateway, path: &str) -> (Peer, Arrival) {
        (send_get(gateway.address(), path, ""), self.next())
    }
}

impl Arrival {
    /// Sends `103 Early Hints`, which does not end the request.
    pub fn send_hints(&mut self) {
        self.peer.send("HTTP/1.1 103 Early Hints\r\n\r\n");
    }

    /// Responds with 200, and with the index of the endpoint as the body.
    pub fn respond(self) {
        self.respond_with("200 OK");
    }

    pub fn respond_with(mut self, status: &str) {
        let body = self.endpoint.to_string();
        self.peer.send(&format!(
            "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        ));
    }
}

/// Sends a GET on a new connection without reading the response. Each line of `headers` must end with CRLF.
pub fn send_get(address: SocketAddr, path: &str, headers: &str) -> Peer {
    let mut client = Peer::connect(address);
    client.send(&format!("GET {path} HTTP/1.1\r\nHost: app\r\n{headers}\r\n"));
    client
}

/// Returns a document with the service `app`. `service` and `route` are further keys in YAML flow style, each followed by a comma.
pub fn app_document(endpoints: &[SocketAddr], service: &str, route: &str) -> Document {
    let endpoints: Vec<_> = endpoints.iter().map(ToString::to_string).collect();
    yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
trusted_proxies: [127.0.0.1]
services: {{ app: {{ {service} endpoints: {endpoints:?} }} }}
routes: [{{ {route} name: app, service: app }}]"
    ))
}

/// Starts a gateway with more workers than the test has clients, so that most requests meet a worker that has seen no other.
pub fn gateway_with_many_workers(document: &Document) -> Gateway {
    Gateway::start_with(16, Duration::ZERO, document)
}
