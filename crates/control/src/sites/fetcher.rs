//! Decides which of the missing versions this node fetches now. Old versions are fetched only while no site waits for a
//! current or announced version.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::select_all;
use gogate_backoff::Backoff;
use gogate_site::manifest::Content;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep_until},
};
use tracing::warn;

use super::{node::Sites, peers::FetchFailure};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

/// Maximum number of sites whose current or announced versions are fetched concurrently.
const URGENT_FETCHES_MAX: usize = 4;

/// How long no node must have had a version before it counts as lost.
const LOST_AFTER: Duration = Duration::from_secs(5);

/// A version that this node should store.
#[derive(Clone)]
pub(super) struct WantedVersion {
    pub(super) site: Arc<str>,
    pub(super) manifest: Content,
    pub(super) need: Need,
}

/// The reason for storing a version, from the most to the least urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    Current,
    Announced,
    Old,
    /// No node had the version, so it is not fetched.
    Lost,
}

pub(super) struct Fetcher {
    sites: Sites,
    running: Vec<(WantedVersion, JoinHandle<Result<(), FetchFailure>>)>,
    failures: BTreeMap<Content, Failures>,
    scheduled_at: Instant,
}

/// The consecutive failures to fetch one version.
struct Failures {
    retry_at: Instant,
    /// The delay after the last failure, or zero if the backoff has been reset.
    last_delay: Duration,
    /// The time since which no node has had the version.
    absent_since: Option<Instant>,
    is_lost: bool,
}

impl Fetcher {
    pub(super) fn new(sites: Sites) -> Self {
        Self { sites, running: Vec::new(), failures: BTreeMap::new(), scheduled_at: Instant::now() }
    }

    pub(super) fn is_fetching(&self, manifest: Content) -> bool {
        self.running.iter().any(|(version, _)| version.manifest == manifest)
    }

    pub(super) fn has_failed(&self, manifest: Content) -> bool {
        self.failures.contains_key(&manifest)
    }

    /// Returns whether a majority has repeatedly confirmed that no node has the version.
    pub(super) fn is_lost(&self, manifest: Content) -> bool {
        self.failures.get(&manifest).is_some_and(|failures| failures.is_lost)
    }

    /// Lets the next call of [`Self::schedule`] repeat all failed fetches.
    pub(super) fn reset_delays(&mut self) {
        for failures in self.failures.values_mut() {
            (failures.retry_at, failures.last_delay) = (Instant::now(), Duration::ZERO);
        }
    }

    /// Cancels the fetches that are no longer needed, and starts the most urgent. `missing` is sorted by need.
    pub(super) fn schedule(&mut self, missing: &[WantedVersion]) {
        self.scheduled_at = Instant::now();
        let is_needed = |manifest: Content| {
            missing.iter().any(|version| version.manifest == manifest && version.need != Need::Lost)
        };
        self.failures.retain(|manifest, _| is_needed(*manifest));
        self.sites.status.lock().fetched_bytes.retain(|manifest, _| is_needed(*manifest));
        self.running
            .extract_if(.., |(version, _)| !is_needed(version.manifest))
            .for_each(|(_, task)| task.abort());
        for version in missing {
            let urgent =
                self.running.iter().map(|(running, _)| running).filter(|running| running.need != Need::Old);
            let has_capacity = match version.need {
                Need::Current | Need::Announced => {
                    urgent.clone().count() < URGENT_FETCHES_MAX
                        && urgent.clone().all(|running| running.site != version.site)
                }
                Need::Old => self.running.is_empty(),
                Need::Lost => false,
            };
            let is_due = self
                .failures
                .get(&version.manifest)
                .is_none_or(|failures| failures.retry_at <= self.scheduled_at);
            if has_capacity && is_due && !self.is_fetching(version.manifest) {
                let (sites, manifest) = (self.sites.clone(), version.manifest);
                let task = tokio::spawn(async move { sites.fetch_version(manifest).await });
                self.running.push((version.clone(), task));
            }
        }
    }

    /// Waits until a fetch has ended or a retry is due. The future can be dropped without losing a result.
    pub(super) async fn wait(&mut self) {
        let now = self.scheduled_at;
        // A retry that was already due waits for capacity, which only the end of a running fetch frees.
        let retries = self.failures.values().map(|failures| failures.retry_at);
        let retry_at = retries.filter(|retry_at| *retry_at > now).min();
        let has_running = !self.running.is_empty();
        let ended = async {
            let (result, index, _) = select_all(self.running.iter_mut().map(|(_, task)| task)).await;
            (result, index)
        };
        let (result, index) = tokio::select! {
            ended = ended, if has_running => ended,
            () = sleep_until(retry_at.unwrap_or(now)), if retry_at.is_some() => return,
            else => std::future::pending().await,
        };
        let (version, _) = self.running.swap_remove(index);
        match result
            .unwrap_or_else(|error| Err(FetchFailure { error: error.into(), is_absent_everywhere: false }))
        {
            Ok(()) => _ = self.failures.remove(&version.manifest),
            Err(failure) => self.record_failure(&version, &failure),
        }
    }

    fn record_failure(&mut self, version: &WantedVersion, failure: &FetchFailure) {
        warn!(site = %version.site, error = %failure.error, "cannot fetch a version of a published site; retrying");
        let (now, previous) = (Instant::now(), self.failures.get(&version.manifest));
        let delay =
            RETRY_BACKOFF.delay_after(previous.map_or(Duration::ZERO, |previous| previous.last_delay));
        let absent_since = failure
            .is_absent_everywhere
            .then(|| previous.and_then(|previous| previous.absent_since).unwrap_or(now));
        let failures = Failures {
            retry_at: now + delay,
            last_delay: delay,
            absent_since,
            is_lost: absent_since.is_some_and(|since| now - since >= LOST_AFTER),
        };
        self.failures.insert(version.manifest, failures);
    }
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        self.running.iter().for_each(|(_, task)| task.abort());
    }
}
