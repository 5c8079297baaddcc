//! Finds the JSON objects in a response body, and removes the event with the usage if the client does not expect it.

use bytes::Bytes;
use gogate_http::memory::{Kind, ReservedVec};

use super::{
    json::{Scanner, is_whitespace},
    usage::UsageTally,
};

/// Maximum size of an event that is withheld until its end. A larger event is not one that only reports the usage.
const WITHHELD_BYTES_MAX: usize = 16 << 10;

const DATA_FIELD: &[u8] = b"data:";

/// The way in which a response body contains its JSON objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyFormat {
    /// One JSON object.
    Whole,
    /// One JSON object with an error.
    Error,
    /// One JSON object on each line.
    Lines,
    /// Server-sent events.
    Events {
        /// Whether the event that only reports the usage is removed, because the client has not requested it.
        hides_usage: bool,
    },
}

/// Scans a response body chunk by chunk, and records the content of its objects in a [`UsageTally`].
#[derive(Debug)]
pub struct ResponseReader {
    format: BodyFormat,
    /// The scanner of the current object, or `None` if that object is invalid.
    scanner: Option<Scanner>,
    line: Line,
    /// Whether the last chunk ended with a carriage return, to which a line feed may still belong.
    follows_return: bool,
    event: EventState,
    /// The start of the current event, while it is unknown whether the client will receive that event.
    withheld: ReservedVec,
}

/// The position within a line of an event stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Line {
    /// The line so far equals this many bytes of `DATA_FIELD`.
    Start(usize),
    Data,
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EventState {
    /// No byte of the next event has arrived.
    Ended {
        is_hidden: bool,
    },
    Undecided,
    /// The start of the event has been passed on, so the rest must follow.
    Passing,
}

impl ResponseReader {
    /// Creates a reader for the start of a body, which must already be decompressed.
    pub fn new(format: BodyFormat) -> Self {
        Self {
            format,
            scanner: Some(Scanner::default()),
            line: Line::Start(0),
            follows_return: false,
            event: EventState::Ended { is_hidden: false },
            withheld: ReservedVec::new(Kind::Bodies),
        }
    }

    /// Reads the next chunk, and returns the bytes that the client receives now.
    pub fn read(&mut self, chunk: Bytes, tally: &mut UsageTally) -> Bytes {
        let mut rest = &chunk[..];
        match self.format {
            BodyFormat::Whole | BodyFormat::Error | BodyFormat::Lines => self.read_objects(rest, tally),
            BodyFormat::Events { hides_usage: true } => return self.read_and_hide(&chunk, tally),
            BodyFormat::Events { hides_usage: false } => {
                while !rest.is_empty() {
                    rest = &rest[self.read_event(rest, tally)..];
                }
            }
        }
        chunk
    }

    /// Returns whether the chunks so far end in the middle of a JSON object.
    pub fn is_inside_object(&self) -> bool {
        self.scanner.as_ref().is_some_and(|own| own.has_begun() && !own.is_complete())
    }

    /// Returns the withheld bytes of an event that the end of the body has left unfinished.
    pub fn finish(&mut self, tally: &mut UsageTally) -> Bytes {
        let withheld = self.withheld.take();
        if self.end_object(tally) { Bytes::new() } else { withheld.freeze() }
    }

    fn read_objects(&mut self, mut input: &[u8], tally: &mut UsageTally) {
        while let [first, rest @ ..] = input {
            // Gemini and llama.cpp send several objects as the items of an array.
            let is_between_objects = self.scanner.as_ref().is_some_and(|own| !own.has_begun());
            if is_between_objects && (is_whitespace(*first) || b"[,]".contains(first)) {
                input = rest;
                continue;
            }
            input = &input[self.scan(input, tally)..];
            if self.scanner.as_ref().is_some_and(Scanner::is_complete) {
                tally.check_answer();
                self.end_object(tally);
            }
        }
    }

    /// Scans up to the end of the current object, and returns the number of bytes consumed.
    fn scan(&mut self, input: &[u8], tally: &mut UsageTally) -> usize {
        let scanned =
            self.scanner.as_mut().and_then(|own| own.scan(input, &mut |item| tally.read(&item)).ok());
        scanned.unwrap_or_else(|| {
            self.scanner = None;
            tally.add_unreadable(input.len());
            input.len()
        })
    }

    /// Ends an object. Returns whether the object was valid, and had nothing but the usage for the client.
    fn end_object(&mut self, tally: &mut UsageTally) -> bool {
        let is_valid = self.scanner.replace(Scanner::default()).is_some_and(|own| own.is_complete());
        tally.end_object() && is_valid
    }

    fn read_and_hide(&mut self, chunk: &Bytes, tally: &mut UsageTally) -> Bytes {
        // The output is `copied`, followed by `chunk[start..end]`. Usually that is the whole chunk, without a copy.
        let (mut copied, mut start, mut end) = (ReservedVec::new(Kind::Bodies), 0, 0);
        while end < chunk.len() {
            let next = end + self.read_event(&chunk[end..], tally);
            if self.event == EventState::Undecided && self.withheld.len() + next - end > WITHHELD_BYTES_MAX {
                self.event = EventState::Passing;
            }
            match self.event {
                EventState::Undecided => {
                    self.withheld.extend_from_slice(&chunk[end..]);
                    break;
                }
                EventState::Ended { is_hidden: true } => {
                    self.withheld.take();
                    copied.extend_from_slice(&chunk[start..end]);
                    start = next;
                }
                // Only the first event of a chunk can have withheld bytes, so nothing has been copied yet.
                _ if !self.withheld.is_empty() => copied = self.withheld.take(),
                _ => {}
            }
            end = next;
        }
        if copied.is_empty() {
            return chunk.slice(start..end);
        }
        copied.extend_from_slice(&chunk[start..end]);
        copied.freeze()
    }

    /// Reads up to the end of the current event, and returns the number of bytes consumed. `input` must not be empty.
    fn read_event(&mut self, input: &[u8], tally: &mut UsageTally) -> usize {
        if std::mem::take(&mut self.follows_return) && input[0] == b'\n' {
            return match self.event {
                EventState::Ended { .. } => 1,
                _ => 1 + self.read_lines(&input[1..], tally),
            };
        }
        if matches!(self.event, EventState::Ended { .. }) {
            self.event = EventState::Undecided;
        }
        self.read_lines(input, tally)
    }

    fn read_lines(&mut self, input: &[u8], tally: &mut UsageTally) -> usize {
        let mut at = 0;
        while let Some(length) = memchr::memchr2(b'\n', b'\r', &input[at..]) {
            self.read_line_part(&input[at..at + length], tally);
            at += length + 1;
            if input[at - 1] == b'\r' {
                self.follows_return = at == input.len();
                at += usize::from(input.get(at) == Some(&b'\n'));
            }
            match std::mem::replace(&mut self.line, Line::Start(0)) {
                Line::Start(0) => {
                    let is_hidden = self.end_object(tally) && self.event == EventState::Undecided;
                    self.event = EventState::Ended { is_hidden };
                    return at;
                }
                Line::Data => self.read_data(b"\n", tally),
                Line::Start(_) | Line::Other => {}
            }
        }
        self.read_line_part(&input[at..], tally);
        input.len()
    }

    fn read_line_part(&mut self, mut part: &[u8], tally: &mut UsageTally) {
        if let Line::Start(matched) = self.line {
            let (name, rest) = part.split_at(part.len().min(DATA_FIELD.len() - matched));
            self.line = match DATA_FIELD[matched..].strip_prefix(name) {
                Some([]) => Line::Data,
                Some(_) => Line::Start(matched + name.len()),
                None => Line::Other,
            };
            part = rest;
        }
        if self.line == Line::Data {
            self.read_data(part, tally);
        }
    }

    fn read_data(&mut self, data: &[u8], tally: &mut UsageTally) {
        let scanned = self.scan(data, tally);
        if !data[scanned..].iter().copied().all(is_whitespace) {
            self.scanner = None;
        }
    }
}
