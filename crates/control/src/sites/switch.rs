//! Switches all nodes to another version of a site, or removes a site.

use std::time::Duration;

use gogate_cluster::{RecordError, state::RecordRefusal};
use gogate_site::manifest::Content;
use gogate_telemetry::clock::wall_clock_ms;
use tokio::time::Instant;

use super::{
    node::Sites,
    peers::{Progress, ProgressRequest},
    record::SiteRecord,
    sync::{SERVING_TOPIC, sites_revision},
};

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Once a majority has a version, the other nodes delay the switch until they make no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Once a majority has the target of a rollback, the other nodes delay the switch for at most this long, because the current
/// version may be broken.
const ROLLBACK_DELAY_MAX: Duration = Duration::from_secs(3);

/// How long the nodes outside a complete majority may delay a switch.
#[derive(Clone, Copy)]
enum Patience {
    /// Until these nodes have made no progress for this long.
    UntilStalled(Duration),
    Total(Duration),
}

/// The reason why a site could not be switched to another version.
#[derive(Debug, thiserror::Error)]
pub enum SwitchError {
    /// The site's record could not be written.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The site still serves its previous version.
    #[error("{0}; the site is unchanged: try again")]
    NotSwitched(String),
    /// The change is committed, but the current voters have not confirmed that they have the files.
    #[error("the change is active, but {0}")]
    NotDurable(String),
}

/// A site after a change.
pub struct SwitchOutcome {
    /// The site's record after the change.
    pub record: SiteRecord,
    /// The names of the nodes that did not confirm the change.
    pub unreached: Vec<String>,
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

fn version_removed() -> SwitchError {
    SwitchError::NotSwitched("another call has removed the version".into())
}

impl Sites {
    /// Stores `record`, and makes its version `number` current once the nodes have the files.
    pub async fn switch(
        &self,
        name: &str,
        mut record: SiteRecord,
        number: u64,
        deadline: Instant,
    ) -> Result<SwitchOutcome, SwitchError> {
        let is_rollback = record.versions.get(&number).is_some_and(|version| version.was_current);
        let manifest = record.announce(number, wall_clock_ms()).ok_or_else(version_removed)?;
        let revision =
            match self.cluster.write_records(vec![record.to_write(name)], time_until(deadline)).await {
                Err(RecordError::Refused(refusal @ RecordRefusal::Full(_))) => {
                    return Err(RecordError::Refused(refusal).into());
                }
                written => written.map_err(|error| {
                    SwitchError::NotSwitched(format!("cannot announce the version ({error})"))
                })?,
            };
        let request = ProgressRequest { manifests: vec![manifest], revision };
        let patience = match is_rollback {
            true => Patience::Total(ROLLBACK_DELAY_MAX.min(time_until(deadline) / 2)),
            false => Patience::UntilStalled(STALL_TIMEOUT.min(time_until(deadline) / 2)),
        };
        self.wait_for_copies(&request, patience, deadline).await.map_err(SwitchError::NotSwitched)?;
        let (record, revision) = self.activate(name, number, manifest, deadline).await?;
        let unreached = self.cluster.wait_until_enforced(SERVING_TOPIC, revision).await;
        // Count again, because a change of voters does not wait for versions that are only announced.
        self.wait_for_copies(&request, Patience::Total(Duration::ZERO), deadline)
            .await
            .map_err(SwitchError::NotDurable)?;
        Ok(SwitchOutcome { record, unreached })
    }

    async fn activate(
        &self,
        name: &str,
        number: u64,
        manifest: Content,
        deadline: Instant,
    ) -> Result<(SiteRecord, u64), SwitchError> {
        loop {
            self.cluster
                .linearizable(time_until(deadline))
                .await
                .map_err(|error| SwitchError::NotSwitched(error.reason))?;
            let record = self.cluster.read(|state| SiteRecord::read(state, name));
            let record = record
                .map_err(|unreadable| SwitchError::NotSwitched(unreadable.to_string()))?
                .and_then(|record| record.activate(number, manifest, wall_clock_ms()))
                .ok_or_else(version_removed)?;
            match self.cluster.write_records(vec![record.to_write(name)], time_until(deadline)).await {
                Err(RecordError::Refused(RecordRefusal::Changed { .. })) if Instant::now() < deadline => {}
                written => return Ok((record, written?)),
            }
        }
    }

    /// Removes a site, and returns the names of the nodes that did not confirm that.
    pub async fn remove(
        &self,
        name: &str,
        record: &SiteRecord,
        deadline: Instant,
    ) -> Result<Vec<String>, RecordError> {
        let revision =
            self.cluster.write_records(vec![record.to_removal(name)], time_until(deadline)).await?;
        Ok(self.cluster.wait_until_enforced(SERVING_TOPIC, revision).await)
    }

    /// Waits until the other nodes have fetched the sites of a backup that this node has restored.
    pub async fn wait_for_restored(&self, deadline: Instant) -> Result<(), SwitchError> {
        let (revision, records) =
            self.cluster.read(|state| (sites_revision(state), SiteRecord::read_all(state)));
        if let Some(unreadable) = records.unreadable.values().next() {
            return Err(SwitchError::NotDurable(unreadable.to_string()));
        }
        let manifests = records.readable.values().flat_map(SiteRecord::published_manifests).collect();
        self.wait_for_copies(
            &ProgressRequest { manifests, revision },
            Patience::UntilStalled(STALL_TIMEOUT),
            deadline,
        )
        .await
        .map_err(SwitchError::NotDurable)
    }

    /// Waits until a majority of the voters is complete, and every other live node is complete or has used up `patience`.
    async fn wait_for_copies(
        &self,
        request: &ProgressRequest,
        patience: Patience,
        deadline: Instant,
    ) -> Result<(), String> {
        let (began, mut last_progress, mut progressed_at) = (Instant::now(), Vec::new(), Instant::now());
        loop {
            let mut members = self.query_progress(request).await;
            let voters = members.iter().filter(|(member, _)| member.voter).count();
            members.retain(|(_, progress)| *progress != Some(Progress::Complete));
            let has_majority = members.iter().filter(|(member, _)| member.voter).count() * 2 < voters;
            let progress: Vec<Progress> = members.iter().filter_map(|(_, progress)| *progress).collect();
            if progress != last_progress {
                (last_progress, progressed_at) = (progress, Instant::now());
            }
            let has_waited = match patience {
                Patience::UntilStalled(timeout) => progressed_at.elapsed() >= timeout,
                Patience::Total(timeout) => began.elapsed() >= timeout,
            };
            if has_majority && (last_progress.is_empty() || has_waited) {
                return Ok(());
            }
            if Instant::now() + POLL_INTERVAL >= deadline {
                let names: Vec<_> = members.into_iter().map(|(member, _)| member.name).collect();
                return Err(format!("these nodes have not stored the files yet: {}", names.join(", ")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
