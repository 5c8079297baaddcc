//! Follows the memory of the gateway's nodes. It is measured only when a change may come close to the budget.

use gogate_client::Error;
use tokio::time::Instant;

use super::admin::AdminApi;
use crate::part::{HOLD_TIME, MemoryBudget, Overdrafts};

#[derive(Default)]
pub(super) struct MemoryGauge {
    /// Is `None` if the gateway has never reported its memory.
    budget: Option<MemoryBudget>,
    /// An upper bound of the memory that the changes since the measurement need.
    unmeasured_bytes: usize,
    /// Whether the memory has been measured during this synchronization.
    pub is_current: bool,
    /// The budget that remained when objects or certificates were last left out.
    pub exhausted_at: Option<MemoryBudget>,
    /// The time at which objects or certificates were last left out. Unlike `exhausted_at`, it is not reset before a retry.
    last_exhaustion: Option<Instant>,
    pub overdrafts: Overdrafts,
}

impl MemoryGauge {
    pub async fn measure(&mut self, admin: &AdminApi) -> Result<Option<MemoryBudget>, Error> {
        if let Some(budget) = admin.memory_budget().await? {
            (self.budget, self.unmeasured_bytes) = (Some(budget), 0);
        }
        self.is_current = true;
        Ok(self.budget)
    }

    /// Records a change that needs at most `bytes`. Returns the budget if the change may exceed it.
    pub async fn record_change(
        &mut self,
        admin: &AdminApi,
        bytes: usize,
    ) -> Result<Option<MemoryBudget>, Error> {
        let tight_budget = |gauge: &Self| {
            gauge.budget.filter(|own| bytes > 0 && !own.easily_covers(gauge.unmeasured_bytes + bytes))
        };
        if tight_budget(self).is_some() && !self.is_current {
            self.measure(admin).await?;
        }
        let budget = tight_budget(self);
        self.unmeasured_bytes += bytes;
        if bytes > 0 && budget.is_none() {
            self.overdrafts.settle(|_| true);
        }
        Ok(budget)
    }

    /// Records that objects or certificates were left out, after which `rest` has remained.
    pub fn record_exhaustion(&mut self, rest: MemoryBudget) {
        (self.exhausted_at, self.last_exhaustion) = (Some(rest), Some(Instant::now()));
    }

    /// Returns whether objects may be waiting for the memory that a change frees.
    pub fn was_recently_full(&self) -> bool {
        self.is_full() || self.last_exhaustion.is_some_and(|time| time.elapsed() < HOLD_TIME)
    }

    /// Returns whether something is left out for lack of memory, or whether the next renewal of a certificate may be.
    pub fn is_full(&self) -> bool {
        self.exhausted_at.is_some() || self.budget.is_some_and(|budget| budget.excess_part_bytes() > 0)
    }

    /// Returns whether something that was left out may fit now.
    pub async fn has_recovered(&mut self, admin: &AdminApi) -> Result<bool, Error> {
        let Some(earlier) = self.exhausted_at else { return Ok(false) };
        Ok(self.measure(admin).await?.is_some_and(|budget| budget.has_grown_since(earlier)))
    }
}
