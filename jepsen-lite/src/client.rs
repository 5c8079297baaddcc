//! A test client that calls nodes through their public interfaces and records each [`Call`] and [`Outcome`]
//! in the history.
//!
//! A call counts as failed only if it was never sent or the node rejected it. After a timeout, a broken
//! connection or a response that the API does not specify, the outcome is unknown.

mod events;
mod grpc;
pub(crate) mod handshake;
mod http;
mod http2;
mod responses;

use std::{
    borrow::Cow,
    collections::BTreeMap,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use rustls::ClientConfig;
use serde_json::{Value, json};

pub use self::responses::DOCUMENT_MARKER_PREFIX;
use self::{
    events::EventStream,
    grpc::GrpcEventStream,
    http::{Connection, HttpError, Response},
    http2::Http2,
    responses::{
        find_marker, parse_instance, parse_instances, parse_leader, parse_list_response, parse_members,
        parse_watch_event,
    },
};
use crate::history::{Call, Change, Observation, Outcome, Recorder, content_hash};

/// Maximum number of payload bytes in one metadata value of an instance.
const METADATA_VALUE_BYTES_MAX: usize = 240;

/// The interval at which the member list is polled while a dead node is being replaced.
const REPLACEMENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The name and address of each node that a client can connect to.
pub type Nodes = Arc<[(String, SocketAddr)]>;

/// A blocking client with one request in flight at a time.
pub struct Client {
    name: String,
    nodes: Nodes,
    protocol: Protocol,
    sessions: Vec<Option<Session>>,
    recorder: Arc<Recorder>,
    timeouts: Timeouts,
}

/// The HTTP version and TLS settings of a client. Only [`Client::request`] supports HTTP/2.
#[derive(Debug, Clone, Default)]
pub struct Protocol {
    pub is_http2: bool,
    /// The TLS configuration, or `None` for plaintext.
    pub tls: Option<Arc<ClientConfig>>,
}

/// A reusable connection to one node.
enum Session {
    Http1(Connection),
    Http2(Http2),
}

/// The server-side and client-side timeouts of a call.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// The timeout sent to the node as `?timeout=`, or `None` for the node's default.
    pub server: Option<Duration>,
    /// The time after which the client stops waiting for the response.
    pub client: Duration,
}

/// A service instance that a test client registers.
#[derive(Debug, Clone)]
pub struct Instance {
    pub id: String,
    /// The name of the instance's service.
    pub name: String,
    pub address: String,
    /// ASCII data that distinguishes this write from all others.
    pub payload: String,
    /// The time to live without a heartbeat. 0 disables expiry.
    pub ttl_ms: u64,
}

impl Client {
    pub fn new(name: String, nodes: Nodes, recorder: Arc<Recorder>, timeouts: Timeouts) -> Self {
        let sessions = nodes.iter().map(|_| None).collect();
        Self { name, nodes, protocol: Protocol::default(), sessions, recorder, timeouts }
    }

    /// Replaces the default protocol, which is plaintext HTTP/1.1.
    pub fn with_protocol(self, protocol: Protocol) -> Self {
        Self { protocol, ..self }
    }

    /// Returns the client's name in the history.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the number of nodes.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Adds or replaces an instance.
    pub fn register(&mut self, node: usize, instance: &Instance) -> Outcome {
        let call = instance.registration_call(None);
        let body = instance.body().to_string();
        self.send_and_record(node, &call, "POST", "/v1/services", Some(&body), None, |response| {
            let epoch = response.json()?.get("epoch")?.as_u64()?;
            Some(Observation::Registered { created: response.status == 201, epoch })
        })
    }

    /// Sends an invalid registration `body`, which the node must reject. `instance` identifies the write in
    /// the history, and `flaw` describes the error.
    pub fn register_invalid(&mut self, node: usize, instance: &Instance, flaw: &str, body: &str) -> Outcome {
        let call = instance.registration_call(Some(flaw.to_owned()));
        self.send_and_record(node, &call, "POST", "/v1/services", Some(body), None, |_| {
            Some(Observation::Nothing)
        })
    }

    pub fn deregister(&mut self, node: usize, id: &str) -> Outcome {
        let path = format!("/v1/services/{id}");
        let call = Call::Deregister { id: id.to_owned() };
        self.send_and_record(node, &call, "DELETE", &path, None, None, |response| {
            Some(Observation::Removed { index: response.header("x-gogate-index")?.parse().ok()? })
        })
    }

    pub fn heartbeat(&mut self, node: usize, id: &str) -> Outcome {
        let path = format!("/v1/services/{id}/heartbeat");
        let call = Call::Heartbeat { id: id.to_owned() };
        self.send_and_record(node, &call, "PUT", &path, None, None, |_| Some(Observation::Nothing))
    }

    /// Sends a heartbeat for the registration with this epoch.
    pub fn heartbeat_epoch(&mut self, node: usize, id: &str, epoch: u64) -> Outcome {
        let path = format!("/v1/services/{id}/heartbeat?epoch={epoch}");
        let call = Call::HeartbeatEpoch { id: id.to_owned(), epoch };
        self.send_and_record(node, &call, "PUT", &path, None, None, |_| Some(Observation::Nothing))
    }

    /// Removes an instance if it still has this epoch.
    pub fn deregister_epoch(&mut self, node: usize, id: &str, epoch: u64) -> Outcome {
        let path = format!("/v1/services/{id}?epoch={epoch}");
        let call = Call::DeregisterEpoch { id: id.to_owned(), epoch };
        self.send_and_record(node, &call, "DELETE", &path, None, None, |_| Some(Observation::Nothing))
    }

    /// Reads an instance.
    pub fn get(&mut self, node: usize, id: &str) -> Outcome {
        let path = format!("/v1/services/{id}");
        let call = Call::Get { id: id.to_owned() };
        self.send_and_record(node, &call, "GET", &path, None, None, |response| {
            let json = response.json()?;
            let content = parse_instance(&json)?.1;
            Some(Observation::Instance { content, epoch: json.get("epoch")?.as_u64()? })
        })
    }

    /// Reads all instances.
    pub fn list(&mut self, node: usize, stale: bool) -> Outcome {
        let path = if stale { "/v1/services?stale" } else { "/v1/services" };
        self.send_and_record(node, &Call::List { stale }, "GET", path, None, None, parse_list_response)
    }

    /// Replaces the gateway document with one that contains `marker`, if the current version is `if_match`.
    /// If `flaw` is set, the node must reject the call.
    pub fn put_config(&mut self, node: usize, marker: &str, if_match: u64, flaw: Option<&str>) -> Outcome {
        let body = match flaw {
            Some(INVALID_DOCUMENT_FLAW) => json!({ "services": { marker: { "endpoints": "none" } } }),
            _ => json!({ "services": { marker: { "endpoints": [{ "address": "127.0.0.1:9" }] } } }),
        };
        self.put_document(node, &body, marker, if_match, flaw)
    }

    /// Writes a gateway document that contains `marker` and is padded with `spaces` spaces.
    pub fn put_large_config(&mut self, node: usize, marker: &str, if_match: u64, spaces: usize) -> Outcome {
        let body = json!({ "services": { marker: { "endpoints": [{ "address": "127.0.0.1:9" }] } } });
        self.put_document(node, &format!("{}{body}", " ".repeat(spaces)), marker, if_match, None)
    }

    /// Appends an entry of about `bytes` that changes nothing, because its precondition fails. Returns whether that has happened.
    pub fn pad_log(&mut self, node: usize, bytes: usize) -> bool {
        let body = format!("# {}\nservices: {{ padding: {{}} }}", "x".repeat(bytes));
        self.exchange(node, "PUT", "/v1/config", Some(&body), Some(u32::MAX.into()))
            .is_ok_and(|response| response.status == 412)
    }

    /// Replaces the gateway document with `body`, which contains `marker`, if the current version is
    /// `if_match`.
    pub fn put_document(
        &mut self,
        node: usize,
        body: &impl ToString,
        marker: &str,
        if_match: u64,
        flaw: Option<&str>,
    ) -> Outcome {
        let flaw = flaw.map(str::to_owned);
        let call = Call::PutConfig { marker: marker.to_owned(), if_match, flaw };
        let body = body.to_string();
        self.send_and_record(node, &call, "PUT", "/v1/config", Some(&body), Some(if_match), |response| {
            Some(Observation::Version { version: response.json()?.get("version")?.as_u64()? })
        })
    }

    /// Reads the gateway document.
    pub fn get_config(&mut self, node: usize, stale: bool, version: Option<u64>) -> Outcome {
        let path = match (stale, version) {
            (false, None) => "/v1/config".to_owned(),
            (true, None) => "/v1/config?stale".to_owned(),
            (false, Some(version)) => format!("/v1/config?version={version}"),
            (true, Some(version)) => format!("/v1/config?version={version}&stale"),
        };
        self.send_and_record(
            node,
            &Call::GetConfig { stale, version },
            "GET",
            &path,
            None,
            None,
            |response| {
                let version = response.header("x-gogate-version")?.parse().ok()?;
                Some(Observation::Document { version, marker: find_marker(&response.text()) })
            },
        )
    }

    /// Reads the leader, term and applied index from a node.
    pub fn status(&mut self, node: usize) -> Outcome {
        self.send_and_record(node, &Call::Status, "GET", "/v1/cluster", None, None, |response| {
            parse_leader(&response.json()?)
        })
    }

    /// Reads the member list from a node.
    pub fn members(&mut self, node: usize) -> Outcome {
        self.send_and_record(node, &Call::Members, "GET", "/v1/cluster", None, None, |response| {
            parse_members(&response.json()?).map(|members| Observation::Members { members })
        })
    }

    /// Adds the waiting node with the peer address `address` to the cluster.
    pub fn add(&mut self, node: usize, name: &str, address: SocketAddr, learner: bool) -> Outcome {
        let call = Call::Change(Change::Add { name: name.to_owned(), learner });
        let role = if learner { "learner" } else { "voter" };
        let body = json!({ "address": address.to_string(), "role": role }).to_string();
        self.send_and_record(node, &call, "POST", "/v1/cluster/members", Some(&body), None, |response| {
            Some(Observation::Node { id: response.json()?.get("id")?.as_u64()? })
        })
    }

    /// Promotes a learner to a voter.
    pub fn promote(&mut self, node: usize, id: u64) -> Outcome {
        let path = format!("/v1/cluster/members/{id}/promote");
        let call = Call::Change(Change::Promote { id });
        self.send_and_record(node, &call, "POST", &path, None, None, |_| Some(Observation::Node { id }))
    }

    /// Removes a member from the cluster.
    pub fn remove(&mut self, node: usize, id: u64) -> Outcome {
        let path = format!("/v1/cluster/members/{id}");
        let call = Call::Change(Change::Remove { id });
        self.send_and_record(node, &call, "DELETE", &path, None, None, |_| Some(Observation::Node { id }))
    }

    /// Transfers leadership to the member `to`, or to a member that the leader chooses.
    pub fn transfer_leadership(&mut self, node: usize, to: Option<u64>) -> Outcome {
        let call = Call::Change(Change::Transfer { to });
        let body = to.map(|to| json!({ "to": to }).to_string());
        self.send_and_record(
            node,
            &call,
            "POST",
            "/v1/cluster/transfer-leader",
            body.as_deref(),
            None,
            |response| Some(Observation::Node { id: response.json()?.get("leader")?.as_u64()? }),
        )
    }

    /// Waits until `node` reports that the member `dead` has been replaced by a new voter with the same name.
    pub fn await_replacement(&mut self, node: usize, name: &str, dead: u64, within: Duration) -> Outcome {
        let call = Call::Change(Change::Replace { name: name.to_owned(), dead });
        let op = self.recorder.record_invocation(&self.name, &self.nodes[node].0, call);
        let deadline = Instant::now() + within;
        let outcome = loop {
            let response = self.exchange(node, "GET", "/v1/cluster", None, None);
            let members =
                response.ok().and_then(|response| parse_members(&response.json()?)).unwrap_or_default();
            let new = members.iter().find(|(id, member)| {
                **id != dead && member.name == name && member.voter && !members.contains_key(&dead)
            });
            if let Some((id, _)) = new {
                break Outcome::Ok { seen: Observation::Node { id: *id } };
            }
            if Instant::now() >= deadline {
                break Outcome::Unknown {
                    status: None,
                    reason: "timed out waiting for the replacement".to_owned(),
                };
            }
            std::thread::sleep(REPLACEMENT_POLL_INTERVAL);
        };
        self.recorder.record_completion(op, outcome.clone());
        outcome
    }

    /// Requests the unique marker string that identifies a proxy's active gateway document. The client must
    /// have been created with proxy addresses.
    pub fn served_marker(&mut self, node: usize) -> Outcome {
        self.send_and_record(node, &Call::Serve, "GET", MARKER_PATH, None, None, |response| {
            Some(Observation::Served { marker: response.text() })
        })
    }

    /// Sends a request through a proxy, which must respond with the body `expected`. The client must have
    /// been created with proxy addresses.
    pub fn request(&mut self, node: usize, path: &str, expected: &str) -> Outcome {
        self.send_and_record(node, &Call::Request, "GET", path, None, None, |response| {
            (response.text() == expected).then_some(Observation::Nothing)
        })
    }

    /// Requests the renewal of a certificate.
    pub fn renew_certificate(&mut self, node: usize, name: &str) -> Outcome {
        let (call, path) = (Call::Renew { name: name.to_owned() }, format!("/v1/certificates/{name}/renew"));
        self.send_and_record(node, &call, "POST", &path, None, None, |_| Some(Observation::Nothing))
    }

    /// Performs a TLS handshake and records the proxy's certificate. The client must have been created with
    /// the addresses of TLS listeners.
    pub fn tls_handshake(&self, node: usize, host: &str) -> Outcome {
        let (name, address) = &self.nodes[node];
        let op = self.recorder.record_invocation(&self.name, name, Call::Handshake { host: host.to_owned() });
        let outcome = handshake::tls_handshake(*address, host, self.timeouts.client);
        self.recorder.record_completion(op, outcome.clone());
        outcome
    }

    /// Records server-sent events after the index `since`, or starting with a snapshot, until the deadline or
    /// the end of the stream. Returns the index from which to resume.
    pub fn watch(&mut self, node: usize, since: Option<u64>, until: Instant) -> Option<u64> {
        let path = since.map_or_else(|| "/v1/watch".to_owned(), |since| format!("/v1/watch?since={since}"));
        let (name, address) = &self.nodes[node];
        let Ok(mut events) = EventStream::open(*address, &path, until) else { return since };
        let mut last = since;
        while let Some(event) = events.next() {
            if let Some(index) = event.id {
                if let Some(change) = parse_watch_event(&event) {
                    self.recorder.record_watch_event(&self.name, name, index, change);
                }
                last = Some(index);
            }
        }
        last
    }

    /// Records watch events like [`Self::watch`], but over gRPC.
    pub fn watch_grpc(&mut self, node: usize, since: Option<u64>, until: Instant) -> Option<u64> {
        let (name, address) = &self.nodes[node];
        let Ok(mut events) = GrpcEventStream::open(*address, since, until) else { return since };
        let mut last = since;
        while let Some(event) = events.next() {
            if let Some(change) = event.event {
                self.recorder.record_watch_event(&self.name, name, event.index, change);
            }
            last = Some(event.index);
        }
        last
    }

    /// Long-polls the instances of `service`, or of all services, until a change after the index `since` or
    /// the timeout `wait`.
    pub fn long_poll(
        &mut self,
        node: usize,
        service: Option<&str>,
        since: Option<u64>,
        wait: Duration,
    ) -> Outcome {
        let mut path = format!("/v1/services?wait={}ms", wait.as_millis());
        path.extend(service.map(|service| format!("&name={service}")));
        path.extend(since.map(|since| format!("&index={since}")));
        let call = Call::Wait { service: service.map(str::to_owned), since };
        self.send_and_record(node, &call, "GET", &path, None, None, parse_list_response)
    }

    /// Sends a GET request without recording it in the history, and returns whether the status is 200.
    pub fn get_returns_200(&mut self, node: usize, path: &str) -> bool {
        let response = self.exchange(node, "GET", path, None, None);
        response.is_ok_and(|response| response.status == 200)
    }

    /// Sends a request without recording it in the history, and returns the response status and body.
    pub fn send_unrecorded(
        &mut self,
        node: usize,
        method: &str,
        path: &str,
        body: Option<&str>,
    ) -> Option<(u16, String)> {
        let response = self.exchange(node, method, path, body, None).ok()?;
        Some((response.status, response.text()))
    }

    /// Sends a request without recording it in the history. Returns the JSON response, or null if there is
    /// none.
    pub fn json(&mut self, node: usize, method: &str, path: &str) -> Value {
        let response = self.exchange(node, method, path, None, None);
        response.ok().and_then(|response| response.json()).unwrap_or_default()
    }

    /// Returns the entry for the member `name` in the cluster status of `node`, or null if there is none.
    pub fn fetch_member_status(&mut self, node: usize, name: &str) -> Value {
        let status = self.json(node, "GET", "/v1/cluster");
        let mut members = status["nodes"].as_array().into_iter().flatten();
        members.find(|member| member["name"] == name).cloned().unwrap_or_default()
    }

    /// Returns the content hashes of all instances by id, from a linearizable read that is not recorded.
    pub fn fetch_instance_hashes(&mut self, node: usize) -> Option<BTreeMap<String, String>> {
        let response = self.exchange(node, "GET", "/v1/services", None, None).ok()?;
        parse_instances(&response.json().filter(|_| response.status == 200)?)
    }

    #[expect(clippy::too_many_arguments, reason = "a private helper that takes each part of a request")]
    fn send_and_record(
        &mut self,
        node: usize,
        call: &Call,
        method: &str,
        path: &str,
        body: Option<&str>,
        if_match: Option<u64>,
        observe: impl FnOnce(&Response) -> Option<Observation>,
    ) -> Outcome {
        let path = match self.timeouts.server {
            None => path.to_owned(),
            Some(server) => {
                let separator = if path.contains('?') { '&' } else { '?' };
                format!("{path}{separator}timeout={}ms", server.as_millis())
            }
        };
        let op = self.recorder.record_invocation(&self.name, &self.nodes[node].0, call.clone());
        let response = self.exchange(node, method, &path, body, if_match);
        let outcome = classify_response(call, response, observe);
        self.recorder.record_completion(op, outcome.clone());
        outcome
    }

    fn exchange(
        &mut self,
        node: usize,
        method: &str,
        path: &str,
        body: Option<&str>,
        if_match: Option<u64>,
    ) -> Result<Response, HttpError> {
        let deadline = Instant::now() + self.timeouts.client;
        let mut session = match self.sessions[node].take().filter(Session::is_usable) {
            Some(session) => session,
            None => self.protocol.open(self.nodes[node].1, deadline)?,
        };
        let response = match &mut session {
            Session::Http1(connection) => connection.exchange(method, path, body, if_match, deadline)?,
            Session::Http2(connection) => connection.get(path, deadline)?,
        };
        if !response.closes {
            self.sessions[node] = Some(session);
        }
        Ok(response)
    }
}

impl Protocol {
    fn open(&self, address: SocketAddr, deadline: Instant) -> Result<Session, HttpError> {
        let connection = match &self.tls {
            Some(config) => Connection::open_tls(address, config, deadline)?,
            None => Connection::open(address, deadline)?,
        };
        Ok(if self.is_http2 {
            Session::Http2(Http2::open(connection, deadline)?)
        } else {
            Session::Http1(connection)
        })
    }
}

impl Session {
    fn is_usable(&self) -> bool {
        match self {
            Self::Http1(connection) => connection.is_usable(),
            Self::Http2(connection) => connection.is_usable(),
        }
    }
}

/// The `flaw` that makes [`Client::put_config`] send a document with a type error.
pub const INVALID_DOCUMENT_FLAW: &str = "endpoints is not a list";

/// Classifies a response or transport error as success, failure or unknown outcome.
fn classify_response(
    call: &Call,
    response: Result<Response, HttpError>,
    observe: impl FnOnce(&Response) -> Option<Observation>,
) -> Outcome {
    let response = match response {
        Ok(response) => response,
        Err(HttpError::NotSent(reason)) => return Outcome::Fail { status: None, reason },
        Err(HttpError::Lost(reason)) => return Outcome::Unknown { status: None, reason },
    };
    let status = Some(response.status);
    match response.status {
        200..=299 => match observe(&response) {
            Some(seen) => Outcome::Ok { seen },
            None => Outcome::Unknown {
                status,
                reason: format!("cannot parse the response: {}", response.body_excerpt()),
            },
        },
        404 if matches!(call, Call::GetConfig { version: None, .. }) => {
            Outcome::Ok { seen: Observation::Document { version: 0, marker: None } }
        }
        // The API guarantees that nothing was written if the status is 503.
        400..=499 | 503 => Outcome::Fail { status, reason: response.body_excerpt() },
        _ => Outcome::Unknown { status, reason: response.body_excerpt() },
    }
}

impl Instance {
    /// Returns a permanent instance of `service` with an id that no other instance has.
    pub fn unique(service: &str) -> Self {
        let id = format!("{service}-{:016x}", rand::random::<u64>());
        Self { payload: id.clone(), id, name: service.into(), address: "127.0.0.1:9000".into(), ttl_ms: 0 }
    }

    /// Returns the content hash, which later reads of this instance must match.
    pub fn content_hash(&self) -> String {
        content_hash([&*self.id, &*self.name, &*self.address, &*self.payload])
    }

    fn registration_call(&self, flaw: Option<String>) -> Call {
        Call::Register { id: self.id.clone(), content: self.content_hash(), ttl_ms: self.ttl_ms, flaw }
    }

    /// Returns the JSON body of the registration. The payload is split over several metadata values, because
    /// their length is limited.
    pub fn body(&self) -> Value {
        let chunks = self.payload.as_bytes().chunks(METADATA_VALUE_BYTES_MAX).enumerate();
        let metadata: BTreeMap<String, Cow<'_, str>> =
            chunks.map(|(number, chunk)| (format!("{number:03}"), String::from_utf8_lossy(chunk))).collect();
        json!({
            "id": self.id, "name": self.name, "address": self.address, "ttl": format!("{}ms", self.ttl_ms), "metadata": metadata,
        })
    }
}

/// The path at which [`marker_route`] responds with the document's marker.
const MARKER_PATH: &str = "/marker";

/// Returns a route that responds directly with `marker`.
pub fn marker_route(marker: &str) -> Value {
    json!({ "name": "marker", "match": { "path": MARKER_PATH }, "respond": { "status": 200, "body": marker } })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: u16, body: &str) -> Result<Response, HttpError> {
        Ok(Response { status, headers: Vec::new(), body: body.as_bytes().to_vec(), closes: false })
    }

    #[test]
    fn response_is_a_failure_only_if_it_guarantees_that_nothing_was_written() {
        let call = Call::Deregister { id: "a".to_owned() };
        let outcome = |response| classify_response(&call, response, |_| Some(Observation::Nothing));
        assert!(matches!(outcome(response(204, "")), Outcome::Ok { .. }));
        for status in [400, 404, 412, 422, 429, 503] {
            assert!(matches!(outcome(response(status, "")), Outcome::Fail { .. }), "{status}");
        }
        for status in [500, 502, 504, 302] {
            assert!(matches!(outcome(response(status, "")), Outcome::Unknown { .. }), "{status}");
        }
        let refused = Err(HttpError::NotSent("refused".to_owned()));
        assert!(matches!(outcome(refused), Outcome::Fail { status: None, .. }));
        assert!(matches!(outcome(Err(HttpError::Lost("eof".to_owned()))), Outcome::Unknown { .. }));
    }

    #[test]
    fn content_hash_survives_a_json_round_trip() {
        let instance = Instance {
            id: "a".to_owned(),
            name: "s".to_owned(),
            address: "127.0.0.1:1".to_owned(),
            payload: "p".repeat(METADATA_VALUE_BYTES_MAX * 12 + 1),
            ttl_ms: 0,
        };
        let read = parse_instance(&instance.body()).unwrap();
        assert_eq!(read, ("a".to_owned(), instance.content_hash()));
        let listed = parse_instances(&json!([instance.body()])).unwrap();
        assert_eq!(listed.get("a"), Some(&instance.content_hash()));
    }
}
