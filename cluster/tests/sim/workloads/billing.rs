//! Checks that a final period never changes, and that a credit applies exactly once.
//!
//! The workload has a calendar of its own, in which an hour passes every few seconds. All nodes report usage late, change plans,
//! delete and recreate a consumer, and repeat the same credits.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use gogate_cluster::state::{Command, Outcome, State};
use gogate_consumers::{
    Amounts, BatchDetails, CalendarStep, Catalog, Consumer, ConsumerChange, ConsumerUpdate, Credit, Hour,
    Period, PeriodUnit, PlanQuota, Receipt, Reporter, Statement, UsageReport,
};
use rand::{RngExt, seq::IndexedRandom};
use tokio::task::spawn_local;

use super::workload::{CALL_TIMEOUT, Client, SimulationView, Workload};
use crate::{
    machine::INITIAL_UNIX_TIME,
    timeline::{log_event, now, violation},
};

const HOUR_DURATION: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_millis(800);

/// The consumer that receives the credits, and the consumer that is deleted now and then.
const CREDITED: &str = "billed-credited";
const DELETED: &str = "billed-deleted";

/// The number of different credits, each of one request. It is small, so that the nodes repeat each other's credits.
const CREDITS: u32 = 12;

/// The quota of both plans, which two reports in one hour exceed.
const QUOTA: PlanQuota = PlanQuota { unit: PeriodUnit::Hour, requests: Some(15), tokens: None };

/// The name, the statement and the overage under the last plan of each consumer.
type Export = Vec<(Arc<str>, Statement, [u64; 2])>;

#[derive(Default)]
pub struct BillingWorkload {
    /// The first export that any node has shown for each final period.
    exports: RefCell<BTreeMap<Period, Export>>,
    /// The credits for which a node has received the receipt of a first application.
    applied_credits: RefCell<BTreeSet<u32>>,
    proposed_credits: RefCell<BTreeSet<u32>>,
    /// The violations since the last check. They count only if no restore has taken the state back.
    suspicions: RefCell<Vec<(&'static str, String)>>,
    was_taken_back: std::cell::Cell<bool>,
}

fn calendar_hour(hours_ago: u64) -> Hour {
    let hours = (now().as_secs() / HOUR_DURATION.as_secs()).saturating_sub(hours_ago);
    Hour::at((INITIAL_UNIX_TIME + Duration::from_secs(hours * 3600)).as_millis() as u64)
}

fn export(catalog: &Catalog, period: Period) -> Export {
    let own = catalog
        .current_and_deleted_after("")
        .filter(|consumer| [CREDITED, DELETED].contains(&&*consumer.name));
    let billed = own.filter(|consumer| catalog.is_billed_in(consumer, period));
    let row = |consumer: &Arc<Consumer>| {
        let statement = catalog.statement(consumer, period);
        let overage = catalog.overage(consumer, (&statement.settings.plan, period), |_, _| Some(QUOTA));
        (consumer.name.clone(), statement, overage)
    };
    billed.map(row).collect()
}

async fn commit(client: &Client, change: ConsumerChange) -> Option<Receipt> {
    match client.cluster.propose(Command::Consumers(change), CALL_TIMEOUT).await {
        Ok(Outcome::ConsumersChanged(receipt)) => Some(receipt),
        _ => None,
    }
}

impl BillingWorkload {
    async fn run(self: Rc<Self>, mut client: Client) {
        let reporter = Reporter { node: client.cluster.node_id(), process: client.rng.random() };
        for sequence in 1..=u64::MAX {
            client.sleep_up_to(PAUSE_MAX).await;
            let (state, document_version) =
                client.cluster.read(|state| (state.consumers().clone(), state.documents().current_version()));
            if !state.has_ledger() {
                continue;
            }
            self.compare_final_periods(state.catalog());
            let name = *[CREDITED, DELETED].choose(&mut client.rng).unwrap();
            // A node's clock may be behind, and its reports may be late.
            let hour = calendar_hour(client.rng.random_range(0..3));
            let change = match (state.catalog().directory.get(name), client.rng.random_range(0..8)) {
                (None, _) | (_, 0) => {
                    let plan = *["free", "pro"].choose(&mut client.rng).unwrap();
                    let updates =
                        vec![ConsumerUpdate { name: name.into(), plan: plan.into(), ..Default::default() }];
                    ConsumerChange::Dated(hour, vec![ConsumerChange::Put { updates, document_version }])
                }
                (_, 1) if name == DELETED => {
                    ConsumerChange::Dated(hour, vec![ConsumerChange::Delete(name.into())])
                }
                (_, 1 | 2) => {
                    self.credit(&mut client, hour).await;
                    continue;
                }
                (_, 3) => ConsumerChange::AdvanceCalendar(CalendarStep {
                    // A command can be delayed by several of these short hours, and must not look like a clock that was set back.
                    now: Hour::at((INITIAL_UNIX_TIME + Duration::from_secs(7 * 24 * 3600)).as_millis() as u64),
                    final_before: calendar_hour(0),
                    quotas: ["free", "pro"].map(|plan| (plan.to_owned(), QUOTA)).into(),
                }),
                (Some(consumer), _) => ConsumerChange::Batch(
                    UsageReport { reporter, sequence, hour, counts: vec![(consumer.id, 10)] },
                    BatchDetails {
                        revision: state.restriction_revision(),
                        late_refunds: vec![(consumer.id, 1)],
                        ..Default::default()
                    },
                ),
            };
            commit(&client, change).await;
        }
    }

    async fn credit(&self, client: &mut Client, hour: Hour) {
        let id = client.rng.random_range(0..CREDITS);
        let credit = Credit { id: id.to_string().into(), amounts: Some(Amounts::of_requests(1)) };
        self.proposed_credits.borrow_mut().insert(id);
        let change = ConsumerChange::Dated(
            hour,
            vec![ConsumerChange::Credit(CREDITED.into(), PeriodUnit::Hour, credit)],
        );
        match commit(client, change).await {
            Some(Receipt { created: 0, .. }) => {
                log_event(format_args!("the repeated credit {id} had no effect"));
            }
            Some(_) if !self.applied_credits.borrow_mut().insert(id) => {
                self.suspicions
                    .borrow_mut()
                    .push(("a credit applies exactly once", format!("{id} was applied twice")));
            }
            _ => {}
        }
    }

    fn compare_final_periods(&self, catalog: &Catalog) {
        let periods = (1..=6).map(|hours_ago| calendar_hour(hours_ago).period(PeriodUnit::Hour));
        for period in periods.filter(|period| catalog.ledger.calendar().is_final(*period)) {
            let (current, mut exports) = (export(catalog, period), self.exports.borrow_mut());
            let first = exports.entry(period).or_insert_with(|| {
                log_event(format_args!("{period:?} is final with {} bills", current.len()));
                current.clone()
            });
            if *first != current {
                let details = format!("{period:?} had {first:?}, and has {current:?}");
                self.suspicions.borrow_mut().push(("a final period never changes", details));
            }
        }
    }
}

impl Workload for BillingWorkload {
    fn start(self: Rc<Self>, client: Client) {
        spawn_local(self.run(client));
    }

    fn check_invariants(&self, view: &SimulationView<'_>) {
        self.was_taken_back
            .set(view.may_have_diverged_since(Duration::ZERO) || view.was_backup_restored(Duration::ZERO));
        for (invariant, details) in self.suspicions.take().into_iter().filter(|_| !self.was_taken_back.get())
        {
            violation(invariant, format_args!("{details}"));
        }
    }

    fn check_final_state(&self, state: &State, _read_at: Duration) {
        let catalog = state.consumers().catalog();
        let Some(consumer) = catalog.directory.get(CREDITED).filter(|_| !self.was_taken_back.get()) else {
            return;
        };
        let credited =
            catalog.statement(consumer, calendar_hour(0).period(PeriodUnit::Month)).credited.requests;
        let proposed = self.proposed_credits.borrow().len() as u64;
        if credited > proposed {
            violation(
                "a credit applies exactly once",
                format_args!("{proposed} credits have subtracted {credited} requests"),
            );
        }
    }
}
