//! Handles the frames that an HTTP/2 client sends.
//!
//! Framing and HPACK errors fail the connection, while a malformed request fails only its stream. Every
//! header block is decoded, even on a refused stream, to keep the HPACK table in sync. Every DATA byte is
//! returned to the connection window exactly once.

use std::{mem, time::Instant};

use crate::{
    framing::http2::{
        frame::{self, Code, Frame, HeaderBlockStart},
        head::DecodedHeaders,
        request_body::RequestBody,
        session::{Request, SHUTDOWN_PING_PAYLOAD, Session, ShutdownPhase},
        stream::Stream,
    },
    memory::pressure::refuses_growth,
};

/// A header block that exceeds `limits.header_bytes` by more than this factor closes the connection. A
/// smaller excess only gets a 431 response.
const HEADER_BLOCK_HARD_LIMIT_FACTOR: usize = 4;

impl Session {
    /// Processes the next bytes from the client. An error means that the connection has failed.
    pub fn receive(&mut self, bytes: &[u8], now: Instant) -> Result<(), Code> {
        if self.has_failed() {
            return Ok(());
        }
        self.received_at = now;
        let received = self
            .receive_frames(bytes)
            .and_then(|()| ensure(self.credit.try_spend_credit(bytes.len(), now), Code::EnhanceYourCalm));
        received.inspect_err(|code| _ = self.fail(Some(*code)))
    }

    fn receive_frames(&mut self, mut bytes: &[u8]) -> Result<(), Code> {
        let preface = self.input.preface;
        let length = preface.len().min(bytes.len());
        ensure(bytes[..length] == preface[..length], Code::Protocol)?;
        (bytes, self.input.preface) = (&bytes[length..], &preface[length..]);
        while !bytes.is_empty() {
            let partial = &mut self.input.partial;
            if partial.is_empty()
                && let Some(whole) = bytes.split_off(..frame::total_frame_length(bytes)?)
            {
                self.handle_frame(whole)?;
                continue;
            }
            let (piece, rest) =
                bytes.split_at(bytes.len().min(frame::total_frame_length(partial)? - partial.len()));
            partial.extend_from_slice(piece);
            bytes = rest;
            if partial.len() == frame::total_frame_length(partial)? {
                let whole = mem::take(partial);
                self.handle_frame(&whole)?;
            }
        }
        Ok(())
    }

    fn handle_frame(&mut self, bytes: &[u8]) -> Result<(), Code> {
        let frame = frame::parse_frame(bytes)?;
        ensure(self.input.has_settings || matches!(frame, Frame::Settings(_)), Code::Protocol)?;
        if let Some((start, mut block, size)) = self.input.block.take() {
            let Frame::Continuation { id, piece, is_whole } = frame else { return Err(Code::Protocol) };
            ensure(id == start.id, Code::Protocol)?;
            // Count frame headers towards the header block's size limit, so that a flood of empty
            // CONTINUATION frames reaches the limit too.
            let size = size + bytes.len();
            ensure(size <= HEADER_BLOCK_HARD_LIMIT_FACTOR * self.limits.header_bytes, Code::EnhanceYourCalm)?;
            block.extend_from_slice(piece);
            if is_whole {
                return self.handle_header_block(start, &block);
            }
            self.input.block = Some((start, block, size));
            return Ok(());
        }
        match frame {
            Frame::Data { id, data, length, is_last } => self.handle_data(id, data, length, is_last)?,
            Frame::Headers { start, piece, is_whole: true } => self.handle_header_block(start, piece)?,
            Frame::Headers { start, piece, .. } => {
                self.input.block = Some((start, piece.to_vec(), bytes.len()));
            }
            Frame::Continuation { .. } => return Err(Code::Protocol),
            Frame::Priority { id, depends_on_itself: true } if self.is_idle_stream(id) => {
                self.send_reset(id, Code::Protocol);
            }
            Frame::Priority { id, depends_on_itself: true } => self.reset(id, Code::Protocol),
            Frame::Reset { id } => {
                ensure(!self.is_idle_stream(id), Code::Protocol)?;
                if let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.is_closed()) {
                    stream.is_cancelled = true;
                }
                self.abort_stream(id);
            }
            Frame::Settings(settings) => self.handle_settings(settings)?,
            Frame::Ping { payload, is_ack: false } => self.output.write(frame::PING, frame::ACK, 0, payload),
            Frame::Ping { payload: SHUTDOWN_PING_PAYLOAD, .. } if self.phase == ShutdownPhase::Closing => {
                self.send_final_goaway();
            }
            Frame::GoAway if self.phase == ShutdownPhase::Open => self.phase = ShutdownPhase::Leaving,
            Frame::WindowUpdate { id, increment } => self.handle_window_update(id, increment)?,
            Frame::SettingsAck
            | Frame::Priority { .. }
            | Frame::Ping { .. }
            | Frame::GoAway
            | Frame::Unknown => {}
        }
        Ok(())
    }

    /// Returns whether the client has not opened this stream. Even ids are reserved for servers.
    fn is_idle_stream(&self, id: u32) -> bool {
        id > self.last_id || id.is_multiple_of(2)
    }

    /// Looks up the stream for an incoming DATA frame or trailers. Returns `None` if the stream is closed. If
    /// the client has already sent END_STREAM, this resets the stream.
    fn stream_open_for_receiving(&mut self, id: u32) -> Option<&mut Stream> {
        if self.streams.get(&id)?.has_received_all {
            self.reset(id, Code::StreamClosed);
        }
        self.streams.get_mut(&id).filter(|stream| !stream.is_closed())
    }

    fn handle_header_block(&mut self, start: HeaderBlockStart, block: &[u8]) -> Result<(), Code> {
        let (id, mut fields) = (start.id, DecodedHeaders::default());
        let size_max = HEADER_BLOCK_HARD_LIMIT_FACTOR * self.limits.header_bytes;
        let read = self.input.decoder.decode_block(block, |field| {
            fields.add(field, &self.limits);
            fields.size <= size_max
        });
        ensure(fields.size <= size_max, Code::EnhanceYourCalm)?;
        ensure(read.is_some(), Code::Compression)?;
        ensure(id % 2 == 1, Code::Protocol)?;
        if id > self.last_id {
            self.last_id = id;
            self.open_stream(start, fields, block.len());
            return Ok(());
        }
        let Some(stream) = self.stream_open_for_receiving(id) else {
            return ensure(self.recently_reset.contains(&id), Code::Protocol);
        };
        let memory = fields.reserve();
        match fields.into_trailers() {
            Some(trailers)
                if start.is_last && !start.depends_on_itself && stream.push_request_data(&[], true) =>
            {
                stream.trailers = Some(Box::new((trailers, memory)));
                self.update_stream_state(id);
            }
            _ => self.reset(id, Code::Protocol),
        }
        Ok(())
    }

    fn open_stream(
        &mut self,
        HeaderBlockStart { id, is_last, depends_on_itself }: HeaderBlockStart,
        fields: DecodedHeaders,
        bytes: usize,
    ) {
        // Ignore the request if we have already reset its stream, which happens when an invalid PRIORITY
        // frame precedes HEADERS.
        if self.recently_reset.back() == Some(&id) {
            return;
        }
        if depends_on_itself {
            return self.send_reset(id, Code::Protocol);
        }
        if self.open >= self.limits.streams as usize || self.phase == ShutdownPhase::Closed {
            return self.send_reset(id, Code::RefusedStream);
        }
        let (is_head, head) = (fields.is_head(), fields.into_request(is_last, &self.limits));
        let body = RequestBody::new(head.as_ref().ok().and_then(|head| head.length), self.received_at);
        self.streams.insert(id, Stream::new(body, is_last, self.initial_window));
        self.requests.push_back(Request { id, is_head, head });
        (self.open, self.last_accepted) = (self.open + 1, id);
        self.credit.add_credit_for_request(bytes);
    }

    fn handle_data(&mut self, id: u32, data: &[u8], length: u32, is_last: bool) -> Result<(), Code> {
        ensure(!self.is_idle_stream(id), Code::Protocol)?;
        self.renew_connection_window(length);
        let Some(stream) = self.stream_open_for_receiving(id) else {
            if !self.recently_reset.contains(&id) {
                self.send_reset(id, Code::StreamClosed);
            }
            return Ok(());
        };
        let padding = length - data.len() as u32;
        ensure(stream.body.deduct_from_window(length, padding), Code::FlowControl)?;
        if !stream.push_request_data(data, is_last) {
            self.reset(id, Code::Protocol);
        } else if stream.body.reserved_memory() > 0 && refuses_growth() {
            // Reset the stream, because the node has run out of memory for buffering the request body.
            self.shed_streams += 1;
            self.reset(id, Code::EnhanceYourCalm);
        } else {
            self.credit.add_credit_for_data(data.len());
            if padding > 0 {
                self.update_window(id);
            }
            self.update_stream_state(id);
        }
        Ok(())
    }

    fn handle_settings(&mut self, settings: &[[u8; 6]]) -> Result<(), Code> {
        let before = self.initial_window;
        for &[high, low, value @ ..] in settings {
            match (u16::from_be_bytes([high, low]), u32::from_be_bytes(value)) {
                (frame::HEADER_TABLE_SIZE, size) => self.output.encoder.set_table_size(size as usize),
                (frame::INITIAL_WINDOW_SIZE, window @ ..=frame::U31_MAX) => self.initial_window = window,
                (frame::INITIAL_WINDOW_SIZE, _) => return Err(Code::FlowControl),
                (frame::ENABLE_PUSH, 2..) => return Err(Code::Protocol),
                (frame::MAX_FRAME_SIZE, size) => {
                    ensure((frame::PAYLOAD_BYTES_MAX..1 << 24).contains(&(size as usize)), Code::Protocol)?;
                }
                _ => {}
            }
        }
        self.input.has_settings = true;
        self.output.write(frame::SETTINGS, frame::ACK, 0, &[]);
        let change = i64::from(self.initial_window) - i64::from(before);
        if change != 0 {
            for (id, stream) in self.streams.iter_mut().filter(|(_, stream)| !stream.is_closed()) {
                ensure(stream.adjust_send_window(change), Code::FlowControl)?;
                stream.enqueue_if_sendable(*id, &mut self.queue);
            }
        }
        Ok(())
    }

    fn handle_window_update(&mut self, id: u32, increment: u32) -> Result<(), Code> {
        if id == 0 {
            ensure(increment > 0, Code::Protocol)?;
            self.output.window += increment;
            return ensure(self.output.window <= frame::U31_MAX, Code::FlowControl);
        }
        ensure(!self.is_idle_stream(id), Code::Protocol)?;
        match self.streams.get_mut(&id).map(|stream| stream.adjust_send_window(increment.into())) {
            Some(true) if increment == 0 => self.reset(id, Code::Protocol),
            Some(true) => self.update_stream_state(id),
            Some(false) => self.reset(id, Code::FlowControl),
            None => {}
        }
        Ok(())
    }
}

fn ensure(holds: bool, otherwise: Code) -> Result<(), Code> {
    if holds { Ok(()) } else { Err(otherwise) }
}
