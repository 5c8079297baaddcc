//! The errors of the admin API, and their conversion to RFC 9457 `application/problem+json` responses.
//!
//! A write with an unknown outcome must be reported as [`ApiError::Unknown`], so that clients never assume
//! that the write had no effect.

use std::collections::BTreeMap;

use gogate_api as api;
use gogate_cluster::{
    ManageError, ProposeError, ReadError, RecordError,
    state::{NodeId, Refusal},
};
use gogate_config::problem::{Cause, Problem, shown};
use gogate_consumers::ConsumerRefusal;
use gogate_control::{
    compile::THIS_NODE,
    sites::switch::SwitchError,
    watch::{LEADERLESS_MAX, Refused},
};
use http::{HeaderValue, StatusCode, header};
use http_body_util::Full;

use super::response::{Response, json_bytes};

/// The reason why a call of the admin API failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum ApiError {
    /// The request is malformed.
    #[error("{0}")]
    Malformed(String),
    /// A browser sent the request from an origin that is not allowed.
    #[error(
        "a page of `{origin}` may not call this node: add its host to `admin.hosts` to allow it; nothing was done"
    )]
    Forbidden {
        /// The value of the `Origin` header.
        origin: String,
    },
    /// The `Host` header does not name this node. On a node without authentication, this may be a DNS
    /// rebinding attack.
    #[error(
        "`{host}` is not a name of this node: use its address, or add the host to `admin.hosts`; nothing was done"
    )]
    ForeignHost {
        /// The host name in the request.
        host: String,
    },
    /// The credential is missing or invalid.
    #[error("{detail}; nothing was done")]
    Unauthenticated {
        /// Explains which credential is required.
        detail: String,
        /// Whether the caller sent an unknown or revoked credential.
        is_wrong: bool,
    },
    /// The caller lacks the required permission.
    #[error("{detail}")]
    NotAllowed {
        /// Explains which permission is missing.
        detail: String,
    },
    /// The caller's address has sent too many invalid tokens.
    #[error(
        "unknown token, and too many wrong tokens from this address: try again in {seconds} s; nothing was done"
    )]
    TooManyGuesses {
        /// The seconds until the count of invalid tokens is reset.
        seconds: u64,
    },
    /// The caller exceeds `admin.change_rate`.
    #[error(
        "{caller} exceeds `admin.change_rate` ({per_second} per second): try again in {seconds} s; nothing was done"
    )]
    TooManyChanges {
        /// The caller's name and address.
        caller: String,
        /// The allowed number of changes per second.
        per_second: u32,
        /// The seconds until the caller may retry.
        seconds: u64,
    },
    /// The content type of the body is not supported.
    #[error("the body must be JSON: send `Content-Type: application/json`")]
    MediaType,
    /// The resource does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The path does not support the request's method.
    #[error("this path allows {allow}")]
    Method {
        /// The supported methods, formatted for the `Allow` header.
        allow: String,
    },
    /// A node cannot run the document, or another document is being activated.
    #[error("{detail}")]
    Conflict {
        /// Describes the conflict.
        detail: String,
        /// The reason of each node that has refused the document.
        refusals: Vec<Problem>,
        /// The state of the document on each node.
        nodes: BTreeMap<String, String>,
    },
    /// The operation is unsafe or not applicable in the current state.
    #[error("{0}")]
    Refused(String),
    /// The caller has forbidden the openings that this summary lists.
    #[error("the change would open access: {0}; nothing was changed")]
    OpensAccess(String),
    /// The cluster's secrets have reached their limit.
    #[error("{0}; nothing was changed")]
    SecretStoreFull(String),
    /// The document version is not yet active on every node.
    #[error("{detail}")]
    NotYet {
        /// Names the version and explains how to follow its activation.
        detail: String,
        /// The version that is pending.
        version: u64,
        /// The state of the document on each node.
        nodes: BTreeMap<String, String>,
    },
    /// The caller's version precondition failed.
    #[error("{detail}")]
    Stale {
        current: u64,
        /// Explains how to resolve the conflict.
        detail: String,
    },
    /// The request body exceeds the size limit.
    #[error("the body exceeds the maximum of {limit} bytes")]
    TooLarge {
        /// The maximum size in bytes.
        limit: usize,
    },
    /// The document or the instance is not valid.
    #[error("{}; nothing was changed", format_problem_count(.0.len()))]
    Invalid(Vec<Problem>),
    /// The call cannot be served at the moment. Nothing was written.
    #[error("{0}")]
    Unavailable(String),
    /// The node lacks the memory for the call, now or always. Nothing was changed.
    #[error("{0}")]
    OutOfMemory(String),
    /// The gRPC method is unknown.
    #[error(
        "this node does not implement this method; proto/gogate/v1/control.proto of its version lists them"
    )]
    NotImplemented,
    /// A watcher fell so far behind that its next event is no longer buffered.
    #[error(
        "this watcher is too slow: its next events are no longer kept; reconnect with the last event's id for a snapshot"
    )]
    TooSlow,
    /// The outcome is unknown. The write may have been applied, or may be applied later.
    #[error("{0}")]
    Unknown(String),
}

fn to_api_problem(problem: &Problem) -> api::InputProblem {
    let Problem { line, column, source, path, problem, suggestion, cause } = problem.clone();
    let (code, entry) = match cause.map(|cause| *cause) {
        Some(Cause::TooLarge) => ("too-large", None),
        Some(Cause::OutOfMemory) => ("out-of-memory", None),
        Some(Cause::NeedsUpgrade) => ("needs-upgrade", None),
        Some(Cause::CannotRun { entry }) => ("cannot-run", entry),
        _ => ("invalid", None),
    };
    let [line, column] = [line, column].map(|number| u32::try_from(number).ok().filter(|number| *number > 0));
    api::InputProblem { line, column, source, path, problem, suggestion, code: code.into(), entry }
}

fn format_problem_count(problems: usize) -> String {
    format!("{problems} problem{}", if problems == 1 { "" } else { "s" })
}

impl ApiError {
    /// Names this node in the problems that only it may have, because a client with several addresses does not know
    /// which node responded.
    pub(crate) fn naming_node(mut self, node: &str) -> Self {
        if let Self::Invalid(problems) = &mut self {
            for problem in problems {
                if problem.source.take_if(|source| source.as_str() == THIS_NODE).is_some() {
                    problem.problem = format!("refused by {node}: {}", problem.problem);
                }
            }
        }
        self
    }

    /// Returns the error for watches and blocking queries on a node that has no leader and may therefore miss
    /// changes.
    pub(crate) fn no_leader_error() -> Self {
        let seconds = LEADERLESS_MAX.as_secs();
        Self::Unavailable(format!(
            "this node has heard of no leader for {seconds} s and may miss changes: use another node, or add `stale`"
        ))
    }

    pub(crate) fn unknown_path(path: &str) -> Self {
        Self::NotFound(format!("there is no path `{}`; GET / lists them", shown(path)))
    }

    /// Returns the HTTP status, the stable title, and the last segment of the problem type's URN.
    fn status_title_and_type(&self) -> (StatusCode, &'static str, &'static str) {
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
            Self::OpensAccess(_) => (StatusCode::CONFLICT, "the change opens access", "opens-access"),
            Self::SecretStoreFull(_) => {
                (StatusCode::CONFLICT, "the secret store is full", "secret-store-full")
            }
            Self::NotYet { .. } => (StatusCode::GATEWAY_TIMEOUT, "not active on every node yet", "not-yet"),
            Self::Stale { .. } => (StatusCode::PRECONDITION_FAILED, "stale version", "stale"),
            Self::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "body too large", "too-large"),
            Self::Invalid(_) => (StatusCode::UNPROCESSABLE_ENTITY, "invalid", "invalid"),
            Self::Unavailable(_) | Self::OutOfMemory(_) => {
                (StatusCode::SERVICE_UNAVAILABLE, "unavailable", "unavailable")
            }
            Self::NotImplemented => (StatusCode::NOT_IMPLEMENTED, "not implemented", "not-implemented"),
            Self::TooSlow => (StatusCode::GONE, "too slow", "too-slow"),
            Self::Unknown(_) => (StatusCode::GATEWAY_TIMEOUT, "outcome unknown", "unknown-outcome"),
        }
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.status_title_and_type().0
    }

    /// Returns whether the same request can succeed later without anybody's intervention.
    fn can_retry_help(&self) -> bool {
        match self {
            Self::Unavailable(_)
            | Self::OutOfMemory(_)
            | Self::Unknown(_)
            | Self::TooManyChanges { .. }
            | Self::TooSlow => true,
            // Without the states of nodes, the conflict is with a version that is being activated.
            Self::Conflict { nodes, refusals, .. } => {
                nodes.is_empty()
                    || (!refusals.is_empty()
                        && refusals.iter().all(|own| own.cause.as_deref() == Some(&Cause::OutOfMemory)))
            }
            _ => false,
        }
    }

    /// Serializes the error as problem JSON. `leader` is included if a retry on another node may succeed.
    pub(crate) fn problem_json(&self, leader: Option<NodeId>) -> Vec<u8> {
        let (status, title, kind) = self.status_title_and_type();
        let is_retryable = matches!(self, Self::Unavailable(_) | Self::OutOfMemory(_) | Self::Unknown(_));
        json_bytes(&api::Problem {
            r#type: format!("urn:gogate:problem:{kind}"),
            title: title.into(),
            status: status.as_u16(),
            detail: self.to_string(),
            retryable: self.can_retry_help(),
            refusals: match self {
                Self::Conflict { refusals, .. } => refusals.iter().map(to_api_problem).collect(),
                Self::OutOfMemory(detail) => vec![to_api_problem(
                    &Problem::general(detail.clone(), None).with_cause(Cause::OutOfMemory),
                )],
                _ => Vec::new(),
            },
            leader: leader.filter(|_| is_retryable),
            current: if let Self::Stale { current, .. } = self { Some(*current) } else { None },
            version: if let Self::NotYet { version, .. } = self { Some(*version) } else { None },
            nodes: match self {
                Self::Conflict { nodes, .. } | Self::NotYet { nodes, .. } => Some(nodes.clone()),
                _ => None,
            },
            problems: if let Self::Invalid(problems) = self {
                Some(problems.iter().map(to_api_problem).collect())
            } else {
                None
            },
        })
    }

    /// Builds the HTTP error response. `leader` is included if a retry on another node may succeed.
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
                // RFC 6750, section 3 specifies the `WWW-Authenticate` header for bearer tokens.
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
            Self::Unavailable(_) | Self::OutOfMemory(_) => {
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

impl From<RecordError> for ApiError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Refused(refusal) => Refusal::Record(refusal).into(),
            RecordError::Propose(error) => error.into(),
        }
    }
}

impl From<SwitchError> for ApiError {
    fn from(error: SwitchError) -> Self {
        match error {
            SwitchError::Record(error) => error.into(),
            SwitchError::NotSwitched(_) => Self::Unavailable(error.to_string()),
            SwitchError::NotDurable(_) => Self::Unknown(error.to_string()),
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

impl From<ConsumerRefusal> for ApiError {
    fn from(refusal: ConsumerRefusal) -> Self {
        match refusal {
            ConsumerRefusal::UnknownConsumer(_)
            | ConsumerRefusal::UnknownKey(_)
            | ConsumerRefusal::UnknownBan => Self::NotFound(refusal.to_string()),
            _ => Self::Refused(refusal.to_string()),
        }
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        let detail = refusal.to_string();
        match refusal {
            Refusal::UnknownInstance { .. } | Refusal::UnknownVersion { .. } => Self::NotFound(detail),
            Refusal::StaleDocument { current, .. } => Self::Stale { current, detail },
            Refusal::RegistryFull { .. } | Refusal::UploadGone => Self::Unavailable(detail),
            Refusal::Replaced { .. } | Refusal::Record(_) | Refusal::Trial(_) => Self::Refused(detail),
            Refusal::Consumer(refusal) => refusal.into(),
            Refusal::Staging { .. } => {
                Self::Conflict { detail, nodes: BTreeMap::new(), refusals: Vec::new() }
            }
            Refusal::TooManyInstances { .. } | Refusal::TooManyBytes { .. } => Self::NotAllowed { detail },
            Refusal::UnknownCheck { .. } => Self::NotFound(detail),
            Refusal::CheckTaken { .. } | Refusal::TooManyChecks { .. } => Self::Malformed(detail),
            Refusal::KeyReused => Self::Invalid(vec![Problem::general(detail, None)]),
            // Admin handlers never propose the Raft commands that the state machine rejects for these
            // reasons, so a generic error is enough.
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
