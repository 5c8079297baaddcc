//! The unidirectional streams of a connection: the control streams and those of QPACK (RFC 9114, section 6.2).
//!
//! The server neither pushes nor uses a dynamic table, so it only validates what the client sends there.

use bytes::Bytes;

use crate::framing::http3::frame::{
    self, CANCEL_PUSH, Code, FrameParser, FramePart, GOAWAY, IntegerParser, MAX_PUSH_ID, SETTINGS,
};

const CONTROL_STREAM: u64 = 0x00;
const PUSH_STREAM: u64 = 0x01;
const ENCODER_STREAM: u64 = 0x02;
const DECODER_STREAM: u64 = 0x03;

const SETTINGS_BYTES_MAX: u64 = 1024;

/// The only instruction that an encoder may send without a dynamic table: "set the capacity to 0".
const ZERO_CAPACITY_INSTRUCTION: u8 = 0x20;

/// Records which of the streams that must exist only once the client has opened, by stream type.
pub type OpenedStreamTypes = [bool; 4];

/// The parser of one unidirectional stream of the client.
#[derive(Debug, Default)]
pub struct UnidirectionalParser {
    integer: IntegerParser,
    stream_type: Option<u64>,
    frames: FrameParser,
    /// The payload of the SETTINGS frame, or `None` before that frame.
    settings: Option<Vec<u8>>,
}

/// The start of the server's control stream, with an empty SETTINGS frame. The defaults disable QPACK's
/// dynamic table. The header limit is not announced, so that a client gets 431 instead of failing locally.
pub const CONTROL_STREAM_START: [u8; 3] = [CONTROL_STREAM as u8, SETTINGS as u8, 0];

/// Writes a GOAWAY frame, after which the client retries `first_rejected_stream` and all later streams.
pub fn write_goaway(out: &mut Vec<u8>, first_rejected_stream: u64) {
    let mut payload = Vec::new();
    frame::write_integer(&mut payload, first_rejected_stream);
    frame::write_header(out, GOAWAY, payload.len());
    out.extend(payload);
}

impl UnidirectionalParser {
    /// Parses the next bytes of the stream. An error is the code with which the connection must be closed.
    pub fn receive(&mut self, mut input: Bytes, opened: &mut OpenedStreamTypes) -> Result<(), Code> {
        if self.stream_type.is_none() {
            self.stream_type = self.integer.parse(&mut input);
            if let Some(known @ ..=DECODER_STREAM) = self.stream_type
                && (known == PUSH_STREAM || std::mem::replace(&mut opened[known as usize], true))
            {
                return Err(Code::StreamCreation);
            }
        }
        match self.stream_type {
            Some(CONTROL_STREAM) => self.receive_control_frames(input),
            Some(ENCODER_STREAM) if input.iter().any(|byte| *byte != ZERO_CAPACITY_INSTRUCTION) => {
                Err(Code::EncoderStream)
            }
            _ => Ok(()),
        }
    }

    /// Checks that the client may close this stream.
    pub fn finish(&self) -> Result<(), Code> {
        if matches!(self.stream_type, Some(..=DECODER_STREAM)) {
            Err(Code::ClosedCriticalStream)
        } else {
            Ok(())
        }
    }

    fn receive_control_frames(&mut self, mut input: Bytes) -> Result<(), Code> {
        while let Some(part) = self.frames.next(&mut input) {
            match (part, &mut self.settings) {
                (FramePart::Header { kind: SETTINGS, length: ..=SETTINGS_BYTES_MAX }, None) => {
                    self.settings = Some(Vec::new());
                }
                (FramePart::Header { kind: SETTINGS, .. }, None) => return Err(Code::ExcessiveLoad),
                (_, None) => return Err(Code::MissingSettings),
                (FramePart::Header { kind: GOAWAY | MAX_PUSH_ID, .. }, _) => {}
                (FramePart::Header { kind: CANCEL_PUSH, .. }, _) => return Err(Code::Id),
                (FramePart::Header { kind, .. }, _) if frame::is_assigned(kind) => {
                    return Err(Code::FrameUnexpected);
                }
                (FramePart::Payload { kind: SETTINGS, bytes, is_last }, Some(settings)) => {
                    settings.extend_from_slice(&bytes);
                    if is_last {
                        validate_settings(&std::mem::take(settings))?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn validate_settings(mut payload: &[u8]) -> Result<(), Code> {
    let mut integers = IntegerParser::default();
    while !payload.is_empty() {
        let (id, _) = integers.parse(&mut payload).zip(integers.parse(&mut payload)).ok_or(Code::Frame)?;
        // These are the settings of HTTP/2 that HTTP/3 forbids.
        if matches!(id, 0x00 | 0x02..=0x05) {
            return Err(Code::Settings);
        }
    }
    Ok(())
}
