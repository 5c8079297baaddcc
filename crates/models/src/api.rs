//! Describes the APIs of language model providers: their paths, whether a call costs tokens, the JSON fields of a request that
//! name a model or limit the output, and the headers that must not be forwarded.
//!
//! The facts come from the specifications of OpenAI, Azure, Anthropic, Gemini, Bedrock, OpenRouter, Groq, Mistral and Ollama, and from
//! the servers of vLLM and llama.cpp. The lists of fields and headers apply to every path, because providers adopt each other's
//! extensions. The module `counts` lists the fields of a response that report the usage.

/// The tokens that a call is expected to use. Reported usage is charged in any case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cost {
    Nothing,
    Input,
    InputAndOutput,
    /// Each item of the list `prompt` has its own output.
    OutputPerPrompt,
}

/// Specifies when an API responds with a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Streaming {
    /// The API streams its response only if the request's body contains `"stream": true`.
    OnRequest,
    /// The API always streams its response, as JSON that the gateway can read.
    Always,
    /// Every response is a stream in a binary format, whose usage the gateway cannot read.
    Binary,
}

/// The properties of one API, such as chat completions or embeddings.
#[derive(Debug)]
pub struct Api {
    /// The ends of the API's paths.
    paths: &'static [&'static str],
    pub(super) cost: Cost,
    /// The condition under which the API streams its response, and whether the gateway can parse that stream.
    pub streaming: Streaming,
    /// The value of OpenTelemetry's `gen_ai.operation.name`.
    pub operation: &'static str,
    /// The value of OpenTelemetry's `gen_ai.provider.name`, which names the origin of the format.
    pub origin: &'static str,
    /// Whether a stream reports its usage only if the request has `stream_options.include_usage`.
    pub(super) needs_usage_option: bool,
    /// Whether the provider stores the response, unless the request has `store: false`.
    pub(super) stores_responses: bool,
}

const UNKNOWN: Api = Api {
    paths: &[],
    cost: Cost::InputAndOutput,
    streaming: Streaming::OnRequest,
    operation: "generate_content",
    origin: "openai",
    needs_usage_option: false,
    stores_responses: false,
};

/// The first match applies.
static APIS: [Api; 15] = [
    Api { paths: &["/chat/completions"], operation: "chat", needs_usage_option: true, ..UNKNOWN },
    Api {
        paths: &["/completions"],
        cost: Cost::OutputPerPrompt,
        operation: "text_completion",
        needs_usage_option: true,
        ..UNKNOWN
    },
    Api { paths: &["/responses"], operation: "chat", stores_responses: true, ..UNKNOWN },
    Api { paths: &["/messages"], operation: "chat", origin: "anthropic", ..UNKNOWN },
    Api { paths: &["/completion"], cost: Cost::OutputPerPrompt, ..UNKNOWN },
    Api { paths: &["/interactions"], origin: "gcp.gemini", stores_responses: true, ..UNKNOWN },
    Api {
        paths: &[":embedContent", ":batchEmbedContents"],
        cost: Cost::Input,
        operation: "embeddings",
        origin: "gcp.gemini",
        ..UNKNOWN
    },
    Api {
        paths: &[":countTokens"],
        cost: Cost::Nothing,
        operation: "count_tokens",
        origin: "gcp.gemini",
        ..UNKNOWN
    },
    Api { paths: &[":generateContent"], origin: "gcp.gemini", ..UNKNOWN },
    Api { paths: &[":streamGenerateContent"], streaming: Streaming::Always, origin: "gcp.gemini", ..UNKNOWN },
    Api {
        paths: &["/converse-stream", "/invoke-with-response-stream"],
        streaming: Streaming::Binary,
        origin: "aws.bedrock",
        ..UNKNOWN
    },
    Api {
        paths: &["/embeddings", "/embedding", "/embed", "/pooling"],
        cost: Cost::Input,
        operation: "embeddings",
        ..UNKNOWN
    },
    Api {
        paths: &["/moderations", "/rerank", "/reranking", "/score", "/classify", "/classifications"],
        cost: Cost::Input,
        operation: "score",
        ..UNKNOWN
    },
    Api {
        paths: &[
            "/messages/count_tokens",
            "/responses/input_tokens",
            "/tokenize",
            "/detokenize",
            "/apply-template",
        ],
        cost: Cost::Nothing,
        operation: "count_tokens",
        ..UNKNOWN
    },
    Api {
        paths: &[
            "/api/show",
            "/api/pull",
            "/api/push",
            "/api/create",
            "/models/load",
            "/models/unload",
            "/assistants",
            "/agents",
        ],
        cost: Cost::Nothing,
        operation: "manage",
        ..UNKNOWN
    },
];

// A place is the list of keys that lead to a value, without the positions in arrays.

/// The places, other than the top-level `model`, whose value selects a model or a set of models.
pub(super) const MODEL_PLACES: [&str; 17] = [
    "requests.model",
    "generatecontentrequest.model",
    "fallbacks",
    "fallbacks.model",
    "models",
    "preset",
    "moderation.model",
    "svg.model",
    "plugins.model",
    "plugins.models",
    "plugins.judge_model",
    "plugins.analysis_models",
    "plugins.allowed_models",
    "plugins.preset",
    "compound_custom.models.answering_model",
    "compound_custom.models.reasoning_model",
    "session.model",
];

/// The places that define a tool, and the places within such a definition that select a model.
pub(super) const TOOL_PLACES: [&str; 6] = [
    "tools",
    "input.tools",
    "input.tools.add.definition",
    "input.tools.replace.definition",
    "messages.content.tool.definition",
    "messages.content.tool_changes.tool.definition",
];
pub(super) const TOOL_MODEL_PLACES: [&str; 4] =
    [".model", ".svg.model", ".parameters.model", ".parameters.analysis_models"];

/// The places with the id of a stored response that the request continues, and with ids that the request only mentions.
pub(super) const CONTINUED_ID_PLACES: [&str; 3] =
    ["previous_response_id", "previous_interaction_id", "thread.previous_message_id"];
pub(super) const MENTIONED_ID_PLACES: [&str; 2] =
    ["prompt_cache_options.comparison_response_id", "diagnostics.previous_message_id"];

/// The places that limit the output of one choice.
pub(super) const OUTPUT_LIMIT_PLACES: [&str; 9] = [
    "max_tokens",
    "max_completion_tokens",
    "max_output_tokens",
    "n_predict",
    "options.num_predict",
    "fallbacks.max_tokens",
    "generationconfig.maxoutputtokens",
    "generation_config.max_output_tokens",
    "inferenceconfig.maxtokens",
];

/// The keys at any depth whose value may be an image, a sound, a file or encrypted reasoning in base64.
pub(super) const EMBEDDED_MEDIA_KEYS: [&str; 15] = [
    "bytes",
    "url",
    "image_url",
    "audio_url",
    "video_url",
    "document_url",
    "image",
    "images",
    "data",
    "file_data",
    "result",
    "signature",
    "encrypted_content",
    "thought_signature",
    "thoughtsignature",
];

/// The ends of the places that refer to an image or a file outside the request.
pub(super) const LINKED_MEDIA_PLACES: [&str; 7] = [
    ".image_url",
    ".image_url.url",
    ".source.url",
    ".file_url",
    ".content.file_id",
    ".file.file_id",
    ".source.file_id",
];

/// The headers in which the SDKs of Azure, Google and Anthropic send their key.
pub const KEY_HEADERS: [&str; 3] = ["api-key", "x-goog-api-key", "x-api-key"];

/// The request headers that select a model.
pub const MODEL_HEADERS: [&str; 2] = ["azureml-model-deployment", "x-ms-oai-image-generation-deployment"];

/// The headers that select or reveal the account that pays. They cross the gateway in neither direction.
pub const ACCOUNT_HEADERS: [&str; 6] = [
    "openai-organization",
    "openai-project",
    "anthropic-organization-id",
    "anthropic-workspace-id",
    "anthropic-user-profile-id",
    "x-goog-user-project",
];

/// The beginnings of the response headers that describe the limits of that account, or the provider's own host.
pub(super) const PROVIDER_HEADER_PREFIXES: [&str; 5] =
    ["x-ratelimit-", "anthropic-ratelimit-", "anthropic-priority-", "alt-svc", "strict-transport-security"];

impl Api {
    /// Identifies an API by the end of a path. An unknown API is assumed to cost input and output tokens.
    pub fn of_path(path: &str) -> &'static Self {
        APIS.iter().find(|api| api.start_in(path).is_some()).unwrap_or(&UNKNOWN)
    }

    /// Returns whether the API generates text in a format that the gateway knows.
    pub fn generates_text(&self) -> bool {
        matches!(self.operation, "chat" | "text_completion")
    }

    /// Returns whether the API is one of Gemini's methods, such as `:embedContent`, whose bodies name a model as `models/NAME`.
    pub(super) fn has_model_resources(&self) -> bool {
        self.paths.iter().any(|end| end.starts_with(':'))
    }

    /// Returns the position at which the API's own part of `path` begins.
    pub(super) fn start_in(&self, path: &str) -> Option<usize> {
        self.paths.iter().find_map(|end| path.trim_end_matches('/').strip_suffix(end)).map(str::len)
    }
}
