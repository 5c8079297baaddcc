//! The ways in which an endpoint can fail to deliver a response.

use gogate_http::framing::line::ParseError;

/// The reason why a response is missing or incomplete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseError {
    /// The connection ended.
    Closed,
    /// The endpoint sent an invalid response, for the given reason.
    Malformed(&'static str),
    /// The response head or trailers exceed their size limit.
    TooLarge,
    /// The endpoint does not use the configured protocol. The string is a hint on how to fix the
    /// configuration.
    OtherProtocol(&'static str),
    /// Reading the client's request body failed. The body reader holds the detailed error.
    Body,
}

impl From<ParseError> for ResponseError {
    fn from(wrong: ParseError) -> Self {
        tracing::debug!(?wrong, "invalid response from an endpoint");
        match wrong {
            ParseError::Malformed(cause) => Self::Malformed(cause),
            ParseError::TooLarge => Self::TooLarge,
            ParseError::OtherProtocol(hint) => Self::OtherProtocol(hint),
        }
    }
}
