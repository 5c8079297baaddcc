//! The tables in which the workers count one batch, and their conversion to a report.

use std::sync::atomic::Ordering::Relaxed;

use crate::{request_counts::RequestCounts, state::usage::BatchDetails};

/// The meaning of a table's entries. The order is that in which the entries of a split batch are reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Column {
    Requests,
    Refunds,
    /// The refunds of requests that were admitted in an earlier hour.
    LateRefunds,
    /// The time of use in Unix seconds, by the shortened hash of the key.
    KeyUses,
}

const COLUMNS: [Column; 4] = [Column::Requests, Column::Refunds, Column::LateRefunds, Column::KeyUses];

/// A column, a consumer's id or a key's shortened hash, and a value.
pub(crate) type BatchEntry = (Column, u64, u64);

/// One table for each [`Column`].
#[derive(Debug)]
pub(crate) struct BatchCounts([RequestCounts; COLUMNS.len()]);

impl BatchCounts {
    /// Creates empty tables with the capacity for `entries`.
    pub(crate) fn with_capacity_for(entries: impl Iterator<Item = BatchEntry>) -> Self {
        let mut lengths = [0; COLUMNS.len()];
        entries.for_each(|(column, ..)| lengths[column as usize] += 1);
        Self(lengths.map(RequestCounts::with_capacity))
    }

    pub(crate) fn from_entries(entries: &[BatchEntry]) -> Self {
        let counts = Self::with_capacity_for(entries.iter().copied());
        for (column, id, value) in entries {
            let counter = counts.column(*column).counter(*id);
            match column {
                Column::KeyUses => counter.fetch_max(*value, Relaxed),
                _ => counter.fetch_add(*value, Relaxed),
            };
        }
        counts
    }

    #[inline]
    pub(crate) fn column(&self, column: Column) -> &RequestCounts {
        &self.0[column as usize]
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = BatchEntry> {
        COLUMNS
            .into_iter()
            .flat_map(|column| self.column(column).iter().map(move |(id, value)| (column, id, value)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries().next().is_none()
    }
}

/// Returns the counts of requests, and the other entries as details.
pub(crate) fn split_entries(entries: &[BatchEntry], revision: u64) -> (Vec<(u64, u64)>, BatchDetails) {
    let (mut counts, mut details) = (Vec::new(), BatchDetails { revision, ..BatchDetails::default() });
    for &(column, id, value) in entries {
        match column {
            Column::Requests => counts.push((id, value)),
            Column::Refunds => details.refunds.push((id, value)),
            Column::LateRefunds => details.late_refunds.push((id, value)),
            Column::KeyUses => details.key_uses.push((id, u32::try_from(value).unwrap_or(u32::MAX))),
        }
    }
    (counts, details)
}
