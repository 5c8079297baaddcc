//! A minimal client for server-sent events, without automatic reconnects.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use serde_json::Value;

use super::openapi;

/// The read timeout. The server sends a keep-alive every 15 s.
const TIMEOUT: Duration = Duration::from_secs(40);

/// A parsed server-sent event.
#[derive(Debug, Clone, PartialEq)]
pub struct Event {
    pub id: Option<u64>,
    pub name: String,
    pub data: Value,
}

/// An open stream of server-sent events.
pub struct Events {
    reader: BufReader<TcpStream>,
    /// Received text that has not been parsed into events yet.
    text: String,
    /// The SSE comment lines received so far.
    pub comments: Vec<String>,
}

impl Events {
    /// Opens an event stream at `path`. Panics if the response is not an event stream.
    #[track_caller]
    pub fn open(address: SocketAddr, path: &str) -> Self {
        Self::open_after(address, path, None)
    }

    /// Opens an event stream that resumes after the event ID `last`.
    #[track_caller]
    pub fn open_after(address: SocketAddr, path: &str, last: Option<u64>) -> Self {
        let last = last.map_or_else(String::new, |id| format!("last-event-id: {id}\r\n"));
        Self::open_with(address, path, &last)
    }

    /// Opens an event stream with extra header lines, each terminated by CRLF.
    #[track_caller]
    pub fn open_with(address: SocketAddr, path: &str, fields: &str) -> Self {
        Self::request(TcpStream::connect_timeout(&address, TIMEOUT).unwrap(), path, fields)
    }

    /// Opens an event stream with a small receive buffer, so that backpressure starts early.
    #[track_caller]
    pub fn open_with_small_buffer(address: SocketAddr, path: &str) -> Self {
        let stream = TcpStream::connect_timeout(&address, TIMEOUT).unwrap();
        socket2::SockRef::from(&stream).set_recv_buffer_size(16 << 10).unwrap();
        Self::request(stream, path, "")
    }

    #[track_caller]
    fn request(mut stream: TcpStream, path: &str, fields: &str) -> Self {
        let address = stream.peer_addr().unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\nhost: {address}\r\n{fields}\r\n").as_bytes())
            .unwrap();
        let mut events = Self { reader: BufReader::new(stream), text: String::new(), comments: Vec::new() };
        let head = events.read_response_head();
        assert!(head.starts_with("HTTP/1.1 200"), "{path}: {head}");
        assert!(head.contains("content-type: text/event-stream"), "{head}");
        events
    }

    fn read_response_head(&mut self) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert!(self.reader.read_line(&mut head).unwrap() > 0, "the connection ended: {head}");
        }
        head
    }

    /// Returns the next event, or `None` if the stream ended cleanly.
    pub fn next(&mut self) -> io::Result<Option<Event>> {
        loop {
            if let Some((block, rest)) = self.text.split_once("\n\n") {
                let (block, rest) = (block.to_owned(), rest.to_owned());
                self.text = rest;
                if let Some(event) = self.parse_event(&block) {
                    return Ok(Some(event));
                }
                continue;
            }
            let mut size = String::new();
            if self.reader.read_line(&mut size)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let size = usize::from_str_radix(size.trim_end(), 16).map_err(io::Error::other)?;
            let mut chunk = vec![0; size + 2];
            self.reader.read_exact(&mut chunk)?;
            if size == 0 {
                assert_eq!(self.text, "", "the stream ended within an event");
                return Ok(None);
            }
            self.text.push_str(std::str::from_utf8(&chunk[..size]).map_err(io::Error::other)?);
        }
    }

    /// Returns the next event. Panics if the stream ends.
    #[track_caller]
    pub fn expect(&mut self) -> Event {
        self.next().unwrap().expect("the stream goes on")
    }

    /// Returns the event name and instance ID of each of the next `count` events.
    #[track_caller]
    pub fn take(&mut self, count: usize) -> Vec<(String, String)> {
        let named = |event: Event| (event.name, event.data["id"].as_str().unwrap_or_default().to_owned());
        (0..count).map(|_| named(self.expect())).collect()
    }

    fn parse_event(&mut self, block: &str) -> Option<Event> {
        let (mut id, mut name, mut data) = (None, String::new(), String::new());
        for line in block.lines() {
            match line.split_once(": ") {
                Some(("id", value)) => id = Some(value.parse().unwrap()),
                Some(("event", value)) => name = value.to_owned(),
                Some(("data", value)) => data.push_str(value),
                Some(("", value)) => self.comments.push(value.to_owned()),
                _ => panic!("not an event: {block}"),
            }
        }
        let data = (!data.is_empty()).then(|| serde_json::from_str(&data).unwrap())?;
        openapi::check_event(&name, &data);
        Some(Event { id, name, data })
    }
}
