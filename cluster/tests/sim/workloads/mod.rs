//! The clients that run on every node, and the invariants that their results must satisfy.
//!
//! Each kind of replicated state has an implementation of [`Workload`] or a script in [`scripts`], and one entry in
//! [`Workloads::new`].

mod billing;
mod budgets;
mod catch_up;
mod consumers;
mod documents;
mod instances;
mod lifecycles;
mod log_size;
mod participation;
mod progress;
mod releases;
mod replays;
mod replicas;
mod rollouts;
mod scripts;
mod site_contents;
mod snapshot_transfers;
mod tokens;
mod workload;
mod writes;

use std::rc::Rc;

use self::{
    billing::BillingWorkload, budgets::RateLimitWorkload, catch_up::CatchUpChecker,
    consumers::ConsumerWorkload, documents::DocumentWorkload, instances::InstanceExpiryWorkload,
    lifecycles::LifecycleWorkload, log_size::LogSizeChecker, participation::RaftParticipationChecker,
    progress::WriteProgressChecker, releases::ReleaseWorkload, replays::ReplayChecker,
    replicas::ReplicaEqualityChecker, rollouts::RolloutWorkload, site_contents::SiteContentsWorkload,
    snapshot_transfers::SnapshotTransferChecker,
};
pub use self::{
    workload::{Client, InvariantExemptions, SimulationView, Workload},
    writes::{ReadWriteWorkload, write_numbers_in},
};
use crate::plan::{Feature, SimulationPlan};

pub struct Workloads {
    pub writes: Rc<ReadWriteWorkload>,
    pub all: Vec<Rc<dyn Workload>>,
}

impl Workloads {
    pub fn new(plan: &SimulationPlan) -> Self {
        let writes = Rc::new(ReadWriteWorkload::new(plan.client_pause));
        let mut all: Vec<Rc<dyn Workload>> = vec![
            writes.clone(),
            Rc::new(WriteProgressChecker::new(writes.clone())),
            Rc::new(RaftParticipationChecker::default()),
            Rc::new(ReplicaEqualityChecker::default()),
            Rc::new(CatchUpChecker::default()),
            Rc::new(ReplayChecker::default()),
            Rc::new(InstanceExpiryWorkload::default()),
            Rc::new(DocumentWorkload::new(
                (!plan.features.contains(&Feature::Releases)).then_some(plan.document_bytes),
                plan.features.contains(&Feature::DocumentEdits),
            )),
            Rc::new(RateLimitWorkload::default()),
        ];
        if let Some(step_bytes) = plan.snapshot_bytes {
            all.push(Rc::new(LogSizeChecker::new(step_bytes)));
        }
        if !plan.forces_snapshots() {
            all.push(Rc::new(SnapshotTransferChecker::default()));
        }
        for feature in &plan.features {
            let lifecycles = |script| Rc::new(LifecycleWorkload::new(*feature, script));
            all.push(match feature {
                Feature::DocumentEdits => continue,
                Feature::Consumers => Rc::new(ConsumerWorkload::default()),
                Feature::Rollouts => Rc::new(RolloutWorkload::default()),
                Feature::Releases => Rc::new(ReleaseWorkload::default()),
                Feature::Records => lifecycles(scripts::RECORD),
                Feature::Secrets => lifecycles(scripts::SECRET),
                Feature::ConsulChecks => lifecycles(scripts::CONSUL_CHECKS),
                Feature::InstanceSets => lifecycles(scripts::INSTANCE_SET),
                Feature::Holds => lifecycles(scripts::HOLD),
            });
        }
        if plan.features.contains(&Feature::Consumers) {
            all.push(Rc::new(BillingWorkload::default()));
        }
        if plan.features.contains(&Feature::Records) {
            all.push(Rc::new(SiteContentsWorkload));
        }
        Self { writes, all }
    }
}
