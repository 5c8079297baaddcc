//! The requests and tokens of each consumer for each model. The usage by target has the same structure, with other names and
//! more counts.

use std::{array, collections::BTreeMap, hash::Hash, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{
    consumer::ConsumerId,
    usage::{ConsumerUsage, PAST_PERIODS_MAX, Usage},
};
use crate::{
    period::{Hour, Period, PeriodUnit},
    shared_map::SharedMap,
};

/// Maximum number of models whose usage is recorded separately for one consumer.
pub const MODELS_PER_CONSUMER_MAX: usize = 100;

/// The name under which the usage of further models is recorded.
pub const OTHER_MODELS: &str = "(other)";

/// The approximate encoded size of one count with a full history.
const COUNT_BYTES: usize = 171;

/// A name under which usage is recorded: the client's name of a model, or a target.
pub(crate) trait UsageName: Clone + Ord + Hash {
    /// Returns the name that replaces all names beyond a limit.
    fn other() -> Self;

    /// Returns an estimate of the encoded size.
    fn encoded_bytes(&self) -> usize;
}

/// The counts of one batch, for each name and consumer.
pub(crate) type CountsByName<Name, const N: usize> = BTreeMap<Name, Vec<(ConsumerId, [u64; N])>>;

/// The requests, input tokens and output tokens of each model.
pub(super) type ModelUsage = UsageByName<Arc<str>, 3>;

pub(super) type ExportedModels = ExportedUsage<Arc<str>, 3>;

/// `N` counts for each consumer and model, before credits. Cloning takes constant time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(
    serialize = "Name: Serialize, [Usage; N]: Serialize",
    deserialize = "Name: Deserialize<'de>, [Usage; N]: Deserialize<'de>"
))]
pub(super) struct UsageByName<Name, const N: usize> {
    /// The models of each consumer. The position of a name determines its [`series_id`].
    names: SharedMap<ConsumerId, Arc<[Name]>>,
    /// The counts, by [`series_id`].
    counts: [Usage; N],
}

/// The usage of all models of one consumer, as a restore transfers it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(
    serialize = "Name: Serialize, [Option<ConsumerUsage>; N]: Serialize",
    deserialize = "Name: Deserialize<'de>, [Option<ConsumerUsage>; N]: Deserialize<'de>"
))]
pub(super) struct ExportedUsage<Name, const N: usize>(Vec<(Name, [Option<ConsumerUsage>; N])>);

/// Returns the key of the counts of a consumer's model at `position`. The last position is that of [`OTHER_MODELS`].
fn series_id(consumer: ConsumerId, position: usize) -> u64 {
    consumer.saturating_mul(MODELS_PER_CONSUMER_MAX as u64 + 1).saturating_add(position as u64)
}

impl UsageName for Arc<str> {
    fn other() -> Self {
        OTHER_MODELS.into()
    }

    fn encoded_bytes(&self) -> usize {
        self.len()
    }
}

impl<Name: UsageName, const N: usize> ExportedUsage<Name, N> {
    /// Returns an estimate of the encoded size.
    pub(super) fn bytes(&self) -> usize {
        self.0.iter().map(|(name, _)| name.encoded_bytes() + N * COUNT_BYTES).sum()
    }
}

impl<Name, const N: usize> Default for UsageByName<Name, N> {
    fn default() -> Self {
        Self { names: SharedMap::default(), counts: array::from_fn(|_| Usage::default()) }
    }
}

impl<Name: UsageName, const N: usize> UsageByName<Name, N> {
    fn names_of(&self, consumer: ConsumerId) -> &[Name] {
        self.names.get(&consumer).map_or(&[], |names| &names[..])
    }

    /// Returns the models that a consumer has used in `period`, sorted by name.
    pub(super) fn used(&self, consumer: ConsumerId, period: Period) -> Vec<(Name, [u64; N])> {
        let all = self.names_of(consumer).iter().enumerate().map(|(position, name)| {
            let counts =
                self.counts.each_ref().map(|counts| counts.used(series_id(consumer, position), period));
            (name.clone(), counts)
        });
        let mut used: Vec<_> = all.filter(|(_, counts)| *counts != [0; N]).collect();
        used.sort_by(|one, other| one.0.cmp(&other.0));
        used
    }

    /// Adds the usage of one model. All consumers in `usage` must exist.
    pub(super) fn add(&mut self, hour: Hour, model: &Name, usage: &[(ConsumerId, [u64; N])]) {
        let mut columns = [(); N].map(|()| Vec::with_capacity(usage.len()));
        for &(consumer, counts) in usage {
            let series = series_id(consumer, self.assign_position(consumer, model, hour));
            for (column, count) in columns.iter_mut().zip(counts) {
                column.push((series, count));
            }
        }
        for (counts, column) in self.counts.iter_mut().zip(columns) {
            counts.add(hour, &column, |_| true);
        }
    }

    /// Returns the position of a model among a consumer's names. At the limit, a new model replaces a model whose usage is
    /// no longer shown, or else it is counted as [`OTHER_MODELS`].
    fn assign_position(&mut self, consumer: ConsumerId, model: &Name, hour: Hour) -> usize {
        let names = self.names_of(consumer);
        if let Some(position) = names.iter().position(|name| name == model) {
            return position;
        }
        let oldest_month = hour.period(PeriodUnit::Month).earlier(PAST_PERIODS_MAX as u32);
        let is_free = |position: &usize| {
            let latest = self.counts[0].latest_hour(series_id(consumer, *position));
            latest.is_none_or(|latest| latest.period(PeriodUnit::Month) < oldest_month)
        };
        let (position, name) = match (0..MODELS_PER_CONSUMER_MAX).find(is_free) {
            Some(position) => (position, model.clone()),
            None => {
                let other = Name::other();
                match names.iter().position(|name| *name == other) {
                    Some(position) => return position,
                    None => (MODELS_PER_CONSUMER_MAX, other),
                }
            }
        };
        let mut names = names.to_vec();
        match names.get_mut(position) {
            Some(replaced) => *replaced = name,
            None => names.push(name),
        }
        self.names.insert(consumer, names.into());
        self.counts.iter_mut().for_each(|counts| counts.remove(series_id(consumer, position)));
        position
    }

    pub(super) fn remove(&mut self, consumer: ConsumerId) {
        for position in 0..self.names.remove(&consumer).map_or(0, |names| names.len()) {
            self.counts.iter_mut().for_each(|counts| counts.remove(series_id(consumer, position)));
        }
    }

    pub(super) fn export(&self, consumer: ConsumerId) -> ExportedUsage<Name, N> {
        let models = self.names_of(consumer).iter().enumerate().map(|(position, name)| {
            (name.clone(), self.counts.each_ref().map(|counts| counts.export(series_id(consumer, position))))
        });
        ExportedUsage(models.collect())
    }

    pub(super) fn restore(
        &mut self,
        consumer: ConsumerId,
        ExportedUsage(mut models): ExportedUsage<Name, N>,
    ) {
        models.truncate(MODELS_PER_CONSUMER_MAX + 1);
        if !models.is_empty() {
            self.names.insert(consumer, models.iter().map(|(name, _)| name.clone()).collect());
        }
        for (position, (_, usage)) in models.into_iter().enumerate() {
            for (counts, usage) in self.counts.iter_mut().zip(usage) {
                if let Some(usage) = usage {
                    counts.restore(series_id(consumer, position), usage);
                }
            }
        }
    }
}
