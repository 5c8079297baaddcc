//! Retains the results of canaries that have left the document, and restores them with a rollback.
//!
//! Without its result, a promoted canary that a rollback brings back would send most requests to the old
//! service, which may be gone, and a failed canary would receive requests again. An ordinary change never
//! restores a result, because a pipeline may use the same canary settings for every release.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use gogate_cluster::{
    Cluster,
    state::{Command, RELEASES_SINCE, Record, RecordWrite, Records, RolloutStep, State, Table},
};
use serde::{Deserialize, Serialize};

use super::{
    definition::CanaryDefinition,
    outline::{Outline, OutlineCache, may_have_canaries},
    progress::{Phase, Progress},
};
use crate::{
    records::{RecordTable, Unreadable},
    running_index::RunningIndex,
};

/// The results of canaries. The same table has copies of the records of promoted releases, which are never decoded there.
const PAST_CANARIES: RecordTable<PastCanary> = RecordTable::new(Table::PastCanaries);

const RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

/// The value of a record in [`Table::PastCanaries`].
#[derive(Serialize, Deserialize)]
struct PastCanary {
    progress: Progress,
    /// The result applies only to versions before this one. The same settings in a later version are a new canary.
    removed_by_version: u64,
}

/// Returns the start of the keys of a canary's results. The hash of the release follows, if the result names one.
fn key_prefix(route: &str, fingerprint: &str) -> String {
    format!("{fingerprint} {route}")
}

/// Returns the write that retains the result of a canary which `version` no longer has. Returns `None` if the
/// canary was still running.
pub(super) fn retain(route: &str, progress: Progress, version: u64) -> Option<RecordWrite> {
    if matches!(progress.phase, Phase::Running(_)) {
        return None;
    }
    let mut key = key_prefix(route, progress.fingerprint());
    let release = progress.release.as_ref().map(|release| release.identity().description);
    key.extend(release.map(|release| format!(" {}", gogate_config::sha256_hex(release.as_bytes()))));
    let past = PastCanary { progress, removed_by_version: version };
    Some(PAST_CANARIES.put(key, &past).expiring_in(RETENTION))
}

/// Returns the write that retains the promoted releases of a last good service that the document no longer has.
pub(super) fn retain_promotions(service: &str, record: &Record) -> RecordWrite {
    RecordWrite::put(Table::PastCanaries, service, record.value.clone()).expiring_in(RETENTION)
}

/// Returns the write that brings back the promoted releases of a canary that had left the document, for example for a maintenance
/// page. Use it if the route's own service is gone, because the canary would otherwise have no stable side.
pub(super) fn revive_promotions(records: &Records, service: &str) -> Option<RecordWrite> {
    let past = records
        .get(Table::PastCanaries, service)
        .filter(|_| records.get(Table::Canaries, service).is_none())?;
    Some(RecordWrite::put(Table::Canaries, service, past.value.clone()).if_revision(0))
}

/// Returns the result that the `canary` of `route` had when `version` of the document was replaced. Fails if no result
/// applies, but an unreadable record could.
fn retained_progress(
    records: &Records,
    route: &str,
    canary: &CanaryDefinition,
    version: u64,
) -> Result<Option<Progress>, Unreadable> {
    let prefix = key_prefix(route, &canary.fingerprint);
    let own = PAST_CANARIES.undecoded(records, &prefix).filter(|(key, _)| {
        key.strip_prefix(&prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    });
    let (mut results, mut unreadable) = (Vec::new(), None);
    for (key, record) in own {
        match PAST_CANARIES.decode(key, record) {
            Ok(past) => results.push(past.value),
            Err(error) => unreadable = Some(error),
        }
    }
    results.retain(|past| version < past.removed_by_version && past.progress.belongs_to(canary));
    match results.into_iter().min_by_key(|past| past.removed_by_version) {
        Some(past) => Ok(Some(past.progress)),
        None => unreadable.map_or(Ok(None), Err),
    }
}

/// Returns the progress records of the canaries that a rollback to `version` brings back. `is_rolled_back`
/// receives the name of a part, and returns whether the rollback includes that part.
pub(super) fn restored_progress(
    state: &State,
    current: &Outline,
    (version, restored): (u64, &Outline),
    is_rolled_back: impl Fn(&str) -> bool,
) -> Vec<RecordWrite> {
    let (records, mut writes, mut services) = (state.records(), Vec::new(), BTreeSet::new());
    let returning = restored.canaries.iter().filter(|(route, canary)| {
        let is_active = |active: &CanaryDefinition| {
            active.fingerprint == canary.fingerprint && active.release == canary.release
        };
        restored.owner_of_route(route).is_some_and(&is_rolled_back)
            && !current.canaries.get(*route).is_some_and(is_active)
    });
    for (route, canary) in returning {
        services.insert(canary.last_good_service());
        // An unreadable record stays, and keeps requests away from the canary that returns.
        let Ok(stored) = Progress::stored(records, route) else { continue };
        // The leader moves a record to the other table only in its next round after the change.
        let unmoved = stored.clone().filter(|progress| progress.belongs_to(canary));
        let progress = unmoved.or_else(|| {
            retained_progress(records, route, canary, version).unwrap_or_else(|record| {
                Some(Progress::unreadable(canary, state.format() >= RELEASES_SINCE, &record))
            })
        });
        if let Some(result) = progress.filter(|own| !matches!(own.phase, Phase::Running(_))) {
            // The leader cannot retain the result that this write replaces, and a second rollback needs it.
            let replaced = stored.filter(|own| !own.belongs_to(canary));
            writes
                .extend(replaced.and_then(|own| retain(route, own, state.documents().current_version() + 1)));
            writes.push(result.to_write(route));
        }
    }
    let in_use: BTreeSet<_> = current.canaries.values().map(CanaryDefinition::last_good_service).collect();
    for service in services.difference(&in_use) {
        let promotions =
            records.get(Table::Canaries, service).or_else(|| records.get(Table::PastCanaries, service));
        writes.extend(
            promotions
                .map(|record| RecordWrite::put(Table::Canaries, service.as_str(), record.value.clone())),
        );
    }
    writes
}

/// Extends a command that stages a document, so that the document's activation also writes `progress`.
pub(super) fn with_restored_progress(command: Command, progress: Vec<RecordWrite>) -> Command {
    if progress.is_empty() {
        return command;
    }
    Command::Rollout { step: RolloutStep::RestoreCanaries(progress), command: Box::new(command) }
}

/// Extends a command that rolls `part`, or else the whole document, back to the version `old`, so that it also
/// restores the results of canaries. `restored` has at least the routes that the rollback changes.
pub async fn extend_rollback(
    cluster: &Cluster,
    outlines: &OutlineCache,
    index: &RunningIndex,
    (old, restored): (u64, Arc<str>),
    part: Option<&str>,
    command: Command,
) -> Command {
    let progress = async {
        let parse = move || may_have_canaries(&restored).then(|| Outline::parse(&restored));
        let restored = outlines.executor.run(parse).await?.filter(|outline| !outline.canaries.is_empty())?;
        let current = cluster.read(|state| state.documents().stored_current().cloned())?;
        let current = outlines.for_canaries(&current, index).await?;
        let is_rolled_back = |owner: &str| part.is_none_or(|part| part == owner);
        Some(cluster.read(|state| restored_progress(state, &current, (old, &restored), is_rolled_back)))
    };
    with_restored_progress(command, progress.await.unwrap_or_default())
}
