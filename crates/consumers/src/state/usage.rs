//! The number of requests of each consumer in each period.
//!
//! Every request is counted in its hour, its day and its month, whatever the consumer's plan. A consumer therefore keeps its
//! usage when it moves between plans with different periods. Nothing happens at the end of a period: a consumer's counts move
//! to its history when its first requests of a later period are reported.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{consumer::ConsumerId, token_report::TokenReport};
use crate::{
    period::{Hour, Period, PeriodUnit},
    shared_map::SharedMap,
};

/// The number of periods of each length that are retained in addition to a consumer's latest period.
pub const PAST_PERIODS_MAX: usize = 13;

/// The process that has counted some requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reporter {
    /// The id of the process's node.
    pub node: u64,
    /// A random number that the process chooses when it starts.
    pub process: u64,
}

/// A batch of requests that one process has admitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReport {
    /// The process that admitted the requests.
    pub reporter: Reporter,
    /// The position of this report among those of its process, from 1. A repeated report has no effect.
    pub sequence: u64,
    /// The hour in which the requests were admitted.
    pub hour: Hour,
    /// The number of requests of each consumer.
    pub counts: Vec<(ConsumerId, u64)>,
}

/// A [`UsageReport`] with everything else that a process has observed in the same time. This type is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageBatch {
    /// The admitted requests.
    pub report: UsageReport,
    /// The other observations, or `None` if the cluster's storage format cannot record them.
    pub details: Option<BatchDetails>,
}

/// The parts of a [`UsageBatch`] that are recorded since format 8.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchDetails {
    /// The restriction revision of the state under which the requests were admitted. It identifies their plans.
    pub revision: u64,
    /// The requests of earlier batches in the same hour that have turned out not to count.
    pub refunds: Vec<(ConsumerId, u64)>,
    /// Like `refunds`, for requests that were admitted in the previous hour.
    pub late_refunds: Vec<(ConsumerId, u64)>,
    /// The shortened hashes of keys, each with the Unix time in seconds at which it was used.
    pub key_uses: Vec<(u64, u32)>,
    /// The usage of language models, or `None` if the process has neither used nor reserved tokens.
    pub tokens: Option<TokenReport>,
}

impl BatchDetails {
    /// Returns an estimate of the encoded size.
    pub(super) fn bytes(&self) -> usize {
        let entries = self.key_uses.len() + self.refunds.len() + self.late_refunds.len();
        2 * entries * size_of::<u64>() + self.tokens.as_ref().map_or(0, TokenReport::bytes)
    }
}

/// The usage of all consumers. Cloning takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Every report changes this map. Its values hold no pointers, so that its nodes are cheap to copy.
    latest: SharedMap<ConsumerId, LatestCounts>,
    history: SharedMap<ConsumerId, PackedHistory>,
}

/// The counts of the last hour in which a consumer was active, and of that hour's day and month.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct LatestCounts {
    hour: Hour,
    by_unit: [u64; 3],
}

/// The counts of a consumer's earlier periods, in about three bytes each. For each [`PeriodUnit`], the bytes encode a list of
/// counts, each with the distance of its period from the previous one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PackedHistory(Arc<[u8]>);

/// For each [`PeriodUnit`], the counts by the number of their period.
type History = [BTreeMap<u32, u64>; 3];

/// The whole usage of one consumer, as a restore transfers it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ConsumerUsage {
    latest: LatestCounts,
    history: Option<PackedHistory>,
}

impl PackedHistory {
    fn pack(history: &History) -> Self {
        let lists = history.each_ref().map(|counts| {
            let retained = counts.iter().skip(counts.len().saturating_sub(PAST_PERIODS_MAX));
            let mut previous = 0;
            retained
                .map(|(number, count)| (number - std::mem::replace(&mut previous, *number), *count))
                .collect::<Vec<(u32, u64)>>()
        });
        Self(postcard::to_vec(&lists).expect("serializing numbers into a Vec cannot fail").into())
    }

    fn unpack(&self) -> History {
        let lists: [Vec<(u32, u64)>; 3] = postcard::from_bytes(&self.0).unwrap_or_default();
        lists.map(|list| {
            let mut number = 0_u32;
            let absolute = list.into_iter().map(|(distance, count)| {
                number = number.saturating_add(distance);
                (number, count)
            });
            absolute.collect()
        })
    }
}

impl Usage {
    /// Returns the number of recorded requests of a consumer in `period`.
    #[must_use]
    pub fn used(&self, consumer: ConsumerId, period: Period) -> u64 {
        let Some(latest) = self.latest.get(&consumer) else { return 0 };
        match period.cmp(&latest.hour.period(period.unit)) {
            std::cmp::Ordering::Greater => 0,
            std::cmp::Ordering::Equal => latest.by_unit[period.unit as usize],
            std::cmp::Ordering::Less => {
                self.history_of(consumer)[period.unit as usize].get(&period.number).copied().unwrap_or(0)
            }
        }
    }

    /// Returns the retained periods before `current` in which a consumer was active, newest first, with their counts.
    #[must_use]
    pub fn before(&self, consumer: ConsumerId, current: Period) -> Vec<(Period, u64)> {
        let Some(latest) = self.latest.get(&consumer) else { return Vec::new() };
        let unit = current.unit;
        let mut counts = std::mem::take(&mut self.history_of(consumer)[unit as usize]);
        counts.insert(latest.hour.period(unit).number, latest.by_unit[unit as usize]);
        let earlier = counts.range(..current.number).rev().take(PAST_PERIODS_MAX);
        earlier.map(|(number, count)| (Period { unit, number: *number }, *count)).collect()
    }

    /// Returns the last hour in which a consumer was active.
    pub(super) fn latest_hour(&self, consumer: ConsumerId) -> Option<Hour> {
        self.latest.get(&consumer).map(|latest| latest.hour)
    }

    /// Returns the consumers that were active in `hour` or later.
    pub(super) fn active_since(&self, hour: Hour) -> impl Iterator<Item = ConsumerId> {
        self.latest.iter().filter(move |(_, latest)| latest.hour >= hour).map(|(consumer, _)| *consumer)
    }

    fn history_of(&self, consumer: ConsumerId) -> History {
        self.history.get(&consumer).map(PackedHistory::unpack).unwrap_or_default()
    }

    /// Returns the consumers whose latest counts differ from those in `earlier`.
    pub(super) fn changed_since<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = ConsumerId> {
        self.latest.changed_since(&earlier.latest).copied()
    }

    /// Subtracts up to `count` from one period, and leaves the periods of other lengths unchanged.
    pub(super) fn subtract(&mut self, consumer: ConsumerId, period: Period, count: u64) {
        let Some(latest) = self.latest.get_mut(&consumer).filter(|_| count > 0) else { return };
        if period == latest.hour.period(period.unit) {
            let used = &mut latest.by_unit[period.unit as usize];
            *used = used.saturating_sub(count);
            return;
        }
        let mut history = self.history_of(consumer);
        if let Some(used) = history[period.unit as usize].get_mut(&period.number) {
            *used = used.saturating_sub(count);
            self.history.insert(consumer, PackedHistory::pack(&history));
        }
    }

    /// Adds the counts of a report. `exists` is called only for a consumer without usage, which may have been deleted.
    pub(super) fn add(
        &mut self,
        hour: Hour,
        counts: &[(ConsumerId, u64)],
        exists: impl Fn(ConsumerId) -> bool,
    ) {
        let mut first_of_hour = Vec::new();
        self.latest.update_many(counts, |&(consumer, count), latest| match latest {
            Some(latest) if latest.hour == hour => {
                latest.by_unit = latest.by_unit.map(|sum| sum.saturating_add(count));
            }
            _ => first_of_hour.push((consumer, count)),
        });
        for (consumer, count) in first_of_hour {
            let new = LatestCounts { hour, by_unit: [count; 3] };
            match self.latest.get(&consumer) {
                Some(&latest) if latest.hour < new.hour => self.merge(consumer, latest, new),
                Some(&latest) => self.merge(consumer, new, latest),
                None if exists(consumer) => self.latest.insert(consumer, new),
                None => {}
            }
        }
    }

    /// Stores the counts of two different hours. The older counts go to the history, except in periods that contain both hours.
    fn merge(&mut self, consumer: ConsumerId, older: LatestCounts, mut newer: LatestCounts) {
        let mut history = self.history_of(consumer);
        for unit in PeriodUnit::ALL {
            let period = older.hour.period(unit);
            let sum = if period == newer.hour.period(unit) {
                &mut newer.by_unit[unit as usize]
            } else {
                history[unit as usize].entry(period.number).or_default()
            };
            *sum = sum.saturating_add(older.by_unit[unit as usize]);
        }
        self.restore(consumer, ConsumerUsage { latest: newer, history: Some(PackedHistory::pack(&history)) });
    }

    pub(super) fn remove(&mut self, consumer: ConsumerId) {
        self.latest.remove(&consumer);
        self.history.remove(&consumer);
    }

    pub(super) fn export(&self, consumer: ConsumerId) -> Option<ConsumerUsage> {
        Some(ConsumerUsage {
            latest: *self.latest.get(&consumer)?,
            history: self.history.get(&consumer).cloned(),
        })
    }

    pub(super) fn restore(&mut self, consumer: ConsumerId, usage: ConsumerUsage) {
        self.latest.insert(consumer, usage.latest);
        if let Some(history) = usage.history {
            self.history.insert(consumer, history);
        }
    }
}
