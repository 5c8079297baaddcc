//! Handlers for `/v1/cluster/backup`, `/v1/cluster/restore` and `/v1/cluster/snapshot`.
//!
//! A backup contains the state at a single index, and is fully validated before any of it is proposed.
//! Encoding and decoding run on blocking threads.

use std::time::Duration;

use gogate_api as api;
use gogate_cluster::{
    Backup, ManageError, RestoreOptions, RestoreProgress, RestoreTimeout, RestoredUsage,
    state::{RestoreReport, State},
};
use gogate_config::header_text::utf8_header_value;
use gogate_consumers::{Hour, Tally};
use gogate_control::{backup, state_memory};
use gogate_http::memory::Ceiling;
use gogate_site::backup_header::BackupHeader;
use gogate_telemetry::clock::wall_clock_ms;
use http::{HeaderValue, StatusCode, header};
use tokio::time::Instant;

use super::{
    restore_losses::RestoreLosses,
    restore_report::{FinishedRestore, PreviousState, RestoreForecast, current_document},
};
use crate::{
    call::{Request, body::read_body_until, invocation::Invocation, query::time_left},
    compat::backup_syntax::escape_literal_references,
    context::Context,
    error::ApiError,
    resources::{
        config::activation::wait_for_node_states,
        sites::contents::{back_up, backup_response, receive_pack, store_attached_pack},
    },
    response::{CHANGE_INDEX_HEADER, Response, json},
    work::{claim_memory, run_on_blocking_thread},
};

/// How long a completed restore waits for the nodes to activate the restored document.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The first storage format in which a backup is portable by default. In an older format, a backup must remain
/// restorable by the nodes of the release that has this format, and they refuse a portable file.
const PORTABLE_SINCE: u8 = 8;

/// A decoded backup needs about this many times the size of its file.
const DECODED_SIZE_FACTOR: usize = 4;

/// `GET /v1/cluster/backup`
pub(crate) async fn backup(
    Request { context, head, invocation, .. }: Request<'_>,
) -> Result<Response, ApiError> {
    invocation.ensure_consistent().await?;
    let (versions, bytes) = state_memory::plan_backup(&context.cluster);
    let _memory = claim_memory("the backup cannot be made", bytes).await?;
    let (contents, sites) = back_up(context, versions, invocation.deadline).await?;
    let index = contents.index;
    let name = format!("{}-{index}.gogate-backup", context.cluster_name);
    let accepts_compact = head.headers.get(api::COMPACT_BACKUP_HEADER).is_some_and(|value| value == "true");
    let is_portable = !accepts_compact && context.cluster.read(State::format) >= PORTABLE_SINCE;
    let encode = move || backup_response(&contents, sites, is_portable);
    let mut response = run_on_blocking_thread("the backup could not be encoded", encode).await?;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(CHANGE_INDEX_HEADER, HeaderValue::from(index));
    if let Ok(disposition) = utf8_header_value(format!("attachment; filename=\"{name}\"")) {
        headers.insert(header::CONTENT_DISPOSITION, disposition);
    }
    Ok(response)
}

/// `POST /v1/cluster/restore`
pub(crate) async fn restore(
    Request { context, head, query, mut body, .. }: Request<'_>,
) -> Result<Response, ApiError> {
    let is_dry_run = query.flag("dry_run")?;
    let _running = context.cluster.begin_restore();
    let (timeout, mut deadline, force) = (query.timeout()?, query.deadline()?, query.flag("force")?);
    let extends_timeout = head.headers.get(api::EXTEND_TIMEOUT_HEADER).is_some_and(|value| value == "true");
    let after_progress = |deadline| if extends_timeout { Instant::now() + timeout } else { deadline };
    let (without_secrets, revives_withdrawn) =
        (query.flag("without_secrets")?, query.flag("revive_withdrawn")?);
    let usage = if query.flag("keep_usage")? {
        RestoredUsage::OfCluster(Hour::at(wall_clock_ms()))
    } else {
        RestoredUsage::OfBackup
    };
    let has_header = |read: &[u8]| BackupHeader::split(read).is_some();
    let start =
        read_body_until(&mut body, backup::BYTES_MAX, || after_progress(deadline), has_header).await?;
    let (bytes, sites) = match BackupHeader::split(&start) {
        Some((header, state, pack)) => (start.slice_ref(state), Some((header, start.slice_ref(pack)))),
        None => (start, None),
    };
    let encoded_bytes = bytes.len();
    let decoding_memory =
        claim_memory("the backup cannot be restored", encoded_bytes * DECODED_SIZE_FACTOR).await?;
    let decoded = run_on_blocking_thread("the backup could not be read", move || {
        let (mut backup, attachment) = Backup::decode_with_attachment(&bytes)?;
        escape_literal_references(&mut backup);
        Ok((backup, attachment))
    })
    .await?;
    let invalid = |problem: String| {
        ApiError::Malformed(format!("the body is not a valid backup: {problem}; nothing was changed"))
    };
    let (mut contents, attached_sites) = decoded.map_err(invalid)?;
    drop(decoding_memory);
    let _memory =
        claim_memory("the backup cannot be restored", state_memory::for_restoring(&contents, encoded_bytes))
            .await?;
    if usage != RestoredUsage::OfBackup {
        check_usage_can_be_kept(context, &contents).await?;
    }
    if query.flag("check_nodes")? {
        check_nodes_can_run(context, &contents, after_progress(deadline)).await?;
    }
    if is_dry_run {
        // A dry run must not create the cluster's encryption key. Without that key, the cluster has no secret to compare.
        let has_key = context.cluster.read(|state| state.sealed().key().is_some());
        adopt_secrets(context, &mut contents, without_secrets || !has_key).await?;
        return Ok(json(
            StatusCode::OK,
            &preview_restore(context, &contents, revives_withdrawn, usage, after_progress(deadline)).await?,
        ));
    }
    let has_sites = sites.is_some() || attached_sites.is_some();
    if let Some(pack) = attached_sites {
        store_attached_pack(context, pack).await?;
        deadline = query.deadline()?;
    }
    if let Some((header, first_chunk)) = sites {
        let size = receive_pack(context, first_chunk, &mut body, header.pack_bytes).await?;
        header.check_pack_size(size).map_err(invalid)?;
        deadline = query.deadline()?;
    }
    deadline = after_progress(deadline);
    let caught_up = context.cluster.linearizable(time_left(deadline)).await;
    caught_up.map_err(|error| ManageError::NotDone(error.reason))?;
    adopt_secrets(context, &mut contents, without_secrets).await?;
    // Raise the restored change index to the current Unix time in microseconds, so that watch clients never
    // see the index decrease. A cluster makes less than one change per microsecond, so this exceeds every
    // index used before, even after an earlier restore.
    contents.index = contents.index.max(wall_clock_ms() * 1000);
    let (instances, versions) = (contents.instances.len(), contents.versions.len());
    let is_own_backup = contents.cluster_uuid == context.cluster.status().cluster_uuid;
    let (previous, options) =
        (context.cluster.read(PreviousState::read), RestoreOptions { force, revives_withdrawn });
    contents.records.extend(previous.withdrawals_by(&contents).await?);
    let mut warnings = list_losses(context, &contents, usage).await;
    let revived = if revives_withdrawn { forecast(context, &contents).await.ok() } else { None };
    let limit = match extends_timeout {
        true => RestoreTimeout::Stall(timeout),
        false => RestoreTimeout::Total(time_left(deadline)),
    };
    let index = context.cluster.restore_with_usage(contents, options, usage, limit).await?;
    deadline = after_progress(deadline);
    let (report, document) = context
        .cluster
        .read(|state| (state.restore_report(index).cloned().or(revived), current_document(state)));
    let finished = FinishedRestore { previous, is_own_backup, revives_withdrawn, report, document };
    let kept = finished.kept();
    let returned = Ceiling::Optional
        .run_blocking(move || {
            finished.audit();
            finished.warnings()
        })
        .await;
    warnings.extend(
        returned.unwrap_or_else(|error| vec![format!("cannot list the access that was given back: {error}")]),
    );
    // Log the warnings too, because the commands of earlier releases do not print them.
    for warning in &warnings {
        tracing::warn!(index, warning, "a restore may have given access back or removed data");
    }
    if has_sites {
        context.sites.wait_for_restored(deadline).await?;
    }
    let version = context.cluster.read(|state| state.documents().current_version());
    // Report whether each node can run the restored configuration, because it may refer to files that the
    // backup does not contain.
    let nodes =
        wait_for_node_states(context, version, deadline.min(Instant::now() + ACTIVATION_TIMEOUT)).await;
    Ok(json(StatusCode::OK, &api::Restored { index, instances, versions, version, nodes, kept, warnings }))
}

/// Fails if keeping the cluster's usage would discard the bills in the backup of another cluster.
async fn check_usage_can_be_kept(context: &Context, backup: &Backup) -> Result<(), ApiError> {
    if backup.cluster_uuid == context.cluster.status().cluster_uuid {
        return Ok(());
    }
    let losses = context.cluster.read(|state| RestoreLosses::read(state, backup, false));
    let Tally { count, examples } =
        run_on_blocking_thread("the usage could not be compared", move || losses.usage_only_in_backup())
            .await?;
    if count == 0 {
        return Ok(());
    }
    Err(ApiError::Refused(format!(
        "--keep-usage cannot combine this cluster's usage with that of another cluster, which the backup has for {}: export this \
         cluster's usage, and restore without that flag; nothing was changed",
        api::list_examples(count, &examples)
    )))
}

/// Encrypts the backup's secrets for this cluster, and leaves out those that the cluster already has.
async fn adopt_secrets(context: &Context, backup: &mut Backup, drops_all: bool) -> Result<(), ApiError> {
    if let Some(sealed) = backup.sealed.take().filter(|_| !drops_all) {
        let adopted = context.secrets.adopt_with_replaced(sealed).await;
        backup.sealed =
            Some(adopted.map_err(|error| ApiError::Refused(format!("{error}; nothing was changed")))?);
    }
    Ok(())
}

async fn preview_restore(
    context: &Context,
    backup: &Backup,
    revives_withdrawn: bool,
    usage: RestoredUsage,
    deadline: Instant,
) -> Result<api::Restored, ApiError> {
    context.cluster.linearizable(time_left(deadline)).await?;
    let (index, version) = context.cluster.read(|state| (state.index(), state.documents().current_version()));
    let simulated = FinishedRestore {
        previous: context.cluster.read(PreviousState::read),
        is_own_backup: backup.cluster_uuid == context.cluster.status().cluster_uuid,
        revives_withdrawn,
        report: Some(forecast(context, backup).await?),
        document: backup.versions.last().map(|newest| newest.content.clone()),
    };
    let (kept, mut warnings) = (simulated.kept(), list_losses(context, backup, usage).await);
    warnings.extend(
        run_on_blocking_thread("the documents could not be compared", move || simulated.warnings()).await?,
    );
    warnings.extend(find_failing_nodes(context, backup, deadline).await.unwrap_or_default());
    let (instances, versions) = (backup.instances.len(), backup.versions.len());
    Ok(api::Restored { index, instances, versions, version, kept, warnings, ..api::Restored::default() })
}

/// Fails unless every node that responds could run the backup's document.
async fn check_nodes_can_run(context: &Context, backup: &Backup, deadline: Instant) -> Result<(), ApiError> {
    let problem = match find_failing_nodes(context, backup, deadline).await {
        Some(failures) if failures.is_empty() => return Ok(()),
        Some(failures) => failures.join("; "),
        None => "the nodes cannot check the backup's document, because it uses the stored secrets of another cluster".into(),
    };
    Err(ApiError::Refused(format!(
        "{problem}; nothing was changed; omit --check-nodes to restore the backup anyway"
    )))
}

/// Returns a message for each node that could not run the backup's document. Returns `None` if the nodes cannot check the document,
/// because it needs the secrets of another cluster.
async fn find_failing_nodes(context: &Context, backup: &Backup, deadline: Instant) -> Option<Vec<String>> {
    let Some(newest) = backup.versions.last() else { return Some(Vec::new()) };
    if backup.cluster_uuid != context.cluster.status().cluster_uuid && newest.content.contains("${secret:") {
        return None;
    }
    let results = context.cluster.dry_run(&newest.content, time_left(deadline)).await;
    let failures = results.into_iter().filter_map(|(member, result)| Some((member.name, result?.err()?)));
    Some(
        failures.map(|(node, reason)| format!("{node} cannot run the backup's document: {reason}")).collect(),
    )
}

async fn forecast(context: &Context, backup: &Backup) -> Result<RestoreReport, ApiError> {
    let forecast = context.cluster.read(|state| RestoreForecast::read(state, backup));
    Ok(run_on_blocking_thread("the consumers could not be compared", move || forecast.report()).await??)
}

async fn list_losses(context: &Context, backup: &Backup, usage: RestoredUsage) -> Vec<String> {
    let is_own_backup = backup.cluster_uuid == context.cluster.status().cluster_uuid;
    let losses = context.cluster.read(|state| RestoreLosses::read(state, backup, is_own_backup));
    let generated = context.published.generated();
    let listed = Ceiling::Optional
        .run_blocking(move || losses.warnings(&generated, usage, Hour::at(wall_clock_ms())))
        .await;
    listed.unwrap_or_else(|error| vec![format!("cannot list what the restore removes: {error}")])
}

/// `GET /v1/cluster/restore`
pub(crate) async fn restore_status(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let progress = context.cluster.restore_progress();
    let RestoreProgress { committed_parts, parts } = progress.unwrap_or_default();
    Ok(json(StatusCode::OK, &api::RestoreStatus { running: progress.is_some(), committed_parts, parts }))
}

/// `POST /v1/cluster/snapshot`
pub(crate) async fn snapshot(call: Invocation<'_>) -> api::Snapshots {
    let written = call.context.cluster.snapshot_all(call.timeout()).await;
    api::Snapshots { nodes: written.into_iter().map(|(member, index)| (member.name, index)).collect() }
}
