//! Reads the token counts that a response reports.
//!
//! | API | input | output | in a stream |
//! |---|---|---|---|
//! | completions, embeddings | `usage.prompt_tokens` | `usage.completion_tokens` | the last chunk, or every chunk |
//! | responses | `usage.input_tokens` | `usage.output_tokens` | `response.usage` of the last event |
//! | messages | the same, plus two counts of cached tokens | `usage.output_tokens` | `message.usage`, then `usage` |
//! | Gemini's own | `usageMetadata.promptTokenCount` | the rest of `usageMetadata.totalTokenCount` | every chunk |
//! | Gemini's interactions | `usage.total_input_tokens` | the rest of `usage.total_tokens` | `interaction.usage` of the last event |
//! | Bedrock's converse | `usage.inputTokens`, plus two counts of cached tokens | `usage.outputTokens` | not read |
//! | Ollama's own | `prompt_eval_count` | `eval_count` | the last line |
//!
//! OpenAI's `tool_usage` and Anthropic's `usage.iterations` list further steps. All repeated counts are cumulative, so the largest
//! value of each applies. The exception is `input_tokens`, which Qwen and others lower at the end by the tokens from their cache.

use std::sync::Arc;

use gogate_consumers::PricedTokens;

use super::{
    json::{Item, Value},
    key::Key,
};

/// The limit of every count, so that no sum can overflow. It is far above the context of any model.
pub(super) const TOKENS_MAX: u64 = 1 << 30;

const STEPS_MAX: usize = 1024;

/// The model under which the tokens of OpenAI's tools are recorded, because the response does not name their model.
const TOOLS_MODEL: &str = "(tools)";

#[derive(Debug, Default)]
pub(super) struct ReportedCounts {
    main: Counts,
    /// The counts in the JSON object that is being read, without those of earlier objects.
    current: Counts,
    /// The total of the finished outputs of a batch. llama.cpp's `/completion` reports the usage of each prompt separately, in
    /// an object with `"stop": true`.
    stopped: PricedTokens,
    /// The steps of the last object that listed any.
    steps: Vec<Step>,
    /// The number of reports with `completion_tokens`, and the sums of their counts.
    reports: u64,
    prompt_sum: u64,
    output_sum: u64,
}

/// The members of one object with counts.
#[derive(Debug, Default)]
struct Counts {
    /// The input including cached tokens.
    prompt: u64,
    /// The results of Gemini's own tools, which are input in addition to `prompt`.
    tool_results: u64,
    /// The input without `cache_read` and `cache_creation`.
    input: u64,
    cache_read: u64,
    cache_creation: u64,
    cached: u64,
    cache_writes: u64,
    output: u64,
    total: u64,
    /// Whether the latest report has `input_tokens: 0`, and whether that report has cached input. A zero without cached input is
    /// only a placeholder.
    reports_zero_input: bool,
    reports_cached_input: bool,
}

#[derive(Debug, Default)]
struct Step {
    counts: Counts,
    kind: StepKind,
    model: Option<Arc<str>>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum StepKind {
    /// The requested model has done the work. The main counts omit a step that compacts the conversation.
    #[default]
    Own,
    /// Another model has responded instead. The main counts include the step.
    Fallback,
    /// A tool has run another model. The main counts omit the step.
    Tool,
}

fn combine(one: PricedTokens, other: PricedTokens, operation: fn(u64, u64) -> u64) -> PricedTokens {
    PricedTokens {
        input: operation(one.input, other.input),
        cached_input: operation(one.cached_input, other.cached_input),
        cache_writes: operation(one.cache_writes, other.cache_writes),
        output: operation(one.output, other.output),
    }
}

impl Counts {
    fn read(&mut self, key: Key, count: u64) {
        self.reports_zero_input |= key == Key::InputTokens && count == 0;
        self.reports_cached_input |=
            matches!(key, Key::CacheReadTokens | Key::CacheCreationTokens) && count > 0;
        let slot = match key {
            Key::PromptTokens | Key::PromptEvalCount => &mut self.prompt,
            Key::ToolResultTokens => &mut self.tool_results,
            Key::InputTokens => &mut self.input,
            Key::CacheReadTokens => &mut self.cache_read,
            Key::CacheCreationTokens => &mut self.cache_creation,
            Key::CachedTokens => &mut self.cached,
            Key::CacheWriteTokens => &mut self.cache_writes,
            Key::TotalTokens => &mut self.total,
            Key::CompletionTokens | Key::OutputTokens | Key::EvalCount => &mut self.output,
            _ => return,
        };
        if count > *slot || (key == Key::InputTokens && count > 0) {
            *slot = count.min(TOKENS_MAX);
        }
    }

    fn tokens(&self) -> PricedTokens {
        let uncached = if self.reports_zero_input && self.reports_cached_input { 0 } else { self.input };
        let input = match (self.prompt, uncached + self.cache_read + self.cache_creation) {
            (0, 0) => self.total.saturating_sub(self.output),
            (0, sum) => sum,
            (prompt, _) => prompt + self.tool_results,
        };
        let cached_input = self.cached.max(self.cache_read).min(input);
        PricedTokens {
            input,
            cached_input,
            cache_writes: self.cache_writes.max(self.cache_creation).min(input - cached_input),
            // The total is larger than the sum if a provider leaves reasoning out of the output.
            output: self.output.max(self.total.saturating_sub(input)),
        }
    }
}

impl ReportedCounts {
    /// Reads an item that lies `depth` levels below the response's member `member`. Returns whether the item reports the output.
    pub(super) fn read(&mut self, member: Key, depth: usize, item: &Item<'_>) -> bool {
        match (member, depth, item.value) {
            (Key::ToolUsage, ..) => self.read_step(StepKind::Tool, depth, item),
            (Key::Usage, 0, Value::Object) => {
                (self.main.reports_zero_input, self.main.reports_cached_input) = (false, false);
            }
            (Key::Usage, 1.., _) if item.path[1] == Key::Iterations => {
                self.read_step(StepKind::Own, depth - 1, item);
            }
            (Key::Usage, 1, Value::Number(Some(count)))
            | (Key::PromptEvalCount | Key::EvalCount, 0, Value::Number(Some(count))) => {
                self.main.read(item.key, count);
                self.current.read(item.key, count);
                match item.key {
                    Key::PromptTokens => self.prompt_sum = self.prompt_sum.saturating_add(count),
                    Key::CompletionTokens => {
                        (self.reports, self.output_sum) =
                            (self.reports + 1, self.output_sum.saturating_add(count));
                    }
                    _ => {}
                }
                // Some servers send zeros instead of omitting the usage.
                return count > 0
                    && matches!(item.key, Key::CompletionTokens | Key::OutputTokens | Key::EvalCount);
            }
            (Key::Usage, 2, Value::Number(Some(count)))
                if matches!(item.key, Key::CachedTokens | Key::CacheWriteTokens) =>
            {
                self.main.read(item.key, count);
            }
            _ => {}
        }
        false
    }

    /// Reads an item that lies `depth` levels below a list of steps.
    fn read_step(&mut self, kind: StepKind, depth: usize, item: &Item<'_>) {
        let has_capacity = self.steps.len() < STEPS_MAX;
        match (depth, item.key, item.value, self.steps.last_mut()) {
            (0, _, Value::Object | Value::Array, _) => self.steps.clear(),
            (1, _, Value::Object, _) if has_capacity => self.steps.push(Step { kind, ..Step::default() }),
            (2, key, Value::Number(Some(count)), Some(step)) => step.counts.read(key, count),
            (2, Key::Model, Value::Text(name), Some(step)) => {
                step.model = Some(String::from_utf8_lossy(name).into());
            }
            (2, Key::Type, Value::Text(b"advisor_message"), Some(step)) => step.kind = StepKind::Tool,
            (2, Key::Type, Value::Text(b"fallback_message"), Some(step)) => step.kind = StepKind::Fallback,
            _ => {}
        }
    }

    /// Adds up the reports if there is one for each output, as from llama.cpp. Other servers report once, or with every token.
    pub(super) fn add_up_choices(&mut self, prompts: u64, choices: u64) {
        if self.reports > 1 && self.reports == prompts.saturating_mul(choices) {
            self.main.read(Key::PromptTokens, self.prompt_sum / choices);
            self.main.read(Key::CompletionTokens, self.output_sum);
        }
    }

    /// Ends an object. If the object `ends_output`, the counts of later objects belong to other outputs.
    pub(super) fn end_object(&mut self, ends_output: bool) {
        let current = std::mem::take(&mut self.current).tokens();
        if ends_output && current != PricedTokens::default() {
            let add = |sum: u64, count: u64| (sum + count).min(TOKENS_MAX);
            (self.stopped, self.main) = (combine(self.stopped, current, add), Counts::default());
        }
    }

    pub(super) fn has_one_report(&self) -> bool {
        self.reports == 1
    }

    fn sum(&self, kind: StepKind) -> PricedTokens {
        let steps = self.steps.iter().filter(|step| step.kind == kind);
        steps.fold(PricedTokens::default(), |sum, step| {
            combine(sum, step.counts.tokens(), u64::saturating_add)
        })
    }

    pub(super) fn has_input(&self) -> bool {
        self.main.tokens().input + self.stopped.input > 0 || self.sum(StepKind::Own).input > 0
    }

    /// Returns the tokens of the requested model.
    pub(super) fn of_own_model(&self) -> PricedTokens {
        let main = combine(self.main.tokens(), self.sum(StepKind::Fallback), u64::saturating_sub);
        combine(combine(main, self.sum(StepKind::Own), u64::max), self.stopped, u64::saturating_add)
    }

    /// Returns the tokens of the other models that the provider has run, with its names for those models.
    pub(super) fn of_other_models(&self) -> impl Iterator<Item = (Arc<str>, PricedTokens)> {
        let steps = self
            .steps
            .iter()
            .filter(|step| step.kind != StepKind::Own && step.counts.tokens() != PricedTokens::default());
        steps.map(|step| (step.model.clone().unwrap_or_else(|| TOOLS_MODEL.into()), step.counts.tokens()))
    }
}
