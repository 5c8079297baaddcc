//! Adds, lists and lifts bans.

use std::sync::Arc;

use gogate_api as api;
use gogate_consumers::{Ban, BanTarget, ConsumerChange, ConsumerRefusal, Receipt};
use gogate_control::search::contains;

use super::{
    change::{ChangeResult, cluster_time_ms, commit},
    input::{validate_ban, validate_items},
    snapshot::{ConsumerSnapshot, describe_end, page_size},
};
use crate::{
    call::{body::Fields, invocation::Invocation},
    error::ApiError,
    resources::common::time::rfc3339,
    work::{acquire_full_scan_permit, run_on_blocking_thread},
};

/// `POST /v1/bans`
pub(crate) async fn add(
    call: Invocation<'_>,
    request: api::NewBan,
) -> Result<ChangeResult<api::Ban>, ApiError> {
    let mut fields = Fields::default();
    let ban = validate_ban(&mut fields, &request, &call.caller.to_string(), cluster_time_ms(call.context));
    fields.into_result()?;
    let ban = ban.ok_or_else(|| ApiError::Malformed("the ban has no target".into()))?;
    let result = commit(call, ConsumerChange::AddBans(vec![ban.clone()]), &request).await?;
    let id = result.value.id;
    Ok(result.with(describe(id, &ban), format!("ban {id} of {}", ban.target)))
}

/// `PATCH /v1/bans`
pub(crate) async fn import(
    call: Invocation<'_>,
    requests: Vec<api::NewBan>,
) -> Result<ChangeResult<api::ImportSummary>, ApiError> {
    let (mut fields, by, now_ms) =
        (Fields::default(), call.caller.to_string(), cluster_time_ms(call.context));
    let bans =
        validate_items(&mut fields, "bans", &requests, |fields, ban| validate_ban(fields, ban, &by, now_ms));
    fields.into_result()?;
    let result = commit(call, ConsumerChange::AddBans(bans), &requests).await?;
    let created = result.value.created;
    Ok(result
        .with(api::ImportSummary { created, ..api::ImportSummary::default() }, format!("{created} bans")))
}

/// `DELETE /v1/bans/{id}`
pub(crate) async fn lift(call: Invocation<'_>, id: &str) -> Result<ChangeResult<Receipt>, ApiError> {
    let id: u64 = id.parse().map_err(|_| ConsumerRefusal::UnknownBan)?;
    commit(call, ConsumerChange::LiftBan(id), &()).await
}

/// `GET /v1/bans`. Returns a page of the bans that have not ended, and the number of matches on all pages.
pub(crate) async fn list(
    call: Invocation<'_>,
    search: &str,
    after: Option<u64>,
    limit: Option<u64>,
) -> Result<(Vec<api::Ban>, u64), ApiError> {
    let (limit, search) = (page_size(limit)?, search.to_lowercase());
    let bans = ConsumerSnapshot::read(call).await?.catalog.bans;
    let now_ms = cluster_time_ms(call.context);
    let _permit = acquire_full_scan_permit().await;
    run_on_blocking_thread("the bans could not be listed", move || {
        let address = search.parse().ok();
 let covers_address = |ban: &Ban| matches!((&ban.target, address), (BanTarget::Network(network), Some(address)) if network.contains(address));
 let matches = |(_, ban): &&(u64, Arc<Ban>)| {
            now_ms < ban.expires_ms
                && (covers_address(ban) || contains(&ban.reason, &search) || contains(&ban.target.to_string(), &search))
        };
        let page = bans.after(after.unwrap_or(0)).filter(matches).take(limit);
        let total = bans.after(0).filter(matches).count() as u64;
        (page.map(|(id, ban)| describe(*id, ban)).collect::<Vec<_>>(), total)
    })
    .await
}

fn describe(id: u64, ban: &Ban) -> api::Ban {
    let mut description = api::Ban {
        id: id.to_string(),
        reason: ban.reason.to_string(),
        by: ban.by.to_string(),
        created_at: rfc3339(ban.created_ms),
        expires_at: describe_end(ban.expires_ms),
        ..api::Ban::default()
    };
    let target = match ban.target {
        BanTarget::Network(_) => &mut description.network,
        BanTarget::Consumer(_) => &mut description.consumer,
        BanTarget::Subject(_) => &mut description.subject,
        BanTarget::JwtId(_) => &mut description.jwt_id,
    };
    *target = Some(ban.target.to_string());
    description
}
