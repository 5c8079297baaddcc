//! Table-driven tests with HTTP messages that parsers disagree on.
//!
//! Each request in `hostile.json` must be rejected, or forwarded in a form that the independent strict parser
//! in this file accepts. `hostile_answers.json` contains upstream responses. `benches/hostile` runs the same
//! tables against nginx and HAProxy, and docs/operations/security.md has the results.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    net::Shutdown,
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use serde::Deserialize;
use serde_json::Value;

use crate::harness::upstream::{Gateway, Peer, Upstream, document};

/// A row of `hostile.json`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RequestCase {
    name: String,
    /// The RFC and section that require the expected behaviour.
    #[serde(rename = "rule")]
    _rule: String,
    /// The bytes to send: a Latin-1 string, or a list of such strings and `[text, repetitions]` pairs.
    send: Value,
    /// The expected outcome: `"forwarded"`, a status code, or a list with one status code per request.
    expect: Value,
    /// The request line that the endpoint must receive, if the case checks it.
    start: Option<String>,
    #[serde(default)]
    fields: BTreeMap<String, String>,
    #[serde(default)]
    absent: Vec<String>,
    body: Option<String>,
    /// The number of requests that the endpoint must receive. Defaults to the number of expected 200
    /// responses.
    requests: Option<usize>,
    /// Whether the connection ends after a request that is forwarded.
    #[serde(default)]
    closes: bool,
}

/// A row of `hostile_answers.json`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ResponseCase {
    name: String,
    #[serde(rename = "rule")]
    _rule: String,
    #[serde(default)]
    head: bool,
    send: Value,
    /// Whether the endpoint closes the connection after sending the response.
    #[serde(default)]
    closes: bool,
    /// The expected status code, or `"cut"` if the head is forwarded and the body is then truncated.
    expect: Value,
    body: Option<String>,
    /// Whether the upstream connection is reused for the next request.
    #[serde(default)]
    reused: bool,
}

/// One request as the strict parser reads it.
#[derive(Debug, PartialEq, Eq)]
struct Request {
    start: String,
    /// Headers in order, followed by trailers, with lowercase names.
    fields: Vec<(String, String)>,
    body: Vec<u8>,
}

/// The result of parsing the bytes that the endpoint received.
#[derive(Debug, PartialEq, Eq)]
enum ParseOutcome {
    Request(Request),
    /// The bytes were invalid or ambiguous.
    Bad(String),
}

// === test cases from the JSON files ===

fn bytes_to_send(send: &Value) -> Vec<u8> {
    match send {
        Value::String(text) => text.chars().map(|c| u8::try_from(u32::from(c)).unwrap()).collect(),
        Value::Array(pieces) => pieces
            .iter()
            .flat_map(|piece| match piece {
                Value::Array(repeated) => bytes_to_send(&repeated[0])
                    .repeat(usize::try_from(repeated[1].as_u64().unwrap()).unwrap()),
                piece => bytes_to_send(piece),
            })
            .collect(),
        other => panic!("neither text nor a list: {other}"),
    }
}

impl RequestCase {
    fn expected_statuses(&self) -> Vec<u16> {
        match &self.expect {
            Value::Number(status) => vec![u16::try_from(status.as_u64().unwrap()).unwrap()],
            Value::Array(statuses) => {
                statuses.iter().map(|status| u16::try_from(status.as_u64().unwrap()).unwrap()).collect()
            }
            _ => vec![200; self.requests.unwrap_or(1)],
        }
    }

    /// Asserts that the endpoint received the requests that this case expects.
    #[track_caller]
    fn assert_received_requests(&self, seen: &[ParseOutcome]) {
        let forwarded = self.expected_statuses().iter().filter(|status| **status == 200).count();
        assert_eq!(seen.len(), self.requests.unwrap_or(forwarded), "{}: {seen:#?}", self.name);
        for one in seen {
            let ParseOutcome::Request(request) = one else { panic!("{}: {one:?}", self.name) };
            if let Some(start) = &self.start {
                assert_eq!(&request.start, start, "{}", self.name);
            }
            if let Some(body) = &self.body {
                assert_eq!(String::from_utf8_lossy(&request.body), *body, "{}: {request:?}", self.name);
            }
            let values = |name: &str| -> Vec<&str> {
                request.fields.iter().filter(|(known, _)| known == name).map(|(_, value)| &**value).collect()
            };
            for (name, value) in &self.fields {
                assert_eq!(values(name), [value], "{}: {name} in {request:#?}", self.name);
            }
            for name in self.absent.iter().map(String::as_str).chain(["connection", "keep-alive"]) {
                assert!(values(name).is_empty(), "{}: {name} in {request:#?}", self.name);
            }
        }
    }
}

// === a strict parser ===

/// Parses the first request in `bytes` and returns it with its length, or `None` if it is incomplete. Any
/// leniency that the RFCs permit is treated as an error.
fn parse_request_strictly(bytes: &[u8]) -> Result<Option<(Request, usize)>, String> {
    let mut at = 0;
    let Some(start) = parse_line(bytes, &mut at)? else { return Ok(None) };
    let parts: Vec<&str> = start.split(' ').collect();
    let [method, target, "HTTP/1.1"] = parts[..] else { return Err(format!("request line {start:?}")) };
    let plain = target.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#' && byte != b'\\');
    let form = target.starts_with('/') || (target == "*" && method == "OPTIONS");
    if !is_token(method) || !plain || !form {
        return Err(format!("request line {start:?}"));
    }
    let Some(mut fields) = parse_headers(bytes, &mut at)? else { return Ok(None) };
    let all = |name: &str| -> Vec<String> {
        fields.iter().filter(|(known, _)| known == name).map(|(_, value)| value.clone()).collect()
    };
    if all("host").len() != 1 {
        return Err(format!("Hosts {:?}", all("host")));
    }
    let mut body = Vec::new();
    match (&all("content-length")[..], &all("transfer-encoding")[..]) {
        ([], []) => {}
        ([length], []) => {
            let number: usize = length.parse().map_err(|_| format!("Content-Length {length:?}"))?;
            if number.to_string() != *length {
                return Err(format!("Content-Length {length:?}"));
            }
            let Some(piece) = bytes[at..].get(..number) else { return Ok(None) };
            body.extend_from_slice(piece);
            at += number;
        }
        ([], [coding]) if coding == "chunked" => loop {
            let Some(size) = parse_line(bytes, &mut at)? else { return Ok(None) };
            if size.is_empty() || size.len() > 8 || !size.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                return Err(format!("chunk size {size:?}"));
            }
            let size = usize::from_str_radix(&size, 16).map_err(|error| error.to_string())?;
            if size == 0 {
                let Some(trailers) = parse_headers(bytes, &mut at)? else { return Ok(None) };
                fields.extend(trailers);
                break;
            }
            let Some(piece) = bytes[at..].get(..size + 2) else { return Ok(None) };
            let Some(data) = piece.strip_suffix(b"\r\n") else { return Err("chunk end".to_owned()) };
            body.extend_from_slice(data);
            at += size + 2;
        },
        framing => return Err(format!("framing {framing:?}")),
    }
    Ok(Some((Request { start, fields, body }, at)))
}

/// Reads the next CRLF-terminated line as Latin-1, rejecting control characters other than tab.
fn parse_line(bytes: &[u8], at: &mut usize) -> Result<Option<String>, String> {
    let rest = &bytes[*at..];
    let Some(end) = rest.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
    let Some(text) = rest[..end].strip_suffix(b"\r") else { return Err("a bare LF".to_owned()) };
    if text.iter().any(|byte| byte.is_ascii_control() && *byte != b'\t') {
        return Err(format!("a control character in {:?}", String::from_utf8_lossy(text)));
    }
    *at += end + 1;
    Ok(Some(text.iter().map(|byte| char::from(*byte)).collect()))
}

/// Parses header lines up to the blank line.
fn parse_headers(bytes: &[u8], at: &mut usize) -> Result<Option<Vec<(String, String)>>, String> {
    let mut fields = Vec::new();
    loop {
        let Some(line) = parse_line(bytes, at)? else { return Ok(None) };
        if line.is_empty() {
            return Ok(Some(fields));
        }
        let (name, value) = line.split_once(':').ok_or_else(|| format!("no colon in {line:?}"))?;
        if !is_token(name) {
            return Err(format!("the name {name:?}"));
        }
        fields.push((name.to_ascii_lowercase(), value.trim_matches([' ', '\t']).to_owned()));
    }
}

fn is_token(text: &str) -> bool {
    let token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    !text.is_empty() && text.bytes().all(token)
}

/// Starts an endpoint that parses requests strictly and records the results.
fn strict_endpoint() -> (Upstream, Arc<Mutex<Vec<ParseOutcome>>>) {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&seen);
    let upstream = Upstream::start(move |mut peer| {
        let (mut held, mut piece) = (Vec::new(), [0; 4096]);
        loop {
            match parse_request_strictly(&held) {
                Ok(Some((request, length))) => {
                    held.drain(..length);
                    log.lock().unwrap().push(ParseOutcome::Request(request));
                    peer.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
                }
                Ok(None) => match peer.0.read(&mut piece) {
                    Ok(read) if read > 0 => held.extend_from_slice(&piece[..read]),
                    // Ignore an incomplete request, which the gateway leaves behind when it rejects a body
                    // midway.
                    _ => return,
                },
                Err(why) => {
                    let bytes = String::from_utf8_lossy(&held);
                    log.lock().unwrap().push(ParseOutcome::Bad(format!("{why}: {bytes:?}")));
                    return;
                }
            }
        }
    });
    (upstream, seen)
}

/// Returns the status of the next response, skipping `100 Continue`.
fn read_final_status(client: &mut Peer) -> u16 {
    loop {
        let status = client.response().status();
        if status != 100 {
            return status;
        }
    }
}

#[test]
fn ambiguous_requests_are_never_forwarded() {
    let cases: Vec<RequestCase> = serde_json::from_str(include_str!("hostile.json")).unwrap();
    assert!(cases.len() >= 120, "{} cases", cases.len());
    let (upstream, seen) = strict_endpoint();
    let gateway = Gateway::start_with(1, Duration::ZERO, &document(&[upstream.address]));
    for case in &cases {
        let mut client = gateway.client();
        client.0.get_mut().write_all(&bytes_to_send(&case.send)).unwrap();
        let statuses: Vec<u16> =
            case.expected_statuses().iter().map(|_| read_final_status(&mut client)).collect();
        assert_eq!(
            statuses,
            case.expected_statuses(),
            "{}; the endpoint saw {:?}",
            case.name,
            seen.lock().unwrap()
        );
        let refused = statuses.last() != Some(&200);
        if refused || case.closes {
            assert!(client.is_closed(), "{}", case.name);
        } else {
            // Check that no leftover bytes precede the next request.
            assert_eq!(client.get("/next").status(), 200, "{}", case.name);
            let last = seen.lock().unwrap().pop();
            let next = |seen: &ParseOutcome| matches!(seen, ParseOutcome::Request(request) if request.start == "GET /next HTTP/1.1");
            assert!(last.as_ref().is_some_and(next), "{}: {last:?}", case.name);
        }
        case.assert_received_requests(&std::mem::take(&mut *seen.lock().unwrap()));
    }
}

/// When sent byte by byte, an invalid body is detected after the head was forwarded. The endpoint may receive
/// a partial request, but never a complete one.
#[test]
fn ambiguous_requests_sent_byte_by_byte_are_never_forwarded() {
    let cases: Vec<RequestCase> = serde_json::from_str(include_str!("hostile.json")).unwrap();
    let (upstream, seen) = strict_endpoint();
    let gateway = Gateway::start_with(1, Duration::ZERO, &document(&[upstream.address]));
    for case in &cases {
        let bytes = bytes_to_send(&case.send);
        if bytes.len() > 400 {
            continue;
        }
        let mut client = gateway.client();
        // Ignore write errors, because the gateway may reject the request before its last byte.
        let _ = bytes.chunks(1).try_for_each(|byte| client.0.get_mut().write_all(byte));
        for expected in case.expected_statuses() {
            let status = read_final_status(&mut client);
            assert_eq!(status >= 400, expected >= 400, "{}: {status}", case.name);
        }
        if case.expected_statuses().last() == Some(&200) {
            case.assert_received_requests(&std::mem::take(&mut *seen.lock().unwrap()));
        } else {
            assert!(client.is_closed(), "{}", case.name);
            let seen = std::mem::take(&mut *seen.lock().unwrap());
            let whole = seen.iter().filter(|seen| matches!(seen, ParseOutcome::Request(_))).count();
            assert!(whole <= case.requests.unwrap_or(0), "{}: {seen:?}", case.name);
            assert!(!seen.iter().any(|seen| matches!(seen, ParseOutcome::Bad(_))), "{}: {seen:?}", case.name);
        }
    }
}

#[test]
fn ambiguous_responses_are_never_forwarded() {
    const VALID_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ngood";
    let cases: Vec<ResponseCase> = serde_json::from_str(include_str!("hostile_answers.json")).unwrap();
    assert!(cases.len() >= 30, "{} cases", cases.len());
    let script = Arc::new(Mutex::new((VALID_RESPONSE.to_vec(), false)));
    let read = Arc::clone(&script);
    let upstream = Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            let (response, closes) = read.lock().unwrap().clone();
            let _ = peer.0.get_mut().write_all(&response);
            if closes {
                let _ = peer.0.get_mut().shutdown(Shutdown::Write);
            }
        }
    });
    let gateway = Gateway::start_with(1, Duration::ZERO, &document(&[upstream.address]));
    for case in &cases {
        *script.lock().unwrap() = (bytes_to_send(&case.send), case.closes);
        let mut client = gateway.client();
        let method = if case.head { "HEAD" } else { "GET" };
        client.send(&format!("{method} / HTTP/1.1\r\nHost: a\r\n\r\n"));
        let response = if case.head { client.response_to_head() } else { client.response() };
        match &case.expect {
            Value::Number(status) => {
                assert_eq!(
                    u64::from(response.status()),
                    status.as_u64().unwrap(),
                    "{}: {response:?}",
                    case.name
                );
                assert!(response.whole, "{}: {response:?}", case.name);
            }
            _ => assert!(response.status() == 200 && !response.whole, "{}: {response:?}", case.name),
        }
        if response.status() == 502 {
            let status = response.field("proxy-status");
            assert_eq!(status, Some("gogate; error=http_protocol_error"), "{}", case.name);
        }
        if let Some(body) = &case.body {
            assert_eq!(response.text(), *body, "{}", case.name);
        }
        let framings = response
            .fields
            .iter()
            .filter(|(name, _)| matches!(name.as_str(), "content-length" | "transfer-encoding"));
        assert!(framings.count() <= 1, "{}: {response:?}", case.name);
        drop(client);

        let before = upstream.connections.load(Ordering::SeqCst);
        *script.lock().unwrap() = (VALID_RESPONSE.to_vec(), false);
        let next = gateway.client().get("/");
        assert_eq!((next.status(), next.text().as_str()), (200, "good"), "after {}", case.name);
        let opened = upstream.connections.load(Ordering::SeqCst) - before;
        assert_eq!(opened == 0, case.reused, "{}: {opened} connections opened after it", case.name);
    }
}
