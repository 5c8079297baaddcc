//! Stores the secrets that the controller's part of the gateway document uses, and deletes those that it no longer uses.
//!
//! A few new secrets are stored before the document that uses them. The gateway accepts only about 50 changes a second, so a larger
//! number is deferred: the document is applied without them, and they are stored while the controller has nothing else to do.
//!
//! A renewed value is stored before its predecessor is deleted. Additional secrets therefore leave some space in the store.

use std::{
    collections::{BTreeSet, VecDeque},
    future::pending,
    mem::take,
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use gogate_client::Error;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use super::{
    admin::{AdminApi, RefusalCause, WriteRefusal, WriteResult},
    metrics::Metrics,
    watches::RETRY_DELAY,
};
use crate::{
    part::{Part, Rejections, SecretRole, names::label_prefix_of},
    resources::object::Owner,
};

/// The number of new secrets for which a document waits. The default `admin.change_rate` allows a burst of 200.
const IMMEDIATE_WRITES_MAX: usize = 100;

const CONCURRENT_WRITES: usize = 16;

/// The interval at which secrets that were stored in the background are added to the document. They are added in batches, because
/// each addition makes the nodes compile the whole document.
const RELEASE_INTERVAL: Duration = Duration::from_secs(20);

/// The space that additional secrets may not use. Secrets that return may use half of it, and only renewals the rest.
const RENEWAL_RESERVE_BYTES: usize = 256 << 10;

/// The pause before a secret for which the nodes have lacked the memory is submitted again.
const LACK_OF_MEMORY_DELAY: Duration = Duration::from_secs(5);

struct NewSecret {
    name: String,
    value: String,
    /// The oldest object that uses the secret.
    owner: Option<Arc<Owner>>,
    /// The number of bytes that must remain free in the store.
    keep_free: Option<usize>,
}

pub(super) struct SecretSync<'a> {
    admin: &'a AdminApi,
    metrics: &'a Metrics,
    stored: BTreeSet<String>,
    /// The deferred secrets that are not stored yet, oldest owner first.
    backlog: VecDeque<NewSecret>,
    /// The time at which the next batch of secrets stored in the background is added to the document, or `None` without a backlog.
    release_at: Option<Instant>,
    /// The stored secrets that the active part does not use.
    unused: Vec<String>,
    /// The names of the secrets that a full store has refused. They are submitted again after a deletion.
    awaiting_space: BTreeSet<String>,
    /// Whether a secret was deleted since `awaiting_space` was last submitted.
    has_deleted: bool,
    /// The time at which the secrets for which the nodes have lacked the memory are submitted again, and their names.
    awaiting_memory: Option<(Instant, Vec<String>)>,
}

impl<'a> SecretSync<'a> {
    pub fn new(admin: &'a AdminApi, metrics: &'a Metrics) -> Self {
        Self {
            admin,
            metrics,
            stored: BTreeSet::new(),
            backlog: VecDeque::new(),
            release_at: None,
            unused: Vec::new(),
            awaiting_space: BTreeSet::new(),
            has_deleted: false,
            awaiting_memory: None,
        }
    }

    /// Continues with the names that the gateway has listed, and with new `rejections`.
    pub fn reload(&mut self, stored: BTreeSet<String>, rejections: &mut Rejections) {
        self.stored = stored;
        self.awaiting_space.clear();
        self.release(rejections);
    }

    /// Stores the new secrets of `part`. Returns `false` if the part cannot be applied as it is, in which case the objects must be
    /// translated again.
    pub async fn store(&mut self, part: &Part, rejections: &mut Rejections) -> Result<bool, Error> {
        self.unused.clear();
        self.backlog.retain(|secret| part.secret_owners.contains_key(&secret.name));
        let roles =
            rejections.active.roles_of(part, part.secrets.keys().filter(|name| !self.stored.contains(*name)));
        // Releases before 0.6.0 cannot keep space free.
        let keep_free = |name| match roles.get(name).filter(|_| !rejections.active.lacks_format_9)? {
            SecretRole::Renewal => None,
            SecretRole::Return => Some(RENEWAL_RESERVE_BYTES / 2),
            SecretRole::Addition => Some(RENEWAL_RESERVE_BYTES),
        };
        let mut missing: Vec<_> = (part.secrets.iter().filter(|(name, _)| !self.stored.contains(*name)))
            .map(|(name, value)| NewSecret {
                name: name.clone(),
                value: value.clone(),
                owner: part.secret_owners.get(name).cloned().flatten(),
                keep_free: keep_free(name),
            })
            .collect();
        missing.sort_by(|one, other| (one.keep_free, &one.owner).cmp(&(other.keep_free, &other.owner)));
        if missing.len() > IMMEDIATE_WRITES_MAX {
            let is_replacement = |name: &str| rejections.active.replaced_cas.contains_key(name);
            let deferred: Vec<_> = missing
                .extract_if(.., |secret| self.can_wait(secret, part) && !is_replacement(&secret.name))
                .collect();
            if !deferred.is_empty() {
                info!(secrets = deferred.len(), "storing new secrets in the background");
                self.backlog.extend(deferred);
                self.release(rejections);
                return Ok(false);
            }
        }
        let names: Vec<_> = missing.iter().map(|secret| secret.name.clone()).collect();
        let mut missing = VecDeque::from(missing);
        while !missing.is_empty() {
            let results = write_batch(self.admin, &missing).await;
            self.record(&mut missing, results, rejections)?;
        }
        Ok(names.iter().all(|name| self.stored.contains(name)))
    }

    /// Schedules the deletion of the secrets that `part`, which is now active, does not use.
    pub fn retain(&mut self, part: &Part) {
        self.unused = self.stored.iter().filter(|name| !part.uses_secret(name)).cloned().collect();
    }

    /// Deletes the unused secrets and stores the deferred ones. Returns when the objects must be translated again. The future may be
    /// dropped at any time, because each call can be repeated.
    pub async fn work_in_background(&mut self, rejections: &mut Rejections) {
        while let Some(name) = self.unused.last() {
            // A deletion with an unknown outcome must not leave the secret among the stored ones.
            self.stored.remove(name);
            match self.admin.delete_secret(name).await {
                Ok(()) => self.has_deleted |= self.unused.pop().is_some(),
                Err(Error::Refused { status: 404 | 409, .. }) => _ = self.unused.pop(),
                Err(error) => self.pause_after(&error).await,
            }
        }
        if take(&mut self.has_deleted) && !self.awaiting_space.is_empty() {
            return take(&mut self.awaiting_space).iter().for_each(|name| rejections.forget_entry(name));
        }
        let Some(release_at) = self.release_at else { return self.resubmit_after_shortage(rejections).await };
        while !self.backlog.is_empty() && Instant::now() < release_at {
            let results = write_batch(self.admin, &self.backlog).await;
            let mut backlog = take(&mut self.backlog);
            let recorded = self.record(&mut backlog, results, rejections);
            self.backlog = backlog;
            if let Err(error) = recorded {
                self.pause_after(&error).await;
            }
        }
        self.release(rejections);
    }

    /// Never returns unless the nodes have lacked the memory for a secret.
    async fn resubmit_after_shortage(&mut self, rejections: &mut Rejections) {
        let Some((retry_at, names)) = &self.awaiting_memory else { return pending().await };
        sleep_until(*retry_at).await;
        names.iter().for_each(|name| rejections.forget_entry(name));
        self.awaiting_memory = None;
    }

    /// Returns whether nothing that is served now would fail while the secret is deferred. A certificate has a previous version to
    /// fall back on. Other replaced values, such as passwords, must not stay in use.
    fn can_wait(&self, secret: &NewSecret, part: &Part) -> bool {
        secret.owner.is_some()
            && label_prefix_of(&secret.name).is_some()
            && (part.key_pairs.contains(&secret.name) || self.stored_versions(&secret.name).next().is_none())
    }

    /// Returns the stored secrets that were derived from the same object as `name`.
    fn stored_versions<'s>(&'s self, name: &'s str) -> impl Iterator<Item = &'s String> {
        label_prefix_of(name).into_iter().flat_map(|prefix| {
            let following = self.stored.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
            following.take_while(move |name| name.starts_with(prefix))
        })
    }

    /// Lets the translation use all secrets other than those of the backlog.
    fn release(&mut self, rejections: &mut Rejections) {
        rejections.set_deferred_secrets(self.backlog.iter().map(|secret| secret.name.clone()).collect());
        self.release_at = (!self.backlog.is_empty()).then(|| Instant::now() + RELEASE_INTERVAL);
    }

    /// Removes the secrets that have `results` from the front of `queue`, except those whose write must be repeated.
    fn record(
        &mut self,
        queue: &mut VecDeque<NewSecret>,
        results: Vec<WriteResult>,
        rejections: &mut Rejections,
    ) -> Result<(), Error> {
        let mut failure = Ok(());
        for (secret, result) in queue.drain(..results.len()).zip(results).collect::<Vec<_>>() {
            match result {
                Ok(Ok(())) => _ = self.stored.insert(secret.name),
                Ok(Err(WriteRefusal { cause, message })) => {
                    self.metrics.gateway_errors.inc();
                    rejections.record_entry(
                        &secret.name,
                        format!("the gateway cannot store the Secret: {message}"),
                    );
                    match cause {
                        RefusalCause::StoreFull => _ = self.awaiting_space.insert(secret.name),
                        RefusalCause::Unavailable => {
                            let retry_at = Instant::now() + LACK_OF_MEMORY_DELAY;
                            self.awaiting_memory.get_or_insert((retry_at, Vec::new())).1.push(secret.name);
                        }
                        RefusalCause::Content => {}
                    }
                }
                Err(error) => {
                    queue.push_front(secret);
                    failure = Err(error);
                }
            }
        }
        failure
    }

    async fn pause_after(&self, error: &Error) {
        // Reaching `admin.change_rate` is the normal way in which a backlog is paced.
        if !matches!(error, Error::Refused { status: 429, .. }) {
            self.metrics.gateway_errors.inc();
            warn!(%error, "cannot update the gateway's secrets; retrying");
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn write_batch<'a>(admin: &AdminApi, queue: &'a VecDeque<NewSecret>) -> Vec<WriteResult> {
    // The gateway checks the free space before concurrent writes have used theirs.
    let mut bytes_before = 0;
    let write = |secret: &'a NewSecret| {
        let keep_free = secret.keep_free.map(|bytes| bytes + bytes_before);
        bytes_before += secret.name.len() + secret.value.len();
        admin.store_secret(&secret.name, &secret.value, keep_free)
    };
    join_all(queue.iter().take(CONCURRENT_WRITES).map(write)).await
}
