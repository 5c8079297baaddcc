//! A minimal HTTP/2 (RFC 9113) and HPACK (RFC 7541) client with one request in flight at a time.
//!
//! It uses no HTTP/2 library, because a library shared with gogate would have the same bugs on both sides.

use std::{io, time::Instant};

use super::http::{Connection, HttpError, Response};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// HTTP/2 frame types.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

/// HTTP/2 frame flags. `ACK` and `END_STREAM` use the same bit in different frame types.
const ACK: u8 = 0x1;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;

/// The identifier of `SETTINGS_INITIAL_WINDOW_SIZE`. The client sets the maximum window, so that flow control
/// never blocks the node.
const INITIAL_WINDOW_SIZE: u16 = 4;
const WINDOW_MAX: u32 = (1 << 31) - 1;

/// The initial flow-control window of a connection.
const WINDOW_DEFAULT: u32 = 65_535;

/// The HPACK encoding of `:status: 200` (RFC 7541, appendix A).
const HPACK_STATUS_200: u8 = 0x80 | 8;

pub struct Http2 {
    connection: Connection,
    /// The stream id of the next request. Client streams have odd ids.
    stream: u32,
}

/// The payload of a HEADERS or DATA frame of a response.
pub struct ResponseFrame {
    /// True for a HEADERS frame (headers or trailers), and false for a DATA frame.
    pub is_headers: bool,
    pub bytes: Vec<u8>,
    /// Whether the frame has `END_STREAM` set.
    pub is_last: bool,
}

impl Http2 {
    /// Sends the HTTP/2 preface and settings on a new connection.
    pub fn open(mut connection: Connection, deadline: Instant) -> Result<Self, HttpError> {
        let mut bytes = PREFACE.to_vec();
        let mut settings = INITIAL_WINDOW_SIZE.to_be_bytes().to_vec();
        settings.extend(WINDOW_MAX.to_be_bytes());
        bytes.extend(encode_frame(SETTINGS, 0, 0, &settings));
        bytes.extend(encode_frame(WINDOW_UPDATE, 0, 0, &(WINDOW_MAX - WINDOW_DEFAULT).to_be_bytes()));
        connection.send(&bytes, deadline).map_err(|error| HttpError::NotSent(error.to_string()))?;
        Ok(Self { connection, stream: 1 })
    }

    /// Returns whether the idle connection is still open.
    pub fn is_usable(&self) -> bool {
        self.connection.is_usable()
    }

    /// Sends a GET request and reads its response. Any status other than 200 becomes an error that quotes the
    /// body.
    pub fn get(&mut self, path: &str, deadline: Instant) -> Result<Response, HttpError> {
        let lost = |error: io::Error| HttpError::Lost(error.to_string());
        self.send(&[(":method", "GET"), (":path", path)], &[], deadline).map_err(lost)?;
        let (mut is_200, mut body) = (false, Vec::new());
        loop {
            let received = self.next_frame(deadline).map_err(lost)?;
            if received.is_headers {
                is_200 |= received.bytes.first() == Some(&HPACK_STATUS_200);
            } else {
                body.extend(received.bytes);
            }
            if received.is_last {
                break;
            }
        }
        let response = Response { status: 200, headers: Vec::new(), body, closes: false };
        if is_200 {
            Ok(response)
        } else {
            Err(HttpError::Lost(format!("not 200: {}", response.body_excerpt())))
        }
    }

    /// Sends a request, whose response is read with [`Self::next_frame`]. Pseudo-headers must come first in
    /// `fields`.
    pub fn send(&mut self, fields: &[(&str, &str)], body: &[u8], deadline: Instant) -> io::Result<()> {
        let end = if body.is_empty() { END_STREAM } else { 0 };
        let head = encode_headers(
            [(":scheme", self.connection.scheme()), (":authority", "localhost")].iter().chain(fields),
        );
        let mut bytes = encode_frame(HEADERS, END_HEADERS | end, self.stream, &head);
        if !body.is_empty() {
            bytes.extend(encode_frame(DATA, END_STREAM, self.stream, body));
        }
        self.stream += 2;
        self.connection.send(&bytes, deadline)
    }

    /// Reads the next HEADERS or DATA frame, acknowledging SETTINGS and PING frames on the way.
    pub fn next_frame(&mut self, deadline: Instant) -> io::Result<ResponseFrame> {
        loop {
            let head = self.connection.take(9, deadline)?;
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            let (kind, flags) = (head[3], head[4]);
            let length = usize::try_from(length).map_err(io::Error::other)?;
            let bytes = self.connection.take(length, deadline)?;
            match kind {
                DATA | HEADERS if flags & PADDED != 0 => {
                    return Err(io::Error::other("padded frames are not supported"));
                }
                DATA | HEADERS => {
                    return Ok(ResponseFrame {
                        is_headers: kind == HEADERS,
                        bytes,
                        is_last: flags & END_STREAM != 0,
                    });
                }
                RST_STREAM | GOAWAY => {
                    return Err(io::Error::other(format!(
                        "a frame of type {kind} aborted the request: {bytes:?}"
                    )));
                }
                SETTINGS | PING if flags & ACK == 0 => {
                    let bytes = if kind == PING { &*bytes } else { &[] };
                    self.connection.send(&encode_frame(kind, ACK, 0, bytes), deadline)?;
                }
                _ => {}
            }
        }
    }
}

fn encode_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("the frame length fits in a u32").to_be_bytes();
    let mut frame = vec![length[1], length[2], length[3], kind, flags];
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Encodes headers as HPACK literals without indexing (RFC 7541, 6.2.2). Each name and value must be shorter
/// than 127 bytes.
fn encode_headers<'a>(fields: impl Iterator<Item = &'a (&'a str, &'a str)>) -> Vec<u8> {
    let mut head = Vec::new();
    for (name, value) in fields {
        head.push(0);
        for text in [name, value] {
            head.push(u8::try_from(text.len()).expect("header names and values are shorter than 127 bytes"));
            head.extend(text.as_bytes());
        }
    }
    head
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        net::TcpListener,
        thread,
        time::Duration,
    };

    use super::*;

    #[test]
    fn only_a_response_with_the_status_200_is_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let node = thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            for (id, status) in [(1, HPACK_STATUS_200), (3, HPACK_STATUS_200 + 5)] {
                stream.write_all(&encode_frame(SETTINGS, 0, 0, &[])).unwrap();
                stream.write_all(&encode_frame(PING, 0, 0, b"12345678")).unwrap();
                stream.write_all(&encode_frame(HEADERS, END_HEADERS, id, &[status])).unwrap();
                stream.write_all(&encode_frame(DATA, 0, id, b"ser")).unwrap();
                stream.write_all(&encode_frame(DATA, END_STREAM, id, b"ved")).unwrap();
            }
            let mut received = Vec::new();
            stream.read_to_end(&mut received).unwrap();
            received
        });
        let deadline = Instant::now() + Duration::from_secs(5);
        let mut connection = Http2::open(Connection::open(address, deadline).unwrap(), deadline).unwrap();
        assert_eq!(connection.get("/", deadline).unwrap().text(), "served");
        let refused = connection.get("/", deadline);
        assert!(
            matches!(&refused, Err(HttpError::Lost(reason)) if reason == "not 200: served"),
            "{refused:?}"
        );
        drop(connection);
        let received = node.join().unwrap();
        assert!(received.starts_with(PREFACE));
        let pong = encode_frame(PING, ACK, 0, b"12345678");
        assert!(received.windows(pong.len()).any(|part| part == pong), "a ping is answered");
    }
}
