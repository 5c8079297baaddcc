//! Adds up the usage that a response reports, and estimates what it does not report.
//!
//! | API | input | output | in a stream |
//! |---|---|---|---|
//! | completions, embeddings | `usage.prompt_tokens` | `usage.completion_tokens` | the last chunk, or every chunk |
//! | responses | `usage.input_tokens` | `usage.output_tokens` | `response.usage` of the last event |
//! | messages | the same, plus two counts of cached tokens | `usage.output_tokens` | `message.usage`, then `usage` |
//! | Ollama's own | `prompt_eval_count` | `eval_count` | the last line |
//!
//! All repeated counts are cumulative, so the largest value of each applies.

use super::{
    json::{Item, Value},
    key::Key,
};

/// The average size of a token in English text.
pub(super) const BYTES_PER_TOKEN: u64 = 4;

/// The limit of every count, so that no sum can overflow. It is far above the context of any model.
pub(super) const TOKENS_MAX: u64 = 1 << 30;

/// The tokens that a request is expected to use at most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Estimate {
    pub(crate) input: u64,
    pub(crate) output: u64,
    /// Whether the provider continues to generate after its response has ended.
    pub(crate) is_background: bool,
}

/// The tokens for which a request is charged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) input: u64,
    pub(crate) output: u64,
    pub(crate) is_estimated: bool,
}

/// What the objects of a response have reported so far. An object is a whole body, a line, or the data of an event.
#[derive(Debug, Default)]
pub(crate) struct UsageTally {
    counts: Counts,
    /// The estimated tokens of the text that has arrived since the output was last reported.
    unreported_output: u64,
    /// Whether the output was reported by anything but Anthropic's `message_start`, whose count is only a placeholder.
    is_output_reported: bool,
    /// Whether the provider has reported an error, although its status was a success.
    has_failed: bool,
    /// Whether the model has finished its output, and the rest of the response may still report the usage.
    awaits_usage: bool,
    /// The size of the objects that could not be parsed.
    unreadable_bytes: u64,
    object: ObjectSummary,
    /// The provider's names for the response, if they are wanted.
    pub(crate) names: Option<Box<ResponseNames>>,
}

#[derive(Debug, Default)]
pub(crate) struct ResponseNames {
    pub(crate) id: Option<String>,
    pub(crate) model: Option<String>,
}

#[derive(Debug, Default)]
struct Counts {
    /// The input including cached tokens.
    prompt: u64,
    /// The input, which excludes cached tokens if these are reported next to it.
    input: u64,
    cache_read: u64,
    cache_creation: u64,
    output: u64,
    total: u64,
    /// The input of all of Anthropic's `iterations`. The other counts omit an iteration that compacts the conversation.
    iterations_input: u64,
}

/// What the current object has contained so far.
#[derive(Debug, Default)]
struct ObjectSummary {
    text_bytes: u64,
    has_usage: bool,
    reports_output: bool,
    /// Whether the object has a choice or an error, which the client must receive.
    has_content: bool,
    iterations_input: u64,
    iterations_output: u64,
}

impl ObjectSummary {
    fn add_iteration_count(&mut self, key: Key, count: u64) {
        let sum = match key {
            Key::InputTokens | Key::CacheReadTokens | Key::CacheCreationTokens => &mut self.iterations_input,
            Key::OutputTokens => &mut self.iterations_output,
            _ => return,
        };
        *sum = sum.saturating_add(count).min(TOKENS_MAX);
    }
}

impl Counts {
    fn input(&self) -> u64 {
        match (self.prompt, self.input + self.cache_read + self.cache_creation) {
            (0, 0) => self.total.saturating_sub(self.output),
            (0, sum) => sum.max(self.iterations_input),
            (prompt, _) => prompt,
        }
    }
}

impl UsageTally {
    pub(super) fn read(&mut self, item: &Item<'_>) {
        let [top, second] = item.path;
        match (item.depth, item.value) {
            (1, Value::Object) if top == Key::Usage => self.object.has_usage = true,
            (1, Value::Object | Value::Text(_)) if top == Key::Error => {
                (self.object.has_content, self.has_failed) = (true, true);
            }
            // These are the responses API's events `error` and `response.failed`.
            (1, Value::Text(_)) if top == Key::Message => self.has_failed = true,
            (2, Value::Object) if item.path == [Key::Response, Key::Error] => self.has_failed = true,
            (4, Value::Number(Some(count))) if item.path == [Key::Usage, Key::Iterations] => {
                self.object.add_iteration_count(item.key, count);
            }
            (2, _) if top == Key::Choices => self.object.has_content = true,
            (3, Value::Text(_)) if top == Key::Choices && item.key == Key::FinishReason => {
                // Some servers send an empty string instead of `null` until they have finished.
                self.awaits_usage |= item.range.len() > 2;
            }
            (depth, Value::Number(Some(count))) => {
                let is_usage = match depth {
                    1 => matches!(top, Key::PromptEvalCount | Key::EvalCount),
                    2 => top == Key::Usage,
                    3 => matches!(top, Key::Message | Key::Response) && second == Key::Usage,
                    _ => false,
                };
                if is_usage {
                    self.read_count(item.key, count.min(TOKENS_MAX), top == Key::Message);
                }
            }
            (_, Value::Text(text)) => self.read_text(item, text),
            _ => {}
        }
    }

    fn read_count(&mut self, key: Key, count: u64, is_placeholder: bool) {
        let counts = &mut self.counts;
        let slot = match key {
            Key::PromptTokens | Key::PromptEvalCount => &mut counts.prompt,
            Key::InputTokens => &mut counts.input,
            Key::CacheReadTokens => &mut counts.cache_read,
            Key::CacheCreationTokens => &mut counts.cache_creation,
            Key::TotalTokens => &mut counts.total,
            Key::CompletionTokens | Key::OutputTokens | Key::EvalCount => {
                // Some servers send zeros instead of omitting the usage.
                self.object.reports_output |= count > 0 && !is_placeholder;
                &mut counts.output
            }
            _ => return,
        };
        *slot = count.max(*slot);
    }

    fn read_text(&mut self, item: &Item<'_>, text: &[u8]) {
        let top = item.path[0];
        let is_in_output = matches!(top, Key::Choices | Key::Text | Key::Message | Key::Response);
        if is_in_output && matches!(item.key, Key::Text | Key::Response) {
            self.object.text_bytes += item.range.len() as u64 - 2;
        } else if let Some(names) = &mut self.names
            && (item.depth == 1 || (item.depth == 2 && matches!(top, Key::Message | Key::Response)))
        {
            let slot = match item.key {
                Key::Id => &mut names.id,
                Key::Model => &mut names.model,
                _ => return,
            };
            slot.get_or_insert_with(|| String::from_utf8_lossy(text).into_owned());
        }
    }

    /// Ends an object. Returns whether the object had nothing but the usage for the client.
    pub(super) fn end_object(&mut self) -> bool {
        let object = std::mem::take(&mut self.object);
        self.counts.iterations_input = self.counts.iterations_input.max(object.iterations_input);
        self.counts.output = self.counts.output.max(object.iterations_output);
        if object.reports_output {
            (self.is_output_reported, self.unreported_output) = (true, 0);
        } else {
            self.unreported_output += object.text_bytes.div_ceil(BYTES_PER_TOKEN);
        }
        object.has_usage && !object.has_content
    }

    /// Records that the model has generated its whole output, although the response has not been read yet.
    pub(crate) fn mark_generated(&mut self) {
        self.awaits_usage = true;
    }

    /// Records bytes of the response that cannot be parsed, and that may therefore be generated output.
    pub(crate) fn add_unreadable(&mut self, bytes: usize) {
        self.unreadable_bytes += bytes as u64;
        // No usage follows a stream's `[DONE]`, at which the SDKs close the connection.
        self.awaits_usage = false;
    }

    /// Returns the reported usage, with estimates for what is missing. `is_complete` is whether the response has ended.
    pub(crate) fn usage(&mut self, estimate: Estimate, is_complete: bool) -> Usage {
        self.end_object();
        let input = self.counts.input();
        // The total is larger than the sum if a provider leaves reasoning out of the output.
        let reported = self.counts.output.max(self.counts.total.saturating_sub(input));
        let is_final = self.is_output_reported || (input > 0 && (is_complete || estimate.output == 0));
        if is_final && self.unreported_output == 0 && input > 0 {
            return Usage { input, output: reported, is_estimated: false };
        }
        let seen = reported + self.unreported_output;
        // A complete response without text has other output, such as an image. A finished output may include hidden
        // reasoning, which only the unread usage would have shown.
        let has_unseen_output = if is_complete { seen == 0 } else { self.awaits_usage };
        let output = if is_final {
            seen
        } else if estimate.is_background || (has_unseen_output && !self.has_failed) {
            seen.max(estimate.output)
        } else {
            seen + self.unreadable_bytes.div_ceil(BYTES_PER_TOKEN).min(estimate.output)
        };
        let input = if input > 0 { input } else { estimate.input };
        Usage { input, output: output.min(TOKENS_MAX), is_estimated: true }
    }
}
