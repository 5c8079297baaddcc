//! The clients that run on every node, and the invariants that their results must satisfy.
//!
//! Each kind of replicated state has one file with an implementation of [`Workload`], and one entry in [`Workloads::new`].

mod budgets;
mod catch_up;
mod consumers;
mod documents;
mod instances;
mod participation;
mod progress;
mod replicas;
mod rollouts;
mod workload;
mod writes;

use std::rc::Rc;

use self::{
    budgets::RateLimitWorkload, catch_up::CatchUpChecker, consumers::ConsumerWorkload,
    documents::DocumentWorkload, instances::InstanceExpiryWorkload, participation::RaftParticipationChecker,
    progress::WriteProgressChecker, replicas::ReplicaEqualityChecker, rollouts::RolloutWorkload,
};
pub use self::{
    workload::{Client, InvariantExemptions, SimulationView, Workload},
    writes::{ReadWriteWorkload, write_numbers_in},
};
use crate::plan::SimulationPlan;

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
            Rc::new(InstanceExpiryWorkload::default()),
            Rc::new(DocumentWorkload::new(plan.document_bytes)),
            Rc::new(RateLimitWorkload::default()),
        ];
        if plan.has_consumers {
            all.push(Rc::new(ConsumerWorkload::default()));
        }
        if plan.has_rollouts {
            all.push(Rc::new(RolloutWorkload::default()));
        }
        Self { writes, all }
    }
}
