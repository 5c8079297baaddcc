//! The history of a run: the start and end of every operation, and every fault.
//!
//! The history is kept in memory and written to `history.jsonl`. `--check` reads the files of earlier runs,
//! so serialized names must not change.
//!
//! An operation's start is recorded before its first byte is sent, and its end after the response is read, so
//! the recorded interval contains the real one. All times are microseconds since the start of the run, on one
//! monotonic clock.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufRead, BufReader, BufWriter, Write},
    path::Path,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use serde::{Deserialize, Deserializer, Serialize, de};

/// One line of the history file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// A client is about to send a request.
    Invoke {
        at_us: u64,
        /// The operation id, which is unique within the run.
        op: u64,
        client: String,
        node: String,
        call: Call,
    },
    /// An operation ended, possibly with an unknown outcome.
    Done {
        at_us: u64,
        /// The operation id from the matching `Invoke` event.
        op: u64,
        outcome: Outcome,
    },
    /// A watcher received an event.
    Watched { at_us: u64, watcher: String, node: String, index: u64, told: WatchEvent },
    /// A fault was injected or removed.
    Fault { at_us: u64, fault: Fault },
    /// The harness saw a node misbehave, for example by crashing. This is always a violation.
    Finding {
        at_us: u64,
        node: String,
        problem: String,
        /// The last lines of the node's log.
        log: String,
    },
}

/// An event that a watcher receives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "told", rename_all = "snake_case")]
pub enum WatchEvent {
    /// The content hashes of all instances, by id.
    Snapshot { instances: BTreeMap<String, String> },
    /// An instance was registered, updated or removed.
    Change {
        id: String,
        /// The new content hash, or `None` if the instance was removed.
        content: Option<String>,
    },
}

/// A request that a client sends to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "call", rename_all = "snake_case")]
pub enum Call {
    /// Add or replace an instance.
    Register {
        id: String,
        /// The [`content_hash`] of the instance.
        content: String,
        /// The time to live without a heartbeat. 0 disables expiry.
        #[serde(default)]
        ttl_ms: u64,
        /// Describes a deliberate error in the request. If set, the node must reject the registration.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        flaw: Option<String>,
    },
    /// Remove an instance.
    Deregister { id: String },
    /// Send a heartbeat for an instance.
    Heartbeat { id: String },
    /// Send a heartbeat that is valid only for the registration with this epoch.
    HeartbeatEpoch { id: String, epoch: u64 },
    /// Remove an instance only if it still has this epoch.
    DeregisterEpoch { id: String, epoch: u64 },
    /// Read an instance.
    Get { id: String },
    /// Read all instances.
    List {
        /// Whether the node may respond from its local state, which may be outdated.
        stale: bool,
    },
    /// Long-poll the list of instances.
    Wait {
        /// The service to list, or `None` for all services.
        service: Option<String>,
        /// The index after which to wait for a change. With `None`, the node responds immediately.
        since: Option<u64>,
    },
    /// Replace the gateway document.
    PutConfig {
        /// A unique string that identifies this document.
        marker: String,
        /// The version that is to be replaced.
        if_match: u64,
        /// Describes a deliberate error in the request. If set, the node must reject the document.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        flaw: Option<String>,
    },
    /// Read the gateway document.
    GetConfig {
        /// Whether the node may respond from its local state, which may be outdated.
        stale: bool,
        /// The version to read, or `None` for the current version.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        version: Option<u64>,
    },
    /// Read the current leader and term.
    Status,
    /// Read the member list.
    Members,
    /// Change the membership or transfer leadership.
    Change(Change),
    /// Request the unique string with which a proxy identifies its active gateway document.
    Serve,
    /// Send a request through the proxy to a route that is always available.
    Request,
    /// Renew a certificate.
    Renew { name: String },
    /// Perform a TLS handshake to get the proxy's certificate for a host.
    Handshake { host: String },
}

/// A membership change or leadership transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "snake_case")]
pub enum Change {
    /// Add a node that is waiting to join.
    Add {
        name: String,
        /// Whether the node joins as a non-voting learner.
        learner: bool,
    },
    /// Promote a learner to a voter.
    Promote { id: u64 },
    /// Remove a member permanently.
    Remove { id: u64 },
    /// Wait until a new node automatically replaces the dead member with the same name.
    Replace {
        name: String,
        /// The id of the dead member.
        dead: u64,
    },
    /// Transfer leadership to another voter.
    Transfer {
        /// The id of the new leader, or `None` to let the current leader choose.
        to: Option<u64>,
    },
}

/// A cluster member, as reported in a node's member list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    pub voter: bool,
}

/// The outcome of an operation, as far as the client can know it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum Outcome {
    /// The node acknowledged the operation.
    Ok {
        #[serde(default)]
        seen: Observation,
    },
    /// The operation did not take effect and never will.
    Fail {
        /// The response status, or `None` if the request was never sent.
        status: Option<u16>,
        /// The start of the response body, or the connection error.
        reason: String,
    },
    /// The operation may have taken effect, or may still take effect later.
    Unknown {
        /// The response's status, if there was one.
        status: Option<u16>,
        /// The start of the response body, or the connection error.
        reason: String,
    },
}

/// The data that a client observed in a successful response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "saw", rename_all = "snake_case")]
pub enum Observation {
    /// The response contained no data that the checker needs.
    #[default]
    Nothing,
    /// An instance was registered.
    Registered {
        /// Whether the instance id was new.
        created: bool,
        epoch: u64,
    },
    /// An instance was removed.
    Removed {
        /// The cluster index of the removal.
        index: u64,
    },
    /// The result of reading one instance.
    Instance {
        /// The [`content_hash`] of the instance.
        content: String,
        #[serde(default)]
        epoch: u64,
    },
    /// The result of listing instances.
    Instances {
        /// The cluster index from the `X-Gogate-Index` header.
        index: u64,
        /// The content hashes by instance id.
        instances: BTreeMap<String, String>,
    },
    /// A proxy responded with the marker that identifies its active document.
    Served { marker: String },
    /// The certificate that a proxy presented in a successful handshake.
    Certificate {
        fingerprint: String,
        /// True if the cluster's CA issued the certificate, and false if it is self-signed.
        is_issued: bool,
    },
    /// The handshake failed with a TLS error, such as a wrong key or host name.
    BadHandshake { reason: String },
    /// The version assigned to a newly written document.
    Version { version: u64 },
    /// The result of reading the gateway document. Version 0 means that no document exists.
    Document {
        version: u64,
        /// The unique string that identifies the document, if it contains one.
        marker: Option<String>,
    },
    /// The leader and term that one node reports.
    Leader {
        /// The leader's name, or `None` if the node knows no leader.
        leader: Option<String>,
        /// The leader's node id.
        #[serde(default)]
        id: Option<u64>,
        term: u64,
        /// The last log index that the responding node has applied.
        applied: u64,
    },
    /// The members that one node reports, by node id.
    Members {
        #[serde(deserialize_with = "deserialize_members")]
        members: BTreeMap<u64, Member>,
    },
    /// The member affected by a membership change, or the new leader after a transfer.
    Node { id: u64 },
}

/// A record of injecting or removing a fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    pub kind: FaultKind,
    pub nodes: Vec<String>,
    pub status: FaultStatus,
    /// Human-readable details for the report's timeline.
    pub note: String,
}

/// The action that starts or ends a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// The node was killed with SIGKILL.
    Kill,
    /// The node is sent SIGTERM.
    Stop,
    /// The disk of a killed node lost unsynced data.
    PowerCut,
    /// The node's process was started.
    Start,
    /// A follower was partitioned from all other nodes in both directions.
    Cut,
    /// The partition of a follower was healed.
    Heal,
    /// A partitioned follower has rejoined and caught up. This ends the period in which the leader must not
    /// change.
    Settled,
    /// The node serves requests again after a restart.
    Serves,
    /// The node was paused with SIGSTOP.
    Pause,
    /// The node was resumed with SIGCONT.
    Continue,
    /// Links between nodes were cut.
    Partition,
    /// The cut links were restored. The status shows whether the partition blocked any traffic.
    Rejoin,
    /// Latency was added to links between nodes.
    Delay,
    /// The added latency was removed. The status shows whether any traffic was delayed.
    #[serde(rename = "hasten")]
    DelayEnd,
    /// The node's wall clock was skewed.
    ClockOff,
    /// The wall clock was reset. The status shows whether libfaketime was loaded in the node.
    ClockRight,
    /// The node's limit on file size or open descriptors was set to zero.
    Exhaust,
    /// The node's resource limit was restored.
    #[serde(rename = "relieve")]
    ExhaustEnd,
    /// Links or disks were slowed down or partly blocked. The fault record lists the healthy nodes, which
    /// must still acknowledge writes.
    Impair,
    /// The link or disk fault that began with `Impair` is about to end. The fault's status shows whether it
    /// delayed or blocked anything.
    Repair,
}

/// Whether a fault took effect. Only `Installed` faults count towards a conclusive run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultStatus {
    /// The fault took effect.
    Installed,
    /// The fault had nothing to affect, for example because the node was already down.
    Skipped,
    /// There is no evidence that the fault took effect.
    Indeterminate,
}

/// A thread-safe recorder of history events.
pub struct Recorder {
    start: Instant,
    next_op: AtomicU64,
    outcome_counts: OutcomeCounts,
    inner: Mutex<RecorderState>,
}

/// The number of finished operations by outcome, for progress output.
#[derive(Debug, Default)]
pub struct OutcomeCounts {
    pub ok: AtomicU64,
    pub fail: AtomicU64,
    pub unknown: AtomicU64,
}

struct RecorderState {
    events: Vec<Event>,
    file: BufWriter<File>,
    /// The first error from writing the history file, which [`Recorder::finish`] returns.
    write_error: Option<io::Error>,
}

/// An operation, combined from its `Invoke` and `Done` events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Operation {
    /// The operation id, which is unique within the run.
    pub op: u64,
    pub client: String,
    pub node: String,
    pub call: Call,
    pub invoked_us: u64,
    /// The end time, or `None` if the operation never finished.
    pub ended_us: Option<u64>,
    /// The outcome, which is unknown if the operation never finished.
    pub outcome: Outcome,
}

impl Outcome {
    /// Returns whether the operation was acknowledged.
    pub fn is_ok(&self) -> bool {
        matches!(self, Self::Ok { .. })
    }
}

impl Recorder {
    /// Creates a recorder that writes to `file`, truncating it if it exists.
    pub fn create(file: &Path) -> io::Result<Self> {
        let file = BufWriter::new(File::create(file)?);
        Ok(Self {
            start: Instant::now(),
            next_op: AtomicU64::new(0),
            outcome_counts: OutcomeCounts::default(),
            inner: Mutex::new(RecorderState { events: Vec::new(), file, write_error: None }),
        })
    }

    /// Returns the microseconds since recording started.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub fn outcome_counts(&self) -> &OutcomeCounts {
        &self.outcome_counts
    }

    /// Records the start of an operation and returns its id. Call this before sending the first byte.
    pub fn record_invocation(&self, client: &str, node: &str, call: Call) -> u64 {
        let op = self.next_op.fetch_add(1, Ordering::Relaxed);
        self.push(|at_us| Event::Invoke {
            at_us,
            op,
            client: client.to_owned(),
            node: node.to_owned(),
            call,
        });
        op
    }

    /// Records the end of an operation. Call this after reading the response.
    pub fn record_completion(&self, op: u64, outcome: Outcome) {
        let counter = match &outcome {
            Outcome::Ok { .. } => &self.outcome_counts.ok,
            Outcome::Fail { .. } => &self.outcome_counts.fail,
            Outcome::Unknown { .. } => &self.outcome_counts.unknown,
        };
        counter.fetch_add(1, Ordering::Relaxed);
        self.push(|at_us| Event::Done { at_us, op, outcome });
    }

    /// Records an event that a watcher received.
    pub fn record_watch_event(&self, watcher: &str, node: &str, index: u64, told: WatchEvent) {
        let (watcher, node) = (watcher.to_owned(), node.to_owned());
        self.push(|at_us| Event::Watched { at_us, watcher, node, index, told });
    }

    /// Records a fault at the current time.
    pub fn fault(&self, fault: Fault) {
        self.push(|at_us| Event::Fault { at_us, fault });
    }

    /// Records a fault that happened at the earlier time `at_us`.
    pub fn record_fault_at(&self, at_us: u64, fault: Fault) {
        self.push(|_| Event::Fault { at_us, fault });
    }

    /// Records that a node misbehaved, together with the end of its log.
    pub fn record_violation(&self, node: &str, problem: String, log: String) {
        self.push(|at_us| Event::Finding { at_us, node: node.to_owned(), problem, log });
    }

    /// Flushes the history file and returns all recorded events.
    pub fn finish(&self) -> io::Result<Vec<Event>> {
        let mut inner = self.inner.lock().expect("no thread panics while it records");
        inner.file.flush()?;
        match inner.write_error.take() {
            Some(error) => Err(error),
            None => Ok(std::mem::take(&mut inner.events)),
        }
    }

    /// Appends an event. The clock is read under the lock, so that events are in chronological order.
    fn push(&self, event: impl FnOnce(u64) -> Event) {
        let mut inner = self.inner.lock().expect("no thread panics while it records");
        let event = event(self.now_us());
        let written = serde_json::to_writer(&mut inner.file, &event)
            .map_err(io::Error::from)
            .and_then(|()| inner.file.write_all(b"\n"));
        if let Err(error) = written {
            inner.write_error.get_or_insert(error);
        }
        inner.events.push(event);
    }
}

/// Reads a history that was written by an earlier run.
pub fn read(path: &Path) -> io::Result<Vec<Event>> {
    let mut events = Vec::new();
    for (number, line) in BufReader::new(File::open(path)?).lines().enumerate() {
        let line = line?;
        let event = serde_json::from_str(&line)
            .map_err(|error| io::Error::other(format!("{}:{}: {error}", path.display(), number + 1)))?;
        events.push(event);
    }
    Ok(events)
}

/// Deserializes members by node id. The ids are parsed explicitly, because JSON keys are strings and serde
/// does not convert them to integers inside an internally tagged enum.
fn deserialize_members<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<u64, Member>, D::Error> {
    let members = BTreeMap::<String, Member>::deserialize(deserializer)?;
    members
        .into_iter()
        .map(|(id, member)| id.parse().map(|id| (id, member)).map_err(de::Error::custom))
        .collect()
}

/// Pairs `Invoke` and `Done` events into operations, sorted by start time.
pub fn operations(events: &[Event]) -> Vec<Operation> {
    let mut operations: Vec<Operation> = Vec::new();
    let mut position = BTreeMap::new();
    for event in events {
        match event {
            Event::Invoke { at_us, op, client, node, call } => {
                position.insert(*op, operations.len());
                operations.push(Operation {
                    op: *op,
                    client: client.clone(),
                    node: node.clone(),
                    call: call.clone(),
                    invoked_us: *at_us,
                    ended_us: None,
                    outcome: Outcome::Unknown {
                        status: None,
                        reason: "the operation never finished".to_owned(),
                    },
                });
            }
            Event::Done { at_us, op, outcome } => {
                if let Some(operation) = position.get(op).and_then(|index| operations.get_mut(*index)) {
                    operation.ended_us = Some(*at_us);
                    operation.outcome = outcome.clone();
                }
            }
            Event::Watched { .. } | Event::Fault { .. } | Event::Finding { .. } => {}
        }
    }
    operations
}

/// Returns the FNV-1a hash of an instance's fields. Each field is prefixed with its length, so that field
/// boundaries affect the hash.
pub fn content_hash<'a>(parts: impl IntoIterator<Item = &'a str>) -> String {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for part in parts {
        let length = (part.len() as u64).to_le_bytes();
        for byte in length.iter().chain(part.as_bytes()) {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
    format!("{hash:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_round_trips_through_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        let recorder = Recorder::create(&path).unwrap();
        let call = Call::Register { id: "a".to_owned(), content: content_hash(["x"]), ttl_ms: 0, flaw: None };
        let op = recorder.record_invocation("c0", "n1", call);
        recorder.fault(Fault {
            kind: FaultKind::Kill,
            nodes: vec!["n1".to_owned()],
            status: FaultStatus::Installed,
            note: String::new(),
        });
        recorder.record_completion(op, Outcome::Ok { seen: Observation::Nothing });
        recorder.record_violation("n1", "it ended by itself".to_owned(), "log".to_owned());
        let open = recorder.record_invocation("c0", "n2", Call::Status);
        let events = recorder.finish().unwrap();

        assert_eq!(read(&path).unwrap(), events);
        let operations = operations(&events);
        assert_eq!(operations.len(), 2);
        assert!(operations[0].invoked_us <= operations[0].ended_us.unwrap());
        assert_eq!(operations[0].outcome, Outcome::Ok { seen: Observation::Nothing });
        assert_eq!(operations[1].op, open);
        assert!(matches!(operations[1].outcome, Outcome::Unknown { .. }));
    }

    #[test]
    fn member_list_round_trips_through_json() {
        let members = [(1, Member { name: "n1".to_owned(), voter: true })].into();
        let outcome = Outcome::Ok { seen: Observation::Members { members } };
        let event = Event::Done { at_us: 1, op: 0, outcome };
        let line = serde_json::to_string(&event).unwrap();
        assert_eq!(serde_json::from_str::<Event>(&line).unwrap(), event);
    }

    #[test]
    fn content_hash_depends_on_field_boundaries() {
        assert_ne!(content_hash(["ab", "c"]), content_hash(["a", "bc"]));
        assert_eq!(content_hash(["ab", "c"]), content_hash(["ab", "c"]));
    }
}
