//! Describes the withdrawals that a restore has kept, and the access that it may have given back.

use std::{collections::BTreeSet, sync::Arc};

use gogate_api as api;
use gogate_cluster::{
    Backup,
    state::{
        RecordWrite, RestoreReport, STORED_SECRET_PREFIX, State, WITHDRAWALS_SINCE, withdrawn_by_restore,
    },
};
use gogate_config::{
    access::summarize,
    check,
    document::{Document, generated::GeneratedPart},
};
use gogate_consumers::{Catalog, ConsumerRefusal, ConsumerState, Removals, Tally};
use gogate_control::change::Versions;
use gogate_telemetry::{AUDIT, clock::wall_clock_ms};

use crate::{error::ApiError, work::run_on_blocking_thread};

const OTHER_CLUSTER_WARNING: &str = "this cluster cannot know what the original cluster withdrew after the backup: repeat \
    those revocations, bans, deletions and changes of secrets, because the keys and consumers of the backup are valid again";

const REVIVAL_WARNING: &str = "revocations, bans, deletions and changes of secrets since the backup are undone as \
    requested: repeat those that you still need";

const OLD_FORMAT_WARNING: &str = "the cluster's storage format cannot keep revocations, bans and deletions across a \
    restore: repeat any that were made while the restore ran";

const NO_REPORT_WARNING: &str = "withdrawn access stays withdrawn, but this node cannot list it, because the node is \
    behind or another restore has followed";

/// The properties of the cluster before a restore that determine the warnings.
pub(super) struct PreviousState {
    format: u8,
    is_empty: bool,
    document: Option<Arc<str>>,
}

impl PreviousState {
    pub(super) fn read(state: &State) -> Self {
        let document = current_document(state);
        let is_empty = document.is_none() && state.consumers().catalog().is_empty();
        Self { format: state.format(), is_empty, document }
    }

    /// Returns the records that mark the credentials as withdrawn which the document has and `backup` lacks.
    pub(super) async fn withdrawals_by(&self, backup: &Backup) -> Result<Vec<RecordWrite>, ApiError> {
        let Some(previous) = self.document.clone() else {
            return Ok(withdrawn_by_restore([], wall_clock_ms()));
        };
        let restored = backup.versions.last().map(|newest| newest.content.clone()).unwrap_or_default();
        let compare =
            move || Versions::new([previous, restored], None).compare_access(&GeneratedPart::default());
        Ok(withdrawn_by_restore(
            run_on_blocking_thread("the documents could not be compared", compare).await?.withdrawn,
            wall_clock_ms(),
        ))
    }
}

/// The facts about a restore that has finished, or that a dry run has simulated.
pub(super) struct FinishedRestore {
    pub(super) previous: PreviousState,
    pub(super) is_own_backup: bool,
    pub(super) revives_withdrawn: bool,
    pub(super) report: Option<RestoreReport>,
    pub(super) document: Option<Arc<str>>,
}

pub(super) fn current_document(state: &State) -> Option<Arc<str>> {
    state.documents().current().map(|version| version.content.clone())
}

/// Copies of the data from which the report of a restore is predicted. The copies share their memory with the state.
pub(super) struct RestoreForecast {
    consumers: ConsumerState,
    removals: Removals,
    backup: Catalog,
    /// The stored secrets for which the backup has another value.
    replaced_secrets: Tally,
}

impl RestoreForecast {
    pub(super) fn read(state: &State, backup: &Backup) -> Self {
        let mut replaced_secrets = Tally::default();
        let names = backup.sealed.iter().flat_map(|sealed| &sealed.values).map(|(name, _)| name);
        let common = names.filter(|name| state.sealed().values().contains_key(*name));
        for name in common.filter_map(|name| name.strip_prefix(STORED_SECRET_PREFIX)) {
            replaced_secrets.add(|| name.to_owned());
        }
        Self {
            replaced_secrets,
            consumers: state.consumers().clone(),
            removals: state.consumer_removals().clone(),
            backup: backup.consumers.clone(),
        }
    }

    /// Returns the report about consumers, keys, bans and replaced secrets for a restore that keeps withdrawals. Call it on a blocking thread.
    pub(super) fn report(mut self) -> Result<RestoreReport, ConsumerRefusal> {
        self.consumers.discard_restore();
        self.consumers.buffer_restored(self.backup.restore_items().collect())?;
        let consumers = self.consumers.finish_restore_keeping_withdrawals(&mut self.removals, false)?;
        Ok(RestoreReport { consumers, replaced_secrets: self.replaced_secrets, ..RestoreReport::default() })
    }
}

impl FinishedRestore {
    pub(super) fn kept(&self) -> Vec<api::KeptWithdrawals> {
        if self.revives_withdrawn { Vec::new() } else { self.withdrawals() }
    }

    fn withdrawals(&self) -> Vec<api::KeptWithdrawals> {
        let Some(RestoreReport { consumers, replaced_secrets, deleted_secrets, .. }) = &self.report else {
            return Vec::new();
        };
        let kinds = [
            ("revoked_keys", &consumers.revoked_keys),
            ("shortened_keys", &consumers.shortened_keys),
            ("disabled_consumers", &consumers.disabled_consumers),
            ("deleted_consumers", &consumers.deleted_consumers),
            ("bans", &consumers.bans),
            ("replaced_secrets", replaced_secrets),
            ("deleted_secrets", deleted_secrets),
        ];
        let describe = |(kind, tally): (&str, &Tally)| api::KeptWithdrawals {
            kind: kind.to_owned(),
            count: tally.count,
            examples: tally.examples.clone(),
        };
        kinds.into_iter().filter(|(_, tally)| tally.count > 0).map(describe).collect()
    }

    /// Returns the warnings for the operator. Call it on a blocking thread, because it parses two documents.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if !self.is_own_backup {
            warnings.push(OTHER_CLUSTER_WARNING.to_owned());
        }
        if self.previous.is_empty && !self.is_own_backup {
            return warnings;
        }
        match &self.report {
            _ if self.revives_withdrawn => {
                warnings.push(REVIVAL_WARNING.to_owned());
                warnings.extend(self.withdrawals().iter().map(
                    |api::KeptWithdrawals { kind, count, examples, .. }| {
                        format!(
                            "the restore undoes these withdrawals ({}): {}",
                            kind.replace('_', " "),
                            api::list_examples(*count, examples)
                        )
                    },
                ));
                warnings.extend(self.report.iter().flat_map(report_warnings));
            }
            Some(report) => warnings.extend(report_warnings(report)),
            None if self.previous.format < WITHDRAWALS_SINCE => warnings.push(OLD_FORMAT_WARNING.to_owned()),
            None => warnings.push(NO_REPORT_WARNING.to_owned()),
        }
        let replaced =
            self.previous.document.as_deref().filter(|text| self.document.as_deref() != Some(*text));
        warnings.extend(replaced.map(|text| document_warning(text, self.document.as_deref())));
        warnings
    }

    /// Writes the access that the restored document opens to the audit log. Call it on a blocking thread.
    pub(super) fn audit(&self) {
        let Some(texts) = self.previous.document.clone().zip(self.document.clone()) else { return };
        let openings = Versions::new(texts.into(), None).compare_access(&GeneratedPart::default()).openings;
        if !openings.is_empty() {
            tracing::info!(target: AUDIT, opens = summarize(&openings), source = "restore", "audit: a change opens access");
        }
    }
}

fn report_warnings(report: &RestoreReport) -> impl Iterator<Item = String> {
    let RestoreReport { consumers, unknown_secrets, .. } = report;
    let warnings = [
        ("consumers of which this cluster had no record exist again", &consumers.unknown_consumers),
        ("keys of which this cluster had no record are valid again", &consumers.unknown_keys),
        ("stored secrets of which this cluster had no record exist again", unknown_secrets),
        ("consumers have the plan and metadata of the backup again", &consumers.changed_consumers),
    ];
    let warnings = warnings.into_iter().filter(|(_, tally)| tally.count > 0);
    warnings.map(|(text, tally)| format!("{text}: {}", api::list_examples(tally.count, &tally.examples)))
}

fn document_warning(previous: &str, restored: Option<&str>) -> String {
    let mut warning =
        "the restore replaces the gateway document with that of the backup, which may lack a policy or contain \
        a key or password that was removed since"
            .to_owned();
    let parse = |text: &str| check::stored_document(text).ok().map(|(document, _)| document);
    if let Some((previous, restored)) = parse(previous).zip(restored.and_then(parse)) {
        let changes = policy_changes(&previous, &restored);
        if changes.count > 0 {
            warning.push_str(": ");
            warning.push_str(&api::list_examples(changes.count, &changes.examples));
        }
    }
    warning
}

/// Lists the policies of `previous` that `restored` lacks, defines differently or no longer applies.
fn policy_changes(previous: &Document, restored: &Document) -> Tally {
    let mut changes = Tally::default();
    for (name, policy) in &previous.policies {
        match restored.policies.get(name) {
            None => changes.add(|| format!("the policy `{name}` is missing")),
            Some(other) if other != policy => changes.add(|| format!("the policy `{name}` differs")),
            Some(_) => {}
        }
    }
    let (previous_uses, restored_uses) = (policy_uses(previous), policy_uses(restored));
    let restored_users: BTreeSet<_> = policy_users(restored).map(|(kind, name, _)| (kind, name)).collect();
    for (kind, name, policy) in previous_uses.difference(&restored_uses) {
        if restored_users.contains(&(*kind, *name)) {
            changes.add(|| format!("the {kind} `{name}` lacks the policy `{policy}`"));
        }
    }
    changes
}

/// Returns the kind, the name and the policies of each listener and route.
fn policy_users(document: &Document) -> impl Iterator<Item = (&'static str, &String, &Vec<String>)> {
    let listeners = document.listeners.iter().map(|(name, listener)| ("listener", name, &listener.policies));
    listeners.chain(document.routes.iter().map(|route| ("route", &route.name, &route.policies)))
}

fn policy_uses(document: &Document) -> BTreeSet<(&'static str, &String, &String)> {
    policy_users(document)
        .flat_map(|(kind, name, policies)| policies.iter().map(move |policy| (kind, name, policy)))
        .collect()
}
