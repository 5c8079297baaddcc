//! The admin API's response when it cannot do what was asked: one enum, one table.
//!
//! Invariant: a call whose outcome is not known is `Unknown` and nothing else (P5). Neighbours: every handler
//! returns [`ApiError`]; `response` alone turns it into RFC 9457 problem+json.

use std::collections::BTreeMap;

use gogate_api as api;
use gogate_cluster::{
    ManageError, ProposeError, ReadError,
    state::{NodeId, Refusal},
};
use http::{HeaderValue, StatusCode, header};
use http_body_util::Full;

use super::response::{Response, json_bytes};
use crate::{
    config::problem::{Problem, shown},
    control::watch::{LEADERLESS_MAX, Refused},
};

/// Why a call was not done.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum ApiError {
    /// The call itself is wrong.
    #[error("{0}")]
    Malformed(String),
    /// A page of somewhere else made a browser send it.
    #[error(
        "a page of `{origin}` may not call this node: add its host to `admin.hosts` to allow it; nothing was done"
    )]
    Forbidden {
        /// As the browser said.
        origin: String,
    },
    /// Without credentials, a name that is not this node's may be one of somebody else that was made to lead here.
    #[error(
        "`{host}` is not a name of this node: use its address, or add the host to `admin.hosts`; nothing was done"
    )]
    ForeignHost {
        /// As the caller said.
        host: String,
    },
    /// Nobody knows who calls.
    #[error("{detail}; nothing was done")]
    Unauthenticated {
        /// What to send.
        detail: String,
        /// Whether a token was sent that nobody has.
        is_wrong: bool,
    },
    /// Whoever calls may not.
    #[error("{detail}")]
    NotAllowed {
        /// Who may what.
        detail: String,
    },
    /// Too many wrong tokens came from there.
    #[error(
        "unknown token, and too many wrong tokens from this address: try again in {seconds} s; nothing was done"
    )]
    TooManyGuesses {
        /// Until the next wrong one is one of few again.
        seconds: u64,
    },
    /// The caller asks for changes too fast.
    #[error(
        "{caller} exceeds `admin.change_rate` ({per_second} per second): try again in {seconds} s; nothing was done"
    )]
    TooManyChanges {
        /// Who it is.
        caller: String,
        /// How many it may ask for.
        per_second: u32,
        /// Until it may ask again.
        seconds: u64,
    },
    /// The body is not in a format that the call takes.
    #[error("the body must be JSON: send `Content-Type: application/json`")]
    MediaType,
    /// Nothing is there.
    #[error("{0}")]
    NotFound(String),
    /// The path is known, the method is not.
    #[error("this path allows {allow}")]
    Method {
        /// What it takes, as `Allow` says it.
        allow: String,
    },
    /// A node cannot run what was asked for, or something else is under way.
    #[error("{detail}")]
    Conflict {
        /// Which node, and why.
        detail: String,
        /// What each node runs.
        nodes: BTreeMap<String, String>,
    },
    /// It would be unsafe, or makes no sense as things are.
    #[error("{0}")]
    Refused(String),
    /// It is written, and not every node runs it yet.
    #[error("{detail}")]
    NotYet {
        /// Which version, and what to do.
        detail: String,
        /// Its number.
        version: u64,
        /// What each node runs.
        nodes: BTreeMap<String, String>,
    },
    /// The caller knew another version.
    #[error("{detail}")]
    Stale {
        current: u64,
        /// What to do.
        detail: String,
    },
    /// The body has too many bytes.
    #[error("the body exceeds the maximum of {limit} bytes")]
    TooLarge {
        /// How many it may have.
        limit: usize,
    },
    /// The document or the instance is not valid.
    #[error("{}; nothing was changed", count(.0.len()))]
    Invalid(Vec<Problem>),
    /// Nothing was written, or nothing can be read, now.
    #[error("{0}")]
    Unavailable(String),
    /// The service has no such call.
    #[error(
        "this node does not implement this method; proto/gogate/v1/control.proto of its version lists them"
    )]
    NotImplemented,
    /// A watcher fell behind by more than this node keeps.
    #[error(
        "this watcher is too slow: its next events are no longer kept; reconnect with the last event's id for a snapshot"
    )]
    TooSlow,
    /// It may have been done, or may yet be.
    #[error("{0}")]
    Unknown(String),
}

fn input_problem(problem: &Problem) -> api::InputProblem {
    let Problem { line, column, source, path, problem, suggestion, .. } = problem.clone();
    let [line, column] = [line, column].map(|number| u32::try_from(number).ok().filter(|number| *number > 0));
    api::InputProblem { line, column, source, path, problem, suggestion }
}

fn count(problems: usize) -> String {
    format!("{problems} problem{}", if problems == 1 { "" } else { "s" })
}

impl ApiError {
    /// For watchers and calls that wait for a change, which may have happened elsewhere.
    pub(crate) fn leaderless() -> Self {
        let seconds = LEADERLESS_MAX.as_secs();
        Self::Unavailable(format!(
            "this node has heard of no leader for {seconds} s and may miss changes: use another node, or add `stale`"
        ))
    }

    pub(crate) fn unknown_path(path: &str) -> Self {
        Self::NotFound(format!("there is no path `{}`; GET / lists them", shown(path)))
    }

    /// The status, a title that never changes, and the last part of the type's URN.
    fn table(&self) -> (StatusCode, &'static str, &'static str) {
        match self {
            Self::Malformed(_) => (StatusCode::BAD_REQUEST, "malformed request", "malformed"),
            Self::Forbidden { .. } | Self::ForeignHost { .. } => {
                (StatusCode::FORBIDDEN, "forbidden", "forbidden")
            }
            Self::Unauthenticated { .. } => {
                (StatusCode::UNAUTHORIZED, "authentication required", "unauthenticated")
            }
            Self::NotAllowed { .. } => (StatusCode::FORBIDDEN, "not allowed", "not-allowed"),
            Self::TooManyGuesses { .. } => {
                (StatusCode::TOO_MANY_REQUESTS, "too many wrong tokens", "too-many")
            }
            Self::TooManyChanges { .. } => {
                (StatusCode::TOO_MANY_REQUESTS, "too many changes", "too-many-changes")
            }
            Self::MediaType => (StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported media type", "media-type"),
            Self::NotFound(_) => (StatusCode::NOT_FOUND, "not found", "not-found"),
            Self::Method { .. } => (StatusCode::METHOD_NOT_ALLOWED, "method not allowed", "method"),
            Self::Conflict { .. } => (StatusCode::CONFLICT, "conflict", "conflict"),
            Self::Refused(_) => (StatusCode::CONFLICT, "conflict", "conflict"),
            Self::NotYet { .. } => (StatusCode::GATEWAY_TIMEOUT, "not active on every node yet", "not-yet"),
            Self::Stale { .. } => (StatusCode::PRECONDITION_FAILED, "stale version", "stale"),
            Self::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "body too large", "too-large"),
            Self::Invalid(_) => (StatusCode::UNPROCESSABLE_ENTITY, "invalid", "invalid"),
            Self::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "unavailable", "unavailable"),
            Self::NotImplemented => (StatusCode::NOT_IMPLEMENTED, "not implemented", "not-implemented"),
            Self::TooSlow => (StatusCode::GONE, "too slow", "too-slow"),
            Self::Unknown(_) => (StatusCode::GATEWAY_TIMEOUT, "outcome unknown", "unknown-outcome"),
        }
    }

    /// The status of its response.
    pub(crate) fn status(&self) -> StatusCode {
        self.table().0
    }

    /// The problem in JSON; `leader` is told where another node may help.
    pub(crate) fn problem_json(&self, leader: Option<NodeId>) -> Vec<u8> {
        let (status, title, kind) = self.table();
        let helps = matches!(self, Self::Unavailable(_) | Self::Unknown(_));
        json_bytes(&api::Problem {
            r#type: format!("urn:gogate:problem:{kind}"),
            title: title.into(),
            status: status.as_u16(),
            detail: self.to_string(),
            leader: leader.filter(|_| helps),
            current: if let Self::Stale { current, .. } = self { Some(*current) } else { None },
            version: if let Self::NotYet { version, .. } = self { Some(*version) } else { None },
            nodes: match self {
                Self::Conflict { nodes, .. } | Self::NotYet { nodes, .. } => Some(nodes.clone()),
                _ => None,
            },
            problems: if let Self::Invalid(problems) = self {
                Some(problems.iter().map(input_problem).collect())
            } else {
                None
            },
        })
    }

    /// The response; `leader` is told where another node may help.
    pub(crate) fn response(&self, leader: Option<NodeId>) -> Response {
        let mut response = Response::new(Full::new(self.problem_json(leader).into()).into());
        *response.status_mut() = self.status();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        match self {
            Self::Method { allow } => {
                let allow = HeaderValue::try_from(allow).expect("methods and commas make a header value");
                headers.insert(header::ALLOW, allow);
            }
            Self::Unauthenticated { is_wrong, .. } => {
                // RFC 6750, 3.
                let challenge = if *is_wrong {
                    "Bearer realm=\"gogate\", error=\"invalid_token\""
                } else {
                    "Bearer realm=\"gogate\""
                };
                headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
            }
            Self::TooManyGuesses { seconds } | Self::TooManyChanges { seconds, .. } => {
                headers.insert(header::RETRY_AFTER, HeaderValue::from(*seconds));
            }
            Self::Unavailable(_) => {
                headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
            }
            _ => {}
        }
        response
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotDone { .. } => Self::Unavailable(error.to_string()),
            ProposeError::Unknown { .. } => Self::Unknown(error.to_string()),
        }
    }
}

impl From<ManageError> for ApiError {
    fn from(error: ManageError) -> Self {
        let detail = error.to_string();
        match error {
            ManageError::UnknownNode(_) => Self::NotFound(detail),
            ManageError::Refused(_) => Self::Refused(detail),
            ManageError::NotDone(_) => Self::Unavailable(detail),
            ManageError::Unknown(_) => Self::Unknown(detail),
        }
    }
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        Self::Unavailable(error.reason)
    }
}

impl From<Refused> for ApiError {
    fn from(refused: Refused) -> Self {
        Self::Unavailable(refused.to_string())
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        let detail = refusal.to_string();
        match refusal {
            Refusal::UnknownInstance { .. } | Refusal::UnknownVersion { .. } => Self::NotFound(detail),
            Refusal::StaleDocument { current, .. } => Self::Stale { current, detail },
            Refusal::RegistryFull { .. } | Refusal::UploadGone => Self::Unavailable(detail),
            Refusal::Replaced { .. } => Self::Refused(detail),
            Refusal::Staging { .. } => Self::Conflict { detail, nodes: BTreeMap::new() },
            Refusal::TooManyInstances { .. } | Refusal::TooManyBytes { .. } => Self::NotAllowed { detail },
            Refusal::UnknownCheck { .. } => Self::NotFound(detail),
            Refusal::CheckTaken { .. } | Refusal::TooManyChecks { .. } => Self::Malformed(detail),
            Refusal::KeyReused => Self::Invalid(vec![Problem::general(detail, None)]),
            // None of these is proposed through this API.
            Refusal::NotEmpty { .. }
            | Refusal::RestoreLost
            | Refusal::SealedChanged { .. }
            | Refusal::OtherKey
            | Refusal::SealedFull
            | Refusal::UsedNode { .. }
            | Refusal::UnknownNode { .. }
            | Refusal::NotStaged { .. } => Self::Malformed(detail),
        }
    }
}
