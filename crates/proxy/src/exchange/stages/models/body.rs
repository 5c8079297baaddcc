//! The body of a language model's response, which decides the attempt's outcome, reads the usage and hides the provider's key and ids.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_config::document::Provider;
use gogate_http::{
    memory::{Kind, ReservedVec},
    worker::error::ProxyError,
};
use gogate_models::{
    fault::Fault,
    headers,
    reader::{BodyFormat, ResponseReader},
    replacer::Replacer,
};
use http::{StatusCode, header, response};
use http_body::{Body, Frame};
use tokio::time::{Sleep, sleep};

use super::{dispatch::ModelDispatch, id_replacement::LateSealer, response_ids::SizeSlot};
use crate::{
    decoder::Decoder,
    exchange::{
        body::{filter::FramePoll, response::DetachedBody},
        client::Client,
        record::model_call::ModelCall,
        reply::{EndpointBody, ReplyBody},
    },
    upstream::{
        SelectedEndpoint,
        outcome::{Outcome, Status},
    },
};

/// Maximum number of chunks that one poll reads without a result, so that the worker's other tasks can run.
const CHUNKS_PER_POLL_MAX: usize = 16;

/// Maximum size of the start of a response that is withheld. The first events of a stream repeat the request's tools and instructions.
const WITHHELD_BYTES_MAX: usize = 1 << 20;
/// A whole response of this size is no error.
const ERROR_BYTES_MAX: usize = 32 << 10;

/// How long the start of a response is withheld. Clients and proxies need the provider's pings to keep waiting.
const WITHHOLD_TIME_MAX: Duration = Duration::from_secs(10);
const ERROR_BODY_TIMEOUT: Duration = Duration::from_millis(500);

/// The longest time for which the gateway holds back the event that finishes a streamed answer (its last `finish_reason`).
/// Providers report the token usage in a later event, which would be lost if the client disconnected first.
const USAGE_WAIT_MAX: Duration = Duration::from_secs(1);

/// The beginnings of a web page, such as a maintenance notice. The media type is no evidence, because some servers label JSON as HTML.
const WEB_PAGE_STARTS: [&str; 2] = ["<!doctype html", "<html"];

const ACCOUNT_MESSAGE: &str =
    "the provider refuses the gateway's account; check `provider.key` and the account's credit";

#[derive(Debug)]
pub(super) struct ModelBody {
    call: Rc<ModelCall>,
    /// The endpoint, until the attempt has an outcome.
    endpoint: Option<SelectedEndpoint>,
    /// The endpoint, if it has failed in a way that the request itself may have caused.
    pub(super) suspect: Option<Box<SelectedEndpoint>>,
    pub(super) size_slot: Option<SizeSlot>,
    status: StatusCode,
    format: BodyFormat,
    /// Whether an error in the body is that of an earlier request.
    is_retrieval: bool,
    /// Whether the target replaces one that is listed before it.
    pub(super) is_fallback: bool,
    /// Whether the next target receives a prompt that is too long for this one.
    pub(super) context_fallback: bool,
    /// Whether the body has had only whitespace so far, which DeepSeek and OpenRouter send while the request waits or runs.
    is_blank: bool,
    source: DetachedBody,
    /// The reader of the usage, or `None` if the response has an unsupported content coding.
    reader: Option<ResponseReader>,
    pub(super) replacers: Vec<Replacer>,
    /// Seals the id of the previous response, which a resumed stream contains only in its last event.
    pub(super) late_sealer: Option<Box<LateSealer>>,
    /// The bytes that have been read while the head was withheld, or while the end of the output waits for the usage.
    pub(super) withheld: ReservedVec,
    usage_timer: Option<Pin<Box<Sleep>>>,
    progress: Progress,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    BeforeOutput,
    Output,
    /// The source has ended or failed, and the client has not been informed yet.
    SourceEnded(Option<ErrorKind>),
    Ended,
}

/// The reasons for which the start of a response is withheld.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wait {
    /// The time by which the response must begin, if another attempt could follow.
    pub(super) fallback_at: Option<Instant>,
    pub(super) needs_id: bool,
}

impl ModelBody {
    /// Also prepares the head, before any policy can change the headers that describe the body.
    pub(super) fn new(
        dispatch: &ModelDispatch<'_>,
        provider: Option<&Provider>,
        head: &mut response::Parts,
        body: EndpointBody,
        client: &Rc<Client>,
    ) -> Self {
        let (call, status, fields) = (Rc::clone(&dispatch.call), head.status, &mut head.headers);
        headers::prepare_response(fields, status, provider);
        fields.remove(header::CONTENT_LENGTH);
        let filters = Decoder::take_from(fields).map(|decoder| Box::new(decoder) as _).into_iter().collect();
        let is_readable = fields.get(header::CONTENT_ENCODING).is_none_or(|coding| coding == "identity");
        let format = headers::body_format(
            fields,
            call.is_stream && status.is_success(),
            dispatch.hides_usage_event(provider),
        );
        let format =
            if format == BodyFormat::Whole && !status.is_success() { BodyFormat::Error } else { format };
        call.tally().expects_answer =
            status == StatusCode::OK && dispatch.request.as_ref().is_some_and(|own| own.api.generates_text());
        Self {
            call,
            endpoint: Some(body.exchange.selected.take_over_with_trial()),
            suspect: None,
            size_slot: None,
            status,
            format,
            is_retrieval: dispatch.request.is_none(),
            is_fallback: false,
            context_fallback: false,
            is_blank: true,
            source: DetachedBody::new(ReplyBody::Endpoint(body), filters, head, client),
            reader: is_readable.then(|| ResponseReader::new(format)),
            replacers: headers::masked_key(provider, status)
                .map(|key| Replacer::new(key, None))
                .into_iter()
                .collect(),
            late_sealer: None,
            withheld: ReservedVec::new(Kind::Bodies),
            usage_timer: None,
            progress: Progress::BeforeOutput,
        }
    }

    /// Reads the response until its first output or its error, so that another target can still respond instead.
    pub(super) async fn withhold_start(&mut self, wait: Wait) -> Result<(), ProxyError> {
        let mut until = if self.status.is_success() {
            wait.fallback_at
        } else {
            Some(Instant::now() + ERROR_BODY_TIMEOUT)
        };
        while self.must_withhold(wait) {
            let next = poll_fn(|cx| self.poll_chunk(cx));
            let chunk = match until {
                Some(until) => tokio::time::timeout_at(until.into(), next).await.ok(),
                None => Some(next.await),
            };
            let is_first = self.withheld.is_empty() && self.status.is_success();
            match chunk {
                Some(chunk) if is_first && !chunk.is_empty() => {
                    until = Some(Instant::now() + WITHHOLD_TIME_MAX);
                    self.withheld.extend_from_slice(&chunk);
                }
                Some(chunk) => self.withheld.extend_from_slice(&chunk),
                None if is_first => self.end_source(Some(ErrorKind::TimedOut)),
                None if wait.needs_id && self.lacks_id() && self.status.is_success() => until = None,
                None => break,
            }
        }
        if !self.status.is_success() {
            self.conclude_error_status();
        }
        match self.call.outcome() {
            Some(Outcome::Unanswered) => Err(ProxyError::UpstreamTimeout),
            Some(Outcome::FailedBeforeOutput) if self.progress != Progress::SourceEnded(None) => {
                Err(ProxyError::UpstreamReset)
            }
            _ => Ok(()),
        }
    }

    fn lacks_id(&self) -> bool {
        self.call.tally().names.as_ref().is_some_and(|names| !names.are_complete)
    }

    fn must_withhold(&self, wait: Wait) -> bool {
        match self.progress {
            Progress::SourceEnded(_) | Progress::Ended => false,
            _ if self.withheld.len() >= WITHHELD_BYTES_MAX => false,
            _ if !self.status.is_success() => self.withheld.len() < ERROR_BYTES_MAX,
            // The source's end is read too, because that needs no wait.
            _ if self.source.is_end_stream() => true,
            _ if self.endpoint.is_none() => false,
            Progress::Output => false,
            Progress::BeforeOutput if wait.needs_id && self.lacks_id() => true,
            // The usage is at the end, and must be known even if an extension refuses the response.
            Progress::BeforeOutput if self.format == BodyFormat::Whole => {
                self.call.tally().expects_answer || self.withheld.len() < ERROR_BYTES_MAX
            }
            Progress::BeforeOutput => wait.fallback_at.is_some() && !self.call.estimate.is_background,
        }
    }

    /// Returns whether the end of a stream's output must be withheld until the usage arrives. Many clients close the
    /// connection at `finish_reason` or at the end of an item, and would otherwise be charged an estimate.
    fn must_wait_for_usage(&mut self, cx: &mut Context<'_>) -> bool {
        let is_due = self.progress == Progress::Output
            && matches!(self.format, BodyFormat::Events { .. })
            && self.withheld.len() < WITHHELD_BYTES_MAX
            && self.call.tally().is_usage_due(self.call.estimate);
        if !is_due {
            self.usage_timer = None;
            return false;
        }
        let timer = self.usage_timer.get_or_insert_with(|| Box::pin(sleep(USAGE_WAIT_MAX)));
        timer.as_mut().poll(cx).is_pending()
    }

    /// Returns whether the withheld bytes end inside an event, and so possibly inside an id that must be sealed.
    fn must_wait_for_previous_id(&mut self) -> bool {
        let Some(sealer) = &self.late_sealer else { return false };
        if let Some(replacer) = sealer.replacer_for(&self.call.tally(), &self.withheld) {
            self.replacers.push(replacer);
            self.late_sealer = None;
            return false;
        }
        matches!(self.progress, Progress::BeforeOutput | Progress::Output)
            && self.withheld.len() < WITHHELD_BYTES_MAX
            && self.reader.as_ref().is_some_and(ResponseReader::is_inside_object)
    }

    /// Passes the attempt's one outcome to the endpoint's health and to the charges. Only the first call has an effect.
    fn conclude(&mut self, outcome: Outcome) {
        let Some(endpoint) = self.endpoint.take() else { return };
        self.call.end_attempt(outcome);
        let reported = self.call.tally().fault;
        let fault = Fault::of_status(self.status).max(reported);
        if fault == Some(Fault::Account) {
            endpoint.log_failure(ACCOUNT_MESSAGE, None);
        }
        match outcome {
            Outcome::Declined(status)
                if Fault::blames_request(status, reported)
                    || (status.is_client_error() && fault == Some(Fault::Elsewhere)) =>
            {
                endpoint.record_response_head(Status::Http(status), Instant::now());
            }
            // The endpoint still serves its other models.
            Outcome::Declined(_) if fault == Some(Fault::Model) => {
                endpoint.log_failure(
                    "the provider lacks or refuses a model; check the `model` of this service's targets",
                    None,
                );
                endpoint.record_response_head(Status::Http(StatusCode::NOT_FOUND), Instant::now());
            }
            // A server that describes its failure is running, and may still serve its other models, APIs and clients.
            Outcome::Declined(_) if reported.is_some() || fault <= Some(Fault::RateLimit) => {
                endpoint.record_late_response();
                endpoint.release_capacity();
                self.suspect = Some(Box::new(endpoint));
            }
            // The error may concern only one of the service's models.
            Outcome::FailedAfterOutput if reported.is_some() => {
                endpoint.settle_partial_failure("it ended a response with an error");
            }
            Outcome::Declined(status) => {
                endpoint.settle_unavailable(outcome, &format!("it responded with {}", status.as_u16()));
            }
            Outcome::Completed(status) | Outcome::Refused(status) | Outcome::ServerError(status)
                if self.progress != Progress::Output =>
            {
                endpoint.record_response_head(status, Instant::now());
            }
            _ => endpoint.settle(outcome, "it did not end its response"),
        }
    }

    fn conclude_error_status(&mut self) {
        let reported = self.call.tally().fault;
        let concerns_target = match reported {
            Some(Fault::Context) if self.context_fallback => true,
            // The client has written its request for the first target. A fallback may only have a smaller context or fewer features.
            _ if Fault::blames_request(self.status, reported) => self.is_fallback,
            Some(Fault::Account | Fault::Model) => true,
            // Groq responds with 413 to a request that exceeds the account's tokens per minute.
            Some(Fault::RateLimit) => self.status == StatusCode::PAYLOAD_TOO_LARGE,
            Some(Fault::Elsewhere) => !self.is_retrieval,
            Some(Fault::Unknown) | None => !self.is_retrieval && Fault::is_ambiguous(self.status),
            Some(Fault::Client | Fault::Context | Fault::Content | Fault::Provider) => false,
        };
        self.conclude(match Fault::of_status(self.status) {
            Some(fault) if fault != Fault::Client || concerns_target => Outcome::Declined(self.status),
            _ if self.status.is_server_error() => Outcome::ServerError(Status::Http(self.status)),
            _ => Outcome::Refused(Status::Http(self.status)),
        });
        // An error status is free, whatever its body reports.
        self.call.tally().forget_counts();
        self.reader = None;
    }

    /// Reacts to the first output and to an error in the body of a successful response.
    fn check_progress(&mut self) {
        let Some(endpoint) = self.endpoint.as_ref().filter(|_| self.status.is_success()) else { return };
        if self.progress == Progress::BeforeOutput && self.call.tally().has_output {
            self.progress = Progress::Output;
            self.call.mark_first_output();
            endpoint.record_response_head(Status::Http(self.status), Instant::now());
        }
        let fault = self.call.tally().fault.filter(|_| !self.is_retrieval);
        match (fault, self.progress == Progress::Output) {
            (None, _) | (Some(Fault::Client | Fault::Context | Fault::Content), true) => {}
            (Some(Fault::Context), false) if self.context_fallback => {
                self.conclude(Outcome::Declined(StatusCode::BAD_REQUEST));
            }
            (Some(Fault::Client | Fault::Context | Fault::Content), false) => {
                self.conclude(Outcome::of_http_status(StatusCode::BAD_REQUEST));
            }
            (Some(_), false) => self.conclude(Outcome::Declined(StatusCode::BAD_GATEWAY)),
            (Some(_), true) => self.conclude(Outcome::FailedAfterOutput),
        }
    }

    fn end_source(&mut self, error: Option<ErrorKind>) {
        let is_silent = self.progress == Progress::BeforeOutput;
        // A call that runs no model may have an empty response.
        let lacks_body = self.is_blank && self.status == StatusCode::OK && self.call.estimate.input > 0;
        match error {
            _ if !self.status.is_success() => self.conclude_error_status(),
            Some(ErrorKind::TimedOut) if is_silent => self.conclude(Outcome::Unanswered),
            Some(_) if is_silent => self.conclude(Outcome::FailedBeforeOutput),
            Some(_) => self.conclude(Outcome::FailedAfterOutput),
            None if is_silent && (self.call.is_stream || lacks_body) => {
                self.conclude(Outcome::FailedBeforeOutput);
            }
            None => self.conclude(Outcome::of_http_status(self.status)),
        }
        (self.progress, self.source) = (Progress::SourceEnded(error), DetachedBody::default());
    }

    /// Inspects the first bytes after the body's leading whitespace. A whole response begins only when its model has finished.
    fn check_start(&mut self, start: &[u8]) {
        self.is_blank = start.is_empty();
        if self.is_blank || self.format != BodyFormat::Whole {
            return;
        }
        let begins_with =
            |tag: &&str| start.get(..tag.len()).is_some_and(|own| own.eq_ignore_ascii_case(tag.as_bytes()));
        if WEB_PAGE_STARTS.iter().any(begins_with) {
            self.call.tally().fault = Some(Fault::Unknown);
        } else {
            self.call.tally().mark_generated();
        }
    }

    /// Reads the next chunk, and returns the bytes for the client, which may be none.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Bytes> {
        // Trailers are dropped, because the APIs have none and they could contain the key.
        let data = ready!(Pin::new(&mut self.source).poll_frame(cx))
            .transpose()
            .map(|frame| frame?.into_data().ok());
        if self.is_blank
            && let Ok(Some(chunk)) = &data
        {
            self.check_start(chunk.trim_ascii_start());
        }
        let (chunk, end) = match (data, &mut self.reader) {
            (Ok(Some(chunk)), Some(reader)) => (reader.read(chunk, &mut self.call.tally()), None),
            (Ok(Some(chunk)), None) => {
                self.call.tally().add_unreadable(chunk.len());
                (chunk, None)
            }
            (Ok(None), Some(reader)) => (reader.finish(&mut self.call.tally()), Some(None)),
            (result, _) => (Bytes::new(), Some(result.err().map(|error| error.kind()))),
        };
        self.check_progress();
        if let Some(slot) = &self.size_slot
            && let Some(tokens) = self.call.tally().reported_total()
        {
            slot.set(tokens);
        }
        if let Some(error) = end {
            self.end_source(error);
        }
        Poll::Ready(chunk)
    }
}

impl Body for ModelBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        for _ in 0..CHUNKS_PER_POLL_MAX {
            let is_waiting = (!self.withheld.is_empty() && self.must_wait_for_usage(cx))
                || self.must_wait_for_previous_id();
            let chunk = match self.progress {
                _ if !self.withheld.is_empty() && !is_waiting => self.withheld.take().freeze(),
                Progress::BeforeOutput | Progress::Output => {
                    let chunk = ready!(self.poll_chunk(cx));
                    if is_waiting || self.late_sealer.is_some() || self.must_wait_for_usage(cx) {
                        self.withheld.extend_from_slice(&chunk);
                        continue;
                    }
                    chunk
                }
                Progress::SourceEnded(None) => Bytes::new(),
                Progress::SourceEnded(Some(kind)) => return Poll::Ready(Some(Err(kind.into()))),
                Progress::Ended => return Poll::Ready(None),
            };
            let is_last = self.progress == Progress::SourceEnded(None);
            if is_last {
                self.call.settle();
                self.progress = Progress::Ended;
            }
            let chunk =
                self.replacers.iter_mut().fold(chunk, |chunk, replacer| replacer.apply(chunk, is_last));
            if !chunk.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn is_end_stream(&self) -> bool {
        self.progress == Progress::Ended
    }
}
