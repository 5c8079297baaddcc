//! Checks the bounds of token quotas and token rates, and that no token is counted twice.
//!
//! The workload runs on the enforcers of the consumer workload, and shares its rounds. Requests run for seconds, so the bounds
//! hold only if the nodes see each other's reservations. Even rounds have a quota, and odd rounds have a rate.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use gogate_cluster::state::{State, TARGET_USAGE_SINCE};
use gogate_consumers::{
    Catalog, Enforcer, Hour, PartitionRule, Period, PeriodUnit, PricedTokens, Reporter, TokenEstimate,
    TokenLimits, TokenReservation, UsageTarget,
};
use rand::{RngExt, seq::IndexedRandom};
use tokio::{
    task::spawn_local,
    time::{Instant, sleep},
};

use super::workload::Client;
use crate::{
    machine::INITIAL_UNIX_TIME,
    timeline::{log_event, now, violation},
};

/// The quota, or the tokens per minute.
const LIMIT: u64 = 3000;
const INPUT: u64 = 20;
const CACHED_INPUT: u64 = 12;
const CACHE_WRITES: u64 = 3;
const SERVICES: [&str; 2] = ["cloud", "local"];
const OUTPUT_MAX: u64 = 80;
const ESTIMATE: u64 = INPUT + OUTPUT_MAX;
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// Requests start only in this first part of a round, so that they have ended when the round is checked.
const SENDING_TIME: Duration = Duration::from_millis(3500);
const REQUEST_DURATIONS: std::ops::Range<Duration> = Duration::from_millis(1500)..Duration::from_millis(2500);

/// Nodes whose clocks differ by more than this may take each other's reservations for expired.
const CLOCK_SPREAD_MAX_MS: i128 = 5000;

pub struct TokenWorkload {
    round_duration: Duration,
    /// The name of each round's consumer.
    consumers: Vec<String>,
    rounds: RefCell<BTreeMap<usize, Round>>,
    /// Whether a backup or a restored disk may have taken back recorded usage.
    pub may_have_lost_usage: Cell<bool>,
    started_processes: Cell<usize>,
}

#[derive(Default)]
struct Round {
    by_process: BTreeMap<usize, ProcessTotals>,
    /// The highest sum of the used and the reserved tokens of all processes, less the tokens that a rate had refilled by then.
    peak: u64,
    admitted_requests: u64,
    /// Whether a request was refused although the estimates of all admitted requests left room for it.
    has_early_refusal: bool,
    /// Whether a request was admitted in a storage format that does not record targets.
    may_lack_targets: bool,
    /// The differences between the nodes' clocks and the simulation's time.
    clock_offsets_ms: Option<(i128, i128)>,
}

#[derive(Default)]
struct ProcessTotals {
    used: u64,
    reserved: u64,
    /// The tokens of the requests that were admitted long after the process had applied its last entry.
    while_isolated: u64,
    /// The largest share that the process may have had.
    share: u64,
    /// The tokens that the process had not reported when it ended.
    lost: u64,
}

/// A node's process. Dropping it notes the usage that is lost with the process.
struct Process {
    workload: Rc<TokenWorkload>,
    id: usize,
    enforcer: Arc<Enforcer>,
}

/// The tokens that one node's requests reserve in `duration`.
fn traffic(duration: Duration) -> u64 {
    (duration.as_millis() / REQUEST_INTERVAL.as_millis()) as u64 * ESTIMATE
}

fn month() -> Period {
    Hour::at(INITIAL_UNIX_TIME.as_millis() as u64).period(PeriodUnit::Month)
}

fn limits(round: usize) -> TokenLimits {
    let has_quota = round.is_multiple_of(2);
    TokenLimits {
        quota: has_quota.then_some(LIMIT),
        unit: PeriodUnit::Month,
        is_quota_soft: false,
        rate: (!has_quota).then_some(LIMIT),
        on_partition: PartitionRule::Share,
    }
}

impl Round {
    fn used(&self) -> u64 {
        self.by_process.values().map(|process| process.used).sum()
    }

    fn observe_clock(&mut self, unix_ms: u64) {
        let offset = i128::from(unix_ms) - now().as_millis().cast_signed();
        let (lowest, highest) = self.clock_offsets_ms.unwrap_or((offset, offset));
        self.clock_offsets_ms = Some((lowest.min(offset), highest.max(offset)));
    }

    fn had_agreeing_clocks(&self) -> bool {
        self.clock_offsets_ms.is_none_or(|(lowest, highest)| highest - lowest <= CLOCK_SPREAD_MAX_MS)
    }

    /// Returns the documented bound for any faults.
    fn bound_under_faults(&self) -> u64 {
        let excess = self
            .by_process
            .values()
            .map(|process| process.share.max(traffic(Duration::from_millis(1200))) + ESTIMATE + process.lost);
        LIMIT + excess.sum::<u64>()
    }
}

impl TokenWorkload {
    pub fn new(round_duration: Duration, consumers: Vec<String>) -> Self {
        Self {
            round_duration,
            consumers,
            rounds: RefCell::default(),
            may_have_lost_usage: Cell::new(false),
            started_processes: Cell::new(0),
        }
    }

    pub async fn send_requests(self: Rc<Self>, mut client: Client, enforcer: Arc<Enforcer>) {
        let id = self.started_processes.replace(self.started_processes.get() + 1);
        let process = Rc::new(Process { workload: self.clone(), id, enforcer });
        let (mut applied, mut last_entry) = (0, Instant::now());
        loop {
            sleep(REQUEST_INTERVAL).await;
            if std::mem::replace(&mut applied, client.cluster.applied()) != applied {
                last_entry = Instant::now();
            }
            let round = (now().as_secs() / self.round_duration.as_secs()) as usize;
            let (has_ledger, nodes) = client.cluster.read(|state| {
                (state.consumers().has_ledger(), state.spenders(client.cluster.node_id()) as u64)
            });
            if !has_ledger || self.time_in(round) >= SENDING_TIME {
                continue;
            }
            let model = *["fast", "smart"].choose(&mut client.rng).unwrap();
            let Some(mut reservation) = process.reserve(round, model) else { continue };
            let is_isolated = last_entry.elapsed() > Duration::from_secs(3);
            let output = client.rng.random_range(OUTPUT_MAX / 2..=OUTPUT_MAX);
            let usage =
                PricedTokens { input: INPUT, cached_input: CACHED_INPUT, cache_writes: CACHE_WRITES, output };
            let service = SERVICES[output as usize % SERVICES.len()];
            let target = UsageTarget { service: service.into(), model: model.into() };
            if client.cluster.read(State::format) < TARGET_USAGE_SINCE {
                self.rounds.borrow_mut().entry(round).or_default().may_lack_targets = true;
            }
            self.note_admission(round, id, nodes, is_isolated.then_some(usage.input + usage.output));
            let (process, duration) = (process.clone(), client.rng.random_range(REQUEST_DURATIONS));
            spawn_local(async move {
                sleep(duration / 2).await;
                // A quota must hold for both kinds of reservation.
                if limits(round).rate.is_none() && output.is_multiple_of(3) {
                    reservation.release_from_rate();
                }
                sleep(duration / 2).await;
                reservation.settle_by_target(&[(target, usage)]);
                let mut rounds = process.workload.rounds.borrow_mut();
                let totals = rounds.entry(round).or_default().by_process.entry(id).or_default();
                totals.reserved -= ESTIMATE;
                totals.used += usage.input + usage.output;
            });
        }
    }

    fn time_in(&self, round: usize) -> Duration {
        now().saturating_sub(self.round_duration * round as u32)
    }

    /// Checks the bounds that hold under all faults. `isolated_usage` is the request's usage if its node has no contact.
    fn note_admission(&self, number: usize, process: usize, nodes: u64, isolated_usage: Option<u64>) {
        let refilled =
            limits(number).rate.map_or(0, |rate| rate * self.time_in(number).as_millis() as u64 / 60_000);
        let mut rounds = self.rounds.borrow_mut();
        let round = rounds.entry(number).or_default();
        let own = round.by_process.entry(process).or_default();
        own.reserved += ESTIMATE;
        own.while_isolated += isolated_usage.unwrap_or(0);
        own.share = own.share.max((LIMIT + refilled).div_ceil(nodes));
        // A node's share of a rate refills in addition to the cluster's bucket.
        let exceeds_own_bound =
            own.used + own.reserved > LIMIT + 2 * refilled || own.while_isolated > own.share + ESTIMATE;
        let (own_total, isolated) = (own.used + own.reserved, own.while_isolated);
        let total: u64 = round.by_process.values().map(|process| process.used + process.reserved).sum();
        round.peak = round.peak.max(total.saturating_sub(refilled));
        round.admitted_requests += 1;
        if self.may_have_lost_usage.get() || !round.had_agreeing_clocks() {
            return;
        }
        if exceeds_own_bound {
            violation(
                "a node spends at most the token limit, and only its share while partitioned",
                format_args!("c{number}: {own_total} tokens on one node, {isolated} of them alone"),
            );
        }
        if round.peak > round.bound_under_faults() {
            violation(
                "under faults, the tokens stay within the documented bound",
                format_args!("c{number}: {} of at most {}", round.peak, round.bound_under_faults()),
            );
        }
    }

    /// Returns the recorded tokens of a round, and checks that they were really used.
    fn check_recorded(&self, catalog: &Catalog, round: usize) -> u64 {
        let Some(consumer) = catalog.directory.get(&self.consumers[round]) else { return 0 };
        let recorded = catalog.amounts_used(consumer.id, month()).tokens();
        let by_model: u64 =
            catalog.usage_by_model(consumer.id, month()).iter().map(|(_, used)| used.tokens()).sum();
        let used = self.rounds.borrow().get(&round).map_or(0, Round::used);
        if recorded > used || by_model != recorded {
            violation(
                "no token is counted twice",
                format_args!("c{round}: {recorded} recorded, {by_model} by model, {used} used"),
            );
        }
        // After a restore or a fault, a node may have reported from a state with an older storage format.
        self.check_targets(catalog, round, recorded, true);
        recorded
    }

    /// Checks that the targets of a round add up to its recorded tokens, and that their counts fit their requests.
    fn check_targets(&self, catalog: &Catalog, round: usize, recorded: u64, may_lack_targets: bool) {
        let Some(consumer) = catalog.directory.get(&self.consumers[round]) else { return };
        let rows = catalog.usage_by_target(consumer.id, month());
        let sum: u64 = rows.iter().map(|(_, _, used)| used.input + used.output).sum();
        let are_rows_valid = rows.iter().all(|(target, requests, used)| {
            if !SERVICES.contains(&&*target.service) {
                return may_lack_targets;
            }
            let expected = [INPUT, CACHED_INPUT, CACHE_WRITES].map(|tokens| tokens * *requests);
            [used.input, used.cached_input, used.cache_writes] == expected
        });
        if sum != recorded || !are_rows_valid {
            violation(
                "each recorded token has one target",
                format_args!("c{round}: {recorded} recorded, by target {rows:?}"),
            );
        }
    }

    pub fn check_all_recorded(&self, catalog: &Catalog) {
        for round in 0..self.consumers.len() {
            self.check_recorded(catalog, round);
        }
    }

    pub fn check_round_without_faults(&self, number: usize, enforcers: &[(usize, Arc<Enforcer>)]) {
        let rounds = self.rounds.borrow();
        let Some(round) = rounds.get(&number).filter(|round| round.had_agreeing_clocks()) else { return };
        log_event(format_args!("c{number} has used {} tokens, with a peak of {}", round.used(), round.peak));
        let half_a_second = enforcers.len() as u64 * traffic(Duration::from_millis(500));
        if round.peak > LIMIT + half_a_second || round.has_early_refusal {
            violation(
                "without faults, the token limit is admitted and at most half a second more",
                format_args!("c{number}: {}", round.peak),
            );
        }
        for (machine, enforcer) in enforcers {
            let recorded = self.check_recorded(&enforcer.view().catalog, number);
            self.check_targets(&enforcer.view().catalog, number, recorded, round.may_lack_targets);
            if recorded != round.used() {
                violation(
                    "without faults, the recorded tokens are exact",
                    format_args!("m{machine} has {recorded} of {} for c{number}", round.used()),
                );
            }
        }
    }
}

impl Process {
    /// Returns `None` if the request is refused, or if the round has no consumer.
    fn reserve(&self, number: usize, model: &str) -> Option<TokenReservation> {
        let (view, at) = (self.enforcer.view(), Instant::now().into_std());
        let consumer = view.catalog.directory.get(self.workload.consumers.get(number)?)?.id;
        self.workload.check_recorded(&view.catalog, number);
        let estimate = TokenEstimate { input: INPUT, output_max: Some(OUTPUT_MAX) };
        let result =
            TokenReservation::new(&self.enforcer, consumer, &model.into(), &limits(number), estimate, at);
        let mut rounds = self.workload.rounds.borrow_mut();
        let round = rounds.entry(number).or_default();
        round.observe_clock(view.clock.unix_ms_at(at));
        round.has_early_refusal |= result.is_err() && (round.admitted_requests + 1) * ESTIMATE <= LIMIT;
        result.ok()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.enforcer.close_batch();
        let batches =
            (0..).map_while(|position| self.enforcer.batch(position, Reporter { node: 0, process: 0 }));
        let reports = batches.filter_map(|batch| batch.details?.tokens);
        let unreported: Vec<_> = reports.flat_map(|report| report.models.into_values().flatten()).collect();
        let view = self.enforcer.view();
        for (number, round) in self.workload.rounds.borrow_mut().iter_mut() {
            let Some(totals) = round.by_process.get_mut(&self.id) else { continue };
            let consumer =
                view.catalog.directory.get(&self.workload.consumers[*number]).map(|consumer| consumer.id);
            let lost =
                unreported.iter().filter(|(id, _)| Some(*id) == consumer).map(|(_, used)| used.tokens());
            (totals.reserved, totals.lost) = (0, lost.sum());
        }
    }
}
