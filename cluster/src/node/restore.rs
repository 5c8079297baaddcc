//! Restores a backup through the log. The backup is committed in chunks, and takes effect atomically with the last one.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use gogate_backoff::Backoff;
use gogate_consumers::{Hour, Ledger, RestoreItem, internal::LedgerAdditions};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    error::{ManageError, ProposeError},
    node::{
        Node,
        backup::{Backup, is_past_withdrawal},
    },
    platform,
    state::{
        Command, LEDGER_SINCE, Outcome, REVISIONS_SINCE, RecordWrite, Refusal, RestoreStep, RestoreTerms,
        STORED_SECRET_PREFIX, SealedBackup, State, TAGGED_ADDRESSES_SINCE, TARGET_USAGE_SINCE,
        TaggedAddresses, Version, WITHDRAWALS_SINCE,
        command_size::{health_checks_size, instance_size},
    },
};

/// The size of one restore chunk, small enough to replicate within a heartbeat interval.
const RESTORE_CHUNK_BYTES: usize = 512 << 10;

/// Maximum number of secrets in one restore chunk. Each secret has up to 64 KiB.
const SECRETS_PER_CHUNK: usize = 8;

/// The timeout of the first attempt to commit a chunk. It doubles whenever it expires, because a slow network may need longer.
const RESTORE_CHUNK_TIMEOUT: Duration = Duration::from_secs(5);

const RESTORE_RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The operator's choices for a restore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// Whether existing instances and documents may be overwritten.
    pub force: bool,
    /// Whether consumers, keys, bans and stored secrets return to the backup's state even if that gives access back.
    pub revives_withdrawn: bool,
}

/// The usage and the credits that consumers have after a restore.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoredUsage {
    OfBackup,
    /// The backup's plans and quotas take effect in this hour.
    OfCluster(Hour),
}

/// The time limit of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreTimeout {
    /// The whole restore must finish within this time.
    Total(Duration),
    /// The restore fails only if it makes no progress for this long.
    Stall(Duration),
}

/// The progress of a restore. Both numbers are 0 until the first part is committed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RestoreProgress {
    /// The number of parts that the cluster has committed.
    pub committed_parts: u64,
    /// The number of parts of the whole backup.
    pub parts: u64,
}

/// A guard that makes [`Cluster::restore_progress`](crate::Cluster::restore_progress) report a restore until the guard is
/// dropped.
#[derive(Debug)]
pub struct RunningRestore(Arc<Mutex<RestoreProgress>>);

/// The progress of the restore that runs through this node, if there is one.
#[derive(Default)]
pub(crate) struct CurrentRestore(Mutex<Weak<Mutex<RestoreProgress>>>);

impl RunningRestore {
    pub(crate) fn report(&self, progress: RestoreProgress) {
        *self.0.lock() = progress;
    }
}

impl CurrentRestore {
    /// Returns a guard for the running restore, or for a new one if none is running.
    pub(crate) fn begin(&self) -> RunningRestore {
        let mut current = self.0.lock();
        let progress = current.upgrade().unwrap_or_default();
        *current = Arc::downgrade(&progress);
        RunningRestore(progress)
    }

    pub(crate) fn progress(&self) -> Option<RestoreProgress> {
        self.0.lock().upgrade().map(|progress| *progress.lock())
    }
}

impl RestoreTimeout {
    pub(crate) fn duration(self) -> Duration {
        let (Self::Total(duration) | Self::Stall(duration)) = self;
        duration
    }
}

impl Backup {
    fn was_made_by_cluster_of(&self, node: &Node) -> bool {
        self.cluster_uuid == node.profile.identity().cluster_uuid
    }

    /// Splits the backup into the steps that a restore commits in order.
    fn into_restore_steps(self, force: bool) -> Vec<RestoreStep> {
        let (instances, versions) = (self.instances.len() as u64, self.versions.len() as u64);
        let index = self.index;
        let mut steps = vec![RestoreStep::Begin { force }];
        let owned_instances = self.instances.into_iter().map(Arc::unwrap_or_clone);
        steps.extend(split_into_chunks(owned_instances, instance_size).map(RestoreStep::Instances));
        let checks = split_into_chunks(self.checks, |(id, checks)| health_checks_size(id, checks));
        steps.extend(checks.map(RestoreStep::Checks));
        let addresses = TaggedAddresses::extract(&self.consul);
        let consul = split_into_chunks(self.consul, |(id, details)| id.len() + details.size());
        steps.extend(consul.map(RestoreStep::ConsulDetails));
        let addresses = split_into_chunks(addresses, |(id, addresses)| id.len() + addresses.size());
        steps.extend(addresses.map(RestoreStep::TaggedAddresses));
        steps.extend(split_into_chunks(self.records, RecordWrite::size).map(RestoreStep::Records));
        steps.extend(
            split_into_chunks(self.consumers.restore_items(), RestoreItem::bytes).map(RestoreStep::Consumers),
        );
        for version in self.versions {
            for content in split_text_into_chunks(&version.content) {
                steps.push(RestoreStep::Document(Version {
                    content: content.into(),
                    ..Version::clone(&version)
                }));
            }
        }
        if let Some(SealedBackup { key, values, .. }) = self.sealed {
            let parts = values.chunks(SECRETS_PER_CHUNK);
            steps.extend(parts.map(|values| RestoreStep::Sealed { key, values: values.to_vec() }));
        }
        steps.push(RestoreStep::Finish { instances, versions, index });
        steps
    }
}

/// Groups `items` into chunks. A chunk ends with the item by which it reaches [`RESTORE_CHUNK_BYTES`].
fn split_into_chunks<T>(
    items: impl IntoIterator<Item = T>,
    size: impl Fn(&T) -> usize,
) -> impl Iterator<Item = Vec<T>> {
    let mut items = items.into_iter().fuse();
    std::iter::from_fn(move || {
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        while bytes < RESTORE_CHUNK_BYTES
            && let Some(item) = items.next()
        {
            bytes += size(&item);
            chunk.push(item);
        }
        (!chunk.is_empty()).then_some(chunk)
    })
}

/// Splits `text` at character boundaries into chunks of at most [`RESTORE_CHUNK_BYTES`]. An empty text yields
/// one empty chunk.
fn split_text_into_chunks(mut text: &str) -> Vec<&str> {
    let mut chunks = Vec::new();
    while text.len() > RESTORE_CHUNK_BYTES {
        // A UTF-8 character has at most four bytes, so one of these offsets is a boundary.
        let end =
            (RESTORE_CHUNK_BYTES - 3..=RESTORE_CHUNK_BYTES).rev().find(|end| text.is_char_boundary(*end));
        let (chunk, rest) = text.split_at(end.unwrap_or(text.len()));
        chunks.push(chunk);
        text = rest;
    }
    chunks.push(text);
    chunks
}

/// Fails if the cluster's storage format cannot keep withdrawals, and the cluster may have made some.
///
/// Any past change of consumers or bans counts, because an older format does not remember deletions, and because a
/// key can be revoked between this check and the end of the restore.
pub(crate) fn check_withdrawals_can_be_kept(node: &Node, backup: &Backup) -> Result<(), ManageError> {
    let is_own_backup = backup.was_made_by_cluster_of(node);
    let mut secrets = backup.sealed.iter().flat_map(|sealed| &sealed.values).map(|(name, _)| name);
    node.replica.read(|state| {
        let format = state.format();
        let may_revive_secret = secrets.any(|name| {
            name.starts_with(STORED_SECRET_PREFIX) && (is_own_backup || state.sealed().values().contains_key(name))
        });
        if format >= WITHDRAWALS_SINCE || (state.consumers().revision() == 0 && !may_revive_secret) {
            return Ok(());
        }
        Err(ManageError::Refused(format!(
            "in storage format {format}, a restore undoes every revocation, ban and deletion since the backup: \
             upgrade every node and run `gogate cluster upgrade --finish` first, or accept that with \
             --revive-withdrawn (HTTP: ?revive_withdrawn)"
        )))
    })
}

/// Atomically replaces the cluster's data with `backup`, and returns the index of that change.
pub(crate) async fn restore(
    node: &Node,
    mut backup: Backup,
    (RestoreOptions { force, revives_withdrawn }, usage): (RestoreOptions, RestoredUsage),
    timeout: RestoreTimeout,
    report: impl Fn(RestoreProgress),
) -> Result<u64, ManageError> {
    let terms = RestoreTerms { revives_withdrawn, is_own_backup: backup.was_made_by_cluster_of(node) };
    if node.replica.read(State::format) < LEDGER_SINCE && backup.consumers.ledger != Ledger::default() {
        return Err(ManageError::Refused(format!(
            "the usage in this backup requires the storage format {LEDGER_SINCE}: upgrade every node and run \
             `gogate cluster upgrade --finish` first"
        )));
    }
    if node.replica.read(State::format) < REVISIONS_SINCE {
        // These formats do not remember the cluster's own withdrawn credentials either.
        backup.records.retain(|record| !is_past_withdrawal(record));
    }
    if node.replica.read(State::format) < TARGET_USAGE_SINCE {
        // The tokens remain in the usage by model, like all tokens that are recorded in these formats. They record no overage either.
        backup.consumers.ledger.set_additions(LedgerAdditions::default());
    }
    let mut steps = backup.into_restore_steps(force);
    if node.replica.read(State::format) < TAGGED_ADDRESSES_SINCE {
        // Registrations lose their tagged addresses in these formats too.
        steps.retain(|step| !matches!(step, RestoreStep::TaggedAddresses(_)));
    }
    if node.replica.read(State::format) >= WITHDRAWALS_SINCE {
        steps.insert(1, RestoreStep::Terms(terms));
    }
    if let RestoredUsage::OfCluster(now) = usage
        && let Some(last) = steps.last_mut()
        && let RestoreStep::Finish { instances, versions, index } = *last
    {
        if node.replica.read(State::format) < TARGET_USAGE_SINCE {
            return Err(ManageError::Refused(format!(
                "a restore can keep the usage only in storage format {TARGET_USAGE_SINCE}: upgrade every node and run \
                 `gogate cluster upgrade --finish` first"
            )));
        }
        *last = RestoreStep::FinishKeepingUsage { instances, versions, index, now };
    }
    let propose = |command, timeout| node.proposer.propose(vec![command], timeout);
    commit_restore_steps(steps, timeout, propose, report).await
}

/// Commits the restore steps one after another, retrying each until `timeout` expires.
async fn commit_restore_steps<P: Future<Output = Result<Outcome, ProposeError>>>(
    steps: Vec<RestoreStep>,
    timeout: RestoreTimeout,
    propose: impl Fn(Command, Duration) -> P,
    report: impl Fn(RestoreProgress),
) -> Result<u64, ManageError> {
    let restore = platform::random();
    let last = steps.len() as u64 - 1;
    let (mut deadline, mut attempt_timeout) = (Instant::now() + timeout.duration(), RESTORE_CHUNK_TIMEOUT);
    for (part, step) in (0..).zip(steps) {
        let command = Command::Restore { restore, part, step };
        // Set once an attempt at the final step has an unknown outcome. The restore may then have happened,
        // even if later attempts fail.
        let mut may_be_done = false;
        loop {
            let begun = Instant::now();
            let left = deadline.saturating_duration_since(begun);
            match propose(command.clone(), left.min(attempt_timeout)).await {
                Ok(Outcome::Gathered) => break,
                Ok(Outcome::Restored { index }) => return Ok(index),
                Ok(Outcome::Refused(refusal @ Refusal::NotEmpty { .. })) => {
                    return Err(ManageError::Refused(refusal.to_string()));
                }
                Ok(Outcome::Refused(refusal)) => return Err(ManageError::NotDone(refusal.to_string())),
                Ok(other) => {
                    return Err(ManageError::Unknown(format!(
                        "unexpected response from the leader: {other:?}"
                    )));
                }
                Err(error) => may_be_done |= part == last && matches!(error, ProposeError::Unknown { .. }),
            }
            if left <= RESTORE_RETRY_PAUSE {
                let late = format!("no response to part {part} of {last} in time");
                return Err(if may_be_done {
                    ManageError::Unknown(late)
                } else {
                    ManageError::NotDone(late)
                });
            }
            if begun.elapsed() >= attempt_timeout {
                attempt_timeout = Backoff::unbounded(RESTORE_CHUNK_TIMEOUT).delay_after(attempt_timeout);
            }
            // Retrying is safe, because restore steps are idempotent.
            tokio::time::sleep(RESTORE_RETRY_PAUSE).await;
        }
        report(RestoreProgress { committed_parts: part + 1, parts: last + 1 });
        if let RestoreTimeout::Stall(timeout) = timeout {
            deadline = Instant::now() + timeout;
        }
    }
    Err(ManageError::Unknown("the leader did not confirm the last part".to_owned()))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::node::backup::tests::sample_backup;

    #[test]
    fn a_large_document_is_split_at_character_boundaries() {
        let steps = sample_backup().into_restore_steps(false);
        let contents: Vec<_> = steps
            .iter()
            .filter_map(|step| match step {
                RestoreStep::Document(version) if version.version == 4 => Some(&*version.content),
                _ => None,
            })
            .collect();
        assert!(contents.len() > 1 && contents.iter().all(|content| content.len() <= RESTORE_CHUNK_BYTES));
        assert_eq!(contents.concat(), *sample_backup().versions[1].content);
    }

    /// Restores the sample over a network on which each step takes 20 s, and the step `stalls_at` never arrives.
    async fn restore_slowly(timeout: RestoreTimeout, stalls_at: Option<u64>) -> (bool, RestoreProgress) {
        const STEP_TIME: Duration = Duration::from_secs(20);
        let propose = |command, timeout: Duration| async move {
            let Command::Restore { part, step, .. } = command else { panic!("{command:?}") };
            tokio::time::sleep(timeout.min(STEP_TIME)).await;
            match step {
                _ if timeout < STEP_TIME || stalls_at == Some(part) => {
                    Err(ProposeError::Unknown { waited_ms: 0 })
                }
                RestoreStep::Finish { .. } => Ok(Outcome::Restored { index: 1 }),
                _ => Ok(Outcome::Gathered),
            }
        };
        let (steps, progress) = (sample_backup().into_restore_steps(false), Cell::default());
        let restored = commit_restore_steps(steps, timeout, propose, |report| progress.set(report)).await;
        (restored.is_ok(), progress.get())
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_restore_fails_only_if_it_stalls_or_has_a_total_timeout() {
        let minute = Duration::from_secs(60);
        let after = |committed_parts| RestoreProgress { committed_parts, parts: 7 };
        assert_eq!(restore_slowly(RestoreTimeout::Stall(minute), None).await, (true, after(6)));
        assert_eq!(restore_slowly(RestoreTimeout::Stall(minute), Some(4)).await, (false, after(4)));
        assert_eq!(restore_slowly(RestoreTimeout::Total(minute), None).await, (false, after(2)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_restore_has_an_unknown_outcome_if_its_last_step_ever_timed_out() {
        let last = sample_backup().into_restore_steps(false).len() as u64 - 1;
        for (unanswered, may_be_done) in [(0, false), (last, true)] {
            let tries = Cell::new(0);
            let tries = &tries;
            let propose = |command, timeout| async move {
                let Command::Restore { part, .. } = command else { panic!("{command:?}") };
                if part == unanswered && tries.replace(tries.get() + 1) == 0 {
                    tokio::time::sleep(timeout).await;
                    return Err(ProposeError::Unknown { waited_ms: 0 });
                }
                match part == last {
                    true => Err(ProposeError::NotDone { reason: "no leader is known".to_owned() }),
                    false => Ok(Outcome::Gathered),
                }
            };
            let timeout = RestoreTimeout::Total(2 * RESTORE_CHUNK_TIMEOUT);
            let steps = sample_backup().into_restore_steps(false);
            let restored = commit_restore_steps(steps, timeout, propose, |_| ()).await;
            assert_eq!(matches!(restored, Err(ManageError::Unknown(_))), may_be_done, "{restored:?}");
        }
    }
}
