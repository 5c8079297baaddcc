//! Encodes a FastCGI request.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body, Frame};

use super::records::{BEGIN_REQUEST, CONTENT_BYTES_MAX, HEADER_BYTES, PARAMS, STDIN, header};

/// The role `RESPONDER`, without the flag that keeps the connection open.
const BEGIN_CONTENT: [u8; 8] = [0, 1, 0, 0, 0, 0, 0, 0];
/// Lengths from this value on are written in four bytes, with the highest bit set.
const LONG_LENGTH_MIN: usize = 0x80;

/// Appends everything that precedes a request's body to a buffer.
#[derive(Debug)]
pub struct RequestEncoder<'a> {
    out: &'a mut Vec<u8>,
    /// The position of the header of the `PARAMS` record that is being filled.
    record: usize,
}

/// A request body as `STDIN` records, with the empty record that ends it.
#[derive(Debug)]
pub struct StdinRecords<B> {
    body: B,
    /// The rest of the body's current chunk.
    chunk: Bytes,
    /// The number of bytes of `chunk` whose record header has been yielded.
    announced: usize,
    has_ended: bool,
}

impl<'a> RequestEncoder<'a> {
    /// Begins a request.
    pub fn new(out: &'a mut Vec<u8>) -> Self {
        out.extend_from_slice(&header(BEGIN_REQUEST, BEGIN_CONTENT.len()));
        out.extend_from_slice(&BEGIN_CONTENT);
        let record = out.len();
        out.extend_from_slice(&header(PARAMS, 0));
        Self { out, record }
    }

    /// Adds a variable whose value consists of the concatenated `parts`.
    pub fn add(&mut self, name: &[u8], parts: &[&[u8]]) {
        let lengths = [name.len(), parts.iter().map(|part| part.len()).sum()];
        let bytes_max = 2 * size_of::<u32>() + lengths[0] + lengths[1];
        // php-fpm parses each record alone, so a variable begins a new record unless it fits into the current one.
        if self.content_bytes() + bytes_max > CONTENT_BYTES_MAX {
            self.end_record();
        }
        for length in lengths {
            match length {
                ..LONG_LENGTH_MIN => self.out.push(length as u8),
                _ => self.out.extend_from_slice(&(length as u32 | 1 << 31).to_be_bytes()),
            }
        }
        if bytes_max <= CONTENT_BYTES_MAX {
            self.out.extend_from_slice(name);
            parts.iter().for_each(|part| self.out.extend_from_slice(part));
        } else {
            self.write_across_records(name);
            parts.iter().for_each(|part| self.write_across_records(part));
        }
    }

    /// Ends the variables, and also the body unless `has_body` is set.
    pub fn finish(mut self, has_body: bool) {
        self.end_record();
        if !has_body {
            self.out.extend_from_slice(&header(STDIN, 0));
        }
    }

    fn content_bytes(&self) -> usize {
        self.out.len() - self.record - HEADER_BYTES
    }

    fn write_across_records(&mut self, mut bytes: &[u8]) {
        while let Some((fitting, rest @ [_, ..])) =
            bytes.split_at_checked(CONTENT_BYTES_MAX - self.content_bytes())
        {
            self.out.extend_from_slice(fitting);
            self.end_record();
            bytes = rest;
        }
        self.out.extend_from_slice(bytes);
    }

    /// Completes a record that has content, and begins an empty record. The last empty record ends the variables.
    fn end_record(&mut self) {
        let length = self.content_bytes();
        if length > 0 {
            self.out[self.record..][..HEADER_BYTES].copy_from_slice(&header(PARAMS, length));
            self.record = self.out.len();
            self.out.extend_from_slice(&header(PARAMS, 0));
        }
    }
}

impl<B> StdinRecords<B> {
    /// Wraps a body. Its trailers are discarded.
    pub fn new(body: B) -> Self {
        Self { body, chunk: Bytes::new(), announced: 0, has_ended: false }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for StdinRecords<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = &mut *self;
        if this.announced > 0 {
            return Poll::Ready(Some(Ok(Frame::data(
                this.chunk.split_to(std::mem::take(&mut this.announced)),
            ))));
        }
        if this.has_ended {
            return Poll::Ready(None);
        }
        while this.chunk.is_empty() && !this.has_ended {
            let frame = if this.body.is_end_stream() {
                None
            } else {
                ready!(Pin::new(&mut this.body).poll_frame(cx))
            };
            this.has_ended = frame.is_none();
            this.chunk = frame.transpose()?.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
        }
        this.announced = this.chunk.len().min(CONTENT_BYTES_MAX);
        Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(&header(STDIN, this.announced))))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}
