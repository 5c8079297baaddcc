//! Restores a backup into the replicated state.
//!
//! A backup is too large for one log entry, so it arrives in steps. The steps are buffered, and the last one
//! replaces the cluster's data atomically. An unfinished restore is invisible to readers, and is discarded
//! after a timeout or when another restore begins. A repeated step has no effect.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use gogate_consumers::RestoreItem;
use serde::{Deserialize, Serialize};

use super::{
    check::Checks,
    command::{RestoreStep, RestoreTerms},
    consul::{ConsulDetailsList, TaggedAddresses},
    records::RecordWrite,
    registry::{INSTANCES_MAX, Registry},
    types::{Instance, Version},
};

/// An unfinished restore is discarded this long after its last step, on the replicated clock.
const RESTORE_TIMEOUT_MS: u64 = 10 * 60 * 1000;

/// The first storage format in which each step restarts the timeout. In older formats, only the first step counts.
const TIMEOUT_PER_STEP_SINCE: u8 = 8;

/// The restore in progress and the result of the last finished one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RestoreTracker {
    gathered: Option<PendingRestore>,
    /// The id and the change index of the last finished restore, so that its final step can be retried.
    done: Option<(u64, u64)>,
}

/// The data that an unfinished restore has received so far.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingRestore {
    restore: u64,
    /// The sequence number of the next expected chunk of the backup.
    next: u64,
    /// The start of the timeout, on the replicated clock.
    active_ms: u64,
    /// Whether existing instances and documents may be overwritten.
    pub(super) force: bool,
    pub(super) instances: Vec<Arc<Instance>>,
    pub(super) versions: Vec<Arc<Version>>,
    /// The backup's health checks. Serde skips them, because they are appended to snapshots separately.
    #[serde(skip)]
    pub(super) checks: RestoredChecks,
    /// The Consul attributes of the backup's instances, which are appended to snapshots separately too.
    #[serde(skip)]
    pub(super) consul: ConsulDetailsList,
}

/// The health checks in a backup, by instance id.
pub(crate) type RestoredChecks = Vec<(Arc<str>, Checks)>;

/// The result of a restore step, which `State` has to act on.
pub(super) enum RestoreProgress {
    /// The chunk of the backup was buffered or was a duplicate, so the caller has nothing to do.
    Gathered,
    /// A new restore began, so the secrets of an earlier one must be discarded.
    Begun,
    /// The caller must buffer these encrypted secrets until the restore finishes. The number is the id of
    /// their encryption key.
    Sealed(u64, Vec<(Arc<str>, Bytes)>),
    /// The caller must buffer these records until the restore finishes.
    Records(Vec<RecordWrite>),
    /// The caller must buffer these consumers and bans until the restore finishes.
    Consumers(Vec<RestoreItem>),
    /// The caller must apply these terms when the restore finishes.
    Terms(RestoreTerms),
    /// The command is a retry for a finished restore. The number is the state's change counter after that
    /// restore.
    Done(u64),
    /// The step is out of order, or the restore is unknown or incomplete.
    Lost,
    /// The backup has more instances than the registry allows.
    TooMany,
    /// The whole backup has arrived and must replace the cluster's data. The number is the state's change
    /// counter when the backup was taken.
    Complete(PendingRestore, u64),
}

impl RestoreTracker {
    pub(super) fn apply_step(
        &mut self,
        restore: u64,
        part: u64,
        step: RestoreStep,
        now_ms: u64,
        format: u8,
    ) -> RestoreProgress {
        if let RestoreStep::Begin { force } = step {
            let is_retry = self.gathered.as_ref().is_some_and(|gathered| gathered.restore == restore);
            if !is_retry {
                self.gathered = Some(PendingRestore {
                    restore,
                    next: part + 1,
                    active_ms: now_ms,
                    force,
                    instances: Vec::new(),
                    versions: Vec::new(),
                    checks: Vec::new(),
                    consul: Vec::new(),
                });
            }
            return if is_retry { RestoreProgress::Gathered } else { RestoreProgress::Begun };
        }
        if let Some((_, index)) = self.done.filter(|(done, _)| *done == restore) {
            return RestoreProgress::Done(index);
        }
        let Some(gathered) = self.gathered.as_mut().filter(|gathered| gathered.restore == restore) else {
            return RestoreProgress::Lost;
        };
        if part < gathered.next {
            return RestoreProgress::Gathered;
        }
        if part > gathered.next {
            return RestoreProgress::Lost;
        }
        gathered.next += 1;
        if format >= TIMEOUT_PER_STEP_SINCE {
            gathered.active_ms = now_ms;
        }
        match step {
            RestoreStep::Begin { .. } => {}
            RestoreStep::Instances(instances) => {
                if gathered.instances.len() + instances.len() > INSTANCES_MAX {
                    self.gathered = None;
                    return RestoreProgress::TooMany;
                }
                gathered.instances.extend(instances.into_iter().map(Arc::new));
            }
            RestoreStep::Checks(checks) => {
                // Accept at most one list of health checks per received instance, to bound memory. A backup
                // sends its instances first.
                let capacity = gathered.instances.len().saturating_sub(gathered.checks.len());
                gathered.checks.extend(checks.into_iter().take(capacity));
            }
            RestoreStep::TaggedAddresses(addresses) => {
                TaggedAddresses::attach(addresses, &mut gathered.consul);
            }
            RestoreStep::ConsulDetails(mut details) => {
                // The log entry does not encode these addresses, so only the proposer has them.
                for (_, own) in details.iter_mut().filter(|(_, own)| !own.tagged_addresses.is_empty()) {
                    Arc::make_mut(own).tagged_addresses = TaggedAddresses::default();
                }
                let capacity = gathered.instances.len().saturating_sub(gathered.consul.len());
                gathered.consul.extend(details.into_iter().take(capacity));
            }
            RestoreStep::Document(version) => gathered.add_document_chunk(version),
            RestoreStep::Sealed { key, values } => return RestoreProgress::Sealed(key, values),
            RestoreStep::Consumers(items) => return RestoreProgress::Consumers(items),
            RestoreStep::Records(writes) => return RestoreProgress::Records(writes),
            RestoreStep::Terms(terms) => return RestoreProgress::Terms(terms),
            RestoreStep::Finish { instances, versions, index }
            | RestoreStep::FinishKeepingUsage { instances, versions, index, .. } => {
                let complete = gathered.instances.len() as u64 == instances
                    && gathered.versions.len() as u64 == versions;
                return match self.gathered.take() {
                    Some(gathered) if complete => RestoreProgress::Complete(gathered, index),
                    _ => RestoreProgress::Lost,
                };
            }
        }
        RestoreProgress::Gathered
    }

    pub(super) fn mark_finished(&mut self, restore: u64, index: u64) {
        self.done = Some((restore, index));
    }

    pub(super) fn checks(&self) -> &[(Arc<str>, Checks)] {
        self.gathered.as_ref().map_or(&[], |gathered| &gathered.checks)
    }

    pub(super) fn set_checks(&mut self, checks: RestoredChecks) {
        if let Some(gathered) = &mut self.gathered {
            gathered.checks = checks;
        }
    }

    pub(super) fn consul_details(&self) -> ConsulDetailsList {
        self.gathered.as_ref().map(|gathered| gathered.consul.clone()).unwrap_or_default()
    }

    pub(super) fn set_consul_details(&mut self, details: ConsulDetailsList) {
        if let Some(gathered) = &mut self.gathered {
            gathered.consul = details;
        }
    }

    pub(super) fn is_in_progress(&self) -> bool {
        self.gathered.is_some()
    }

    pub(super) fn abandon(&mut self) {
        self.gathered = None;
    }

    /// Discards a restore that has timed out.
    pub(super) fn expire(&mut self, now_ms: u64) {
        let is_expired =
            |gathered: &PendingRestore| gathered.active_ms.saturating_add(RESTORE_TIMEOUT_MS) <= now_ms;
        if self.gathered.as_ref().is_some_and(is_expired) {
            self.gathered = None;
        }
    }
}

impl PendingRestore {
    /// Prefers the registry's instances with a TTL to the backup's. Their processes are running, and send
    /// heartbeats for their current registrations, which the backup's registrations would refuse.
    pub(super) fn keep_running_instances(&mut self, registry: &Registry) {
        let running: Vec<_> =
            registry.all_listed().filter(|listed| !listed.is_lapsed && listed.instance.ttl_ms > 0).collect();
        let ids: BTreeSet<_> = running.iter().map(|listed| &listed.instance.id).collect();
        let replaced: BTreeSet<_> = self
            .instances
            .extract_if(.., |instance| ids.contains(&instance.id))
            .map(|instance| instance.id.clone())
            .collect();
        self.checks.retain(|(id, _)| !replaced.contains(id));
        self.consul.retain(|(id, _)| !replaced.contains(id));
        for listed in running.iter().filter(|listed| replaced.contains(&listed.instance.id)) {
            let id = &listed.instance.id;
            self.instances.push(Arc::new(Instance { held: None, ..Instance::clone(&listed.instance) }));
            self.checks.push((id.clone(), listed.checks().into()));
            self.consul.extend(listed.consul.clone().map(|details| (id.clone(), details)));
        }
    }

    /// Buffers a configuration version. A chunk with the same version number as the previous chunk is
    /// appended to it.
    fn add_document_chunk(&mut self, version: Version) {
        match self.versions.last_mut() {
            Some(last) if last.version == version.version => {
                let content = format!("{}{}", last.content, version.content).into();
                *last = Arc::new(Version { content, ..version });
            }
            _ => self.versions.push(Arc::new(version)),
        }
    }
}
