//! Takes items of one feature through a script of commands, and checks what each command leaves in the state.
//!
//! Each item has its own name and one client, so its state after every command is known. The client checks that state
//! with a linearizable read, and the run's final state must still contain it.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

use gogate_cluster::{
    ProposeError,
    state::{Command, NodeId, Outcome, State},
};
use rand::RngExt;
use tokio::task::spawn_local;

use super::workload::{CALL_TIMEOUT, Client, SimulationView, Workload};
use crate::{
    plan::Feature,
    timeline::{log_event, now, violation},
};

const RULE: &str = "P2, every feature keeps its acknowledged writes";
const PAUSE_MAX: Duration = Duration::from_secs(6);

/// The life of one item.
#[derive(Clone, Copy)]
pub struct Script {
    /// Returns commands that a node proposes before each item, and whose outcome does not matter.
    pub prepare: fn(NodeId) -> Vec<Command>,
    /// Returns the item's commands, given the current state. Each has the description of the item after that command.
    pub steps: fn(usize, &State) -> Vec<(Command, &'static str)>,
    /// Describes an item. The description of an absent item is empty.
    pub describe: fn(usize, &State) -> String,
}

pub struct LifecycleWorkload {
    feature: Feature,
    script: Script,
    items: RefCell<Vec<Item>>,
    /// The problems that the clients have found in this simulation step, each with the start of its item.
    problems: RefCell<Vec<(Duration, String)>>,
    /// The last time at which a restored disk or backup may have taken writes back.
    may_have_lost_writes: Cell<Option<Duration>>,
}

struct Item {
    began: Duration,
    /// The descriptions that the item has had or may have, in order, each with the time of its acknowledgement.
    history: Vec<(&'static str, Option<Duration>)>,
}

impl LifecycleWorkload {
    pub fn new(feature: Feature, script: Script) -> Self {
        Self {
            feature,
            script,
            items: RefCell::default(),
            problems: RefCell::default(),
            may_have_lost_writes: Cell::default(),
        }
    }

    async fn run_items(self: Rc<Self>, mut client: Client) {
        loop {
            client.sleep_up_to(PAUSE_MAX).await;
            for command in (self.script.prepare)(client.cluster.node_id()) {
                let _ = client.cluster.propose(command, CALL_TIMEOUT).await;
            }
            self.run_item(&mut client).await;
        }
    }

    /// Runs the script for a new item, until a call fails or chance abandons the item.
    async fn run_item(&self, client: &mut Client) -> Option<()> {
        let (number, began) = (self.items.borrow().len(), now());
        self.items.borrow_mut().push(Item { began, history: vec![("", Some(Duration::ZERO))] });
        loop {
            client.cluster.linearizable(CALL_TIMEOUT).await.ok()?;
            let steps = client.cluster.read(|state| {
                self.problems
                    .borrow_mut()
                    .extend(self.find_problem(number, state, Duration::MAX).map(|text| (began, text)));
                (self.script.steps)(number, state)
            });
            let done = self.items.borrow()[number].history.len() - 1;
            let Some((command, description)) = steps.into_iter().nth(done) else {
                log_event(format_args!("an item of {:?} has finished its script", self.feature));
                return Some(());
            };
            if client.rng.random_bool(0.1) {
                return None;
            }
            self.items.borrow_mut()[number].history.push((description, None));
            let outcome = client.cluster.propose(command, CALL_TIMEOUT).await;
            let history = &mut self.items.borrow_mut()[number].history;
            match outcome {
                Err(ProposeError::Unknown { .. }) => return None,
                Err(_) | Ok(Outcome::Refused(_)) => return history.pop().map(drop),
                Ok(_) => history[done + 1].1 = Some(now()),
            }
        }
    }

    /// Checks an item in a state that contains every write that was acknowledged before `read_at`.
    fn find_problem(&self, number: usize, state: &State, read_at: Duration) -> Option<String> {
        let history = &self.items.borrow()[number].history;
        let oldest = history.iter().rposition(|(_, at)| at.is_some_and(|at| at < read_at)).unwrap();
        let allowed: Vec<_> = history[oldest..].iter().map(|(description, _)| *description).collect();
        let found = (self.script.describe)(number, state);
        (!allowed.contains(&&*found))
            .then(|| format!("item {number} of {:?} is {found:?}, not one of {allowed:?}", self.feature))
    }

    fn report(&self, began: Duration, problem: &str) {
        if self.may_have_lost_writes.get() < Some(began) {
            violation(RULE, problem);
        }
    }
}

impl Workload for LifecycleWorkload {
    fn start(self: Rc<Self>, client: Client) {
        spawn_local(self.run_items(client));
    }

    fn check_invariants(&self, view: &SimulationView<'_>) {
        self.may_have_lost_writes.set(view.exemptions.forked.max(view.exemptions.restored_backup));
        self.problems.take().iter().for_each(|(began, problem)| self.report(*began, problem));
    }

    fn check_final_state(&self, state: &State, read_at: Duration) {
        for (number, item) in self.items.borrow().iter().enumerate() {
            self.find_problem(number, state, read_at)
                .iter()
                .for_each(|problem| self.report(item.began, problem));
        }
    }
}
