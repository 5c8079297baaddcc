//! Just as much of HTTP/2 (RFC 9113) and HPACK (RFC 7541) as a client takes that has one request at a time.
//!
//! It is written down here once more: a library that gogate uses as well would share its bugs. Neighbours: `http` moves
//! the bytes, `grpc` makes a call of a request.

use std::{io, time::Instant};

use super::http::{Connection, HttpError, Response};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Types of frames.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

/// Flags of frames. An acknowledgement and the end of a stream have the same.
const ACK: u8 = 0x1;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;

/// `SETTINGS_INITIAL_WINDOW_SIZE`, and the largest there is: nobody ever waits for a window.
const INITIAL_WINDOW_SIZE: u16 = 4;
const WINDOW_MAX: u32 = (1 << 31) - 1;

/// What a connection's window has without being asked.
const WINDOW_DEFAULT: u32 = 65_535;

/// How a head begins whose status is 200 (RFC 7541, appendix A).
const STATUS_200: u8 = 0x80 | 8;

/// A connection that speaks HTTP/2.
pub struct Http2 {
    connection: Connection,
    /// The next request's; clients have the odd numbers.
    stream: u32,
}

/// A piece of a response.
pub struct Piece {
    /// The head or the trailers, as they were sent; else some of the body.
    pub is_head: bool,
    pub bytes: Vec<u8>,
    /// Whether nothing more comes.
    pub is_last: bool,
}

// === impl Http2 ===

impl Http2 {
    /// Says hello on a new connection.
    pub fn open(mut connection: Connection, deadline: Instant) -> Result<Self, HttpError> {
        let mut bytes = PREFACE.to_vec();
        let mut settings = INITIAL_WINDOW_SIZE.to_be_bytes().to_vec();
        settings.extend(WINDOW_MAX.to_be_bytes());
        bytes.extend(frame(SETTINGS, 0, 0, &settings));
        bytes.extend(frame(WINDOW_UPDATE, 0, 0, &(WINDOW_MAX - WINDOW_DEFAULT).to_be_bytes()));
        connection.send(&bytes, deadline).map_err(|error| HttpError::NotSent(error.to_string()))?;
        Ok(Self { connection, stream: 1 })
    }

    /// As [`Connection::is_usable`].
    pub fn is_usable(&self) -> bool {
        self.connection.is_usable()
    }

    /// Sends one request without a body and reads its response. A status other than 200 is an error that has the body.
    pub fn get(&mut self, path: &str, deadline: Instant) -> Result<Response, HttpError> {
        let lost = |error: io::Error| HttpError::Lost(error.to_string());
        self.send(&[(":method", "GET"), (":path", path)], &[], deadline).map_err(lost)?;
        let (mut is_200, mut body) = (false, Vec::new());
        loop {
            let piece = self.piece(deadline).map_err(lost)?;
            if piece.is_head {
                is_200 |= piece.bytes.first() == Some(&STATUS_200);
            } else {
                body.extend(piece.bytes);
            }
            if piece.is_last {
                break;
            }
        }
        let response = Response { status: 200, headers: Vec::new(), body, closes: false };
        if is_200 { Ok(response) } else { Err(HttpError::Lost(format!("not 200: {}", response.excerpt()))) }
    }

    /// Begins a request, whose response is read by [`Self::piece`]. Fields whose names begin with a colon come first.
    pub fn send(&mut self, fields: &[(&str, &str)], body: &[u8], deadline: Instant) -> io::Result<()> {
        let end = if body.is_empty() { END_STREAM } else { 0 };
        let head =
            head([(":scheme", self.connection.scheme()), (":authority", "localhost")].iter().chain(fields));
        let mut bytes = frame(HEADERS, END_HEADERS | end, self.stream, &head);
        if !body.is_empty() {
            bytes.extend(frame(DATA, END_STREAM, self.stream, body));
        }
        self.stream += 2;
        self.connection.send(&bytes, deadline)
    }

    /// The next piece of the response.
    pub fn piece(&mut self, deadline: Instant) -> io::Result<Piece> {
        loop {
            let head = self.connection.take(9, deadline)?;
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            let (kind, flags) = (head[3], head[4]);
            let length = usize::try_from(length).map_err(io::Error::other)?;
            let bytes = self.connection.take(length, deadline)?;
            match kind {
                DATA | HEADERS if flags & PADDED != 0 => {
                    return Err(io::Error::other("padding, which nobody needs here"));
                }
                DATA | HEADERS => {
                    return Ok(Piece { is_head: kind == HEADERS, bytes, is_last: flags & END_STREAM != 0 });
                }
                RST_STREAM | GOAWAY => {
                    return Err(io::Error::other(format!("a frame of type {kind} ends it: {bytes:?}")));
                }
                SETTINGS | PING if flags & ACK == 0 => {
                    let bytes = if kind == PING { &*bytes } else { &[] };
                    self.connection.send(&frame(kind, ACK, 0, bytes), deadline)?;
                }
                _ => {}
            }
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("what is sent here is short").to_be_bytes();
    let mut frame = vec![length[1], length[2], length[3], kind, flags];
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// A request's head: each field literal, with a new name, never indexed (RFC 7541, 6.2.2), and shorter than 127.
fn head<'a>(fields: impl Iterator<Item = &'a (&'a str, &'a str)>) -> Vec<u8> {
    let mut head = Vec::new();
    for (name, value) in fields {
        head.push(0);
        for text in [name, value] {
            head.push(u8::try_from(text.len()).expect("it is short"));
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
            for (id, status) in [(1, STATUS_200), (3, STATUS_200 + 5)] {
                stream.write_all(&frame(SETTINGS, 0, 0, &[])).unwrap();
                stream.write_all(&frame(PING, 0, 0, b"12345678")).unwrap();
                stream.write_all(&frame(HEADERS, END_HEADERS, id, &[status])).unwrap();
                stream.write_all(&frame(DATA, 0, id, b"ser")).unwrap();
                stream.write_all(&frame(DATA, END_STREAM, id, b"ved")).unwrap();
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
        let pong = frame(PING, ACK, 0, b"12345678");
        assert!(received.windows(pong.len()).any(|part| part == pong), "a ping is answered");
    }
}
