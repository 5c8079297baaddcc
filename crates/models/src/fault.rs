//! Decides whether an error of a provider concerns the request, the provider itself or the gateway's account.

use http::StatusCode;
use memchr::memmem;

use super::{json::Value, key::Key};

/// The party that has caused an error. If the members of an error disagree, the later variant applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The error does not reveal its cause.
    Unknown,
    /// The request is invalid.
    Client,
    /// The prompt exceeds the model's context window.
    Context,
    /// The provider's moderation has refused the request, which no other target receives then.
    Content,
    /// The target lacks the API, or the request contains an item that another target has created.
    Elsewhere,
    /// A rate limit, which usually applies to one model, and which one large request can exceed.
    RateLimit,
    /// The provider lacks the target's model, or does not let the account use it.
    Model,
    /// The provider is overloaded or unavailable.
    Provider,
    /// The provider refuses the gateway's key, or the account has no credit.
    Account,
}

/// Parts of an error's `type`, `code` or `status`. The first match applies.
const CODES: [(Fault, &[&str]); 8] = [
    (
        Fault::Account,
        &[
            "billing",
            "insufficient_quota",
            "credit_balance",
            "invalid_api_key",
            "blocked_api_access",
            "organization_restricted",
            "unsupported_country",
            "FAILED_PRECONDITION",
        ],
    ),
    (
        Fault::Model,
        &[
            "model_not_found",
            "model_not_available",
            "model_decommissioned",
            "dedicated_endpoint_not_running",
            "DeploymentNotFound",
            "ModelDeprecated",
            "permission_error",
            "NOT_FOUND",
            "PERMISSION_DENIED",
        ],
    ),
    (Fault::Provider, &["overloaded", "unavailable"]),
    (Fault::RateLimit, &["rate_limit"]),
    (Fault::Elsewhere, &["encrypted_content"]),
    (Fault::Content, &["policy", "content_filter", "moderation"]),
    (Fault::Context, &["context_length", "context_size", "context_window"]),
    (Fault::Client, &["invalid_", "context_", "image", "not_found", "too_large", "BadRequest"]),
];

/// The starts of the messages of errors whose status and code do not reveal the cause.
const MESSAGES: [(Fault, &[&str]); 3] = [
    // From Anthropic, Google, OpenRouter and xAI.
    (
        Fault::Account,
        &[
            "Your credit balance is too low",
            "You have reached your specified",
            "This organization has been disabled",
            "Incorrect API key provided",
            "API key not valid",
            "API key expired",
            "Please pass a valid API key",
            "Key limit exceeded",
        ],
    ),
    // From Anthropic, Ollama, vLLM, OpenRouter, DeepSeek and OpenAI.
    (
        Fault::Model,
        &[
            "model: ",
            "model '",
            "model \"",
            "The model `",
            "No endpoints found",
            "No allowed providers",
            "Model Not Exist",
            "Your organization must be verified",
        ],
    ),
    // From OpenAI and llama.cpp.
    (Fault::Elsewhere, &["Item with id", "Item 'rs_", "File Not Found"]),
];

/// Like [`MESSAGES`], for the phrases that may follow the name of a model or of a field. These take precedence.
const PHRASES: [(Fault, &[&str]); 4] = [
    (Fault::Model, &[" is not a valid model"]),
    // The last two are how llama.cpp and OpenAI refuse each other's reasoning items.
    (
        Fault::Elsewhere,
        &["Invalid `signature`", "created under a different", "item['", ".content': array too long"],
    ),
    (Fault::Content, &["moderation", "flagged"]),
    (Fault::Context, &["prompt is too long", "maximum context length", "The input token count"]),
];

fn find_in(table: &[(Fault, &[&str])], matches: impl Fn(&[u8]) -> bool) -> Option<Fault> {
    table.iter().find(|(_, texts)| texts.iter().any(|text| matches(text.as_bytes()))).map(|(fault, _)| *fault)
}

impl Fault {
    /// Returns `None` unless the status is an error that another provider might not have, or is the client's fault.
    pub fn of_status(status: StatusCode) -> Option<Self> {
        match status.as_u16() {
            // Each hop of a loop would multiply the requests.
            ..=399 | 508 => None,
            401 | 402 => Some(Self::Account),
            // Some servers also respond with 500, and llama.cpp with 501, to a request that they do not support.
            500 | 501 => Some(Self::Unknown),
            // Groq responds with 498 if it has no spare capacity for a model.
            429 | 498 => Some(Self::RateLimit),
            408 | 502.. => Some(Self::Provider),
            _ => Some(Self::Client),
        }
    }

    /// Returns whether a status does not show who is at fault. Unless its error blames the request, such a status comes from a firewall,
    /// from a proxy whose model server has stopped, or from a provider that no longer offers the model.
    pub fn is_ambiguous(status: StatusCode) -> bool {
        matches!(status, StatusCode::FORBIDDEN | StatusCode::NOT_FOUND | StatusCode::GONE)
    }

    /// Returns whether a status and its error, if it has one, report that the request is invalid.
    pub fn blames_request(status: StatusCode, reported: Option<Self>) -> bool {
        matches!(
            status,
            StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE | StatusCode::UNPROCESSABLE_ENTITY
        ) && reported <= Some(Self::Context)
    }

    /// Returns what one member of an error object reveals.
    pub(super) fn of_member(key: Key, value: Value<'_>) -> Option<Self> {
        let find_part = |table, text| find_in(table, |part| memmem::find(text, part).is_some());
        match (key, value) {
            (Key::Code, Value::Number(code)) => {
                let status = StatusCode::from_u16(code?.try_into().ok()?).ok()?;
                Self::of_status(status).filter(|_| !Self::is_ambiguous(status))
            }
            (Key::Code | Key::Type | Key::Status, Value::Text(text)) => find_part(&CODES, text),
            (Key::Message | Key::Error, Value::Text(text)) => {
                find_part(&PHRASES, text).or_else(|| find_in(&MESSAGES, |start| text.starts_with(start)))
            }
            _ => None,
        }
    }
}
