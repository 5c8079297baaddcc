//! `/v1/cluster/backup`, `/v1/cluster/restore` and `/v1/cluster/snapshot`: the state on disks, and out of them.
//!
//! Invariants: a backup stands at one index and is checked whole before anything of it is proposed; what encodes or
//! checks much does it off the runtime's threads. Neighbours: `gogate_cluster`'s `backup` has the format and the way
//! into the state.

use std::time::Duration;

use gogate_api as api;
use gogate_cluster::Backup;
use http::{HeaderValue, StatusCode, header};
use http_body_util::Full;
use tokio::time::Instant;

use super::config::runs_on;
use crate::{
    clock::wall_clock_ms,
    control::{
        admin::{
            body::read_body,
            call::Request,
            error::ApiError,
            invocation::Invocation,
            query::left,
            response::{INDEX, Response, json},
            work::blocking,
        },
        backup,
    },
};

/// How long a restore that is done waits for the nodes to run its document.
const NODES_TIMEOUT: Duration = Duration::from_secs(30);

/// `GET /v1/cluster/backup`
pub(crate) async fn backup(Request { context, invocation, .. }: Request<'_>) -> Result<Response, ApiError> {
    invocation.consistent().await?;
    let taken = context.cluster.backup(wall_clock_ms());
    let index = taken.index;
    let name = format!("{}-{index}.gogate-backup", context.cluster_name);
    let bytes = blocking("the backup could not be encoded", move || taken.encode()).await?;
    let mut response: Response = Response::new(Full::new(bytes).into());
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(INDEX, HeaderValue::from(index));
    if let Ok(disposition) = HeaderValue::try_from(format!("attachment; filename=\"{name}\"")) {
        headers.insert(header::CONTENT_DISPOSITION, disposition);
    }
    Ok(response)
}

/// `POST /v1/cluster/restore`
pub(crate) async fn restore(Request { context, query, body, .. }: Request<'_>) -> Result<Response, ApiError> {
    let (deadline, force) = (query.deadline()?, query.flag("force")?);
    let without_secrets = query.flag("without_secrets")?;
    let bytes = read_body(body, backup::BYTES_MAX, deadline).await?;
    let decoded = blocking("the backup could not be read", move || Backup::decode(&bytes)).await?;
    let mut taken = decoded.map_err(|problem| {
        ApiError::Malformed(format!("the body is not a valid backup: {problem}; nothing was changed"))
    })?;
    if let Some(sealed) = taken.sealed.take()
        && !without_secrets
    {
        let adopted = context.secrets.adopt(sealed).await;
        let refused = |error| ApiError::Refused(format!("{error}; nothing was changed"));
        taken.sealed = Some(adopted.map_err(refused)?);
    }
    // A cluster that was restored from the same backup before has made fewer changes than microseconds have passed.
    taken.index = taken.index.max(wall_clock_ms() * 1000);
    let (instances, versions) = (taken.instances.len(), taken.versions.len());
    let index = context.cluster.restore(taken, force, left(deadline)).await?;
    let version = context.cluster.read(|state| state.documents().current_version());
    // A backup lacks the files that its document names.
    let nodes = runs_on(context, version, deadline.min(Instant::now() + NODES_TIMEOUT)).await;
    Ok(json(StatusCode::OK, &api::Restored { index, instances, versions, version, nodes }))
}

/// `POST /v1/cluster/snapshot`
pub(crate) async fn snapshot(call: Invocation<'_>) -> api::Snapshots {
    let written = call.context.cluster.snapshot_all(call.timeout()).await;
    api::Snapshots { nodes: written.into_iter().map(|(member, index)| (member.name, index)).collect() }
}
