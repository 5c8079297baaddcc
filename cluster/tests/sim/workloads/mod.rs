//! The clients that run on every node, and the invariants that their results must satisfy.
//!
//! Each kind of replicated state has one file with an implementation of [`Workload`], and one entry in [`Workloads::new`].

mod budgets;
mod documents;
mod instances;
mod participation;
mod progress;
mod replicas;
mod workload;
mod writes;

use std::rc::Rc;

use self::{
    budgets::Budgets, documents::Documents, instances::Instances, participation::Participation,
    progress::Progress, replicas::Replicas,
};
pub use self::{
    workload::{Client, Exemptions, View, Workload},
    writes::{Writes, writes_in},
};
use crate::plan::Plan;

pub struct Workloads {
    pub writes: Rc<Writes>,
    pub all: Vec<Rc<dyn Workload>>,
}

impl Workloads {
    pub fn new(plan: &Plan) -> Self {
        let writes = Rc::new(Writes::new(plan.client_pause));
        let all: Vec<Rc<dyn Workload>> = vec![
            writes.clone(),
            Rc::new(Progress::new(writes.clone())),
            Rc::new(Participation::default()),
            Rc::new(Replicas::default()),
            Rc::new(Instances::default()),
            Rc::new(Documents::new(plan.document_bytes)),
            Rc::new(Budgets::default()),
        ];
        Self { writes, all }
    }
}
