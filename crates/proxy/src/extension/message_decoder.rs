//! Decompresses the messages in a body of gRPC, gRPC-Web or Connect, each of which has its own compression flag.

use std::io::{self, ErrorKind};

use bytes::Bytes;
use gogate_http::memory::{Kind, ReservedVec};

use crate::{
    decoder::{Decode, Decoder},
    extension::framing::PREFIX_BYTES,
};

const COMPRESSED_FLAG: u8 = 1;

#[derive(Debug)]
pub(super) struct MessageDecoder {
    decoder: Decoder,
    input: Bytes,
    /// The flags of the current message, or `None` until its prefix is complete.
    flags: Option<u8>,
    /// The number of bytes of the current message that have not been taken from the input yet.
    bytes_left: usize,
    /// A compressed message is collected here, because its new length precedes it.
    output: ReservedVec,
    message_bytes_max: usize,
}

impl MessageDecoder {
    pub(super) fn new(decoder: Decoder, message_bytes_max: usize) -> Self {
        let output = ReservedVec::new(Kind::Buffer);
        Self { decoder, input: Bytes::new(), flags: None, bytes_left: 0, output, message_bytes_max }
    }

    fn take_input(&mut self, bytes_max: usize) -> Bytes {
        if bytes_max < self.input.len() {
            self.input.split_to(bytes_max)
        } else {
            std::mem::take(&mut self.input)
        }
    }

    fn take_payload(&mut self) -> Bytes {
        let payload = self.take_input(self.bytes_left);
        self.bytes_left -= payload.len();
        payload
    }

    /// Returns the flags of the current message, or `None` if its prefix needs more input.
    fn read_prefix(&mut self) -> Option<u8> {
        if self.flags.is_none() {
            let missing = self.take_input(PREFIX_BYTES - self.output.len());
            self.output.extend_from_slice(&missing);
            let [flags, length @ ..] = *self.output.first_chunk::<PREFIX_BYTES>()?;
            (self.flags, self.bytes_left) = (Some(flags), u32::from_be_bytes(length) as usize);
        }
        self.flags
    }

    /// Returns the decompressed message with a corrected prefix.
    fn finish_message(&mut self) -> io::Result<Bytes> {
        if !self.decoder.is_complete() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let length = u32::try_from(self.output.len() - PREFIX_BYTES).map_err(io::Error::other)?;
        self.output.edit(|message| {
            message[0] &= !COMPRESSED_FLAG;
            message[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        });
        self.flags = None;
        Ok(self.output.take().freeze())
    }
}

impl Decode for MessageDecoder {
    fn set_input(&mut self, input: Bytes) {
        self.input = input;
    }

    fn is_complete(&self) -> bool {
        self.flags.is_none() && self.output.is_empty() && self.input.is_empty()
    }

    fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let Some(flags) = self.read_prefix() else { return Ok(None) };
        if let Some(chunk) = self.decoder.next_chunk()? {
            if self.output.len() - PREFIX_BYTES + chunk.len() > self.message_bytes_max {
                return Err(ErrorKind::FileTooLarge.into());
            }
            if !self.output.try_extend_from_slice(&chunk) {
                return Err(ErrorKind::OutOfMemory.into());
            }
            return Ok(Some(Bytes::new()));
        }
        if self.bytes_left > 0 && self.input.is_empty() {
            return Ok(None);
        }
        let payload = self.take_payload();
        if flags & COMPRESSED_FLAG == 0 {
            self.output.extend_from_slice(&payload);
            self.flags = (self.bytes_left > 0).then_some(flags);
            Ok(Some(self.output.take().freeze()))
        } else if payload.is_empty() {
            self.finish_message().map(Some)
        } else {
            self.decoder.set_input(payload);
            Ok(Some(Bytes::new()))
        }
    }
}
