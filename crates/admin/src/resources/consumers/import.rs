//! Imports many consumers at once, and reports what that undoes.

use std::collections::BTreeSet;

use gogate_api as api;
use gogate_config::access::fingerprint_of;
use gogate_consumers::{Catalog, ConsumerChange, ConsumerUpdate, Directory, Tally};

use super::{
    accounts::{check_plan, table_with_current_plans},
    change::{ChangeResult, cluster_time_ms, commit_dated},
    input::{validate_consumer, validate_items},
};
use crate::{
    call::{body::Fields, invocation::Invocation, query::time_left},
    error::ApiError,
};

#[derive(Clone, Copy, Default)]
pub(crate) struct ImportOptions {
    pub(crate) is_dry_run: bool,
    /// Whether a consumer keeps the metadata that the import does not mention.
    pub(crate) keeps_metadata: bool,
    /// Whether the consumers that have been deleted are left out.
    pub(crate) skips_deleted: bool,
}

/// `POST /v1/consumers`
pub(crate) async fn import(
    call: Invocation<'_>,
    consumers: Vec<api::ImportedConsumer>,
    options: ImportOptions,
) -> Result<ChangeResult<api::ImportSummary>, ApiError> {
    let table = table_with_current_plans(call, &consumers).await?;
    call.context.cluster.linearizable(time_left(call.deadline)).await?;
    let (mut state, removals) =
        call.context.cluster.read(|state| (state.consumers().clone(), state.consumer_removals().clone()));
    let (mut fields, now_ms, directory) =
        (Fields::default(), cluster_time_ms(call.context), &state.catalog().directory);
    let mut validated = validate_items(&mut fields, "consumers", &consumers, |fields, consumer| {
        check_plan(fields, &consumer.plan, &table);
        let merged = options.keeps_metadata.then(|| with_stored_metadata(consumer.clone(), directory));
        Some(validate_consumer(fields, merged.as_ref().unwrap_or(consumer), now_ms))
    });
    fields.into_result()?;
    let mut deleted = Tally::default();
    validated.retain(|(update, _)| {
        let is_revival = removals.is_revival(update, directory);
        if is_revival {
            deleted.add(|| update.name.to_string());
        }
        !(is_revival && options.skips_deleted)
    });
    let (updates, further): (Vec<_>, Vec<_>) = validated.into_iter().unzip();
    let withdrawn = call
        .context
        .cluster
        .read(|state| state.documents().withdrawn_credentials().iter().map(|(own, _)| *own).collect());
    let (count, warnings) = (
        updates.len() as u64,
        describe_losses(&updates, &further, state.catalog(), &withdrawn, deleted, options),
    );
    let summary = |created| api::ImportSummary { created, updated: count.saturating_sub(created), warnings };
    let put = ConsumerChange::Put { updates, document_version: table.version() };
    if options.is_dry_run {
        // A dry run uses no key, but must refuse what the import would.
        call.idempotency_key(&[])?;
        return Ok(ChangeResult::uncommitted(summary(state.apply(put, Some(table.version()))?.created)));
    }
    // This copy would keep the replaced consumers in memory.
    drop(state);
    let result =
        commit_dated(call, [put].into_iter().chain(further.into_iter().flatten()).collect(), &consumers)
            .await?;
    let summary = summary(result.value.created);
    // Log the warnings too, because the commands of earlier releases do not print them.
    summary.warnings.iter().for_each(|warning| tracing::warn!(warning, "check the import of consumers"));
    Ok(result.with(summary, format!("{count} consumers")))
}

fn with_stored_metadata(mut consumer: api::ImportedConsumer, directory: &Directory) -> api::ImportedConsumer {
    if let Some((metadata, stored)) = consumer.metadata.as_mut().zip(directory.get(&consumer.name)) {
        for (name, value) in &*stored.metadata {
            metadata.entry(name.to_string()).or_insert_with(|| value.to_string());
        }
    }
    consumer
}

fn describe_losses(
    updates: &[ConsumerUpdate],
    further: &[Vec<ConsumerChange>],
    catalog: &Catalog,
    withdrawn: &BTreeSet<u64>,
    deleted: Tally,
    options: ImportOptions,
) -> Vec<String> {
    let [mut enabled, mut disabled, mut erased, mut moved, mut revoked, mut returning] =
        <[Tally; 6]>::default();
    for update in updates {
        let hashes = || update.keys.iter().map(|key| &key.sha256);
        if hashes().any(|hash| catalog.is_revoked(hash)) {
            revoked.add(|| update.name.to_string());
        }
        let is_stored = |hash| {
            catalog
                .directory
                .get(&update.name)
                .is_some_and(|stored| stored.keys.iter().any(|key| key.sha256 == hash))
        };
        if !withdrawn.is_empty()
            && hashes().any(|hash| {
                withdrawn.contains(&fingerprint_of(hash)) && !catalog.is_revoked(hash) && !is_stored(*hash)
            })
        {
            returning.add(|| update.name.to_string());
        }
    }
    let mut overwritten = Tally::default();
    for (update, stored) in
        updates.iter().filter_map(|update| Some((update, catalog.directory.get(&update.name)?)))
    {
        if stored.is_disabled && update.is_disabled == Some(false) {
            enabled.add(|| stored.name.to_string());
        }
        if !stored.is_disabled && update.is_disabled == Some(true) {
            disabled.add(|| stored.name.to_string());
        }
        if stored.plan != update.plan {
            moved.add(|| format!("{} (from {} to {})", stored.name, stored.plan, update.plan));
        }
        for (name, value) in &*stored.metadata {
            if update
                .metadata
                .as_ref()
                .is_some_and(|new| new.iter().any(|own| own.0 == *name && own.1 != *value))
            {
                overwritten.add(|| format!("`{name}` of {}", stored.name));
            }
            if update.metadata.as_ref().is_some_and(|new| new.iter().all(|(own, _)| own != name)) {
                erased.add(|| format!("`{name}` of {}", stored.name));
            }
        }
    }
    let of_deleted = match options.skips_deleted {
        true => "skips deleted consumers",
        false => "creates deleted consumers again, which --skip-deleted prevents",
    };
    let all = [
        (of_deleted, deleted),
        ("enables disabled consumers", enabled),
        ("disables consumers", disabled),
        ("removes metadata, which --keep-metadata prevents", erased),
        ("accepts keys that were removed from the gateway document, for", returning),
        ("changes metadata", overwritten),
        ("changes plans", moved),
        ("changes quotas", replaced_quotas(further, catalog)),
        ("skips revoked keys of", revoked),
    ];
    let found = all.into_iter().filter(|(_, tally)| tally.count > 0);
    found
        .map(|(effect, tally)| {
            format!("the import {effect}: {}", api::list_examples(tally.count, &tally.examples))
        })
        .collect()
}

fn replaced_quotas(changes: &[Vec<ConsumerChange>], catalog: &Catalog) -> Tally {
    let mut replaced = Tally::default();
    for change in changes.iter().flatten() {
        if let ConsumerChange::SetQuota(name, Some(new)) = change
            && let Some(old) =
                catalog.directory.get(name).and_then(|stored| catalog.ledger.own_quota(stored.id))
            && old != *new
        {
            replaced.add(|| format!("{name} (from {old} to {new})"));
        }
    }
    replaced
}
