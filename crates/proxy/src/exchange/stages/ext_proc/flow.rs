//! Tracks which headers, chunks and trailers of one request or response a processor has received and answered.
//!
//! A [`Flow`] does no I/O. It takes the original body with [`Flow::add_input`], yields messages for the processor, takes the
//! processor's answers, and yields the processed body with [`Flow::take_output`].

use std::{collections::VecDeque, mem};

use bytes::Bytes;
use gogate_config::document::{BodyMode, ExtProc};
use gogate_http::{
    head::headers::prepare_trailers,
    memory::{Kind, ReservedVec},
};
use gogate_proto::extensions::ext_proc::{
    CommonResponse, HeaderMutation, HttpBody, body_mutation::Mutation, common_response::ResponseStatus,
};
use http::HeaderMap;
use http_body::Frame;

use super::modes::BodyDelivery;
use crate::extension::{
    call::{CallFailure, Extension},
    header_edits::{DefaultAction, HeaderEdits},
};

/// Maximum size of a chunk in one message, unless the body is buffered.
const CHUNK_BYTES_MAX: usize = 64 << 10;
/// Maximum number of chunks that wait for their answers in the `streamed` mode.
const UNANSWERED_CHUNKS_MAX: usize = 8;
/// The memory that a queued chunk occupies in addition to its bytes.
const CHUNK_OVERHEAD_BYTES: usize = 1 << 10;
/// The amount of processed output at which the head of a `streamed` body stops waiting for the rest of the body.
const HELD_OUTPUT_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct Flow {
    content: BodyContent,
    /// The mode is `None` if the processor does not receive the body, or no longer does.
    mode: BodyMode,
    buffered_bytes_max: usize,
    /// Whether the processor receives trailers. Otherwise they follow the processed body unchanged.
    sends_trailers: bool,
    awaits_head: bool,
    has_answered_chunk: bool,
    has_changed_chunk: bool,
    /// Whether the head has stopped waiting for the body, because the rest of the body has not arrived yet.
    is_head_released: bool,
    /// The changes to the head, until the stage takes them.
    pub(super) edits: HeaderEdits,
    /// The beginning of a body in the `buffered` mode.
    collected: ReservedVec,
    /// The input that has not been sent to the processor yet.
    unsent: Bytes,
    unsent_trailers: Option<HeaderMap>,
    progress: InputProgress,
    /// The chunks and trailers that the processor has not answered yet. They are passed on if it does not change them.
    unanswered: VecDeque<Frame<Bytes>>,
    /// Whether the processor has received chunks in the `full_duplex` mode, and has not ended its own version of the body.
    is_body_withheld: bool,
    output: VecDeque<Frame<Bytes>>,
    output_memory: usize,
    /// Whether the processor has replaced the whole body in its answer to the head.
    pub(super) is_replaced: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InputProgress {
    Reading,
    /// The original body has ended, but the processor does not know that yet.
    Read,
    Finished,
}

/// Whether a message has a body that a processor can receive.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BodyContent {
    Absent,
    Readable,
    /// The body has an encoding that would hide its content from the processor. The string is the header that names it.
    Encoded(String),
}

/// A message with a part of the body.
pub(super) enum BodyMessage<'a> {
    Chunk(HttpBody),
    Trailers(&'a HeaderMap),
}

/// The reason why a `buffered` body cannot be held.
#[derive(Debug, Clone, Copy)]
pub(super) enum BufferError {
    TooLarge,
    OutOfMemory,
}

impl Flow {
    /// Creates the flow of a message. The processor does not receive the body until [`Self::set_delivery`] is called.
    pub(super) fn new(content: BodyContent, settings: &ExtProc, awaits_head: bool) -> Self {
        Self {
            content,
            mode: BodyMode::None,
            buffered_bytes_max: settings.max_body as usize,
            sends_trailers: false,
            is_head_released: false,
            has_answered_chunk: false,
            has_changed_chunk: false,
            awaits_head,
            edits: HeaderEdits::default(),
            collected: ReservedVec::new(Kind::Buffer),
            unsent: Bytes::new(),
            unsent_trailers: None,
            progress: InputProgress::Finished,
            unanswered: VecDeque::new(),
            is_body_withheld: false,
            output: VecDeque::new(),
            output_memory: 0,
            is_replaced: false,
        }
    }

    /// Sets how the processor receives the body. Call this only before any input has been added.
    pub(super) fn set_delivery(&mut self, delivery: BodyDelivery) {
        self.mode = if self.content == BodyContent::Absent { BodyMode::None } else { delivery.mode };
        self.sends_trailers = delivery.sends_trailers || self.is_full_duplex();
        self.progress =
            if self.mode == BodyMode::None { InputProgress::Finished } else { InputProgress::Reading };
    }

    pub(super) fn is_head_answered(&self) -> bool {
        !self.awaits_head
    }

    pub(super) fn is_full_duplex(&self) -> bool {
        self.mode == BodyMode::FullDuplex
    }

    // === The original body ===

    /// Returns whether more of the original body has to pass through this flow.
    pub(super) fn is_reading(&self) -> bool {
        self.progress == InputProgress::Reading
    }

    pub(super) fn wants_input(&self) -> bool {
        self.is_reading() && self.unsent.is_empty() && self.may_send()
    }

    /// Returns the header that names the encoding, if the processor is about to receive a body that it cannot read.
    pub(super) fn unreadable_input_label(&self) -> Option<&str> {
        let BodyContent::Encoded(label) = &self.content else { return None };
        (self.mode != BodyMode::None && self.wants_input()).then_some(label.as_str())
    }

    /// Records that no input is available now. The head then waits only for the answer to a first chunk, because the
    /// sender may not continue before the head has been delivered.
    pub(super) fn record_input_pause(&mut self) {
        self.is_head_released |= !self.awaits_head && (self.unanswered.is_empty() || self.has_answered_chunk);
    }

    fn may_send(&self) -> bool {
        match self.mode {
            // An endpoint picker answers the head only after it has read the body.
            BodyMode::FullDuplex => true,
            _ => !self.awaits_head && self.unanswered.len() < UNANSWERED_CHUNKS_MAX,
        }
    }

    /// Adds the next frame of the original body. `None` is its end.
    pub(super) fn add_input(
        &mut self,
        frame: Option<Frame<Bytes>>,
        is_last: bool,
    ) -> Result<(), BufferError> {
        let mut has_ended = is_last || frame.is_none();
        match frame.map(Frame::into_data) {
            Some(Ok(data)) if self.mode == BodyMode::Buffered => {
                if self.collected.len() + data.len() > self.buffered_bytes_max {
                    return Err(BufferError::TooLarge);
                }
                if !self.collected.try_extend_from_slice(&data) {
                    return Err(BufferError::OutOfMemory);
                }
            }
            Some(Ok(data)) => self.unsent = data,
            Some(Err(frame)) => {
                self.unsent_trailers = frame.into_trailers().ok().filter(|trailers| !trailers.is_empty());
                has_ended = true;
            }
            None => {}
        }
        if has_ended {
            self.progress = InputProgress::Read;
            if self.mode == BodyMode::Buffered {
                self.unsent = self.collected.take().on_standby().freeze();
            }
        }
        if self.mode == BodyMode::None {
            self.pass_on_input();
        }
        Ok(())
    }

    // === Messages to the processor ===

    pub(super) fn has_message(&self) -> bool {
        !self.unsent.is_empty() || self.progress == InputProgress::Read
    }

    /// Returns `None` if there is nothing to send, or if the processor must answer earlier messages first.
    pub(super) fn next_message(&mut self) -> Option<BodyMessage<'_>> {
        if !self.has_message() || !self.may_send() {
            return None;
        }
        self.is_body_withheld = self.mode == BodyMode::FullDuplex;
        if self.sends_trailers
            && self.unsent.is_empty()
            && let Some(trailers) = self.unsent_trailers.take()
        {
            self.progress = InputProgress::Finished;
            self.unanswered.push_back(Frame::trailers(trailers));
            return self.unanswered.back()?.trailers_ref().map(BodyMessage::Trailers);
        }
        let body = match self.mode {
            BodyMode::Streamed | BodyMode::FullDuplex if self.unsent.len() > CHUNK_BYTES_MAX => {
                self.unsent.split_to(CHUNK_BYTES_MAX)
            }
            _ => mem::take(&mut self.unsent),
        };
        let trailers_follow = self.sends_trailers && self.unsent_trailers.is_some();
        let end_of_stream =
            self.progress == InputProgress::Read && self.unsent.is_empty() && !trailers_follow;
        if self.mode != BodyMode::FullDuplex {
            self.unanswered.push_back(Frame::data(body.clone()));
        }
        if end_of_stream {
            self.progress = InputProgress::Finished;
            self.unanswered.extend(self.unsent_trailers.take().map(Frame::trailers));
        }
        Some(BodyMessage::Chunk(HttpBody { body, end_of_stream }))
    }

    /// Returns whether the processor owes an answer. In the `full_duplex` mode, it may wait for the end of the body first.
    pub(super) fn awaits_answer(&self) -> bool {
        let may_wait = self.mode == BodyMode::FullDuplex && self.progress != InputProgress::Finished;
        !may_wait && (self.awaits_head || self.is_body_withheld || !self.unanswered.is_empty())
    }

    // === Answers of the processor ===

    pub(super) fn accept_head(&mut self, answer: CommonResponse) -> Result<(), CallFailure> {
        if !self.awaits_head {
            return Err(CallFailure::invalid("the processor answered headers that it had not received"));
        }
        let status = ResponseStatus::try_from(answer.status)
            .map_err(|_| CallFailure::invalid("an answer has an unknown `status`"))?;
        let replaces_body = status == ResponseStatus::ContinueAndReplace;
        self.edits.append(parse_edits(answer.header_mutation)?);
        self.awaits_head = false;
        let mutation = answer.body_mutation.and_then(|body| body.mutation).filter(|_| replaces_body);
        match mutation.map(replacement).transpose()?.flatten() {
            Some(body) => {
                self.discard_input();
                (self.mode, self.is_replaced) = (BodyMode::Buffered, true);
                self.push_output(Frame::data(body));
            }
            None if replaces_body && !self.bypass() => {
                return Err(CallFailure::invalid(
                    "CONTINUE_AND_REPLACE needs a body in the mode `full_duplex`",
                ));
            }
            None => {}
        }
        Ok(())
    }

    pub(super) fn accept_chunk(
        &mut self,
        answer: CommonResponse,
        extension: &Extension,
    ) -> Result<(), CallFailure> {
        let may_edit_head = self.mode == BodyMode::Buffered
            || (self.mode == BodyMode::Streamed && !self.is_head_released && !self.has_answered_chunk);
        if !may_edit_head
            && answer.header_mutation.as_ref().is_some_and(|own| *own != HeaderMutation::default())
        {
            extension.log_ignored("header_mutation in the answer to a streamed chunk");
        }
        let mutation = answer.body_mutation.and_then(|body| body.mutation);
        if self.is_body_withheld && !self.awaits_head {
            let Some(Mutation::StreamedResponse(chunk)) = mutation else {
                return Err(CallFailure::invalid("the mode `full_duplex` needs `streamed_response`"));
            };
            self.push_output(Frame::data(chunk.body));
            if chunk.end_of_stream {
                self.discard_input();
            }
            return Ok(());
        }
        if !self.unanswered.front().is_some_and(Frame::is_data) {
            return Err(CallFailure::invalid("the processor answered a body out of order"));
        }
        let body = mutation.map(replacement).transpose()?.flatten();
        if may_edit_head {
            self.edits.append(parse_edits(answer.header_mutation)?);
        }
        if let Some(original) = self.unanswered.pop_front() {
            self.has_changed_chunk |= body.is_some() && body.as_ref() != original.data_ref();
            self.push_output(body.map_or(original, Frame::data));
        }
        self.has_answered_chunk = true;
        let is_skipped = !self.sends_trailers && self.unanswered.front().is_some_and(Frame::is_trailers);
        if let Some(trailers) = is_skipped.then(|| self.unanswered.pop_front()).flatten() {
            self.push_output(trailers);
        }
        Ok(())
    }

    pub(super) fn accept_trailers(&mut self, mutation: Option<HeaderMutation>) -> Result<(), CallFailure> {
        let edits = parse_edits(mutation)?;
        let original =
            self.unanswered.front_mut().and_then(Frame::trailers_mut).filter(|_| !self.awaits_head);
        let mut trailers =
            mem::take(original.ok_or(CallFailure::invalid("the processor answered trailers out of order"))?);
        edits.apply(&mut trailers);
        prepare_trailers(&mut trailers);
        self.discard_input();
        self.push_output(Frame::trailers(trailers));
        Ok(())
    }

    /// Lets the rest of the message pass unprocessed. Returns `false` if the processor has received chunks in the
    /// `full_duplex` mode, because those are not retained.
    pub(super) fn bypass(&mut self) -> bool {
        if self.is_body_withheld {
            return false;
        }
        if self.is_complete() {
            return true;
        }
        (self.mode, self.awaits_head) = (BodyMode::None, false);
        while let Some(original) = self.unanswered.pop_front() {
            self.push_output(original);
        }
        let collected = self.collected.take().on_standby().freeze();
        self.push_output(Frame::data(collected));
        self.pass_on_input();
        true
    }

    fn pass_on_input(&mut self) {
        let data = mem::take(&mut self.unsent);
        self.push_output(Frame::data(data));
        if let Some(trailers) = self.unsent_trailers.take() {
            self.push_output(Frame::trailers(trailers));
        }
        if self.progress == InputProgress::Read {
            self.progress = InputProgress::Finished;
        }
    }

    /// Ends the flow, because the processor has ended its version of the body.
    fn discard_input(&mut self) {
        (self.progress, self.is_body_withheld) = (InputProgress::Finished, false);
        (self.unsent, self.unsent_trailers) = (Bytes::new(), None);
        self.unanswered.clear();
    }

    // === The processed message ===

    /// Returns whether the head may be sent. The head waits for a buffered body, and for the beginning of a streamed body
    /// if that has already arrived, because the processor may still refuse the body.
    pub(super) fn is_head_ready(&self) -> bool {
        let may_precede_body = match self.mode {
            BodyMode::None => true,
            BodyMode::Buffered => false,
            BodyMode::Streamed => self.is_head_released || self.output_memory >= HELD_OUTPUT_BYTES_MAX,
            BodyMode::FullDuplex => self.is_head_released || self.has_output(),
        };
        !self.awaits_head && (may_precede_body || self.is_complete())
    }

    /// Returns whether the whole processed body is in the output, or has been taken.
    pub(super) fn is_complete(&self) -> bool {
        self.progress == InputProgress::Finished && !self.awaits_answer()
    }

    /// Returns whether the whole body passes unprocessed, so that its length stays the same.
    pub(super) fn is_bypassed(&self) -> bool {
        self.mode == BodyMode::None && !self.has_answered_chunk
    }

    /// Returns whether the processor has not changed the body, and no longer can. Call this only when the head is ready.
    pub(super) fn stays_unchanged(&self) -> bool {
        matches!(self.mode, BodyMode::None | BodyMode::Buffered)
            && !self.has_changed_chunk
            && !self.is_replaced
    }

    /// Replaces all chunks in the output, and keeps the trailers.
    pub(super) fn replace_output_data(&mut self, data: Bytes) {
        let trailers = self.output.pop_back().filter(Frame::is_trailers);
        self.output.clear();
        self.output_memory = 0;
        self.push_output(Frame::data(data));
        if let Some(trailers) = trailers {
            self.push_output(trailers);
        }
    }

    /// Returns the length of a processed body that is buffered or empty, and has no trailers.
    pub(super) fn buffered_length(&self) -> Option<u64> {
        let lengths = self.output.iter().map(|frame| frame.data_ref().map(|data| data.len() as u64));
        let is_whole = self.mode == BodyMode::Buffered || (self.mode != BodyMode::None && !self.has_output());
        (is_whole && self.is_complete()).then(|| lengths.sum())?
    }

    pub(super) fn has_output(&self) -> bool {
        !self.output.is_empty()
    }

    pub(super) fn output_memory(&self) -> usize {
        self.output_memory
    }

    pub(super) fn take_output(&mut self) -> Option<Frame<Bytes>> {
        self.output.pop_front().inspect(|frame| self.output_memory -= memory_of(frame))
    }

    fn push_output(&mut self, frame: Frame<Bytes>) {
        // An empty chunk would end a chunked body of HTTP/1.1.
        if !frame.data_ref().is_some_and(Bytes::is_empty) {
            self.output_memory += memory_of(&frame);
            self.output.push_back(frame);
        }
    }
}

fn memory_of(frame: &Frame<Bytes>) -> usize {
    frame.data_ref().map_or(0, Bytes::len) + CHUNK_OVERHEAD_BYTES
}

fn parse_edits(mutation: Option<HeaderMutation>) -> Result<HeaderEdits, CallFailure> {
    let mut edits = HeaderEdits::default();
    if let Some(mutation) = mutation {
        edits.remove(&mutation.remove_headers)?;
        edits.set(&mutation.set_headers, DefaultAction::Replace)?;
    }
    Ok(edits)
}

/// Returns `None` if the mutation keeps the original bytes.
fn replacement(mutation: Mutation) -> Result<Option<Bytes>, CallFailure> {
    match mutation {
        Mutation::Body(body) => Ok(Some(body)),
        Mutation::ClearBody(clears) => Ok(clears.then(Bytes::new)),
        Mutation::StreamedResponse(_) => {
            Err(CallFailure::invalid("`streamed_response` needs the mode `full_duplex`"))
        }
    }
}
