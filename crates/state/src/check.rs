//! The definitions and statuses of the health checks that Consul clients register.
//!
//! These types are part of the wire and disk format.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Maximum number of checks per instance.
pub const CHECKS_MAX: usize = 8;

/// The checks of one instance. The list is never empty.
pub type Checks = Arc<[Check]>;

/// The status of a health check, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CheckStatus {
    /// The instance is healthy.
    Passing,
    /// The health check reports a problem, but the instance still gets requests.
    Warning,
    /// The health check has failed, so the instance gets no new requests.
    Critical,
}

/// The settings with which a health check was registered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckDefinition {
    /// The check's id. It is unique within the instance. Only instances of one service can share the id of a TTL check.
    pub id: Arc<str>,
    /// A display name.
    pub name: String,
    /// A free-form description.
    pub notes: String,
    /// Whether this is a TTL check or a probe.
    pub kind: CheckKind,
    /// The instance is removed once the check has been critical for so long.
    pub deregister_after_ms: Option<u64>,
}

/// Where the status of a check comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckKind {
    /// The instance must report its status within this many milliseconds. The first TTL check defines the TTL
    /// of the instance.
    Ttl(u64),
    /// The leader probes the instance.
    Probe(Probe),
}

/// The settings of an active health check. A probe goes to the host of its instance, unless its
/// [`ProbeOptions`](super::ProbeOptions) name another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The protocol and the request to send.
    pub protocol: ProbeProtocol,
    /// The port to probe on the instance's host.
    pub port: u16,
    /// The TLS settings, or `None` for plaintext.
    pub tls: Option<ProbeTls>,
    /// The time between two probes.
    pub interval_ms: u64,
    /// The timeout of one probe.
    pub timeout_ms: u64,
    /// The number of consecutive successes that end the critical status. 0 is treated as 1.
    pub successes: u32,
    /// The number of consecutive failures that make the check critical. 0 is treated as 1.
    pub failures: u32,
}

/// The protocol of a probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are the parts of a request")]
pub enum ProbeProtocol {
    /// Only opens a TCP connection.
    Tcp,
    /// Sends one HTTP request. `target` is the path and query.
    Http { method: String, target: String, headers: Vec<(String, String)>, body: String },
    /// Calls `grpc.health.v1.Health/Check`. An empty `service` checks the whole server.
    Grpc { service: String },
}

/// The TLS settings of a probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeTls {
    /// The TLS server name. If it is empty, the instance's host is used.
    pub server_name: String,
    /// Whether the certificate is verified.
    pub verifies: bool,
}

/// A check to register.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCheck {
    /// The check's settings.
    pub definition: Arc<CheckDefinition>,
    /// The initial status. It defaults to the status of the replaced check, or else to critical.
    pub status: Option<CheckStatus>,
}

/// A registered health check with its current status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The check's settings.
    pub definition: Arc<CheckDefinition>,
    /// The current status.
    pub status: CheckStatus,
    /// The output that was reported when the status last changed.
    pub output: Arc<str>,
    /// When the health check's status last changed, on the replicated clock. A new check starts one TTL or
    /// probe interval in the future, to leave time for its first result.
    pub(super) since_ms: u64,
    /// When the health check's TTL expires, on the replicated clock. It is `None` for a probe, and for the
    /// first TTL check, which expires with the instance.
    pub(super) deadline_ms: Option<u64>,
}

impl CheckDefinition {
    /// Returns the TTL, or `None` for a probe.
    #[must_use]
    pub fn ttl_ms(&self) -> Option<u64> {
        match self.kind {
            CheckKind::Ttl(ttl_ms) => Some(ttl_ms),
            CheckKind::Probe(_) => None,
        }
    }

    /// Returns the total length of the check's strings, which counts towards the registering client's quota.
    /// The formula must never change, because all nodes must refuse the same commands.
    pub(crate) fn text_bytes(&self) -> usize {
        let probe = match &self.kind {
            CheckKind::Ttl(_) => 0,
            CheckKind::Probe(Probe { protocol, tls, .. }) => {
                let request = match protocol {
                    ProbeProtocol::Tcp => 0,
                    ProbeProtocol::Grpc { service } => service.len(),
                    ProbeProtocol::Http { method, target, headers, body } => {
                        let headers: usize =
                            headers.iter().map(|(name, value)| name.len() + value.len()).sum();
                        method.len() + target.len() + headers + body.len()
                    }
                };
                request + tls.as_ref().map_or(0, |tls| tls.server_name.len())
            }
        };
        self.id.len() + self.name.len() + self.notes.len() + probe
    }
}

impl Check {
    /// Creates a check. `before` is the existing check with the same id, whose status the new check may
    /// inherit.
    pub(super) fn new(new: NewCheck, before: Option<&Self>, now_ms: u64) -> Self {
        let NewCheck { definition, status } = new;
        let before = before.filter(|before| status.is_none() && before.definition.kind == definition.kind);
        let period_ms = match &definition.kind {
            CheckKind::Ttl(ttl_ms) => *ttl_ms,
            CheckKind::Probe(probe) => probe.interval_ms,
        };
        Self {
            status: status.or(before.map(|before| before.status)).unwrap_or(CheckStatus::Critical),
            output: before.map_or_else(Arc::default, |before| before.output.clone()),
            since_ms: now_ms.saturating_add(period_ms),
            deadline_ms: definition.ttl_ms().map(|ttl_ms| now_ms.saturating_add(ttl_ms)),
            definition,
        }
    }

    /// Records a result and returns whether the check changed. The output is stored only if the status
    /// changes or there was no output yet.
    pub(super) fn record_result(&mut self, status: CheckStatus, output: &str, now_ms: u64) -> bool {
        let changes = self.status != status;
        if changes {
            (self.status, self.output, self.since_ms) = (status, output.into(), now_ms);
        }
        let explains = self.output.is_empty() && !output.is_empty();
        if explains {
            self.output = output.into();
        }
        changes || explains
    }

    /// Returns when the instance is deregistered if this health check stays critical.
    pub(super) fn deregisters_at_ms(&self) -> Option<u64> {
        let after_ms =
            self.definition.deregister_after_ms.filter(|_| self.status == CheckStatus::Critical)?;
        Some(self.since_ms.saturating_add(after_ms))
    }

    /// Returns when the health check becomes critical unless a heartbeat renews it.
    pub(super) fn fails_at_ms(&self) -> Option<u64> {
        self.deadline_ms.filter(|_| self.status != CheckStatus::Critical)
    }

    /// Returns the id that heartbeats use for this check of the instance `id`. The separator is a newline,
    /// which no instance id contains.
    #[must_use]
    pub fn heartbeat_id(&self, id: &Arc<str>) -> Arc<str> {
        match self.deadline_ms {
            None => id.clone(),
            Some(_) => format!("{id}\n{}", self.definition.id).into(),
        }
    }
}

/// Splits a [`Check::heartbeat_id`] into the instance id and the check id. Returns `None` for a plain
/// instance id.
pub(super) fn split_heartbeat_id(id: &str) -> Option<(&str, &str)> {
    id.split_once('\n')
}

/// Returns the total length of the strings in these checks.
pub(crate) fn checks_bytes(checks: &[Check]) -> usize {
    checks.iter().map(|check| check.definition.text_bytes()).sum()
}
