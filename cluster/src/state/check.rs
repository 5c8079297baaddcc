//! Checks of instances, as Consul's clients register them: what one is, and what it last said.
//!
//! Invariant: these types are the wire and disk format. Neighbours: `registry::checks` keeps them with their instances.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Checks of one instance.
pub const CHECKS_MAX: usize = 8;

/// The checks of one instance: at least one.
pub type Checks = Arc<[Check]>;

/// What a check says, from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CheckStatus {
    /// All is well.
    Passing,
    /// The instance still gets requests.
    Warning,
    /// It is held back.
    Critical,
}

/// A check as it was registered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckDefinition {
    /// Unique in its instance, and among all checks with a TTL.
    pub id: Arc<str>,
    /// For people.
    pub name: String,
    /// For people.
    pub notes: String,
    /// Where its status comes from.
    pub kind: CheckKind,
    /// The instance is removed once the check has been critical for so long.
    pub deregister_after_ms: Option<u64>,
}

/// Where the status of a check comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckKind {
    /// The instance reports it, at least once in so many milliseconds. The first such check has the TTL of the instance.
    Ttl(u64),
    /// The leader asks the instance.
    Probe(Probe),
}

/// How an instance is asked. It names no host: a probe goes to that of its instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// What is spoken.
    pub protocol: ProbeProtocol,
    /// At the instance's host.
    pub port: u16,
    /// None: in clear text.
    pub tls: Option<ProbeTls>,
    /// Between two probes.
    pub interval_ms: u64,
    /// For one probe.
    pub timeout_ms: u64,
    /// Good probes in a row that end the status critical; 0 is 1.
    pub successes: u32,
    /// Failed probes in a row that begin it; 0 is 1.
    pub failures: u32,
}

/// What a probe speaks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are the parts of a request")]
pub enum ProbeProtocol {
    /// It only connects.
    Tcp,
    /// One request; `target` is its path and query.
    Http { method: String, target: String, headers: Vec<(String, String)>, body: String },
    /// `grpc.health.v1.Health/Check`; an empty `service` is the server as a whole.
    Grpc { service: String },
}

/// How a probe speaks TLS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeTls {
    /// Empty: the instance's host.
    pub server_name: String,
    /// Whether the certificate is verified.
    pub verifies: bool,
}

/// A check to be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCheck {
    /// What it is.
    pub definition: Arc<CheckDefinition>,
    /// None: that of the check which it replaces, or else critical.
    pub status: Option<CheckStatus>,
}

/// A check of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// What it is.
    pub definition: Arc<CheckDefinition>,
    /// What it says.
    pub status: CheckStatus,
    /// What was said when the status last changed.
    pub output: Arc<str>,
    /// From when its status counts, on the log clock. A new check has one period before that: nobody could hear of it yet.
    pub(super) since_ms: u64,
    /// When its TTL ends, on the log clock; none: it has none, or that of its instance.
    pub(super) deadline_ms: Option<u64>,
}

// === impl CheckDefinition ===

impl CheckDefinition {
    /// None: it is a probe.
    #[must_use]
    pub fn ttl_ms(&self) -> Option<u64> {
        match self.kind {
            CheckKind::Ttl(ttl_ms) => Some(ttl_ms),
            CheckKind::Probe(_) => None,
        }
    }

    /// The bytes of its texts, by which registrars are bounded: as it is for ever, since all nodes must refuse the same.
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

// === impl Check ===

impl Check {
    /// `before`: the check of the same id that it replaces.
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

    /// Whether that changes it: another status does, and the first output of the one that it has.
    pub(super) fn set(&mut self, status: CheckStatus, output: &str, now_ms: u64) -> bool {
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

    /// When it has its instance removed, on the log clock.
    pub(super) fn removes_at_ms(&self) -> Option<u64> {
        let after_ms =
            self.definition.deregister_after_ms.filter(|_| self.status == CheckStatus::Critical)?;
        Some(self.since_ms.saturating_add(after_ms))
    }

    /// When it turns critical unless it is heard from, on the log clock.
    pub(super) fn fails_at_ms(&self) -> Option<u64> {
        self.deadline_ms.filter(|_| self.status != CheckStatus::Critical)
    }

    /// The id under which heartbeats of this check of the instance `id` travel. No id of an instance has a line break.
    #[must_use]
    pub fn heartbeat_id(&self, id: &Arc<str>) -> Arc<str> {
        match self.deadline_ms {
            None => id.clone(),
            Some(_) => format!("{id}\n{}", self.definition.id).into(),
        }
    }
}

/// The instance and the check that [`Check::heartbeat_id`] names; none: it is the id of an instance.
pub(super) fn of_heartbeat(id: &str) -> Option<(&str, &str)> {
    id.split_once('\n')
}

/// The bytes of the texts of these checks.
pub(crate) fn checks_bytes(checks: &[Check]) -> usize {
    checks.iter().map(|check| check.definition.text_bytes()).sum()
}
