//! Lists what a cluster has and a backup lacks, and the protections that the backup's document lacks.

use std::{collections::BTreeSet, sync::Arc};

use gogate_api as api;
use gogate_cluster::{
    Backup, RestoredUsage,
    state::{SharedText, State, Table},
};
use gogate_config::{
    access::summarize,
    document::{Document, generated::GeneratedPart},
};
use gogate_consumers::{Amounts, Catalog, Hour, PAST_PERIODS_MAX, PeriodUnit, Removals, Tally};
use gogate_control::change::{MergeBase, Versions};

/// Copies of what the cluster and the backup have. They share their memory with the originals.
pub(super) struct RestoreLosses {
    catalogs: [Catalog; 2],
    removals: Removals,
    documents: (SharedText, Arc<str>),
    instances: Tally,
    sites: Tally,
    versions: Tally,
    /// The hour in which the backup was made.
    made_at: Hour,
    is_own_backup: bool,
}

fn tally<'a>(names: impl Iterator<Item = &'a str>, retained: impl Iterator<Item = &'a str>) -> Tally {
    let (retained, mut lost) = (retained.collect::<BTreeSet<_>>(), Tally::default());
    names.filter(|name| !retained.contains(name)).for_each(|name| lost.add(|| name.to_owned()));
    lost
}

fn names_of_entries(document: Option<&Document>) -> [(&'static str, Vec<&str>); 5] {
    let all = || document.into_iter();
    [
        ("routes", all().flat_map(|own| &own.routes).map(|route| &*route.name).collect()),
        ("listeners", all().flat_map(|own| own.listeners.keys()).map(String::as_str).collect()),
        ("services", all().flat_map(|own| own.services.keys()).map(String::as_str).collect()),
        ("policies", all().flat_map(|own| own.policies.keys()).map(String::as_str).collect()),
        ("plans", all().flat_map(|own| own.plans.keys()).map(String::as_str).collect()),
    ]
}

impl RestoreLosses {
    pub(super) fn read(state: &State, backup: &Backup, is_own_backup: bool) -> Self {
        // A restore keeps the instances that send heartbeats.
        let permanent = state.registry().iter().filter(|own| own.ttl_ms == 0);
        let sites = state.records().iter(Table::Sites).map(|(name, _)| &**name);
        let mut versions = Tally::default();
        let newest = backup.versions.last().map_or(0, |newest| newest.version);
        for stored in state.documents().history().rev().take_while(|own| own.version > newest) {
            versions.add(|| stored.version.to_string());
        }
        Self {
            versions,
            removals: state.consumer_removals().clone(),
            catalogs: [state.consumers().catalog().clone(), backup.consumers.clone()],
            documents: (
                MergeBase::of(state).text(),
                backup.versions.last().map(|own| own.content.clone()).unwrap_or_default(),
            ),
            instances: tally(permanent.map(|own| &*own.id), backup.instances.iter().map(|own| &*own.id)),
            sites: tally(sites, backup.records.iter().filter_map(|write| write.key_in(Table::Sites))),
            made_at: Hour::at(backup.made_at_ms),
            is_own_backup,
        }
    }

    /// Returns one warning for each kind of loss. Call it on a blocking thread.
    pub(super) fn warnings(
        self,
        generated: &GeneratedPart,
        restored_usage: RestoredUsage,
        now: Hour,
    ) -> Vec<String> {
        let [consumers, keys, mut usage, quotas, mut credits, access] = self.of_consumers(now);
        if restored_usage != RestoredUsage::OfBackup {
            (usage, credits) = Default::default();
        }
        let (mut warnings, mut entries) = (Vec::from_iter(self.returning_bans(now)), Vec::new());
        if restored_usage != RestoredUsage::OfBackup
            && let Tally { count: count @ 1.., examples } = self.usage_only_in_backup()
        {
            warnings.push(format!(
                "the backup has more usage than the cluster for {}; a restore without --keep-usage recovers it",
                api::list_examples(count, &examples)
            ));
        }
        let texts = [self.documents.0.render(), self.documents.1];
        if !texts[0].is_empty() && texts[0] != texts[1] {
            let versions = Versions::new(texts, None);
            let openings = versions.compare_access(generated).openings;
            warnings.extend(
                (!openings.is_empty()).then(|| format!("the restore opens access: {}", summarize(&openings))),
            );
            let [old, new] = [versions.before(), versions.after()].map(names_of_entries);
            entries.extend(
                old.into_iter()
                    .zip(new)
                    .map(|((kind, old), (_, new))| (kind, tally(old.into_iter(), new.into_iter()))),
            );
        }
        let all = [
            ("consumers", consumers),
            ("keys", keys),
            ("access", access),
            ("usage", usage),
            ("changes of quotas", quotas),
            ("credits", credits),
            ("instances", self.instances),
            ("sites", self.sites),
            ("versions of the document", self.versions),
        ];
        for (kind, Tally { count, examples }) in
            all.into_iter().chain(entries).filter(|(_, tally)| tally.count > 0)
        {
            let remedy = if kind == "usage" {
                "; a restore with --keep-usage (HTTP: ?keep_usage) keeps all usage"
            } else {
                ""
            };
            warnings.push(format!(
                "the restore removes {kind} that the backup lacks: {}{remedy}",
                api::list_examples(count, &examples)
            ));
        }
        warnings
    }

    /// Names the consumers for which the backup has usage that the cluster lacks. A cluster without consumers takes over all usage.
    pub(super) fn usage_only_in_backup(&self) -> Tally {
        let ([live, restored], mut lacking) = (&self.catalogs, Tally::default());
        if live.current_and_deleted_after("").next().is_none() {
            return lacking;
        }
        let admitted = |catalog: &Catalog, name: &str, month| -> u64 {
            let namesakes = catalog.deleted_named(name).chain(catalog.directory.get(name));
            namesakes
                .map(|own| catalog.statement(own, month))
                .map(|own| own.used.requests + own.credited.requests)
                .sum()
        };
        let months =
            (0..=PAST_PERIODS_MAX as u32).map(|ago| self.made_at.period(PeriodUnit::Month).earlier(ago));
        for name in restored.current_and_deleted_after("").map(|consumer| &consumer.name) {
            let is_erased = self.removals.has_deleted(name) && live.deleted_named(name).next().is_none();
            if !is_erased
                && months.clone().any(|month| admitted(restored, name, month) > admitted(live, name, month))
            {
                lacking.add(|| name.to_string());
            }
        }
        lacking
    }

    /// Names the bans that were lifted after the backup. A new cluster has lifted none.
    fn returning_bans(&self, now: Hour) -> Option<String> {
        let ([live, restored], mut returning) = (&self.catalogs, Tally::default());
        let active: BTreeSet<_> = live.bans.after(0).map(|(id, _)| id).collect();
        let lifted =
            restored.bans.after(0).filter(|(id, ban)| !active.contains(id) && Hour::at(ban.expires_ms) > now);
        lifted.filter(|_| self.is_own_backup).for_each(|(_, ban)| returning.add(|| ban.target.to_string()));
        let Tally { count, examples } = returning;
        (count > 0).then(|| {
            format!("the restore brings back bans that were lifted: {}", api::list_examples(count, &examples))
        })
    }

    /// Returns the lost consumers, and the lost keys, usage, changes of quotas, credits and access of the other consumers.
    fn of_consumers(&self, now: Hour) -> [Tally; 6] {
        let ([live, restored], [mut consumers, mut keys, mut usage, mut quotas, mut credits, mut access]) =
            (&self.catalogs, <[Tally; 6]>::default());
        let (first, last) = (self.made_at.min(now).period(PeriodUnit::Month), now.period(PeriodUnit::Month));
        let months: Vec<_> = (0..=PAST_PERIODS_MAX as u32)
            .map(|ago| last.earlier(ago))
            .take_while(|month| *month >= first)
            .collect();
        for consumer in live.directory.after("") {
            let Some(successor) = restored.directory.get(&consumer.name) else {
                consumers.add(|| consumer.name.to_string());
                continue;
            };
            for key in consumer.keys.iter().filter(|key| successor.key(&key.sha256).is_none()) {
                keys.add(|| format!("{:08x} of {}", key.id, consumer.name));
            }
            if successor.is_disabled && !consumer.is_disabled {
                access.add(|| format!("{} is disabled again", consumer.name));
            }
            for key in consumer
                .keys
                .iter()
                .filter(|key| successor.key(&key.sha256).is_some_and(|old| old.expires_ms < key.expires_ms))
            {
                access.add(|| format!("the key {:08x} of {} expires earlier", key.id, consumer.name));
            }
            if live.ledger.own_quota(consumer.id) != restored.ledger.own_quota(successor.id) {
                quotas.add(|| consumer.name.to_string());
            }
            let credited = |month| {
                live.statement(consumer, month).credited.minus(restored.statement(successor, month).credited)
            };
            if months.iter().any(|month| credited(*month) != Amounts::default()) {
                credits.add(|| consumer.name.to_string());
            }
            let lost = months.iter().map(|month| {
                live.amounts_used(consumer.id, *month).minus(restored.amounts_used(successor.id, *month))
            });
            match (lost.clone().map(|own| own.requests).sum::<u64>(), lost.map(Amounts::tokens).sum::<u64>())
            {
                (0, 0) => {}
                (requests, 0) => usage.add(|| format!("{requests} requests of {}", consumer.name)),
                (requests, tokens) => {
                    usage.add(|| format!("{requests} requests and {tokens} tokens of {}", consumer.name));
                }
            }
        }
        [consumers, keys, usage, quotas, credits, access]
    }
}
