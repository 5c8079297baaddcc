//! Support for proxy tests: a scriptable endpoint, an in-process gateway and a client that sends raw bytes.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, ErrorKind, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use gogate::{
    config::{
        check,
        document::{Action, Document, Endpoint, Listener, Match, PathPattern, Route, Service},
        node::{AccessTarget, LogConfig, TracesConfig},
    },
    proxy::{Proxy, ProxyConfig, RoutingTable},
    telemetry::{access_log::AccessLog, traces::Traces},
};
use socket2::SockRef;

use crate::harness::has_metric;

/// The default timeout in proxy tests, long enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// One HTTP message.
#[derive(Debug, Clone, Default)]
pub struct Message {
    /// The request line or status line.
    pub start: String,
    /// Headers in order, followed by trailers, with lowercase names.
    pub fields: Vec<(String, String)>,
    /// The body with any chunked encoding removed.
    pub body: Vec<u8>,
    /// Whether the message was complete according to its framing.
    pub whole: bool,
}

/// A mock upstream server that runs the test's handler in one thread per connection.
#[derive(Debug)]
pub struct Upstream {
    pub address: SocketAddr,
    pub connections: Arc<AtomicUsize>,
}

/// One side of a raw HTTP/1 connection, used by test clients and by [`Upstream`] handlers.
#[derive(Debug)]
pub struct Peer<S = TcpStream>(pub BufReader<S>);

/// A proxy that runs inside the test process, without a cluster.
#[derive(Debug)]
pub struct Gateway {
    pub proxy: Arc<Proxy>,
    pub runtime: tokio::runtime::Runtime,
}

impl Message {
    pub fn status(&self) -> u16 {
        self.start.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0)
    }

    pub fn field(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|(known, _)| known == name).map(|(_, value)| &**value)
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

impl Upstream {
    pub fn start(handler: impl Fn(Peer) + Send + Sync + 'static) -> Upstream {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let connections = Arc::new(AtomicUsize::new(0));
        let (counted, handler) = (Arc::clone(&connections), Arc::new(handler));
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                counted.fetch_add(1, Ordering::SeqCst);
                let handler = Arc::clone(&handler);
                std::thread::spawn(move || handler(Peer::new(stream)));
            }
        });
        Upstream { address, connections }
    }

    /// Responds to every request with its own head and body as text.
    pub fn echo() -> Upstream {
        Upstream::start(|mut peer| {
            while let Some(request) = peer.request() {
                let fields: String =
                    request.fields.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
                let body = format!("{}\n{fields}\n{}", request.start, request.text());
                peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len()));
                if !request.start.starts_with("HEAD") {
                    peer.send(&body);
                }
            }
        })
    }

    /// Reads a request on each connection, then sends these bytes and closes.
    pub fn replying(response: &'static str) -> Upstream {
        Upstream::start(move |mut peer| {
            if peer.request().is_some() {
                peer.send(response);
            }
        })
    }
}

impl Peer {
    pub fn new(stream: TcpStream) -> Peer {
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Peer(BufReader::new(stream))
    }

    pub fn connect(address: SocketAddr) -> Peer {
        Peer::new(TcpStream::connect(address).unwrap())
    }

    /// Returns whether input is available, without blocking.
    pub fn has_input(&self) -> bool {
        let stream = self.0.get_ref();
        stream.set_nonblocking(true).unwrap();
        let has_input = !self.0.buffer().is_empty() || stream.peek(&mut [0]).is_ok();
        stream.set_nonblocking(false).unwrap();
        has_input
    }

    /// Closes the connection with a TCP reset.
    pub fn reset(self) {
        SockRef::from(self.0.get_ref()).set_linger(Some(Duration::ZERO)).unwrap();
    }
}

impl<S: Read + Write> Peer<S> {
    /// Sends raw text. Write errors are ignored, because the next read detects a closed connection.
    pub fn send(&mut self, text: &str) {
        let _ = self.0.get_mut().write_all(text.as_bytes());
    }

    pub fn get(&mut self, path: &str) -> Message {
        self.send(&format!("GET {path} HTTP/1.1\r\nHost: gate.example\r\n\r\n"));
        self.response()
    }

    /// The next request, if the peer sends one.
    pub fn request(&mut self) -> Option<Message> {
        let message = self.read_message(true, false);
        message.whole.then_some(message)
    }

    /// Reads a response. Use [`Self::response_to_head`] after a HEAD request.
    pub fn response(&mut self) -> Message {
        self.read_message(false, false)
    }

    pub fn response_to_head(&mut self) -> Message {
        self.read_message(false, true)
    }

    /// Reads the head of a request and not its body.
    pub fn head(&mut self) {
        while self.read_text_line().is_some_and(|line| !line.is_empty()) {}
    }

    /// Whether the other side has closed.
    pub fn is_closed(&mut self) -> bool {
        match self.0.read(&mut [0]) {
            Ok(read) => read == 0,
            Err(error) => error.kind() == ErrorKind::ConnectionReset,
        }
    }

    fn read_text_line(&mut self) -> Option<String> {
        let mut line = String::new();
        match self.0.read_line(&mut line) {
            Ok(read) if read > 0 => Some(line.trim_end_matches(['\r', '\n']).to_owned()),
            _ => None,
        }
    }

    fn read_message(&mut self, is_request: bool, no_body: bool) -> Message {
        let mut message = Message::default();
        let Some(start) = self.read_text_line() else { return message };
        message.start = start;
        loop {
            match self.read_text_line() {
                None => return message,
                Some(line) if line.is_empty() => break,
                Some(line) => {
                    let (name, value) = line.split_once(':').unwrap_or((&line, ""));
                    message.fields.push((name.to_lowercase(), value.trim().to_owned()));
                }
            }
        }
        let bodiless = no_body || matches!(message.status(), 100..=199 | 204 | 304) && !is_request;
        if bodiless {
            message.whole = true;
        } else if message.field("transfer-encoding") == Some("chunked") {
            message.whole = self.read_chunked_body(&mut message);
        } else if let Some(length) = message.field("content-length").and_then(|text| text.parse().ok()) {
            let mut body = vec![0; length];
            message.whole = self.0.read_exact(&mut body).is_ok();
            message.body = body;
        } else if is_request {
            message.whole = true;
        } else {
            message.whole = self.0.read_to_end(&mut message.body).is_ok();
        }
        message
    }

    /// The next chunk of a body.
    pub fn chunk(&mut self) -> Vec<u8> {
        let size = self.read_text_line().and_then(|line| usize::from_str_radix(&line, 16).ok()).unwrap();
        let mut chunk = vec![0; size + 2];
        self.0.read_exact(&mut chunk).unwrap();
        chunk.truncate(size);
        chunk
    }

    /// Reads a chunked body, appending trailers to the headers. Returns whether the body was complete.
    fn read_chunked_body(&mut self, message: &mut Message) -> bool {
        loop {
            let Some(size) = self.read_text_line().and_then(|line| usize::from_str_radix(&line, 16).ok())
            else {
                return false;
            };
            if size == 0 {
                break;
            }
            let mut chunk = vec![0; size + 2];
            if self.0.read_exact(&mut chunk).is_err() {
                return false;
            }
            message.body.extend_from_slice(&chunk[..size]);
        }
        loop {
            match self.read_text_line() {
                None => return false,
                Some(line) if line.is_empty() => return true,
                Some(line) => {
                    let (name, value) = line.split_once(':').unwrap_or((&line, ""));
                    message.fields.push((name.to_lowercase(), value.trim().to_owned()));
                }
            }
        }
    }
}

impl Gateway {
    /// Starts a two-worker proxy with `document` active.
    pub fn start(document: &Document) -> Gateway {
        Gateway::start_with(2, Duration::ZERO, document)
    }

    pub fn start_with(workers: usize, drain_wait: Duration, document: &Document) -> Gateway {
        Gateway::start_config(workers, drain_wait, TIMEOUT, document)
    }

    /// Starts a one-worker proxy with the given drain deadline.
    pub fn start_with_drain_deadline(drain_deadline: Duration, document: &Document) -> Gateway {
        Gateway::start_config(1, Duration::ZERO, drain_deadline, document)
    }

    /// Starts a one-worker proxy with an access log. Close the log before reading its file.
    pub fn start_with_access_log(target: &AccessTarget, document: &Document) -> (Gateway, AccessLog) {
        let log = LogConfig { level: String::new(), json: true, access: target.clone(), disk_reserve: 0 };
        let log = AccessLog::open(&log).unwrap().unwrap();
        let config =
            ProxyConfig { access_log: Some(log.handle()), ..proxy_config(1, Duration::ZERO, TIMEOUT) };
        (Gateway::start_proxy(config, document), log)
    }

    /// Starts a one-worker proxy with tracing. Close the returned [`Traces`] to flush all spans.
    pub fn start_tracing(target: &TracesConfig, document: &Document) -> (Gateway, Traces) {
        let traces = Traces::open(target, "n1", "0.0.0").unwrap();
        let config =
            ProxyConfig { traces: Some(traces.handle()), ..proxy_config(1, Duration::ZERO, TIMEOUT) };
        (Gateway::start_proxy(config, document), traces)
    }

    /// Starts a one-worker proxy that binds `listener` on all addresses.
    pub fn start_exposed(listener: &str, document: &Document) -> Gateway {
        let config =
            ProxyConfig { exposed: vec![listener.to_owned()], ..proxy_config(1, Duration::ZERO, TIMEOUT) };
        Gateway::start_proxy(config, document)
    }

    fn start_config(
        workers: usize,
        drain_wait: Duration,
        drain_deadline: Duration,
        document: &Document,
    ) -> Gateway {
        Gateway::start_proxy(proxy_config(workers, drain_wait, drain_deadline), document)
    }

    fn start_proxy(config: ProxyConfig, document: &Document) -> Gateway {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let gateway = Gateway { proxy: Arc::new(Proxy::start(config).unwrap()), runtime };
        gateway.publish(document);
        gateway
    }

    pub fn publish(&self, document: &Document) {
        let previous = self.proxy.table();
        let table =
            RoutingTable::compile(previous.version() + 1, document, &BTreeMap::new(), &previous).unwrap();
        self.runtime.block_on(self.proxy.publish(table)).unwrap();
    }

    pub fn address(&self) -> SocketAddr {
        self.proxy.addresses()["web"]
    }

    pub fn client(&self) -> Peer {
        Peer::connect(self.address())
    }

    /// The metrics as Prometheus would read them.
    pub fn metrics(&self) -> String {
        let families = self.runtime.block_on(self.proxy.gather());
        prometheus::TextEncoder::new().encode_to_string(&families).unwrap()
    }

    /// Waits until the metrics hold this line.
    pub fn await_metric(&self, line: &str) {
        eventually(line, || {
            let metrics = self.metrics();
            if has_metric(&metrics, line) { Ok(()) } else { Err(metrics) }
        });
    }
}

fn proxy_config(workers: usize, drain_wait: Duration, drain_deadline: Duration) -> ProxyConfig {
    ProxyConfig {
        workers,
        bind: BTreeMap::new(),
        exposed: Vec::new(),
        drain_wait,
        drain_deadline,
        shares_ports: false,
        allows_loopback: false,
        own_ports: Vec::new(),
        access_log: None,
        traces: None,
    }
}

/// Polls `check` until it succeeds. Panics with the last error after the default timeout.
#[track_caller]
pub fn eventually<T>(what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match check() {
            Ok(response) => return response,
            Err(seen) if Instant::now() > deadline => panic!("not in time: {what}; last seen: {seen}"),
            Err(_) => std::thread::sleep(Duration::from_millis(5)),
        }
    }
}

/// Returns a document that routes all requests on listener `web` to a service with these endpoints.
pub fn document(endpoints: &[SocketAddr]) -> Document {
    let mut document = Document::default();
    document.listeners.insert("web".to_owned(), Listener::http("127.0.0.1:0".parse().unwrap()));
    let endpoints = endpoints.iter().map(|address| Endpoint::new(address.to_string())).collect();
    let service = Service { endpoints, ..Service::default() };
    document.services.insert("service".to_owned(), service);
    document.routes.push(route("all", PathPattern::Any, &[]));
    document
}

/// Parses a YAML gateway document. Panics if it is invalid.
pub fn yaml(text: &str) -> Document {
    check::document(text).unwrap_or_else(|problems| panic!("{problems:#?}"))
}

/// Returns the only service of a gateway document that [`document`] created.
pub fn service(document: &mut Document) -> &mut Service {
    document.services.get_mut("service").unwrap()
}

/// Returns a route that forwards matching requests to the service named `service`.
pub fn route(name: &str, path: PathPattern, methods: &[&str]) -> Route {
    let methods = methods.iter().map(|&method| method.to_owned()).collect();
    Route {
        name: name.to_owned(),
        listeners: Vec::new(),
        matches: Match { path, methods, ..Match::default() },
        action: Action::Service("service".to_owned()),
        mirrors: Vec::new(),
        canary: None,
        allow_encoded_slash: false,
        policies: Vec::new(),
        without: Vec::new(),
        reserved_fields: [].into(),
        automaton: None,
        timeout: None,
        retries: None,
    }
}
