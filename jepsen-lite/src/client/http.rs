//! A minimal blocking HTTP/1.1 client with optional TLS.
//!
//! Every operation has a deadline, and each error shows whether the request may have reached the node.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::{Duration, Instant},
};

use rustls::{ClientConfig, ClientConnection, pki_types::ServerName};
use serde_json::Value;

/// Maximum size of a response body. A longer response is treated as lost.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The reason why a request received no response.
#[derive(Debug)]
pub enum HttpError {
    /// No byte of the request was sent, so it cannot have taken effect.
    NotSent(String),
    /// The request may have reached the node.
    Lost(String),
}

/// A fully buffered HTTP response.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// The response headers, with lowercase names.
    pub headers: Vec<(String, String)>,
    /// The response body, with any chunked encoding removed.
    pub body: Vec<u8>,
    /// Whether the response has `Connection: close`.
    pub closes: bool,
}

pub struct Connection {
    stream: TcpStream,
    tls: Option<ClientConnection>,
    /// Received bytes that have not been parsed yet.
    buffer: Vec<u8>,
}

impl Connection {
    pub fn open(address: SocketAddr, deadline: Instant) -> Result<Self, HttpError> {
        let not_sent = |error: io::Error| HttpError::NotSent(format!("cannot connect: {error}"));
        let stream = time_left(deadline)
            .and_then(|left| TcpStream::connect_timeout(&address, left))
            .map_err(not_sent)?;
        stream.set_nodelay(true).map_err(not_sent)?;
        Ok(Self { stream, tls: None, buffer: Vec::new() })
    }

    /// Connects and performs a TLS handshake. The node must select the first ALPN protocol in `config`.
    pub fn open_tls(
        address: SocketAddr,
        config: &Arc<ClientConfig>,
        deadline: Instant,
    ) -> Result<Self, HttpError> {
        let mut connection = Self::open(address, deadline)?;
        connection
            .tls_handshake(config, deadline)
            .map_err(|error| HttpError::NotSent(format!("TLS handshake failed: {error}")))?;
        Ok(connection)
    }

    fn tls_handshake(&mut self, config: &Arc<ClientConfig>, deadline: Instant) -> io::Result<()> {
        let name = ServerName::try_from("localhost").expect("localhost is a valid DNS name");
        let mut tls = ClientConnection::new(config.clone(), name).map_err(io::Error::other)?;
        self.stream.set_read_timeout(Some(time_left(deadline)?))?;
        self.stream.set_write_timeout(Some(time_left(deadline)?))?;
        tls.complete_io(&mut self.stream)?;
        if tls.alpn_protocol() != config.alpn_protocols.first().map(Vec::as_slice) {
            return Err(io::Error::other("the node negotiated an unexpected ALPN protocol"));
        }
        self.tls = Some(tls);
        Ok(())
    }

    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Returns whether the idle connection is still open. A request on a closed connection would needlessly
    /// get an unknown outcome.
    pub fn is_usable(&self) -> bool {
        let mut byte = [0];
        let quiet = self.stream.set_nonblocking(true).is_ok()
            && matches!(self.stream.peek(&mut byte), Err(error) if error.kind() == io::ErrorKind::WouldBlock);
        self.stream.set_nonblocking(false).is_ok() && quiet
    }

    /// Sends one request and reads its response.
    pub fn exchange(
        &mut self,
        method: &str,
        path: &str,
        body: Option<&str>,
        if_match: Option<u64>,
        deadline: Instant,
    ) -> Result<Response, HttpError> {
        let body = body.unwrap_or_default();
        let if_match = if_match.map_or_else(String::new, |version| format!("If-Match: \"{version}\"\r\n"));
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n{if_match}Content-Length: {}\r\n\r\n{body}",
            body.len(),
        );
        self.send(request.as_bytes(), deadline)
            .and_then(|()| self.read_response(deadline))
            .map_err(|error| HttpError::Lost(error.to_string()))
    }

    /// Requests an event stream and returns the response status. If it is 200, read the body with
    /// [`Self::read_chunk`].
    pub fn request_event_stream(&mut self, path: &str, deadline: Instant) -> Result<u16, HttpError> {
        let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n");
        self.send(request.as_bytes(), deadline)
            .and_then(|()| self.read_head_lines(deadline))
            .and_then(|head| parse_head(&head))
            .map(|(status, _)| status)
            .map_err(|error| HttpError::Lost(error.to_string()))
    }

    /// Writes raw bytes to the connection.
    pub fn send(&mut self, mut bytes: &[u8], deadline: Instant) -> io::Result<()> {
        while !bytes.is_empty() {
            self.stream.set_write_timeout(Some(time_left(deadline)?))?;
            let sent = match &mut self.tls {
                Some(tls) => rustls::Stream::new(tls, &mut self.stream).write(bytes)?,
                None => self.stream.write(bytes)?,
            };
            bytes = &bytes[sent..];
        }
        Ok(())
    }

    fn read_response(&mut self, deadline: Instant) -> io::Result<Response> {
        let head = self.read_head_lines(deadline)?;
        let (status, headers) = parse_head(&head)?;
        let mut response = Response { status, headers, body: Vec::new(), closes: false };
        response.closes =
            response.header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"));
        if status == 204 || status == 304 {
            return Ok(response);
        }
        if response.header("transfer-encoding").is_some_and(|value| value.eq_ignore_ascii_case("chunked")) {
            response.body = self.read_chunked_body(deadline)?;
        } else if let Some(length) = response.header("content-length") {
            let length = length.parse().map_err(io::Error::other)?;
            response.body = self.take(length, deadline)?;
        } else {
            return Err(io::Error::other("the response has neither Content-Length nor chunked encoding"));
        }
        Ok(response)
    }

    fn read_chunked_body(&mut self, deadline: Instant) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        loop {
            let chunk = self.read_chunk(deadline)?;
            if chunk.is_empty() {
                return Ok(body);
            }
            body.extend(chunk);
            if body.len() > RESPONSE_BYTES_MAX {
                return Err(io::Error::other("the response is too long"));
            }
        }
    }

    /// Reads the next chunk of a chunked body. An empty chunk marks the end.
    pub fn read_chunk(&mut self, deadline: Instant) -> io::Result<Vec<u8>> {
        let line = self.read_line(deadline)?;
        let length = usize::from_str_radix(line.trim(), 16).map_err(io::Error::other)?;
        let chunk = self.take(length, deadline)?;
        self.read_line(deadline)?;
        Ok(chunk)
    }

    /// Reads the status line and the header lines, up to the blank line.
    fn read_head_lines(&mut self, deadline: Instant) -> io::Result<Vec<String>> {
        let mut lines = Vec::new();
        loop {
            let line = self.read_line(deadline)?;
            if line.is_empty() {
                return Ok(lines);
            }
            lines.push(line);
        }
    }

    fn read_line(&mut self, deadline: Instant) -> io::Result<String> {
        loop {
            if let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\r\n") {
                let line = String::from_utf8_lossy(&self.buffer[..end]).into_owned();
                self.buffer.drain(..end + 2);
                return Ok(line);
            }
            self.fill_buffer(deadline)?;
        }
    }

    /// Reads exactly `length` bytes.
    pub fn take(&mut self, length: usize, deadline: Instant) -> io::Result<Vec<u8>> {
        if length > RESPONSE_BYTES_MAX {
            return Err(io::Error::other("the response is too long"));
        }
        while self.buffer.len() < length {
            self.fill_buffer(deadline)?;
        }
        let rest = self.buffer.split_off(length);
        Ok(std::mem::replace(&mut self.buffer, rest))
    }

    fn fill_buffer(&mut self, deadline: Instant) -> io::Result<()> {
        let mut bytes = [0; 16 << 10];
        self.stream.set_read_timeout(Some(time_left(deadline)?))?;
        let received = match &mut self.tls {
            Some(tls) => rustls::Stream::new(tls, &mut self.stream).read(&mut bytes)?,
            None => self.stream.read(&mut bytes)?,
        };
        if received == 0 {
            return Err(io::Error::other("the node closed the connection"));
        }
        self.buffer.extend_from_slice(&bytes[..received]);
        Ok(())
    }
}

impl Response {
    /// Returns the value of the first header called `name`, which must be lowercase.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> Option<Value> {
        serde_json::from_slice(&self.body).ok()
    }

    /// Returns the first 200 characters of the body, for the history.
    pub fn body_excerpt(&self) -> String {
        self.text().chars().take(200).collect()
    }
}

fn parse_head(lines: &[String]) -> io::Result<(u16, Vec<(String, String)>)> {
    let mut lines = lines.iter();
    let status = lines
        .next()
        .and_then(|line| line.strip_prefix("HTTP/1.")?.split(' ').nth(1)?.parse().ok())
        .ok_or_else(|| io::Error::other("this is not an HTTP/1.1 response"))?;
    let headers = lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
        .collect();
    Ok((status, headers))
}

/// Returns the time left until `deadline`, or an error if none is left, because a socket timeout cannot be
/// zero.
fn time_left(deadline: Instant) -> io::Result<Duration> {
    match deadline.saturating_duration_since(Instant::now()) {
        Duration::ZERO => Err(io::Error::new(io::ErrorKind::TimedOut, "the request timed out")),
        left => Ok(left),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Starts a mock server that sends `responses` in order on a single connection, one per request.
    fn start_mock_server(responses: Vec<&'static str>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            for response in responses {
                let mut request = [0; 4096];
                let _ = stream.read(&mut request).unwrap();
                stream.write_all(response.as_bytes()).unwrap();
            }
        });
        address
    }

    fn test_deadline() -> Instant {
        Instant::now() + Duration::from_secs(5)
    }

    #[test]
    fn client_reads_fixed_length_chunked_and_empty_bodies() {
        let address = start_mock_server(vec![
            "HTTP/1.1 200 OK\r\nX-Gogate-Index: 7\r\nContent-Length: 2\r\n\r\n{}",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\n{\r\n1\r\n}\r\n0\r\n\r\n",
            "HTTP/1.1 204 No Content\r\n\r\n",
        ]);
        let mut connection = Connection::open(address, test_deadline()).unwrap();
        let mut get = || connection.exchange("GET", "/", None, None, test_deadline()).unwrap();
        let first = get();
        assert_eq!(
            (first.status, first.header("x-gogate-index"), first.text()),
            (200, Some("7"), "{}".into())
        );
        assert_eq!(get().text(), "{}");
        assert_eq!(get().status, 204);
    }

    #[test]
    fn refused_connection_reports_not_sent_and_truncated_response_reports_lost() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        assert!(matches!(Connection::open(address, test_deadline()), Err(HttpError::NotSent(_))));

        let address = start_mock_server(vec!["HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{}"]);
        let mut connection = Connection::open(address, test_deadline()).unwrap();
        let cut = connection.exchange("GET", "/", None, None, test_deadline());
        assert!(matches!(cut, Err(HttpError::Lost(_))));
    }
}
