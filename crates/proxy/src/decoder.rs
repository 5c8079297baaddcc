//! Decompresses a body that the gateway or an extension must read.

use std::{fmt, io};

use bytes::{Buf, Bytes};
use flate2::{Decompress, FlushDecompress, Status};
use gogate_http::memory::{Kind, Reservation, reserve_chunk};
use http::{HeaderMap, header};

/// The size of the window and the tables of a decompressor.
const STATE_BYTES: usize = 48 << 10;
/// Maximum size of a decompressed chunk, so that a small input cannot fill the memory.
const CHUNK_BYTES_MAX: usize = 32 << 10;
const WINDOW_BITS: u8 = 15;

/// A decompressor that takes and yields a body in chunks.
pub(crate) trait Decode: fmt::Debug {
    /// Sets the next input. Call this only after [`Self::next_chunk`] has returned `None`.
    fn set_input(&mut self, input: Bytes);

    /// Returns whether the input so far is a complete stream, and all its output has been taken.
    fn is_complete(&self) -> bool;

    /// Returns the next decompressed chunk, which may be empty, or `None` if more input is needed.
    fn next_chunk(&mut self) -> io::Result<Option<Bytes>>;
}

#[derive(Debug)]
pub(crate) struct Decoder {
    is_gzip: bool,
    /// The decompressor, or `None` between the members of a gzip stream.
    member: Option<Decompress>,
    input: Bytes,
    /// Whether the decompressor may hold output that did not fit into the last chunk.
    has_output: bool,
    _memory: Reservation,
}

impl Decoder {
    /// Returns `None` if the content coding is not supported.
    pub(crate) fn new(coding: &[u8]) -> Option<Self> {
        let is_gzip = coding.eq_ignore_ascii_case(b"gzip") || coding.eq_ignore_ascii_case(b"x-gzip");
        (is_gzip || coding.eq_ignore_ascii_case(b"deflate")).then(|| Self {
            is_gzip,
            member: None,
            input: Bytes::new(),
            has_output: false,
            _memory: Reservation::new(Kind::Requests, STATE_BYTES),
        })
    }

    /// Removes `Content-Encoding` and `Content-Length` if the body has a single supported coding, and returns its decoder.
    pub(crate) fn take_from(headers: &mut HeaderMap) -> Option<Self> {
        let mut codings = headers.get_all(header::CONTENT_ENCODING).iter();
        let decoder = Self::new(codings.next().filter(|_| codings.next().is_none())?.as_bytes())?;
        headers.remove(header::CONTENT_ENCODING);
        headers.remove(header::CONTENT_LENGTH);
        Some(decoder)
    }
}

impl Decode for Decoder {
    fn set_input(&mut self, input: Bytes) {
        self.input = input;
    }

    fn is_complete(&self) -> bool {
        self.member.is_none() && self.input.is_empty()
    }

    fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        if self.input.is_empty() && !self.has_output {
            return Ok(None);
        }
        let member = self.member.get_or_insert_with(|| match self.is_gzip {
            true => Decompress::new_gzip(WINDOW_BITS),
            // Some senders omit the zlib header, whose first byte has the method 8 and a window size below 8 (RFC 1950).
            false => Decompress::new(self.input.first().is_some_and(|byte| byte & 0x8f == 0x08)),
        });
        let (mut output, before) = (Vec::with_capacity(CHUNK_BYTES_MAX), member.total_in());
        let status = member.decompress_vec(&self.input, &mut output, FlushDecompress::None)?;
        let consumed = usize::try_from(member.total_in() - before).map_err(io::Error::other)?;
        if consumed == 0 && output.is_empty() && !self.input.is_empty() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.input.advance(consumed);
        if self.input.is_empty() {
            // An empty slice would retain the connection's whole read buffer.
            self.input = Bytes::new();
        }
        self.has_output = status != Status::StreamEnd && output.len() == output.capacity();
        if status == Status::StreamEnd {
            self.member = None;
        }
        output.shrink_to_fit();
        Ok(Some(reserve_chunk(output)))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::{Compression, write::GzEncoder};
    use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;

    fn random_chunks(rng: &mut StdRng, mut bytes: &[u8]) -> Vec<Bytes> {
        let (mut chunks, size_max) = (Vec::new(), *[1, 7, 60, 1000].choose(rng).unwrap());
        while !bytes.is_empty() {
            let (chunk, rest) = bytes.split_at(rng.random_range(1..=size_max).min(bytes.len()));
            chunks.push(Bytes::copy_from_slice(chunk));
            bytes = rest;
        }
        chunks
    }

    #[test]
    fn gzip_members_are_decoded_in_bounded_chunks() {
        let (rng, text) = (&mut StdRng::seed_from_u64(5), "data: hello\n\n".repeat(10_000));
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(text.as_bytes()).unwrap();
        let compressed = encoder.finish().unwrap().repeat(2);
        for _ in 0..10 {
            let (mut decoder, mut output) = (Decoder::new(b"gzip").unwrap(), Vec::new());
            for chunk in random_chunks(rng, &compressed) {
                decoder.set_input(chunk);
                while let Some(decoded) = decoder.next_chunk().unwrap() {
                    assert!(decoded.len() <= 32 << 10);
                    output.extend_from_slice(&decoded);
                }
            }
            assert!(decoder.is_complete() && output == text.repeat(2).as_bytes());
        }
    }
}
