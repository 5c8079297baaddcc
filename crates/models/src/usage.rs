//! Follows the progress of a response, and estimates the usage that the response does not report.

use std::{sync::Arc, time::Duration};

use gogate_consumers::PricedTokens;

pub(super) use super::counts::TOKENS_MAX;
use super::{
    counts::ReportedCounts,
    fault::Fault,
    json::{Item, Value},
    key::Key,
};

/// The average size of a token in English text.
pub(super) const BYTES_PER_TOKEN: u64 = 4;

/// The speed at which a model is assumed to generate while the gateway sees none of its output.
const UNSEEN_TOKENS_PER_SECOND: u64 = 100;

/// The size of the data that ends a stream of completions, with the space before it and the end of its line.
const END_MARKER_BYTES: u64 = " [DONE]\n".len() as u64;

/// The types of the events that a provider sends before the model has generated anything.
const PREAMBLE_EVENTS: [&[u8]; 9] = [
    b"message_start",
    b"content_block_start",
    b"ping",
    b"keepalive",
    b"response.created",
    b"response.queued",
    b"response.in_progress",
    b"response.output_item.added",
    b"response.content_part.added",
];

/// The tokens that a request is expected to use at most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Estimate {
    /// The input tokens, estimated from the size of the body.
    pub input: u64,
    /// The output limit of all choices together.
    pub output: u64,
    /// The number of prompts, which exceeds 1 only in a batch for a completions API.
    pub prompts: u64,
    /// The number of outputs for each prompt.
    pub choices: u64,
    /// Whether the provider continues to generate after its response has ended.
    pub is_background: bool,
}

/// The tokens of the requested model for which an attempt is charged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// The counts, divided by the prices that apply to them.
    pub tokens: PricedTokens,
    /// Whether the gateway has estimated a count that the provider has not reported.
    pub is_estimated: bool,
}

/// The work that a provider has done for an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// The provider has done no work beyond what it has reported.
    Refused,
    /// The response has not been read to its end. The model has worked for `unseen` without sending output.
    Interrupted {
        /// The time for which hidden output, such as reasoning, is estimated.
        unseen: Duration,
    },
    /// The response has been read to its end.
    Complete,
}

/// The `status` of a response of OpenAI's responses API.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ResponseStatus {
    /// The model has not begun to work.
    Queued,
    /// The model is working, or the response has reported no status.
    #[default]
    InProgress,
    /// The response was cancelled before it had finished.
    Cancelled,
    /// Any other status, such as `completed`, `incomplete` or `failed`.
    Ended,
}

impl ResponseStatus {
    fn parse(text: &[u8]) -> Self {
        match text {
            b"queued" => Self::Queued,
            b"in_progress" => Self::InProgress,
            b"cancelled" => Self::Cancelled,
            _ => Self::Ended,
        }
    }

    /// Returns whether the provider has stopped working.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Cancelled | Self::Ended)
    }
}

/// What the objects of a response have reported so far. An object is a whole body, a line, or the data of an event.
#[derive(Debug, Default)]
pub struct UsageTally {
    counts: ReportedCounts,
    /// The text that has arrived since the output was last reported, and the number of objects that had any.
    unreported_bytes: u64,
    unreported_objects: u64,
    batch: BatchSummary,
    /// Whether Ollama has only loaded or unloaded the model.
    has_run_no_model: bool,
    /// Whether the output was reported by anything but Anthropic's `message_start`, whose count is only a placeholder.
    is_output_reported: bool,
    /// The cause of the error that the body has reported.
    pub fault: Option<Fault>,
    /// Whether anything but a preamble has arrived before an error.
    pub has_output: bool,
    /// Whether the body must be an answer of a model that generates text, so that any other object is an error.
    pub expects_answer: bool,
    /// The latest status that the body has reported.
    pub status: ResponseStatus,
    /// Whether the model has finished its output, and the rest of the response may still report the usage.
    pub awaits_usage: bool,
    /// Whether the response has ended early for a reason that the client has not caused.
    pub has_broken: bool,
    /// Whether the latest event has ended an item of the output. Only the usage may follow such an event.
    follows_item_end: bool,
    /// The number of choices that have reported a `finish_reason`.
    finished_choices: u64,
    /// The size of the objects that could not be parsed.
    unreadable_bytes: u64,
    object: ObjectSummary,
    /// The provider's names for the response, if they are wanted.
    pub names: Option<Box<ResponseNames>>,
}

/// The choices of a whole response. llama.cpp reports only the usage of the first choice.
#[derive(Debug, Default)]
struct BatchSummary {
    /// Whether the response has the member `timings`, which llama.cpp adds.
    is_from_llama_cpp: bool,
    text_bytes: u64,
    first_text_bytes: u64,
    /// The number of choices that have reached the output limit.
    truncated_choices: u64,
}

impl BatchSummary {
    /// Estimates the output of all choices from that of the first.
    fn output(&self, first: u64, choices: u64) -> u64 {
        match self.first_text_bytes {
            _ if self.truncated_choices == choices => first.saturating_mul(choices),
            0 => first + self.text_bytes.div_ceil(BYTES_PER_TOKEN),
            bytes => first.saturating_mul(self.text_bytes).div_ceil(bytes),
        }
    }
}

/// The first 64 bytes of each name.
#[derive(Debug, Default)]
pub struct ResponseNames {
    /// The provider's id of this response.
    pub id: Option<String>,
    /// The provider's id of the stored response that this response continues.
    pub previous_id: Option<String>,
    /// The provider's name for the model that has responded.
    pub model: Option<String>,
    /// Whether the object with the id has ended.
    pub are_complete: bool,
}

/// What the current object has contained so far.
#[derive(Debug, Default)]
struct ObjectSummary {
    kind: ObjectKind,
    text_bytes: u64,
    /// The size of each copy of the reasoning. `text_bytes` includes only the largest.
    reasoning_bytes: [u64; 3],
    /// The depth of the list `reasoning_details`, while its items are read.
    details_depth: Option<usize>,
    has_usage: bool,
    reports_output: bool,
    ends_output: bool,
    /// Whether the object has a choice, which the client must receive.
    has_choice: bool,
    /// Whether the object has the `content`, `output` or `status` of an answer, even an empty one.
    has_answer_member: bool,
    fault: Option<Fault>,
}

impl ObjectSummary {
    fn add_text(&mut self, item: &Item<'_>) {
        let bytes = (item.range.len() - 2 - item.escape_bytes) as u64;
        let copy = match item.key {
            _ if self.details_depth.is_some() => 0,
            Key::Reasoning => 1,
            Key::ReasoningContent => 2,
            _ => return self.text_bytes += bytes,
        };
        let counted = self.reasoning_bytes.into_iter().max().unwrap_or(0);
        self.reasoning_bytes[copy] += bytes;
        self.text_bytes += self.reasoning_bytes[copy].saturating_sub(counted);
    }
}

/// If several kinds fit an object, the later variant applies.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ObjectKind {
    #[default]
    Empty,
    Other,
    Completion,
    Preamble,
    /// An event that ends an item of the output, and may repeat the text of earlier events.
    Repetition,
    Error,
}

impl UsageTally {
    pub(super) fn read(&mut self, item: &Item<'_>) {
        // Some events wrap the response in another object. `depth` is 0 for a member of the response itself.
        let [top, second] = item.path;
        let is_wrapped = item.depth > 1 && matches!(top, Key::Message | Key::Response | Key::Wrapper);
        let (member, depth) = if is_wrapped { (second, item.depth - 2) } else { (top, item.depth - 1) };
        let (object, mut kind) = (&mut self.object, ObjectKind::Other);
        object.details_depth.take_if(|details| item.depth <= *details);
        if item.key == Key::ReasoningDetails {
            object.details_depth = Some(item.depth);
        }
        object.has_answer_member |= matches!(
            (member, depth, item.value),
            (Key::Text, 0, Value::Array | Value::Text(_)) | (Key::Status, 0, Value::Text(_))
        );
        match (member, depth, item.value) {
            (Key::Usage | Key::ToolUsage | Key::PromptEvalCount | Key::EvalCount, ..) => {
                object.has_usage |= (item.depth, top, item.value) == (1, Key::Usage, Value::Object);
                object.reports_output |= self.counts.read(member, depth, item) && top != Key::Message;
            }
            (Key::Error, 0, Value::Object) | (Key::Type, 0, Value::Text(b"error" | b"response.failed")) => {
                kind = ObjectKind::Error;
            }
            (Key::Error, 0, Value::Text(_)) if item.range.len() > 2 => {
                kind = ObjectKind::Error;
                object.fault = object.fault.max(Fault::of_member(Key::Error, item.value));
            }
            // Mistral's errors have no member `error`.
            (Key::Type, 0, Value::Text(b"invalid_model")) => {
                (kind, object.fault) = (ObjectKind::Error, Some(Fault::Model));
            }
            (Key::Choices, 2, Value::Object) if item.key == Key::Error => kind = ObjectKind::Error,
            (Key::Error, 1, _) | (Key::Code, 0, _) => {
                object.fault = object.fault.max(Fault::of_member(item.key, item.value));
            }
            (Key::Type, 0, Value::Text(name)) if PREAMBLE_EVENTS.contains(&name) => {
                kind = ObjectKind::Preamble;
            }
            (Key::Type, 0, Value::Text(name))
                if name.ends_with(b".done") || name == b"content_block_stop" =>
            {
                kind = ObjectKind::Repetition;
            }
            (Key::Status, 0, Value::Text(status)) => self.status = ResponseStatus::parse(status),
            (Key::Timings, 0, Value::Object) => self.batch.is_from_llama_cpp = true,
            (Key::Stop, 0, Value::Boolean(true)) => object.ends_output = true,
            (Key::DoneReason, 0, Value::Text(b"load" | b"unload")) => self.has_run_no_model = true,
            (Key::Choices, 0 | 1, _) => {
                if object.has_choice && self.finished_choices == 1 {
                    self.batch.first_text_bytes = object.text_bytes;
                }
                (kind, object.has_choice) = (ObjectKind::Completion, depth == 1);
            }
            // Some servers send an empty string instead of `null` until they have finished.
            (Key::Choices, 2, Value::Text(reason @ [_, ..])) if item.key == Key::FinishReason => {
                self.batch.truncated_choices += u64::from(reason == b"length");
                self.awaits_usage = true;
                self.finished_choices += 1;
            }
            (Key::Id | Key::PreviousId | Key::Model, 0, Value::Text(text)) => self.read_name(member, text),
            (Key::Choices | Key::Text | Key::Response, _, Value::Text(_))
                if matches!(item.key, Key::Text | Key::Response | Key::Reasoning | Key::ReasoningContent) =>
            {
                object.add_text(item);
            }
            _ => {}
        }
        self.object.kind = self.object.kind.max(kind);
    }

    fn read_name(&mut self, key: Key, text: &[u8]) {
        let Some(names) = &mut self.names else { return };
        let slot = match key {
            Key::Id => &mut names.id,
            Key::PreviousId => &mut names.previous_id,
            _ => &mut names.model,
        };
        slot.get_or_insert_with(|| String::from_utf8_lossy(text).into_owned());
    }

    /// Marks the current object as an error if an answer is expected, and the object has neither an answer nor usage. Z.ai, MiniMax
    /// and others report errors with the status 200 in formats of their own. The object must have been read to its end.
    pub(super) fn check_answer(&mut self) {
        let object = &mut self.object;
        let is_answer = object.has_choice
            || object.has_answer_member
            || object.text_bytes > 0
            || object.reports_output
            || object.kind == ObjectKind::Preamble;
        if self.expects_answer && !self.has_output && !is_answer && !self.counts.has_input() {
            object.kind = ObjectKind::Error;
        }
    }

    /// Ends an object. Returns whether the object had nothing but the usage for the client.
    pub(super) fn end_object(&mut self) -> bool {
        let object = std::mem::take(&mut self.object);
        self.counts.end_object(object.ends_output);
        self.batch.text_bytes += object.text_bytes;
        if object.reports_output {
            (self.is_output_reported, self.unreported_bytes, self.unreported_objects) = (true, 0, 0);
        } else if object.kind != ObjectKind::Repetition {
            self.unreported_bytes += object.text_bytes;
            self.unreported_objects += u64::from(object.text_bytes > 0);
        }
        if object.kind != ObjectKind::Empty {
            self.follows_item_end = object.kind == ObjectKind::Repetition;
        }
        let is_output = match object.kind {
            ObjectKind::Empty | ObjectKind::Preamble => false,
            ObjectKind::Completion => object.text_bytes > 0 || object.reports_output || self.awaits_usage,
            ObjectKind::Error => object.text_bytes > 0,
            ObjectKind::Other | ObjectKind::Repetition => true,
        };
        self.has_output |= is_output && self.fault.is_none();
        if object.kind == ObjectKind::Error {
            self.fault = self.fault.max(object.fault).or(Some(Fault::Unknown));
        }
        if let Some(names) = &mut self.names {
            names.are_complete = names.id.is_some();
        }
        object.has_usage && !object.has_choice && object.kind != ObjectKind::Error
    }

    /// Returns the reported output, and the estimate of the text that has arrived since.
    pub fn seen_output(&self) -> u64 {
        // Each event has at least one token. Rounding up each event's text would count a single long word twice.
        self.counts.of_own_model().output
            + self.unreported_bytes.div_ceil(BYTES_PER_TOKEN).max(self.unreported_objects)
    }

    /// Discards the counts that have been reported so far, so that they are not charged.
    pub fn forget_counts(&mut self) {
        self.counts = ReportedCounts::default();
    }

    /// Records that the model has generated its whole output, although the response has not been read yet.
    pub fn mark_generated(&mut self) {
        self.awaits_usage = true;
    }

    /// Returns whether the output may be complete, and the usage has not arrived yet.
    pub fn is_usage_due(&self, estimate: Estimate) -> bool {
        let have_all_finished =
            self.awaits_usage && self.finished_choices >= estimate.prompts.saturating_mul(estimate.choices);
        !self.is_output_reported && (have_all_finished || self.follows_item_end)
    }

    /// Records bytes of the response that cannot be parsed, and that may therefore be generated output.
    pub fn add_unreadable(&mut self, bytes: usize) {
        self.unreadable_bytes += bytes as u64;
        self.has_output |= self.fault.is_none() && self.unreadable_bytes > END_MARKER_BYTES;
        // No usage follows a stream's `[DONE]`, at which the SDKs close the connection.
        self.awaits_usage = false;
    }

    /// Returns the input and output that have been reported, or `None` if the output has not.
    pub fn reported_total(&self) -> Option<u64> {
        let tokens = self.counts.of_own_model();
        self.is_output_reported.then_some(tokens.input + tokens.output)
    }

    /// Returns the tokens of the other models that the provider has run, with its names for those models.
    pub fn other_models(&self) -> impl Iterator<Item = (Arc<str>, PricedTokens)> {
        self.counts.of_other_models()
    }

    /// Returns the reported usage, with estimates for what is missing.
    pub fn usage(&mut self, estimate: Estimate, work: Work) -> Usage {
        self.end_object();
        self.counts.add_up_choices(estimate.prompts, estimate.choices);
        let (tokens, has_input) = (self.counts.of_own_model(), self.counts.has_input());
        if self.batch.is_from_llama_cpp && self.finished_choices > 1 && self.counts.has_one_report() {
            let input = if estimate.prompts > 1 { tokens.input.max(estimate.input) } else { tokens.input };
            let output = self
                .batch
                .output(tokens.output, self.finished_choices)
                .min(estimate.output)
                .max(tokens.output);
            return Usage { tokens: PricedTokens { input, output, ..tokens }, is_estimated: true };
        }
        // OpenAI's SDK closes the connection at `[DONE]`, often before the provider has ended the body. Nothing is missing then.
        let has_end_marker = self.finished_choices > 0 && !self.awaits_usage;
        let has_ended = work == Work::Complete || has_end_marker;
        let is_final = self.is_output_reported || (has_input && (has_ended || estimate.output == 0));
        let is_exact = is_final && self.unreported_bytes == 0 && has_input;
        if is_exact || work == Work::Refused || self.has_run_no_model || estimate == Estimate::default() {
            return Usage { tokens, is_estimated: false };
        }
        let seen = self.seen_output();
        // A complete response without text may have other output, such as an image. A finished output may include hidden
        // reasoning, which only the usage would have shown, and for which a client must not avoid paying by leaving early.
        let may_hide_output = !self.expects_answer
            || self.batch.truncated_choices > 0
            || self.unreadable_bytes > END_MARKER_BYTES;
        let (may_be_at_limit, unseen) = match work {
            Work::Interrupted { .. } if has_end_marker => (false, Duration::ZERO),
            Work::Interrupted { unseen } => (self.awaits_usage && !self.has_broken, unseen),
            Work::Complete | Work::Refused => (seen == 0 && may_hide_output, Duration::ZERO),
        };
        let output = if is_final {
            seen
        } else if (estimate.is_background && !self.status.is_final())
            || (may_be_at_limit && self.fault.is_none())
        {
            seen.max(estimate.output)
        } else {
            let hidden =
                self.unreadable_bytes.div_ceil(BYTES_PER_TOKEN) + unseen.as_secs() * UNSEEN_TOKENS_PER_SECOND;
            seen + hidden.min(estimate.output.saturating_sub(seen))
        };
        let input = if has_input { tokens.input } else { estimate.input };
        Usage { tokens: PricedTokens { input, output: output.min(TOKENS_MAX), ..tokens }, is_estimated: true }
    }
}
