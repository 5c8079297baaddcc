//! Decides whether an error of a provider concerns the request, the provider itself or the gateway's account.

use http::StatusCode;
use memchr::memmem;

use super::{json::Value, key::Key};

/// The party that has caused an error. If the members of an error disagree, the later variant applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    Unknown,
    Client,
    /// A rate limit, which usually applies to one model, and which one large request can exceed.
    RateLimit,
    /// The provider lacks the target's model, or does not let the account use it.
    Model,
    Provider,
    Account,
}

/// Parts of an error's `type`, `code` or `status`. The first match applies.
const CODES: [(Fault, &[&str]); 5] = [
    (
        Fault::Account,
        &[
            "billing",
            "insufficient_quota",
            "credit_balance",
            "invalid_api_key",
            "blocked_api_access",
            "organization_restricted",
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
            "permission_error",
            "NOT_FOUND",
            "PERMISSION_DENIED",
        ],
    ),
    (Fault::Provider, &["overloaded", "unavailable"]),
    (Fault::RateLimit, &["rate_limit"]),
    (
        Fault::Client,
        &[
            "invalid_",
            "context_",
            "policy",
            "content_filter",
            "moderation",
            "image",
            "not_found",
            "too_large",
            "BadRequest",
        ],
    ),
];

/// The starts of the messages of errors whose status and code do not reveal the cause.
const MESSAGES: [(Fault, &[&str]); 2] = [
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
            "Key limit exceeded",
        ],
    ),
    // From Anthropic, Ollama, vLLM, OpenRouter and DeepSeek.
    (
        Fault::Model,
        &["model: ", "model '", "model \"", "The model `", "No endpoints found", "Model Not Exist"],
    ),
];

/// Follows the name of the model in a message from OpenRouter.
const INVALID_MODEL_MESSAGE: &[u8] = b" is not a valid model";

impl Fault {
    /// Returns `None` unless the status is an error that another provider might not have, or is the client's fault.
    pub(crate) fn of_status(status: StatusCode) -> Option<Self> {
        match status.as_u16() {
            // Each hop of a loop would multiply the requests.
            ..=399 | 508 => None,
            401 | 402 => Some(Self::Account),
            // Some servers also respond with 500 to a request that they do not support.
            500 => Some(Self::Unknown),
            429 => Some(Self::RateLimit),
            408 | 501.. => Some(Self::Provider),
            _ => Some(Self::Client),
        }
    }

    /// Returns what one member of an error object reveals.
    pub(super) fn of_member(key: Key, value: Value<'_>) -> Option<Self> {
        match (key, value) {
            (Key::Code, Value::Number(code)) => {
                Self::of_status(StatusCode::from_u16(code?.try_into().ok()?).ok()?)
            }
            (Key::Code | Key::Type | Key::Status, Value::Text(text)) => {
                let text = str::from_utf8(text).ok()?;
                CODES
                    .iter()
                    .find(|(_, parts)| parts.iter().any(|part| text.contains(part)))
                    .map(|(fault, _)| *fault)
            }
            (Key::Message, Value::Text(text)) if memmem::find(text, INVALID_MODEL_MESSAGE).is_some() => {
                Some(Self::Model)
            }
            (Key::Message | Key::Error, Value::Text(text)) => MESSAGES
                .iter()
                .find(|(_, starts)| starts.iter().any(|start| text.starts_with(start.as_bytes())))
                .map(|(fault, _)| *fault),
            _ => None,
        }
    }
}
