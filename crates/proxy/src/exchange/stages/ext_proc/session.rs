//! The gRPC stream between one request and its processor, which carries the flows of both directions.
//!
//! A session has no task. Whichever flow needs data drives the stream, so a slow receiver slows down the processor and the
//! sender. The state is never borrowed while a body is polled, because reading a response also sends the request body.

use std::{
    cell::{RefCell, RefMut},
    io, mem,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use gogate_http::worker::{
    deadline::{Deadline, WaitTimer},
    error::{ExtensionFault, ProxyError},
    metrics::ServiceMetrics,
};
use gogate_proto::extensions::ext_proc::{
    ImmediateResponse, ProcessingRequest, ProcessingResponse, processing_response::Response,
};
use http_body::Body;

use super::{
    flow::{BodyContent, BufferError, Flow},
    messages::{self, Direction},
    modes::Modes,
    outbox::Outbox,
};
use crate::{
    exchange::{body::filter::BodyFailure, stages::extension_call::ExtensionCall},
    extension::{
        call::{CallFailure, CallResult},
        framing, ignored_fields, metadata,
    },
    policy::ExtProc,
};

/// Maximum size of the output that one direction accumulates while the other direction reads the stream.
const OUTPUT_MEMORY_MAX: usize = 8 << 20;

/// The original body of a request or a response.
pub(super) type Source<'a> = dyn Body<Data = Bytes, Error = io::Error> + Unpin + 'a;

#[derive(Debug)]
pub(super) struct Session(RefCell<SessionState>);

#[derive(Debug)]
struct SessionState {
    policy: Arc<ExtProc>,
    deadline: Rc<Deadline>,
    metrics: Rc<ServiceMetrics>,
    outbox: Rc<Outbox>,
    call: CallState,
    modes: Modes,
    largest_chunk_bytes: usize,
    /// The flows and their timers, by direction.
    flows: [Flow; 2],
    timers: [WaitTimer; 2],
    /// The error that has interrupted the request. An immediate response sets it too, because the response may come too late.
    error: Option<ProxyError>,
    immediate_response: Option<Box<ImmediateResponse>>,
    /// The addresses that the processor has named in its metadata.
    picked_endpoints: Option<String>,
    result: CallResult,
}

#[derive(Debug)]
enum CallState {
    /// The stage is waiting for the head of the processor's response.
    Opening,
    Open(ExtensionCall),
    Closed,
}

/// The result of a poll if the request has failed, or the processor has responded itself.
#[derive(Debug, Clone, Copy)]
pub(super) struct Interrupted;

impl Session {
    pub(super) fn new(
        policy: &Arc<ExtProc>,
        outbox: &Rc<Outbox>,
        deadline: &Rc<Deadline>,
        metrics: &Rc<ServiceMetrics>,
    ) -> Rc<Self> {
        Rc::new(Self(RefCell::new(SessionState {
            policy: Arc::clone(policy),
            deadline: Rc::clone(deadline),
            metrics: Rc::clone(metrics),
            outbox: Rc::clone(outbox),
            call: CallState::Opening,
            modes: Modes::new(&policy.settings),
            largest_chunk_bytes: 0,
            flows: [(); 2].map(|()| Flow::new(BodyContent::Absent, &policy.settings, false)),
            timers: Default::default(),
            error: None,
            immediate_response: None,
            picked_endpoints: None,
            result: CallResult::Continued,
        })))
    }

    /// Begins a direction. `head` is `None` if the processor does not receive the head.
    pub(super) fn begin(&self, direction: Direction, head: Option<&ProcessingRequest>, content: BodyContent) {
        let state = &mut *self.0.borrow_mut();
        let flow = &mut state.flows[direction as usize];
        *flow = Flow::new(content, &state.policy.settings, head.is_some());
        flow.set_delivery(state.modes.bodies[direction as usize]);
        head.inspect(|head| state.outbox.push(framing::encode(*head)));
    }

    /// Delivers the result of opening the call.
    pub(super) fn attach(&self, call: Result<ExtensionCall, CallFailure>) {
        let state = &mut *self.0.borrow_mut();
        match call {
            Ok(call) => {
                state.outbox.commit();
                state.call = CallState::Open(call);
            }
            Err(failure) => state.fail(&failure),
        }
    }

    pub(super) fn modes(&self) -> Modes {
        self.0.borrow().modes
    }

    pub(super) fn is_opening(&self) -> bool {
        matches!(self.0.borrow().call, CallState::Opening)
    }

    /// Returns whether the processor has ended the stream, or has failed.
    pub(super) fn is_closed(&self) -> bool {
        matches!(self.0.borrow().call, CallState::Closed)
    }

    pub(super) fn flow(&self, direction: Direction) -> RefMut<'_, Flow> {
        RefMut::map(self.0.borrow_mut(), |state| &mut state.flows[direction as usize])
    }

    pub(super) fn take_picked_endpoints(&self) -> Option<String> {
        self.0.borrow_mut().picked_endpoints.take()
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.0.borrow().error.is_some()
    }

    pub(super) fn take_immediate_response(&self) -> Option<Box<ImmediateResponse>> {
        self.0.borrow_mut().immediate_response.take()
    }

    /// Returns the error of an interrupted request, for the case that the processor's own response cannot be sent.
    pub(super) fn error(&self) -> ProxyError {
        let state = self.0.borrow();
        state.error.clone().unwrap_or_else(|| state.policy.extension.error(ExtensionFault::Aborted))
    }

    /// Ends the request because of an answer that cannot be applied. `fail_open` does not apply, because the answer may be a denial.
    pub(super) fn reject(&self, failure: &CallFailure) -> ProxyError {
        let state = &mut *self.0.borrow_mut();
        state.result = CallResult::Failed;
        state.policy.extension.report(failure)
    }

    /// Exchanges messages until the flow of `direction` satisfies `is_ready`.
    pub(super) fn poll_until(
        &self,
        direction: Direction,
        is_ready: fn(&Flow) -> bool,
        source: &mut Source<'_>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Interrupted>> {
        loop {
            let mut state = self.0.borrow_mut();
            if state.error.is_some() {
                return Poll::Ready(Err(Interrupted));
            }
            if is_ready(&state.flows[direction as usize]) {
                return Poll::Ready(Ok(()));
            }
            if state.receive(direction, cx) || state.send(direction, cx) {
                continue;
            }
            if let Some(error) = state.encoding_error(direction) {
                state.error = Some(error);
                continue;
            }
            if state.flows[direction as usize].wants_input() {
                drop(state);
                let polled = Pin::new(&mut *source).poll_frame(cx);
                state = self.0.borrow_mut();
                if let Poll::Ready(frame) = polled {
                    state.add_input(direction, frame.transpose(), source.is_end_stream());
                    continue;
                }
                state.flows[direction as usize].record_input_pause();
                // Polling a response body also drives the request's flow, which may have received this flow's answer.
                if state.error.is_some() || is_ready(&state.flows[direction as usize]) {
                    continue;
                }
            }
            if !state.has_timed_out(direction, cx) {
                return Poll::Pending;
            }
            state.fail(&CallFailure::TIMEOUT);
        }
    }
}

impl SessionState {
    /// Sends queued messages and handles one answer. Returns whether anything was received.
    fn receive(&mut self, direction: Direction, cx: &mut Context<'_>) -> bool {
        let CallState::Open(call) = &mut self.call else { return false };
        if self.flows[direction.opposite() as usize].output_memory() > OUTPUT_MEMORY_MAX {
            return false;
        }
        let Poll::Ready(message) = call.poll_message(&self.policy.extension, cx) else { return false };
        let result = message.and_then(|message| match message {
            Some(message) => self.accept(message),
            None => self.continue_without_processor(),
        });
        if let Err(failure) = result {
            self.fail(&failure);
        }
        // The receiver of the other flow may be waiting, and may have been polled already.
        let other = &self.flows[direction.opposite() as usize];
        if other.has_output() || !other.is_complete() {
            cx.waker().wake_by_ref();
        }
        true
    }

    /// Queues the flow's next message, if the connection has taken the earlier ones. Returns whether it has done so.
    fn send(&mut self, direction: Direction, cx: &Context<'_>) -> bool {
        if !self.outbox.is_drained() {
            return false;
        }
        let Some(message) = self.flows[direction as usize].next_message() else { return false };
        let encoded = framing::encode(&messages::body_part(direction, message));
        self.largest_chunk_bytes = self.largest_chunk_bytes.max(encoded.len());
        self.outbox.push(encoded);
        if self.flows[direction as usize].is_full_duplex() {
            self.timers[direction as usize].restart();
        }
        // The stage polls the call until it is open.
        if matches!(self.call, CallState::Opening) {
            cx.waker().wake_by_ref();
        }
        true
    }

    fn add_input(
        &mut self,
        direction: Direction,
        frame: io::Result<Option<http_body::Frame<Bytes>>>,
        is_last: bool,
    ) {
        let error =
            match (frame.map(|frame| self.flows[direction as usize].add_input(frame, is_last)), direction) {
                (Ok(Ok(())), _) => return,
                (Ok(Err(BufferError::OutOfMemory)), _) => ProxyError::OutOfMemory,
                (Ok(Err(BufferError::TooLarge)), Direction::Request) => ProxyError::BodyTooLarge,
                (Ok(Err(BufferError::TooLarge)), Direction::Response) => {
                    self.policy.extension.error(ExtensionFault::ResponseTooLarge)
                }
                (Err(error), Direction::Request) => {
                    BodyFailure::cause_of(&error).unwrap_or(ProxyError::BROKEN_REQUEST_BODY)
                }
                (Err(error), Direction::Response) => {
                    BodyFailure::cause_of(&error).unwrap_or(match error.kind() {
                        io::ErrorKind::TimedOut => ProxyError::UpstreamTimeout,
                        _ => ProxyError::UpstreamReset,
                    })
                }
            };
        self.error.get_or_insert(error);
    }

    /// Returns the error for a body that the processor is about to receive and cannot read. `fail_open` does not apply,
    /// because a client could otherwise bypass the processor at will.
    fn encoding_error(&self, direction: Direction) -> Option<ProxyError> {
        let label = self.flows[direction as usize].unreadable_input_label()?;
        let fault = match direction {
            Direction::Request => ExtensionFault::EncodedRequest,
            Direction::Response => ExtensionFault::EncodedResponse,
        };
        Some(self.policy.extension.refuse_encoded_body(fault, label))
    }

    fn has_timed_out(&mut self, direction: Direction, cx: &Context<'_>) -> bool {
        let (flow, timer) = (&self.flows[direction as usize], &mut self.timers[direction as usize]);
        let is_waiting = match self.call {
            // The attempt to open the call has this timeout too, and also reports it to the passive health check.
            CallState::Opening if !flow.is_full_duplex() => false,
            CallState::Opening | CallState::Open(_) => flow.awaits_answer() || flow.has_message(),
            CallState::Closed => false,
        };
        if !is_waiting {
            timer.restart();
        }
        is_waiting && timer.is_over(&self.deadline, cx, self.policy.extension.timeout)
    }

    fn override_modes(&mut self, message: &ProcessingResponse) -> Result<(), CallFailure> {
        let Some(new) = message.mode_override else { return Ok(()) };
        let extension = &self.policy.extension;
        let direction = match message.response {
            Some(Response::RequestHeaders(_)) => Some(Direction::Request as usize),
            Some(Response::ResponseHeaders(_)) => Some(Direction::Response as usize),
            _ => None,
        };
        if !self.policy.settings.allow_mode_override {
            extension.log_ignored("mode_override without the key allow_mode_override");
        } else if self.modes.has_full_duplex() {
            // Chunks may have been sent before this answer.
            extension.log_ignored("mode_override in the mode full_duplex");
        } else if let Some(index) = direction.filter(|index| !self.flows[*index].is_head_answered()) {
            // As in Envoy, a second override starts from the policy again.
            self.modes = Modes::new(&self.policy.settings).with_override(new, extension)?;
            self.flows[index].set_delivery(self.modes.bodies[index]);
        } else {
            extension.log_ignored("mode_override outside the answer to headers");
        }
        Ok(())
    }

    fn accept(&mut self, message: ProcessingResponse) -> Result<(), CallFailure> {
        self.override_modes(&message)?;
        let extension = &self.policy.extension;
        ignored_fields::log_in_answer(extension, &message, self.policy.settings.picks_endpoint);
        if let Some(addresses) = message.dynamic_metadata.as_ref().and_then(metadata::picked_endpoints) {
            self.picked_endpoints = Some(addresses.to_owned());
        }
        let [request, response] = &mut self.flows;
        let (direction, result) = match message.response {
            Some(Response::RequestHeaders(answer)) => {
                (Direction::Request, request.accept_head(answer.response.unwrap_or_default()))
            }
            Some(Response::RequestBody(answer)) => {
                (Direction::Request, request.accept_chunk(answer.response.unwrap_or_default(), extension))
            }
            Some(Response::RequestTrailers(answer)) => {
                (Direction::Request, request.accept_trailers(answer.header_mutation))
            }
            Some(Response::ResponseHeaders(answer)) => {
                (Direction::Response, response.accept_head(answer.response.unwrap_or_default()))
            }
            Some(Response::ResponseBody(answer)) => {
                (Direction::Response, response.accept_chunk(answer.response.unwrap_or_default(), extension))
            }
            Some(Response::ResponseTrailers(answer)) => {
                (Direction::Response, response.accept_trailers(answer.header_mutation))
            }
            Some(Response::ImmediateResponse(immediate)) => {
                (self.result, self.immediate_response) = (CallResult::Responded, Some(Box::new(immediate)));
                self.error = Some(self.policy.extension.error(ExtensionFault::Aborted));
                self.close();
                return Ok(());
            }
            None if message.override_message_timeout.is_some() || message.request_drain => return Ok(()),
            None => return Err(CallFailure::invalid("a message of the processor is empty")),
        };
        self.timers[direction as usize].restart();
        result
    }

    /// Handles a stream that the processor has ended with the status OK, which means that it needs no more messages.
    fn continue_without_processor(&mut self) -> Result<(), CallFailure> {
        if !self.flows.iter_mut().all(Flow::bypass) {
            return Err(CallFailure::invalid("the processor ended the stream without ending the body"));
        }
        self.call = CallState::Closed;
        Ok(())
    }

    fn fail(&mut self, failure: &CallFailure) {
        if let CallState::Open(call) = mem::replace(&mut self.call, CallState::Closed) {
            call.fail(failure, None);
        }
        let extension = &self.policy.extension;
        let error = extension.report(failure);
        if extension.may_fail_open(failure, self.largest_chunk_bytes)
            && self.flows.iter_mut().all(Flow::bypass)
        {
            self.result = CallResult::FailedOpen;
        } else {
            (self.result, self.error) = (CallResult::Failed, Some(error));
        }
    }

    fn close(&mut self) {
        self.outbox.close();
        if let CallState::Open(call) = mem::replace(&mut self.call, CallState::Closed) {
            call.close();
        }
    }
}

impl Drop for SessionState {
    fn drop(&mut self) {
        if self.flows.iter().all(Flow::is_complete) {
            self.close();
        } else if !matches!(self.call, CallState::Closed) {
            self.result = CallResult::Cancelled;
        }
        self.result.count(&self.metrics);
    }
}
