//! The client of gogate's admin API.
#![doc = include_str!("../README.md")]
//!
//! # Inside
//!
//! Invariants: a call that may have changed something is never sent twice, unless twice changes no more than once: the next
//! node is tried only if this one did not get the call, or said that nothing was written. What broke off in between, or was
//! met with 504, is [`Error::Unknown`]. The node that responded last is asked first. Deliberately absent: a pool of
//! connections, a list of CAs, and anything that knows how a node works inside.

#![forbid(unsafe_code)]

mod connection;
mod registration;
mod tls;
mod watch;

use std::{
    collections::{BTreeMap, hash_map::RandomState},
    fmt,
    hash::{BuildHasher, Hasher},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use ::bytes::Bytes;
use ::http::{HeaderName, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use serde::Deserialize;

use self::{connection::Connection, tls::Tls};

pub use registration::{Instance, Registration};
pub use watch::{Event, Watch};

// The runtime, and the crates whose types are in this interface: a program needs no other dependency.
pub use ::{bytes, http, serde_json, tokio};
#[cfg(feature = "tls")]
pub use tokio_rustls::rustls;

/// How long a response may take: more than the API's own default, so that its response comes first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of a response: a list of very many instances.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The kind of problem that a document has which is written, and does not run on every node yet.
const NOT_YET: &str = "not-yet";

/// Talks to any of several nodes. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Client {
    nodes: Arc<[String]>,
    token: Option<Token>,
    /// None: `http://`.
    tls: Option<Tls>,
    response_timeout: Duration,
    /// The place of the node that responded last, which is asked first.
    last: Arc<AtomicUsize>,
}

/// The caller's credential; never printed.
#[derive(Clone)]
struct Token(String);

/// One call of the admin API.
#[derive(Debug, Clone)]
pub struct Call {
    /// GET, POST, …
    pub method: Method,
    /// The path with its query.
    pub path: String,
    /// In addition to those that every call has.
    pub headers: Vec<(HeaderName, String)>,
    /// Usually JSON.
    pub body: Bytes,
    /// Whether it may be sent again though a node may have received it: it is idempotent.
    pub repeatable: bool,
}

/// A node's response, whatever its status.
#[derive(Debug)]
pub struct Reply {
    /// 200, 404, …
    pub status: StatusCode,
    /// Usually JSON.
    pub body: Bytes,
}

/// Why a call failed, and what is known of its outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// An address cannot be used.
    #[error("{0}")]
    Address(String),
    /// A node refused it, and nothing was changed. One exception: of the kind `not-yet`, the document is written but does not run on
    /// every node yet.
    #[error("{detail}")]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The last part of the problem's type, such as `not-found`; empty if it has none.
        kind: String,
        /// The node's message.
        detail: String,
    },
    /// The outcome is unknown: it may have taken effect, or may do so yet.
    #[error("{0}")]
    Unknown(String),
    /// No node responds; nothing was changed.
    #[error("{0}")]
    Unreachable(String),
    /// The response is none of the admin API.
    #[error("{0}: is this the admin API?")]
    InvalidResponse(String),
}

/// What became of a call at one node.
enum Attempt {
    Responded(Reply),
    /// The node did not receive it.
    NotSent(String),
    /// The node may have received it.
    BrokeOff(String),
}

/// The body of a refusal (RFC 9457).
#[derive(Deserialize)]
struct Problem {
    #[serde(default)]
    r#type: String,
    #[serde(default)]
    detail: String,
    #[serde(default)]
    problems: Vec<KeyProblem>,
    #[serde(default)]
    nodes: BTreeMap<String, String>,
}

/// What is wrong with one key of what was sent.
#[derive(Deserialize)]
struct KeyProblem {
    /// 0: not known.
    #[serde(default)]
    line: usize,
    path: String,
    problem: String,
    suggestion: Option<String>,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(…)")
    }
}

// === impl Client ===

impl Client {
    /// A client of the nodes at `addresses`, each `http://HOST:PORT` or `HOST:PORT`. It sends `token` with every call.
    ///
    /// # Errors
    /// When an address cannot be used, or there is none.
    pub fn new(
        addresses: impl IntoIterator<Item = impl AsRef<str>>,
        token: Option<String>,
    ) -> Result<Self, Error> {
        Self::with(addresses, token, None)
    }

    /// A client of the nodes at `addresses`, each `https://HOST:PORT`. `tls` says which CA is trusted, and may have a client
    /// certificate instead of a token.
    ///
    /// ```no_run
    /// use gogate_client::{
    ///     Client,
    ///     rustls::{ClientConfig, RootCertStore, pki_types::{CertificateDer, pem::PemObject}},
    /// };
    ///
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let mut roots = RootCertStore::empty();
    /// for certificate in CertificateDer::pem_file_iter("ca.pem")? {
    ///     roots.add(certificate?)?;
    /// }
    /// let tls = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    /// let client = Client::with_tls(["https://10.0.0.1:7070"], None, tls.into())?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When an address cannot be used, or there is none.
    #[cfg(feature = "tls")]
    pub fn with_tls(
        addresses: impl IntoIterator<Item = impl AsRef<str>>,
        token: Option<String>,
        tls: Arc<rustls::ClientConfig>,
    ) -> Result<Self, Error> {
        Self::with(addresses, token, Some(Tls(tls.into())))
    }

    fn with(
        addresses: impl IntoIterator<Item = impl AsRef<str>>,
        token: Option<String>,
        tls: Option<Tls>,
    ) -> Result<Self, Error> {
        let mut nodes = Vec::new();
        for address in addresses {
            let address = address.as_ref().trim();
            if address.is_empty() {
                continue;
            }
            let (authority, is_secure) = match address.strip_prefix("https://") {
                Some(authority) => (authority, true),
                None => (address.strip_prefix("http://").unwrap_or(address), false),
            };
            let authority = authority.trim_end_matches('/');
            if !is_host_and_port(authority) {
                return Err(Error::Address(format!(
                    "`{address}` is not the address of an admin API: use http://HOST:PORT"
                )));
            }
            if is_secure && tls.is_none() {
                return Err(Error::Address(format!(
                    "{address}: which CA signed the nodes' certificates? Name its file: --ca FILE or GOGATE_CA; in a program, Client::with_tls"
                )));
            }
            if !is_secure && tls.is_some() {
                return Err(Error::Address(format!(
                    "{address}: with a CA, every address begins with https://"
                )));
            }
            nodes.push(authority.to_owned());
        }
        if nodes.is_empty() {
            return Err(Error::Address("no node is named: use http://HOST:PORT".into()));
        }
        let token = token.map(Token);
        Ok(Self { nodes: nodes.into(), token, tls, response_timeout: RESPONSE_TIMEOUT, last: Arc::default() })
    }

    /// The nodes that it talks to, each as `HOST:PORT`.
    #[must_use]
    pub fn nodes(&self) -> &[String] {
        &self.nodes
    }

    /// The same client, which waits no longer than `response_timeout` for one node.
    #[must_use]
    pub fn with_timeout(&self, response_timeout: Duration) -> Self {
        Self { response_timeout, ..self.clone() }
    }

    /// Sends a call to any node.
    ///
    /// # Errors
    /// When the response is an error, no node responds, or the outcome is unknown.
    pub async fn call(&self, call: &Call) -> Result<Reply, Error> {
        let reply = self.send(call).await?;
        if reply.status.is_success() { Ok(reply) } else { Err(reply.into_error()) }
    }

    /// Sends a call to any node; returns the response, whatever its status.
    ///
    /// # Errors
    /// When no node responds, or the outcome is unknown.
    pub async fn send(&self, call: &Call) -> Result<Reply, Error> {
        let mut failures = Vec::new();
        let (mut refusal, mut unclear) = (None, None);
        for (place, node) in self.in_turn() {
            match self.attempt(node, call).await {
                // 503: nothing was written, and another node may have a quorum. 504: the outcome is unknown, so only what may be
                // sent twice goes to another node.
                Attempt::Responded(reply)
                    if reply.status == StatusCode::SERVICE_UNAVAILABLE
                        || call.repeatable && reply.is_outcome_unknown() =>
                {
                    let leaves_open = |refusal: &Reply| refusal.status == StatusCode::GATEWAY_TIMEOUT;
                    if !refusal.as_ref().is_some_and(leaves_open) {
                        refusal = Some(reply);
                    }
                }
                Attempt::Responded(reply) => {
                    self.last.store(place, Ordering::Relaxed);
                    return Ok(reply);
                }
                Attempt::BrokeOff(problem) if !call.method.is_safe() => {
                    let unknown = format!("{}://{node} received the call, but {problem}", self.scheme());
                    let unknown = Error::Unknown(unknown);
                    if !call.repeatable {
                        return Err(unknown);
                    }
                    // Another node may report the outcome; that it did nothing itself is no such report.
                    unclear.get_or_insert(unknown);
                }
                Attempt::NotSent(problem) | Attempt::BrokeOff(problem) => failures.push((node, problem)),
            }
        }
        match (unclear, refusal) {
            (Some(unclear), _) => Err(unclear),
            (None, Some(refusal)) => Ok(refusal),
            (None, None) => Err(self.unreachable(&failures)),
        }
    }

    /// Registers `instance`, and sends heartbeats for it until the guard is closed or dropped.
    ///
    /// # Errors
    /// When no node accepts the registration. It may be repeated, since the instance has an id.
    pub async fn register(&self, instance: Instance) -> Result<Registration, Error> {
        Registration::begin(&self.shuffled(), instance).await
    }

    /// The same, and begins before any node responds: it tries until one accepts the registration, whose
    /// [status](Registration::status) says why none does.
    pub fn keep_registered(&self, instance: Instance) -> Registration {
        Registration::begin_unregistered(&self.shuffled(), instance)
    }

    /// Watches the instances of `service`, or everything.
    ///
    /// # Errors
    /// When no node accepts the watcher.
    pub async fn watch(&self, service: Option<&str>) -> Result<Watch, Error> {
        Watch::begin(&self.shuffled(), service).await
    }

    /// The same client with the nodes in an order of its own, for what lasts: thousands of programs have the same list, and would all
    /// stay at its first node, or all move to its second.
    fn shuffled(&self) -> Self {
        let (mut nodes, order) = (self.nodes.to_vec(), RandomState::new());
        nodes.sort_by_key(|node| order.hash_one(node));
        Self { nodes: nodes.into(), last: Arc::default(), ..self.clone() }
    }

    /// The nodes with their places, beginning with the one that responded last.
    fn in_turn(&self) -> impl Iterator<Item = (usize, &String)> {
        let (before, after) = self.nodes.split_at(self.last.load(Ordering::Relaxed));
        (before.len()..).zip(after).chain((0..).zip(before))
    }

    async fn attempt(&self, node: &str, call: &Call) -> Attempt {
        let connected =
            tokio::time::timeout(self.response_timeout, Connection::open(node, self.tls.as_ref())).await;
        let mut connection = match connected {
            Ok(Ok(connection)) => connection,
            Ok(Err(problem)) => return Attempt::NotSent(problem),
            Err(_) => return Attempt::NotSent("no connection in time".into()),
        };
        let request = match self.request(node, call) {
            Ok(request) => request,
            Err(error) => return Attempt::NotSent(error.to_string()),
        };
        let response = async {
            let (head, body) = connection.send(request).await?.into_parts();
            let body = connection.driven(Limited::new(body, RESPONSE_BYTES_MAX).collect()).await;
            Ok::<_, String>(Reply {
                status: head.status,
                body: body.map_err(|error| error.to_string())?.to_bytes(),
            })
        };
        match tokio::time::timeout(self.response_timeout, response).await {
            Ok(Ok(reply)) => Attempt::Responded(reply),
            // What a port for TLS says to a request without.
            Ok(Err(error)) if self.tls.is_none() && error.contains("invalid HTTP version") => {
                Attempt::NotSent("it requires TLS: use https:// and --ca".into())
            }
            Ok(Err(error)) => Attempt::BrokeOff(format!("the connection broke off: {error}")),
            Err(_) => Attempt::BrokeOff(format!("it did not respond within {:?}", self.response_timeout)),
        }
    }

    fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    fn unreachable(&self, failures: &[(&String, String)]) -> Error {
        let scheme = self.scheme();
        let said = failures
            .iter()
            .map(|(node, problem)| format!("no gogate node responds at {scheme}://{node}: {problem}"));
        Error::Unreachable(said.collect::<Vec<_>>().join("\n"))
    }

    fn request(&self, node: &str, call: &Call) -> http::Result<Request<Full<Bytes>>> {
        let mut request = Request::builder().method(&call.method).uri(&call.path).header(header::HOST, node);
        for (name, value) in &call.headers {
            request = request.header(name, value);
        }
        if let Some(Token(token)) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        request.body(Full::new(call.body.clone()))
    }
}

fn is_host_and_port(text: &str) -> bool {
    let Ok(authority) = text.parse::<http::uri::Authority>() else { return false };
    !authority.host().is_empty() && authority.port_u16().is_some_and(|port| port > 0) && !text.contains('@')
}

/// Percent-encodes everything but unreserved characters (RFC 3986, section 2.3), for a part of a path or of a query.
#[must_use]
pub fn encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}

/// The path of the instance with this id.
#[must_use]
pub fn instance_path(id: &str) -> String {
    format!("/v1/services/{}", encode(id))
}

// === impl Call ===

impl Call {
    /// A call without a body.
    pub fn new(method: Method, path: impl Into<String>) -> Self {
        let repeatable = method.is_safe();
        Self { method, path: path.into(), headers: Vec::new(), body: Bytes::new(), repeatable }
    }

    /// A GET.
    pub fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path)
    }

    /// The same, which may be sent twice.
    #[must_use]
    pub fn repeatable(self) -> Self {
        Self { repeatable: true, ..self }
    }

    /// The same, done once however often it is sent: it gets an `Idempotency-Key`, which the cluster remembers for an hour.
    #[must_use]
    pub fn once(mut self) -> Self {
        // The keys of a hasher are the standard library's random numbers.
        let random = || RandomState::new().build_hasher().finish();
        let key = format!("{:016x}{:016x}", random(), random());
        self.headers.push((HeaderName::from_static("idempotency-key"), key));
        self.repeatable()
    }

    /// The same, done only if this version of the gateway document is the current one (0: if there is none). So a node that was
    /// paused, and gets on with the call long after another one did it, changes nothing.
    #[must_use]
    pub fn if_version(mut self, version: u64) -> Self {
        self.headers.push((header::IF_MATCH, format!("\"{version}\"")));
        self
    }

    /// The same with a body in JSON.
    #[must_use]
    pub fn json(mut self, body: &serde_json::Value) -> Self {
        self.body = body.to_string().into();
        self.headers.push((header::CONTENT_TYPE, "application/json".into()));
        self
    }
}

// === impl Reply ===

impl Reply {
    /// The body, which has to be JSON.
    ///
    /// # Errors
    /// When it is not.
    pub fn json(&self) -> Result<serde_json::Value, Error> {
        serde_json::from_slice(&self.body)
            .map_err(|error| Error::InvalidResponse(format!("the response is not JSON: {error}")))
    }

    /// Of the kind `not-yet`, a 504 says what was done.
    fn is_outcome_unknown(&self) -> bool {
        let is_known = || {
            let problem = serde_json::from_slice::<Problem>(&self.body);
            problem.is_ok_and(|problem| problem.kind() == NOT_YET)
        };
        self.status == StatusCode::GATEWAY_TIMEOUT && !is_known()
    }

    fn into_error(self) -> Error {
        let problem: Problem = match serde_json::from_slice(&self.body) {
            Ok(problem) => problem,
            Err(_) => {
                let body = String::from_utf8_lossy(&self.body[..self.body.len().min(200)]).trim().to_owned();
                return Error::InvalidResponse(format!("{}: {body}", self.status));
            }
        };
        let (kind, detail) = (problem.kind().to_owned(), problem.to_string());
        if self.status == StatusCode::GATEWAY_TIMEOUT && kind != NOT_YET {
            Error::Unknown(detail)
        } else {
            Error::Refused { status: self.status.as_u16(), kind, detail }
        }
    }
}

// === impl Problem ===

impl Problem {
    /// The last part of its type.
    fn kind(&self) -> &str {
        self.r#type.rsplit(':').next().unwrap_or_default()
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)?;
        for problem in &self.problems {
            write!(f, "\n  {problem}")?;
        }
        for (node, running) in &self.nodes {
            write!(f, "\n  {node}: {running}")?;
        }
        Ok(())
    }
}

impl fmt::Display for KeyProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { line, path, problem, suggestion } = self;
        if *line > 0 {
            write!(f, "line {line}: ")?;
        }
        if !path.is_empty() {
            write!(f, "{path}: ")?;
        }
        f.write_str(problem)?;
        suggestion.as_ref().map_or(Ok(()), |suggestion| write!(f, " ({suggestion})"))
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    /// A node that accepts and never responds, and one that responds to every connection once.
    async fn hung_and_well() -> (TcpListener, [String; 2]) {
        let (hung, well) = (TcpListener::bind("127.0.0.1:0").await, TcpListener::bind("127.0.0.1:0").await);
        let (hung, well) = (hung.unwrap(), well.unwrap());
        let addresses = [&hung, &well].map(|listener| listener.local_addr().unwrap().to_string());
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = well.accept().await {
                let _ = stream.read(&mut [0; 1024]).await;
                let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}").await;
            }
        });
        (hung, addresses)
    }

    #[tokio::test]
    async fn a_node_that_hangs_costs_a_heartbeat_one_timeout_and_the_next_heartbeat_nothing() {
        let (hung, addresses) = hung_and_well().await;
        let client = Client::new(addresses, None).unwrap().with_timeout(Duration::from_secs(2));
        let heartbeat = Call::new(Method::PUT, "/v1/services/a/heartbeat").repeatable();
        assert!(client.call(&heartbeat).await.is_ok());
        assert_eq!(client.last.load(Ordering::Relaxed), 1, "the one that answered is asked first");
        drop(hung);
        assert!(client.call(&heartbeat).await.is_ok());
    }

    #[tokio::test]
    async fn a_call_that_may_have_changed_something_is_not_sent_to_a_second_node() {
        let (_hung, addresses) = hung_and_well().await;
        let client = Client::new(addresses, None).unwrap().with_timeout(Duration::from_millis(100));
        let removed = client.call(&Call::new(Method::DELETE, "/v1/services/a")).await;
        assert!(matches!(removed, Err(Error::Unknown(_))), "{removed:?}");
    }

    #[tokio::test]
    async fn a_change_with_a_key_is_made_at_the_next_node() {
        let (_hung, addresses) = hung_and_well().await;
        let client = Client::new(addresses, None).unwrap().with_timeout(Duration::from_secs(2));
        let change = Call::new(Method::POST, "/v1/config/rollback").once().if_version(7);
        let names: Vec<_> = change.headers.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["idempotency-key", "if-match"]);
        assert!(client.call(&change).await.is_ok());
        let other = Call::new(Method::POST, "/v1/config/rollback").once();
        assert_ne!(other.headers[0], change.headers[0], "each change has its own key");
    }

    #[tokio::test]
    async fn that_other_nodes_did_nothing_does_not_say_what_became_of_a_call_that_broke_off() {
        let (_hung, [hung, _]) = hung_and_well().await;
        let gone = "127.0.0.1:1".to_owned();
        let client = Client::new([hung, gone], None).unwrap().with_timeout(Duration::from_millis(100));
        let registration = Call::new(Method::POST, "/v1/services").repeatable();
        let registered = client.call(&registration).await;
        assert!(matches!(registered, Err(Error::Unknown(_))), "{registered:?}");
        let read = client.call(&Call::get("/v1/services")).await;
        assert!(matches!(read, Err(Error::Unreachable(_))), "{read:?}");
    }

    #[test]
    fn the_first_page_links_to_no_file_which_rustdoc_would_not_have() {
        let mut targets = include_str!("../README.md").split("](").skip(1);
        assert_eq!(targets.find(|target| !target.starts_with("https://")), None);
    }

    #[test]
    fn addresses_that_cannot_be_used_are_refused() {
        for addresses in [vec![], vec![" "], vec!["https://a:7070"], vec!["http://a:7070", "nonsense"]] {
            let refused = Client::new(&addresses, None);
            assert!(matches!(refused, Err(Error::Address(_))), "{addresses:?}");
        }
        assert!(Client::new(["a:1", "http://b:2/"], None).is_ok());
    }

    #[test]
    fn what_lasts_uses_the_nodes_in_any_order() {
        let client = Client::new(["a:1", "b:1", "c:1"], None).unwrap();
        let orders: std::collections::BTreeSet<_> = (0..1000).map(|_| client.shuffled().nodes).collect();
        assert_eq!(orders.len(), 6);
    }
}
