//! Parses the response of a FastCGI application into an HTTP head and a body.

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, StatusCode, header, response};

use super::records::{RecordPart, RecordSplitter};
use crate::{
    framing::{bodiless, line::ParseError, response::HEAD_BYTES_MAX},
    memory::{Kind, ReservedVec},
};

/// Maximum number of header lines in a response.
const HEADERS_MAX: usize = 1024;

const MISSING_COLON: ParseError = ParseError::Malformed(
    "the application sent a header line without a colon: it must send `Name: value` lines and an empty line before its body",
);
const INVALID_NAME: ParseError = ParseError::Malformed(
    "the application sent a header name with a space or another invalid character: correct the name in the application",
);
const INVALID_VALUE: ParseError = ParseError::Malformed(
    "the application sent a header value with a control character: encode the value in the application",
);
const INVALID_LENGTH: ParseError = ParseError::Malformed(
    "the application sent a Content-Length that is not a single number: correct or remove that header",
);

/// The next part of a response.
#[derive(Debug)]
pub enum ResponseEvent {
    /// The status and the headers.
    Head(response::Parts),
    /// A chunk of the body, which is not empty.
    Body(Bytes),
    /// A part of the application's error output.
    Stderr(Bytes),
}

/// Parses one response. The result does not depend on how the input is split, except for the sizes of the chunks.
#[derive(Debug)]
pub struct ResponseParser {
    records: RecordSplitter,
    is_head_request: bool,
    state: State,
    /// The output that followed the head in its record.
    unparsed: Bytes,
    /// Whether the application has ended the request, after which it sends nothing.
    is_finished: bool,
}

#[derive(Debug)]
enum State {
    /// The header lines so far.
    Head(ReservedVec),
    /// The number of remaining bytes, if the application has sent `Content-Length`. Further output is discarded.
    Body(Option<u64>),
}

impl ResponseParser {
    /// Creates the parser of the response to a HEAD request, or to any other request.
    pub fn new(is_head_request: bool) -> Self {
        let state = State::Head(ReservedVec::new(Kind::Heads));
        Self {
            records: RecordSplitter::default(),
            is_head_request,
            state,
            unparsed: Bytes::new(),
            is_finished: false,
        }
    }

    /// Returns the number of remaining bytes of the body, or `None` if it is unknown.
    pub fn data_left(&self) -> Option<u64> {
        if let State::Body(left) = self.state { left } else { None }
    }

    /// Returns whether the response is complete. Error output may still follow.
    pub fn has_ended(&self) -> bool {
        self.data_left() == Some(0)
    }

    /// Returns a parser for the error output that may follow a complete response, or `None` if none can follow.
    pub fn split_off_rest(&mut self) -> Option<Self> {
        (self.has_ended() && !self.is_finished).then(|| {
            std::mem::replace(
                self,
                Self { state: State::Body(Some(0)), is_finished: true, ..Self::new(false) },
            )
        })
    }

    /// Consumes `input` up to the next event. Returns `None` if all input is consumed without one.
    pub fn next(&mut self, input: &mut Bytes) -> Result<Option<ResponseEvent>, ParseError> {
        loop {
            let part = match self.unparsed.is_empty() {
                true => self.records.next(input)?,
                false => Some(RecordPart::Stdout(std::mem::take(&mut self.unparsed))),
            };
            match (part, &mut self.state) {
                (None, _) => return Ok(None),
                (Some(RecordPart::Stderr(text)), _) => return Ok(Some(ResponseEvent::Stderr(text))),
                (Some(RecordPart::End), State::Body(left @ (None | Some(0)))) => {
                    (*left, self.is_finished) = (Some(0), true);
                }
                (Some(RecordPart::End), _) => {
                    return Err(ParseError::Malformed("the application ended its response early"));
                }
                (Some(RecordPart::Stdout(_)), State::Body(Some(0))) => {}
                (Some(RecordPart::Stdout(mut data)), State::Body(left)) => {
                    if let Some(left) = left {
                        data.truncate(usize::try_from(*left).unwrap_or(usize::MAX));
                        *left -= data.len() as u64;
                    } else if self.records.skip_end(input) {
                        // The caller can then send the last chunk and the end of the body in one write.
                        (*left, self.is_finished) = (Some(0), true);
                    }
                    return Ok(Some(ResponseEvent::Body(data)));
                }
                (Some(RecordPart::Stdout(mut data)), State::Head(lines)) => {
                    if collect_head(lines, &mut data)? {
                        let (head, length) = parse_head(lines)?;
                        let has_body = bodiless::has_body(self.is_head_request, head.status);
                        (self.state, self.unparsed) =
                            (State::Body(if has_body { length } else { Some(0) }), data);
                        return Ok(Some(ResponseEvent::Head(head)));
                    }
                }
            }
        }
    }
}

/// Moves header lines from `data` to `lines`. Returns whether the empty line that ends them has been moved.
fn collect_head(lines: &mut ReservedVec, data: &mut Bytes) -> Result<bool, ParseError> {
    while !data.is_empty() {
        let line = data.split_to(memchr::memchr(b'\n', data).map_or(data.len(), |end| end + 1));
        if lines.len() + line.len() > HEAD_BYTES_MAX {
            return Err(ParseError::TooLarge);
        }
        lines.extend_from_slice(&line);
        if matches!(**lines, [b'\n'] | [b'\r', b'\n'] | [.., b'\n', b'\n'] | [.., b'\n', b'\r', b'\n']) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the head, and the length of the body if the application has announced it.
fn parse_head(lines: &[u8]) -> Result<(response::Parts, Option<u64>), ParseError> {
    let (mut head, ()) = Response::new(()).into_parts();
    let (mut status, mut length) = (None, None);
    let lines = lines.split(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    for line in lines.filter(|line| !line.is_empty()) {
        let colon = memchr::memchr(b':', line).ok_or(MISSING_COLON)?;
        let name = HeaderName::from_bytes(&line[..colon]).map_err(|_| INVALID_NAME)?;
        let value = HeaderValue::from_bytes(line[colon + 1..].trim_ascii()).map_err(|_| INVALID_VALUE)?;
        if name == "status" {
            // PHP sends the line twice if a script sets both a status and this header.
            status = status.or(Some(parse_status(value.as_bytes())?));
        } else if name == header::CONTENT_LENGTH {
            let own =
                value.to_str().ok().filter(|text| !text.starts_with('+')).and_then(|text| text.parse().ok());
            length =
                Some(own.filter(|own| length.is_none_or(|earlier| earlier == *own)).ok_or(INVALID_LENGTH)?);
            head.headers.insert(name, value);
        } else if head.headers.len() < HEADERS_MAX {
            head.headers.append(name, value);
        } else {
            return Err(ParseError::TooLarge);
        }
    }
    let is_redirect = head.headers.contains_key(header::LOCATION);
    head.status = status.unwrap_or(if is_redirect { StatusCode::FOUND } else { StatusCode::OK });
    Ok((head, length))
}

/// Parses a value such as `404 Not Found`. CGI has no interim responses.
fn parse_status(value: &[u8]) -> Result<StatusCode, ParseError> {
    let code = value.split(|byte| *byte == b' ').next().and_then(|code| StatusCode::from_bytes(code).ok());
    code.filter(|code| !code.is_informational()).ok_or(ParseError::Malformed(
        "the application sent an invalid Status header: it must begin with a number from 200 to 999",
    ))
}
