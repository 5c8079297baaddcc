//! Records about the latest hours, days and months in which something has changed.
//!
//! A record is created by the first change in its period, and contains the value from before that change. The value at the end of
//! a period is therefore in the next record, or is the current value if there is none. Nothing has to happen when a period ends.

use serde::{Deserialize, Serialize};

use super::usage::PAST_PERIODS_MAX;
use crate::period::Period;

/// The records of each length cover the past periods, the current period, and the next period of a node whose clock is ahead.
const RECORDS_MAX: usize = PAST_PERIODS_MAX + 2;

/// For each length of period, the records with the number of their period, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeriodRecords<T>([Vec<(u32, T)>; 3]);

impl<T> PeriodRecords<T> {
    pub(super) fn get(&self, period: Period) -> Option<&T> {
        let mut records = self.0[period.unit as usize].iter();
        records.find(|(number, _)| *number == period.number).map(|(_, record)| record)
    }

    pub(super) fn get_mut(&mut self, period: Period) -> Option<&mut T> {
        let mut records = self.0[period.unit as usize].iter_mut();
        records.find(|(number, _)| *number == period.number).map(|(_, record)| record)
    }

    /// Returns the oldest record of a period after `period`.
    pub(super) fn first_after(&self, period: Period) -> Option<&T> {
        let mut records = self.0[period.unit as usize].iter();
        records.find(|(number, _)| *number > period.number).map(|(_, record)| record)
    }

    /// Returns the newest record, after creating a record for `period` unless that period or a later period has one.
    pub(super) fn newest(&mut self, period: Period, create: impl FnOnce() -> T) -> &mut T {
        let records = &mut self.0[period.unit as usize];
        if records.last().is_none_or(|(number, _)| *number < period.number) {
            if records.len() >= RECORDS_MAX {
                records.remove(0);
            }
            records.reserve_exact(1);
            records.push((period.number, create()));
        }
        let last = records.len() - 1;
        &mut records[last].1
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().flatten().map(|(_, record)| record)
    }
}

impl<T> Default for PeriodRecords<T> {
    fn default() -> Self {
        Self([Vec::new(), Vec::new(), Vec::new()])
    }
}
