//! The parts of the ledger that are stored since format 9. They are serialized separately, because format 8 fixes the ledger's encoding.

use serde::{Deserialize, Serialize};

use super::{
    consumer::ConsumerId,
    model_usage::{ExportedUsage, UsageByName},
    overage_records::{ExportedOverage, OverageRecords},
    target_usage::{TARGET_COUNTS, UsageTarget},
};

/// The usage by target and the records of overage. Cloning takes constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerAdditions {
    /// The usage of all consumers by target, before credits.
    pub(super) targets: UsageByName<UsageTarget, TARGET_COUNTS>,
    pub(super) overage: OverageRecords,
}

/// The entries of one consumer, as a restore transfers them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExportedAdditions {
    targets: ExportedUsage<UsageTarget, TARGET_COUNTS>,
    overage: ExportedOverage,
}

impl ExportedAdditions {
    /// Returns an estimate of the encoded size.
    pub(super) fn bytes(&self) -> usize {
        self.targets.bytes() + self.overage.bytes()
    }
}

impl LedgerAdditions {
    pub(super) fn remove(&mut self, consumer: ConsumerId) {
        self.targets.remove(consumer);
        self.overage.remove(consumer);
    }

    pub(super) fn export(&self, consumer: ConsumerId) -> ExportedAdditions {
        ExportedAdditions { targets: self.targets.export(consumer), overage: self.overage.export(consumer) }
    }

    pub(super) fn restore(&mut self, consumer: ConsumerId, exported: ExportedAdditions) {
        self.targets.restore(consumer, exported.targets);
        self.overage.restore(consumer, exported.overage);
    }
}
