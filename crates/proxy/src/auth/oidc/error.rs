//! The failure of a login, with one explanation for the user and another for the operator.

use std::fmt::Display;

use gogate_http::worker::error::LoginStatus;
use http::StatusCode;

/// Maximum length of a text from a provider or a client that is quoted in the log.
const QUOTED_CHARACTERS_MAX: usize = 300;

/// A failed login, with a message for the user and a cause for the log.
#[derive(Debug, Clone)]
pub struct LoginError {
    pub(super) status: LoginStatus,
    /// The message for the user. It is constant, so that a crafted link cannot put text on the error page.
    pub message: &'static str,
    /// The message for the operator. It never contains a code, a token or a secret.
    pub(crate) cause: String,
    /// Whether the provider is unreachable or overloaded, so that a later attempt may succeed.
    pub(super) is_temporary: bool,
}

impl LoginError {
    /// Creates the error for a callback that belongs to no pending login of this browser.
    pub fn invalid(cause: impl Into<String>) -> Self {
        let message = "this login has expired, or the browser blocks cookies: open the application again";
        Self { status: LoginStatus::Invalid, message, cause: cause.into(), is_temporary: false }
    }

    /// Creates the error for a user whom the provider or the gateway does not admit.
    pub fn denied(cause: impl Into<String>) -> Self {
        Self {
            status: LoginStatus::Denied,
            message: "this account is not allowed to log in here",
            cause: cause.into(),
            is_temporary: false,
        }
    }

    /// Creates the error for a wrong setting or an invalid response of the provider.
    pub(super) fn failed(cause: impl Into<String>) -> Self {
        let message = "the login could not be completed: give the request id to your administrator";
        Self { status: LoginStatus::Failed, message, cause: cause.into(), is_temporary: false }
    }

    /// Creates the error for an endpoint of the provider that has responded with an unexpected status.
    pub(super) fn of_status(url: impl Display, status: StatusCode) -> Self {
        let is_temporary = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
        Self { is_temporary, ..Self::failed(format!("{url} responded with status {status}")) }
    }

    pub(super) fn unavailable(cause: impl Into<String>) -> Self {
        let message = "logging in is not possible at the moment: try again later";
        Self { status: LoginStatus::Unavailable, message, cause: cause.into(), is_temporary: true }
    }

    /// Returns whether the client caused the failure, rather than the gateway or the provider.
    pub fn is_client_error(&self) -> bool {
        matches!(self.status, LoginStatus::Invalid | LoginStatus::Denied)
    }
}

/// Shortens and escapes untrusted text for the log.
pub(super) fn quoted(text: &str) -> String {
    format!("`{}`", text.chars().take(QUOTED_CHARACTERS_MAX).collect::<String>().escape_debug())
}

/// Describes an OAuth error response for the log.
pub(super) fn describe_refusal(code: &str, description: &str) -> String {
    let hint = match code {
        "invalid_client" | "unauthorized_client" => " (check `client_id` and the client secret)",
        "invalid_scope" => " (check `scopes`)",
        _ => "",
    };
    format!("{} {}{hint}", quoted(code), quoted(description))
}
