//! The commands of the replicated state machine, and their outcomes.
//!
//! These types are the wire and disk format (`codec`). Add variants only at the end and under a new
//! format number, and never change their fields. A node stops on an unknown variant instead of skipping it.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use gogate_consumers::{ConsumerChange, ConsumerRefusal, Receipt, RestoreItem, internal::BatchWithTargets};
use serde::{Deserialize, Serialize};

use super::{
    budget::Grant,
    check::{CheckStatus, Checks, NewCheck},
    consul::{ConsulDetails, ConsulDetailsList, ProbeOptions, TaggedAddresses, TaggedAddressesList},
    decision::Decision,
    delta::DocumentDelta,
    edit::DocumentEdit,
    held::HoldReason,
    instance_set::InstanceSet,
    records::{RecordRefusal, RecordWrite},
    revisions::VersionDescription,
    shared_text::{SharedText, Splice},
    trials::{TrialRefusal, TrialTerms},
    types::{Instance, NodeId, Version},
};

/// A proposed change to the state, executed by [`super::State::apply`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Advances the replicated clock and renews the instances that sent heartbeats.
    Tick {
        /// The time by which the replicated clock advances, or 0 for a leader's first `Tick`. The leader
        /// replaces a nonzero value with the measured time when it builds the log entry. If the heartbeats
        /// are split over several `Tick` commands, all but the last carry 0.
        elapsed_ms: u64,
        /// The instance heartbeats that any node has received since the previous `Tick` command.
        heartbeats: Vec<Heartbeat>,
    },
    /// Adds an instance, or replaces the one of the same id.
    Register(Registration),
    /// Removes an instance.
    Deregister {
        /// The instance id.
        id: Arc<str>,
    },
    /// Stages a new version of the gateway configuration, so that the nodes can validate it before
    /// activation.
    PutDocument(NewDocument),
    /// Stages a new configuration version with the content of an older version.
    RollbackDocument {
        /// The configuration version to roll back to.
        to: u64,
        /// If set, the command is refused unless this is the current version.
        expected: Option<u64>,
        /// The author of the change.
        by: String,
        /// The proposer's Unix time in milliseconds, for display only.
        at_ms: u64,
    },
    /// Assigns a node an id that is never reused. A retry from the same data directory returns the same id.
    AdmitNode(NewNode),
    /// Makes the staged document current, after every live node has confirmed that it can run it.
    ActivateDocument {
        /// The number of the configuration version to activate.
        version: u64,
    },
    /// Discards the staged document, because a live node cannot run it.
    RefuseDocument {
        /// The number of the configuration version to discard.
        version: u64,
        /// An error message that names the node that rejected the configuration, and the cause.
        reason: String,
    },
    /// Executes a command at most once per idempotency key. A retry returns the first outcome.
    Once {
        /// The idempotency key.
        key: Arc<str>,
        /// A hash of the request. Reusing the key with another fingerprint is refused.
        fingerprint: [u8; 16],
        /// The command to execute, which is never another `Once`.
        command: Box<Command>,
    },
    /// Removes a node permanently. Its id is never used again.
    RetireNode {
        /// The node to remove.
        node: NodeId,
    },
    /// Stores one chunk of a value that is too large for a log entry. Readers do not see the chunk.
    StorePart {
        /// The random id of the upload.
        upload: u64,
        /// The zero-based number of the chunk.
        part: u32,
        /// The chunk's data.
        bytes: Bytes,
    },
    /// Stages a document whose content was uploaded with `StorePart`.
    PutUploaded {
        /// The id of the upload.
        upload: u64,
        /// The expected number of chunks.
        parts: u32,
        /// The document's metadata, with an empty `content`.
        document: NewDocument,
    },
    /// One step of restoring a backup.
    Restore {
        /// The random id of the restore. Beginning another restore aborts this one.
        restore: u64,
        /// The zero-based position of this command among those that restore the backup. A duplicate has no
        /// effect.
        part: u64,
        /// The backup data, or the marker that begins or finishes the restore.
        step: RestoreStep,
    },
    /// Raises the cluster's storage format, once every member supports the new one.
    RaiseFormat {
        /// The new format. A value below the current format has no effect.
        to: u8,
    },
    /// Grants nodes time-limited shares of cluster-wide rate limits, capped at the unallocated capacity.
    Lease(Vec<Grant>),
    /// Registers an instance, subject to the quota of the client that registers it.
    RegisterLimited {
        /// The instance to register.
        registration: Registration,
        /// The caller and its quota.
        registrar: Registrar,
    },
    /// Like `Deregister`, but refused if the instance has registered again since `epoch`.
    DeregisterEpoch {
        /// The instance id.
        id: Arc<str>,
        /// The number that identifies the registration to remove (see [`Instance::epoch`]).
        epoch: u64,
    },
    /// Excludes an instance from load balancing. The exclusion persists if the same id registers again.
    HoldBack {
        /// The instance id.
        id: Arc<str>,
        /// Why the instance is taken out of load balancing. Repeating a reason replaces its duration.
        reason: HoldReason,
        /// How long the instance gets no new requests, or `None` for until a `Release` command.
        for_ms: Option<u64>,
        /// The proposer's Unix time in milliseconds, for display only.
        at_ms: u64,
    },
    /// Undoes a `HoldBack` command. The instance gets requests again unless it is held back for another
    /// reason.
    Release {
        /// The instance id.
        id: Arc<str>,
        /// The reason that was given in the `HoldBack` command to undo.
        reason: HoldReason,
    },
    /// Changes an encrypted secret, or the wrapped copies of the encryption key.
    Seal(Seal),
    /// Changes an instance or its health checks on behalf of a Consul client.
    Check(CheckChange),
    /// Applies all of these writes to the record tables, or none.
    WriteRecords(Vec<RecordWrite>),
    /// Changes consumers, their usage, or bans.
    Consumers(ConsumerChange),
    /// Executes a command and, if it succeeds, records a step of a rollout in the same entry.
    Rollout {
        /// The step to record.
        step: RolloutStep,
        /// The command that stages a document or writes a canary's progress.
        command: Box<Command>,
    },
    /// Ends the trial of a version without changing the document.
    EndTrial(Decision),
    /// Replaces all members of a service's instance set, or changes nothing. Other instances of the service stay.
    ReplaceInstances {
        /// The service and its new members.
        set: InstanceSet,
        /// The caller, if it has a quota.
        registrar: Option<Registrar>,
    },
    /// Stages a document that is encoded as its differences from the expected version.
    PutDelta {
        /// The document's content.
        delta: DocumentDelta,
        /// The document's metadata, with an empty `content`.
        document: NewDocument,
    },
    /// Stages a document that consists of the expected version with some ranges replaced.
    EditDocument {
        /// The replaced ranges.
        edit: DocumentEdit,
        /// The document's metadata. Its `content` holds the replacements, unless they were uploaded.
        document: NewDocument,
    },
    /// Drops old versions of the document, because they take too much of the leader's memory.
    TrimHistory {
        /// The size of the changed text that may remain. The newest two versions always remain.
        bytes_max: u64,
    },
    /// Executes a command that stages a document, and records the description with the new version.
    Described {
        /// The source of the version, and what the version changes.
        description: VersionDescription,
        /// The command that stages the document.
        command: Box<Command>,
    },
    /// Records a batch of usage together with the targets of its tokens.
    RecordUsage(Box<BatchWithTargets>),
    /// Like `Deregister`, but also increments a counter. Upgrade tests use it as a command of a future
    /// release.
    #[cfg(feature = "next-format")]
    DeregisterCounted {
        /// The instance id.
        id: Arc<str>,
    },
}

impl Command {
    /// Returns the command that stages the text `base` with `splices` applied. `base` must be the text of the version that
    /// `document` expects, and the content of `document` is ignored. `part` names the only part that changes.
    #[must_use]
    pub fn edit_document(
        base: &SharedText,
        splices: &[Splice],
        part: Option<Arc<str>>,
        document: NewDocument,
    ) -> Self {
        let (edit, replacements) = DocumentEdit::new(base, splices, part);
        Self::EditDocument { edit, document: NewDocument { content: replacements.into(), ..document } }
    }

    /// Returns whether a client may have requested this command. Nodes propose the other commands themselves,
    /// and repeat them if they are lost.
    #[must_use]
    pub fn is_client_write(&self) -> bool {
        !matches!(
            self,
            Self::Tick { .. }
                | Self::Lease(_)
                | Self::AdmitNode(_)
                | Self::RaiseFormat { .. }
                | Self::Seal(Seal::Wrap { .. } | Seal::Request { .. } | Seal::Grant { .. })
        )
    }
}

/// The operations of [`Command::Seal`]. `key` is the id of the encryption key that the proposer used. The
/// operation is refused if the cluster has another key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "`key` and `node` mean the same in all")]
pub enum Seal {
    /// Stores an encrypted secret. If `expected` is set, the current secret must have that revision, where 0
    /// means absent.
    Put { key: u64, name: Arc<str>, bytes: Bytes, is_backed_up: bool, expected: Option<u64> },
    /// Removes an encrypted secret, if it exists.
    Remove { name: Arc<str>, expected: Option<u64> },
    /// Installs a new encryption key and deletes all secrets, provided that the current revision is
    /// `expected`.
    NewKey { key: u64, node: NodeId, wraps: Vec<Bytes>, expected: u64 },
    /// Replaces a node's wrapped copies of the cluster's encryption key, and removes those of former members.
    Wrap { key: u64, node: NodeId, wraps: Vec<Bytes> },
    /// Requests the cluster's encryption key for a node that cannot decrypt any stored copy of it. Another
    /// node responds by encrypting the key for the public key `public`.
    Request { key: u64, node: NodeId, public: Bytes },
    /// Delivers the cluster's encryption key to a node that requested it, encrypted for that node's public
    /// key.
    Grant { key: u64, node: NodeId, public: Bytes, wrap: Bytes },
}

/// A Consul client's change to a service instance or its health checks.
///
/// In all variants, `id` names the instance, which may already have expired. `check` is one of its health
/// checks, and `registrar` is the client whose quota applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields mean the same in all")]
pub enum CheckChange {
    /// Registers an instance whose TTL is derived from its checks. With `keeps_others`, its existing checks
    /// are retained too.
    Register {
        registration: Registration,
        registrar: Option<Registrar>,
        checks: Vec<NewCheck>,
        keeps_others: bool,
    },
    /// Adds a check, or replaces the one of the same id.
    Add { id: Arc<str>, registrar: Option<Registrar>, check: NewCheck },
    /// Removes a check.
    Remove { id: Arc<str>, check: Arc<str> },
    /// Reports the status of a health check. If `epoch` is set, the report is refused unless it identifies
    /// the instance's current registration.
    Report { id: Arc<str>, epoch: Option<u64>, check: Arc<str>, status: CheckStatus, output: String },
    /// Disables the instance until it is removed, with `note` as the reason. A `note` of `None` enables it
    /// again.
    Maintain { id: Arc<str>, note: Option<Arc<str>> },
    /// Removes the instance.
    Deregister { id: Arc<str> },
    /// Like `Register`, but stores `details`, and suffixes the ids if another agent has the instance id.
    RegisterAtAgent {
        registration: Registration,
        registrar: Option<Registrar>,
        checks: Vec<NewCheck>,
        keeps_others: bool,
        details: Box<ConsulDetails>,
    },
    /// Like `Add`, but stores the probe's `options`.
    AddWithOptions { id: Arc<str>, registrar: Option<Registrar>, check: NewCheck, options: ProbeOptions },
    /// Like `RegisterAtAgent`, but also stores `addresses`.
    RegisterWithAddresses {
        registration: Registration,
        registrar: Option<Registrar>,
        checks: Vec<NewCheck>,
        keeps_others: bool,
        details: Box<ConsulDetails>,
        addresses: Box<TaggedAddresses>,
    },
}

/// The meaning of the command that [`Command::Rollout`] wraps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutStep {
    /// The staged document goes on trial when it is activated.
    BeginTrial(TrialTerms),
    /// The staged document reverts a version on trial. The trial ends when that document is activated.
    Revert(Decision),
    /// The written record is a canary's new progress.
    DecideCanary(Decision),
    /// The staged document brings back canaries that had finished. These records of their progress are written
    /// by the entry that activates the document, so that no request is routed as if the canaries had restarted.
    RestoreCanaries(Vec<RecordWrite>),
}

/// One step of restoring a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStep {
    /// Starts a restore.
    Begin {
        /// Whether existing instances and documents may be overwritten.
        force: bool,
    },
    /// A batch of instances.
    Instances(Vec<Instance>),
    /// A version of the gateway configuration. A large version is sent as consecutive chunks with the same
    /// version number, which are concatenated.
    Document(Version),
    /// Replaces the cluster's instances and documents with the received ones.
    Finish {
        /// The expected number of instances.
        instances: u64,
        /// The expected number of document versions.
        versions: u64,
        /// The state's change counter when the backup was taken. After the restore, the counter is higher
        /// than this.
        index: u64,
    },
    /// A batch of encrypted secrets.
    Sealed {
        /// The id of the encryption key, which must be the cluster's current key.
        key: u64,
        /// The names and encrypted values of the secrets.
        values: Vec<(Arc<str>, Bytes)>,
    },
    /// A batch of health checks, by instance id.
    Checks(Vec<(Arc<str>, Checks)>),
    /// A batch of records.
    Records(Vec<RecordWrite>),
    /// A batch of the instances' Consul attributes.
    ConsulDetails(ConsulDetailsList),
    /// A batch of consumers and bans.
    Consumers(Vec<RestoreItem>),
    /// Sets the terms of the restore. A restore without this step has the default terms.
    Terms(RestoreTerms),
    /// A batch of tagged addresses, for instances whose Consul attributes have been received.
    TaggedAddresses(TaggedAddressesList),
    /// Like [`Self::Finish`], but the usage and the credits that the cluster has recorded stay.
    FinishKeepingUsage {
        /// The expected number of instances.
        instances: u64,
        /// The expected number of document versions.
        versions: u64,
        /// The state's change counter when the backup was taken.
        index: u64,
        /// The hour in which the backup's plans and quotas take effect.
        now: gogate_consumers::Hour,
    },
}

/// Determines how a restore treats the access that the cluster has withdrawn.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreTerms {
    /// Whether consumers, keys, bans and stored secrets return to the backup's state even if that gives access back.
    pub revives_withdrawn: bool,
    /// Whether this cluster made the backup.
    pub is_own_backup: bool,
}

/// A heartbeat that a node has received from an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The instance id.
    pub id: Arc<str>,
    /// Identifies the registration that sent the heartbeat. The heartbeat is ignored if the instance has
    /// registered again since.
    pub epoch: u64,
    /// The heartbeat's age when the leader proposed it. It is rounded down, because overstating the age would
    /// expire the instance early.
    pub age_ms: u64,
}

/// A request to register a service instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The instance id, unique in the cluster.
    pub id: Arc<str>,
    /// The name of the instance's service.
    pub name: Arc<str>,
    /// The instance's address as `host:port`.
    pub address: String,
    /// How long the instance stays registered without a heartbeat. With 0 it never expires.
    pub ttl_ms: u64,
    /// The load-balancing weight, at least 1.
    pub weight: u32,
    /// User-defined key-value pairs.
    pub metadata: BTreeMap<String, String>,
    /// User-defined tags, by which instances can be filtered.
    pub tags: Vec<String>,
}

/// A caller that registers instances under a quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registrar {
    /// The name under which the quota usage is counted.
    pub name: Arc<str>,
    /// Maximum number of instances that this client may have registered at a time.
    pub instances_max: u64,
    /// Maximum total length of the strings in the instances that this client has registered.
    pub bytes_max: u64,
    /// Whether nodes must validate the instance's resolved address before they connect to it.
    pub is_checked: bool,
}

/// A proposed version of the gateway document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDocument {
    /// If set, the document is refused unless this is the current version. 0 means that no document exists
    /// yet.
    pub expected: Option<u64>,
    /// The YAML or JSON text as the operator wrote it. It is validated before it is proposed.
    pub content: Arc<str>,
    /// The author of the change.
    pub by: String,
    /// The proposer's Unix time in milliseconds, for display only.
    pub at_ms: u64,
}

/// A node that requests to join the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewNode {
    /// The node's stable, unique name.
    pub name: String,
    /// A random number that is created with the data directory, so that a node with a wiped disk counts as a
    /// new node.
    pub incarnation: u64,
    /// The preassigned id of an initial member. A joining node passes `None` and gets the next id.
    pub id: Option<NodeId>,
}

/// The result of applying a [`Command`]. A refusal is a normal outcome, and is recorded like any other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The replicated clock was advanced and the instance heartbeats were applied.
    Ticked,
    /// The instance was registered.
    Registered {
        /// The stored instance.
        instance: Arc<Instance>,
        /// `false` if the registration replaced an instance with the same id.
        created: bool,
        /// The time until the instance expires without a heartbeat, or `None` if it never expires.
        expires_in_ms: Option<u64>,
    },
    /// The instance was removed.
    Deregistered {
        /// The state's change index after the instance was removed.
        index: u64,
    },
    /// A staged document was activated or discarded, or the proposed document was already current.
    Documented {
        /// The document's version.
        version: u64,
        /// `false` if the proposed document equals the current one, so that no version was created.
        changed: bool,
    },
    /// The node was admitted to the cluster.
    Admitted {
        /// The node's id. A node that was already admitted gets the same id again.
        node: NodeId,
    },
    /// The command was refused and changed nothing.
    Refused(Refusal),
    /// The document is staged until the nodes have reported whether they can run it.
    Staged {
        /// The number of the configuration version that awaits activation.
        version: u64,
    },
    /// The node was removed permanently.
    Retired {
        /// The id of the removed node.
        node: NodeId,
    },
    /// The chunk of an upload was stored, or the history was trimmed.
    Stored,
    /// A chunk of a backup was accepted, and is buffered until the restore finishes.
    Gathered,
    /// The backup was restored.
    Restored {
        /// The state's change index after the restore.
        index: u64,
    },
    /// The cluster's format is now at least the requested one.
    Raised {
        /// The cluster's current format.
        format: u8,
    },
    /// The rate-limit leases were granted. Nodes read their shares from the state.
    Leased,
    /// A `HoldBack` or `Release` command, which stops or resumes requests to an instance, was applied.
    Held {
        /// The state's change counter after the command was applied.
        index: u64,
    },
    /// The change to the secrets was applied.
    Sealed {
        /// The revision of the secrets after the change.
        revision: u64,
    },
    /// The change to the instance or its checks was applied.
    Checked,
    /// The records were written.
    RecordsWritten {
        /// The revision of the written records.
        revision: u64,
    },
    /// The change of consumers, usage or bans was applied.
    ConsumersChanged(Receipt),
    /// The instance set has the requested members.
    InstancesReplaced {
        /// The number of new or changed members.
        registered: u64,
        /// The number of removed members.
        removed: u64,
        /// The state's change index after the replacement.
        index: u64,
    },
}

/// Why a [`Command`] changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// No such instance, or it expired.
    #[error("no instance has the id `{id}`; it may have expired: register it again")]
    UnknownInstance {
        /// The requested instance id.
        id: Arc<str>,
    },
    /// The current document version is not the one that the caller expected.
    #[error("the current document is version {current}, not {expected}: read it and apply your change to it")]
    StaleDocument {
        /// The current version, or 0 if there is no document.
        current: u64,
        /// The version that the caller expected.
        expected: u64,
    },
    /// The version never existed, or has been dropped from the history.
    #[error("version {version} is not in the history, which holds {oldest} to {newest}")]
    UnknownVersion {
        /// The requested version.
        version: u64,
        /// The oldest version in the history, or 0 if the history is empty.
        oldest: u64,
        /// The newest version in the history, or 0 if the history is empty.
        newest: u64,
    },
    /// The node id is 0 or has been used before.
    #[error("node id {node} cannot be assigned: it is 0 or was used before")]
    UsedNode {
        /// The requested node id.
        node: NodeId,
    },
    /// The registry has reached its maximum number of instances.
    #[error("the registry is full with {max} instances: deregister some, or let them expire")]
    RegistryFull {
        /// The maximum number of instances.
        max: u64,
    },
    /// Another configuration version is still awaiting activation.
    #[error("version {version} of the document is being activated: try again")]
    Staging {
        /// The number of the configuration version that awaits activation.
        version: u64,
    },
    /// The version is not staged, usually because it was already activated or refused.
    #[error("version {version} is not waiting for activation")]
    NotStaged {
        /// The requested version.
        version: u64,
    },
    /// The idempotency key was used for a different request.
    #[error("the idempotency key was used for another request: use a new key for each request")]
    KeyReused,
    /// The node id is unknown.
    #[error("no node ever had the id {node}")]
    UnknownNode {
        /// The requested node id.
        node: NodeId,
    },
    /// Chunks of the upload are missing, because they expired or were evicted.
    #[error("parts of the upload have expired; nothing was changed: try again")]
    UploadGone,
    /// A restore without `force` would overwrite existing instances or documents.
    #[error(
        "the cluster has {instances} instances and document version {version}: restore into an empty cluster, or replace them with --force (HTTP: ?force)"
    )]
    NotEmpty {
        /// The number of registered instances.
        instances: u64,
        /// The newest configuration version, active or awaiting activation, or 0 if there is none.
        version: u64,
    },
    /// The restore step is out of order, or its restore was aborted.
    #[error("another restore began, or this one expired: start again")]
    RestoreLost,
    /// The client has registered as many instances as its quota allows.
    #[error(
        "`{registrar}` has {max} instances registered, as many as its `max_instances` allows: deregister some, or let them expire"
    )]
    TooManyInstances {
        /// The name of the client whose quota is exhausted.
        registrar: Arc<str>,
        /// The maximum number of instances that the client may register.
        max: u64,
    },
    /// The registration would exceed the client's quota for the total size of its instances.
    #[error(
        "the instances of `{registrar}` would have more than the {max} bytes that its `max_bytes` allows: deregister some, or give them less metadata"
    )]
    TooManyBytes {
        /// The name of the client whose quota is exhausted.
        registrar: Arc<str>,
        /// The client's quota in bytes.
        max: u64,
    },
    /// A newer registration with the same id has replaced the requested one.
    #[error(
        "`{id}` was registered anew since, with the epoch {epoch}: what belongs to the registration before it changes nothing"
    )]
    Replaced {
        /// The instance id.
        id: Arc<str>,
        /// The number that identifies the instance's current registration.
        epoch: u64,
    },
    /// The secret's revision is not the one that the caller expected.
    #[error("the secret has changed: its revision is {current}")]
    SealedChanged {
        /// The current revision, or 0 if the secret does not exist.
        current: u64,
    },
    /// The caller used an encryption key that is not the cluster's current key.
    #[error("the key of the cluster's secrets was replaced: try again")]
    OtherKey,
    /// A secret is too large, or there are too many.
    #[error(
        "no room for the secret: the cluster stores at most 20000 secrets of up to 64 KiB each, and 32 MiB in all; use fewer certificates"
    )]
    SealedFull,
    /// The instance has no such check.
    #[error("Unknown check ID \"{check}\": register its service again")]
    UnknownCheck {
        /// The requested check id.
        check: Arc<str>,
    },
    /// Another instance has a TTL check with this id, which would make status reports ambiguous.
    #[error("another instance has a TTL check with the id `{check}`: leave `CheckID` out, or make it unique")]
    CheckTaken {
        /// The conflicting check id.
        check: Arc<str>,
    },
    /// The instance would exceed the maximum number of checks.
    #[error("an instance has at most {max} checks: remove some, or add `?replace-existing-checks`")]
    TooManyChecks {
        /// The maximum number of checks per instance.
        max: u64,
    },
    /// A write to the record tables was refused.
    #[error(transparent)]
    Record(RecordRefusal),
    /// A change of consumers or bans was refused.
    #[error(transparent)]
    Consumer(ConsumerRefusal),
    /// A trial cannot begin or end.
    #[error(transparent)]
    Trial(TrialRefusal),
}
