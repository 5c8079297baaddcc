//! The JSON keys that the gateway reads in requests and responses.

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Key {
    /// Any other key, or the position of an item in an array.
    #[default]
    Other,
    /// A key that some servers read as one of a request's settings, and others do not, such as `Model`.
    Ambiguous,

    Model,
    Stream,
    StreamOptions,
    IncludeUsage,
    MaxTokens,
    MaxCompletionTokens,
    MaxOutputTokens,
    ChoiceCount,
    BestOf,
    Background,
    Prompt,
    Store,
    Thread,

    Id,
    PreviousId,
    Type,
    Status,
    Code,
    Error,
    Choices,
    FinishReason,
    Message,
    Response,
    /// A key whose value is generated text, or contains it.
    Text,
    /// The keys with the reasoning of a choice. OpenRouter and vLLM send the same text under two of them.
    Reasoning,
    ReasoningContent,
    ReasoningDetails,
    Usage,
    Iterations,
    ToolUsage,
    /// The object in which an event of Groq or Gemini has the usage.
    Wrapper,
    DoneReason,
    Stop,
    Timings,
    PromptTokens,
    ToolResultTokens,
    CompletionTokens,
    InputTokens,
    OutputTokens,
    TotalTokens,
    /// Anthropic's counts for its cache, which are not part of `input_tokens`.
    CacheReadTokens,
    CacheCreationTokens,
    /// The other providers' counts for their caches, which are part of the input.
    CachedTokens,
    CacheWriteTokens,
    PromptEvalCount,
    EvalCount,
}

impl Key {
    /// Identifies a key whose escapes have been decoded.
    pub(super) fn of_name(name: &[u8]) -> Self {
        match Self::of_exact_name(name) {
            Self::Other if is_ambiguous(name) => Self::Ambiguous,
            key => key,
        }
    }

    fn of_exact_name(name: &[u8]) -> Self {
        match name {
            b"model" => Self::Model,
            b"stream" => Self::Stream,
            b"stream_options" => Self::StreamOptions,
            b"include_usage" => Self::IncludeUsage,
            b"max_tokens" => Self::MaxTokens,
            b"max_completion_tokens" => Self::MaxCompletionTokens,
            b"max_output_tokens" => Self::MaxOutputTokens,
            b"n" => Self::ChoiceCount,
            b"best_of" => Self::BestOf,
            b"background" => Self::Background,
            b"prompt" => Self::Prompt,
            b"store" => Self::Store,
            b"thread" => Self::Thread,
            b"id" => Self::Id,
            b"previous_response_id" | b"previous_interaction_id" => Self::PreviousId,
            b"type" => Self::Type,
            b"status" => Self::Status,
            b"code" => Self::Code,
            b"error" => Self::Error,
            b"choices" | b"candidates" => Self::Choices,
            b"finish_reason" | b"finishReason" => Self::FinishReason,
            b"message" => Self::Message,
            b"response" => Self::Response,
            b"content" | b"text" | b"delta" | b"output" | b"arguments" | b"partial_json" | b"refusal"
            | b"thinking" => Self::Text,
            b"reasoning" => Self::Reasoning,
            b"reasoning_content" => Self::ReasoningContent,
            b"reasoning_details" => Self::ReasoningDetails,
            b"usage" | b"usageMetadata" => Self::Usage,
            b"iterations" => Self::Iterations,
            b"prompt_tokens" | b"promptTokenCount" | b"total_input_tokens" => Self::PromptTokens,
            b"completion_tokens" => Self::CompletionTokens,
            b"input_tokens" | b"inputTokens" => Self::InputTokens,
            b"output_tokens" | b"outputTokens" | b"candidatesTokenCount" | b"total_output_tokens" => {
                Self::OutputTokens
            }
            b"total_tokens" | b"totalTokenCount" => Self::TotalTokens,
            b"cache_read_input_tokens" | b"cacheReadInputTokens" => Self::CacheReadTokens,
            b"cache_creation_input_tokens" | b"cacheWriteInputTokens" => Self::CacheCreationTokens,
            b"cached_tokens"
            | b"prompt_cache_hit_tokens"
            | b"cachedContentTokenCount"
            | b"total_cached_tokens" => Self::CachedTokens,
            b"cache_write_tokens" => Self::CacheWriteTokens,
            b"tool_usage" => Self::ToolUsage,
            b"toolUsePromptTokenCount" | b"total_tool_use_tokens" => Self::ToolResultTokens,
            b"timings" => Self::Timings,
            b"x_groq" | b"interaction" => Self::Wrapper,
            b"done_reason" => Self::DoneReason,
            b"stop" => Self::Stop,
            b"prompt_eval_count" | b"tokens_evaluated" => Self::PromptEvalCount,
            b"eval_count" | b"tokens_predicted" => Self::EvalCount,
            _ => Self::Other,
        }
    }

    /// Returns whether the gateway reads the start of the key's string.
    pub(super) fn has_short_text(self) -> bool {
        matches!(
            self,
            Self::Model
                | Self::Id
                | Self::PreviousId
                | Self::Type
                | Self::Status
                | Self::Code
                | Self::DoneReason
                | Self::FinishReason
                | Self::Error
                | Self::Message
        )
    }

    /// Returns whether the key determines the model of a request, or how the request is charged.
    pub(super) fn is_request_setting(self) -> bool {
        matches!(
            self,
            Self::Model
                | Self::Stream
                | Self::StreamOptions
                | Self::IncludeUsage
                | Self::MaxTokens
                | Self::MaxCompletionTokens
                | Self::MaxOutputTokens
                | Self::ChoiceCount
                | Self::BestOf
                | Self::Background
        )
    }
}

/// Returns whether a lenient parser would read `name` as a setting.
fn is_ambiguous(name: &[u8]) -> bool {
    !name.iter().all(|byte| matches!(byte, b'a'..=b'z' | b'_'))
        && Key::of_exact_name(fold_case(&String::from_utf8_lossy(name)).as_bytes()).is_request_setting()
}

/// Returns a key as a lenient parser reads it. Servers in Go, such as Ollama, ignore case, and fold the long s and the Kelvin sign
/// too. Parsers in C may end a name at a NUL.
pub(super) fn fold_case(name: &str) -> String {
    let fold = |character: char| match character {
        '\u{17f}' => 's',
        '\u{212a}' => 'k',
        other => other.to_ascii_lowercase(),
    };
    name.chars().take_while(|own| *own != '\0').map(fold).collect()
}
