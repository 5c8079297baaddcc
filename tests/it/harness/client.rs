//! A minimal HTTP/1.1 client without retries or redirects.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use serde_json::Value;

use super::openapi;

/// How long a response may take before a test fails.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub struct Response {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

/// A keep-alive HTTP/1.1 connection.
pub struct Connection {
    address: SocketAddr,
    reader: BufReader<TcpStream>,
}

/// Sends one request on a new connection.
#[track_caller]
pub fn call(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> io::Result<Response> {
    Connection::open(address)?.call(method, path, headers, body)
}

/// Sends a GET on a new connection.
#[track_caller]
pub fn get(address: SocketAddr, path: &str) -> io::Result<Response> {
    call(address, "GET", path, &[], "")
}

/// Sends a request and returns the status and JSON body. Panics if the request fails or the body is invalid
/// JSON.
#[track_caller]
pub fn json(address: SocketAddr, method: &str, path: &str, body: &str) -> (u16, Value) {
    let response =
        call(address, method, path, &[], body).unwrap_or_else(|error| panic!("{method} {path}: {error}"));
    (response.status, response.json())
}

impl Connection {
    pub fn open(address: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(Self { address, reader: BufReader::new(stream) })
    }

    /// Sends one request. Panics if an admin API response does not conform to the OpenAPI document.
    #[track_caller]
    pub fn call(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> io::Result<Response> {
        let mut head = format!("{method} {path} HTTP/1.1\r\ncontent-length: {}\r\n", body.len());
        if !headers.iter().any(|(name, _)| *name == "Host") {
            head.push_str(&format!("host: {}\r\n", self.address));
        }
        for (name, value) in headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        self.reader.get_mut().write_all(format!("{head}\r\n{body}").as_bytes())?;
        let response = self.read_response()?;
        openapi::check(self.address, method, path, body, &response);
        Ok(response)
    }

    fn read_head_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        if self.reader.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(line.trim_end().to_owned())
    }

    fn read_response(&mut self) -> io::Result<Response> {
        let broken = |line: &str| io::Error::new(io::ErrorKind::InvalidData, format!("not HTTP: {line}"));
        let first = self.read_head_line()?;
        let status =
            first.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or_else(|| broken(&first))?;
        let mut response = Response { status, headers: Vec::new(), body: Vec::new() };
        loop {
            let line = self.read_head_line()?;
            if line.is_empty() {
                break;
            }
            let (name, value) = line.split_once(':').ok_or_else(|| broken(&line))?;
            response.headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        if response.header("transfer-encoding") == Some("chunked") {
            loop {
                let size = self.read_head_line()?;
                let size = usize::from_str_radix(&size, 16).map_err(|_| broken(&size))?;
                let mut chunk = vec![0; size + 2];
                self.reader.read_exact(&mut chunk)?;
                response.body.extend_from_slice(&chunk[..size]);
                if size == 0 {
                    return Ok(response);
                }
            }
        }
        let length = response.header("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
        response.body.resize(length, 0);
        self.reader.read_exact(&mut response.body)?;
        Ok(response)
    }
}

impl Response {
    /// Returns the value of the first header called `name`, which must be lowercase.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(own, _)| own == name).map(|(_, value)| value.as_str())
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The body as JSON; null if there is none.
    #[track_caller]
    pub fn json(&self) -> Value {
        if self.body.is_empty() {
            return Value::Null;
        }
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("no JSON: {error}: {}", self.text()))
    }
}
