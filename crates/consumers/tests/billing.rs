//! Tests the stored billing state without a cluster: plans within a period, final periods, credits, refunds and the details of keys.

// Test support functions may unwrap, like the tests themselves.
#![allow(clippy::unwrap_used)]

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_consumers::{
    Amounts, BatchDetails, CREDITS_PER_MONTH_MAX, CalendarStep, Clock, ConsumerChange, ConsumerRefusal,
    ConsumerState, ConsumerUpdate, Credit, Enforcer, Hour, Key, PAST_PERIODS_MAX, PartitionRule, Period,
    PeriodUnit, PlanQuota, Receipt, Reporter, Statement, TokenEstimate, TokenLimits, TokenReport,
    TokenReservation, TokenUsage, UsageReport,
};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

const HOUR_MS: u64 = 3_600_000;
const FEBRUARY_2028_MS: u64 = 1_832_976_000_000;
const HOURS_IN_FEBRUARY: u64 = 29 * 24;
const REPORTER: Reporter = Reporter { node: 1, process: 7 };
const UNITS: [PeriodUnit; 3] = [PeriodUnit::Hour, PeriodUnit::Day, PeriodUnit::Month];
const KEY: Key = Key { id: 5, sha256: [7; 32], created_s: 0, expires_ms: u64::MAX };

/// A state with a ledger, and the number of hours since the start of February.
struct Books {
    state: ConsumerState,
    hours: u64,
}

fn hour(hours: u64) -> Hour {
    Hour::at(FEBRUARY_2028_MS + hours * HOUR_MS)
}

fn february() -> Period {
    hour(0).period(PeriodUnit::Month)
}

fn by_plan(statement: &Statement) -> Vec<(&str, u64)> {
    statement.by_plan.iter().map(|(plan, used)| (&**plan, used.requests)).collect()
}

fn token_report(id: u64, used: Amounts) -> TokenReport {
    TokenReport { models: [("fast".into(), vec![(id, used)])].into(), ..Default::default() }
}

impl Books {
    fn with_acme() -> Self {
        let mut books = Self { state: ConsumerState::default(), hours: 0 };
        books.state.enable_ledger();
        books.put("acme", "free");
        books
    }

    fn apply(&mut self, change: ConsumerChange) -> Result<Receipt, ConsumerRefusal> {
        self.state.apply(ConsumerChange::Dated(hour(self.hours), vec![change]), Some(1))
    }

    fn put(&mut self, name: &str, plan: &str) {
        let metadata = Some([("changed".into(), self.hours.to_string().into())].into());
        let update = ConsumerUpdate { name: name.into(), plan: plan.into(), metadata, ..Default::default() };
        self.apply(ConsumerChange::Put { updates: vec![update], document_version: 1 }).unwrap();
    }

    fn id(&self, name: &str) -> u64 {
        self.state.catalog().directory.get(name).map_or(u64::MAX, |consumer| consumer.id)
    }

    fn report(&mut self, id: u64, hours: u64, requests: u64, details: BatchDetails) {
        let sequence = self.state.last_sequence(REPORTER) + 1;
        let report =
            UsageReport { reporter: REPORTER, sequence, hour: hour(hours), counts: vec![(id, requests)] };
        self.apply(ConsumerChange::Batch(report, details)).unwrap();
    }

    fn use_now(&mut self, requests: u64) {
        let details = BatchDetails { revision: self.state.restriction_revision(), ..Default::default() };
        self.report(self.id("acme"), self.hours, requests, details);
    }

    fn credit(&mut self, id: &str, requests: Option<u64>) -> Result<(u64, bool), ConsumerRefusal> {
        let credit = Credit { id: id.into(), amounts: requests.map(Amounts::of_requests) };
        let receipt = self.apply(ConsumerChange::Credit("acme".into(), PeriodUnit::Month, credit))?;
        Ok((receipt.id, receipt.created == 1))
    }

    /// Moves to another hour, and makes all hours before it final.
    fn move_to(&mut self, hours: u64) {
        self.hours = hours;
        let quotas = BTreeMap::from([(
            "free".to_owned(),
            PlanQuota { unit: PeriodUnit::Month, requests: Some(hours), tokens: None },
        )]);
        let step = CalendarStep { now: hour(hours), final_before: hour(hours), quotas };
        self.apply(ConsumerChange::AdvanceCalendar(step)).unwrap();
    }

    fn export(&self, period: Period) -> Vec<(Arc<str>, Statement)> {
        let catalog = self.state.catalog();
        let billed =
            catalog.current_and_deleted_after("").filter(|consumer| catalog.is_billed_in(consumer, period));
        billed.map(|consumer| (consumer.name.clone(), catalog.statement(consumer, period))).collect()
    }

    fn acme(&self, period: Period) -> Statement {
        self.export(period).remove(0).1
    }

    fn enforcer(&self) -> Enforcer {
        let enforcer = Enforcer::new(Clock { at: Instant::now(), unix_ms: FEBRUARY_2028_MS });
        enforcer.publish(&self.state, REPORTER);
        enforcer
    }

    fn flush(&mut self, enforcer: &Enforcer) {
        enforcer.close_batch();
        while let Some(batch) = enforcer.batch(0, REPORTER) {
            self.state.apply(batch.into(), None).unwrap();
            enforcer.publish(&self.state, REPORTER);
        }
    }

    fn back_up_and_restore(&mut self) {
        self.state.buffer_restored(self.state.catalog().restore_items().collect()).unwrap();
        self.state.finish_restore();
    }

    fn store_and_load(&mut self) {
        let bytes = postcard::to_vec(&(&self.state, self.state.ledgers())).unwrap();
        let (mut loaded, ledgers): (ConsumerState, _) = postcard::from_bytes(&bytes).unwrap();
        loaded.load_ledgers(ledgers);
        assert_eq!(loaded, self.state);
    }
}

#[test]
fn random_changes_never_alter_a_final_period() {
    for seed in 0..12 {
        let (mut rng, mut books, mut exports) =
            (StdRng::seed_from_u64(seed), Books::with_acme(), BTreeMap::new());
        let mut ids = vec![books.id("acme")];
        for step in 0..500 {
            let name = *["acme", "globex"].choose(&mut rng).unwrap();
            match rng.random_range(0..20) {
                0..=3 => {
                    books.put(name, ["free", "pro", "team"].choose(&mut rng).unwrap());
                    ids.push(books.id(name));
                }
                4 => _ = books.apply(ConsumerChange::Delete(name.into())),
                5 => {
                    _ = books
                        .apply(ConsumerChange::SetQuota(name.into(), rng.random_bool(0.5).then_some(step)));
                }
                6 => {
                    _ = books
                        .credit(&step.to_string(), rng.random_bool(0.8).then(|| rng.random_range(1..30)));
                }
                7..=9 => books.move_to(books.hours + [1, 1, 5, 30, 400].choose(&mut rng).unwrap()),
                10 if step % 5 == 0 => books.back_up_and_restore(),
                _ => {
                    let id =
                        if rng.random_bool(0.7) { books.id(name) } else { *ids.choose(&mut rng).unwrap() };
                    let details = BatchDetails {
                        revision: books.state.restriction_revision().saturating_sub(rng.random_range(0..3)),
                        refunds: vec![(id, rng.random_range(0..3))],
                        late_refunds: vec![(id, rng.random_range(0..3))],
                        tokens: Some(token_report(
                            id,
                            Amounts { output_tokens: rng.random_range(0..90), ..Amounts::of_requests(1) },
                        )),
                        ..Default::default()
                    };
                    books.report(
                        id,
                        books.hours.saturating_sub(rng.random_range(0..3)),
                        rng.random_range(1..20),
                        details,
                    );
                }
            }
            for (unit, ago) in
                UNITS.into_iter().flat_map(|unit| [0, 1, 2, PAST_PERIODS_MAX as u32].map(|ago| (unit, ago)))
            {
                let (period, calendar) =
                    (hour(books.hours).period(unit).earlier(ago), books.state.catalog().ledger.calendar());
                let export = (books.export(period), calendar.quotas_at_end_of(period).cloned());
                for (_, statement) in &export.0 {
                    assert_eq!(
                        by_plan(statement).iter().map(|(_, used)| used).sum::<u64>(),
                        statement.used.requests
                    );
                }
                if calendar.is_final(period) {
                    assert_eq!(
                        exports.entry(period).or_insert_with(|| export.clone()),
                        &export,
                        "seed {seed}, step {step}"
                    );
                }
            }
        }
        books.store_and_load();
    }
}

#[test]
fn a_period_records_the_usage_under_each_plan_and_outlives_its_consumer() {
    let mut books = Books::with_acme();
    for (hours, plan, requests) in [(0, "free", 4), (30, "pro", 50), (60, "free", 1), (90, "team", 7)] {
        books.move_to(hours);
        books.put("acme", plan);
        books.use_now(requests);
    }
    books.move_to(HOURS_IN_FEBRUARY);
    books.put("acme", "free");
    books.put("newcomer", "free");
    books.apply(ConsumerChange::Delete("acme".into())).unwrap();
    let [(_, statement)] = &books.export(february())[..] else { panic!("{:?}", books.export(february())) };
    assert_eq!(by_plan(statement), [("free", 5), ("pro", 50), ("team", 7)]);
    assert_eq!((&*statement.settings.metadata[0].1, statement.is_deleted), ("90", false));

    books.move_to(HOURS_IN_FEBRUARY + 15 * 31 * 24);
    assert_eq!(books.state.catalog().ledger.deleted_count(), 0);
}

#[test]
fn requests_are_billed_under_the_plan_that_admitted_them_even_if_they_are_reported_later() {
    let mut books = Books::with_acme();
    let (enforcer, id) = (books.enforcer(), books.id("acme"));
    (0..3).for_each(|_| enforcer.view().count(id));
    books.put("acme", "pro");
    enforcer.publish(&books.state, REPORTER);
    (0..2).for_each(|_| enforcer.view().count(id));
    books.flush(&enforcer);
    assert_eq!(by_plan(&books.acme(february())), [("free", 3), ("pro", 2)]);
}

#[test]
fn tokens_are_billed_under_the_plan_that_admitted_them_even_if_they_are_reported_later() {
    let mut books = Books::with_acme();
    let (enforcer, id) = (Arc::new(books.enforcer()), books.id("acme"));
    let limits = TokenLimits {
        quota: Some(1000),
        unit: PeriodUnit::Month,
        is_quota_soft: false,
        rate: None,
        on_partition: PartitionRule::Share,
    };
    let estimate = TokenEstimate { input: 10, output_max: Some(30) };
    let reservation = TokenReservation::new(&enforcer, id, &"fast".into(), &limits, estimate, Instant::now());
    reservation.unwrap().settle(TokenUsage { input: 10, output: 20 });
    books.put("acme", "pro");
    enforcer.publish(&books.state, REPORTER);
    books.flush(&enforcer);
    let (plan, used) = &books.acme(february()).by_plan[0];
    assert_eq!((&**plan, used.tokens()), ("free", 30));
}

#[test]
fn changes_that_keep_the_plans_of_active_consumers_cause_no_extra_report() {
    let mut books = Books::with_acme();
    books.put("globex", "free");
    books.apply(ConsumerChange::AddKey("acme".into(), KEY)).unwrap();
    let (enforcer, id) = (books.enforcer(), books.id("acme"));
    enforcer.view().count(id);
    books.put("acme", "free");
    books.put("globex", "pro");
    books.apply(ConsumerChange::RevokeKey("acme".into(), KEY.id)).unwrap();
    enforcer.publish(&books.state, REPORTER);
    assert!(!enforcer.has_closed_batch());

    books.put("acme", "pro");
    enforcer.publish(&books.state, REPORTER);
    enforcer.view().count(id);
    books.flush(&enforcer);
    assert_eq!(by_plan(&books.acme(february())), [("free", 1), ("pro", 1)]);
}

#[test]
fn usage_that_is_reported_after_its_period_became_final_is_billed_in_the_next_period() {
    let mut books = Books::with_acme();
    books.move_to(HOURS_IN_FEBRUARY);
    books.report(books.id("acme"), 5, 9, BatchDetails::default());
    let march = hour(HOURS_IN_FEBRUARY).period(PeriodUnit::Month);
    assert_eq!([february(), march].map(|month| books.acme(month).used.requests), [0, 9]);
}

#[test]
fn a_clock_that_returns_from_the_future_opens_its_periods_again() {
    let mut books = Books::with_acme();
    books.move_to(10 * HOURS_IN_FEBRUARY);
    books.move_to(1);
    books.use_now(2);
    assert_eq!(books.acme(february()).used.requests, 2);
}

#[test]
fn a_refund_corrects_the_period_that_admitted_the_request() {
    let mut books = Books::with_acme();
    let (enforcer, id, last_hour) = (books.enforcer(), books.id("acme"), hour(HOURS_IN_FEBRUARY - 1));
    enforcer.begin_hour(last_hour);
    (0..5).for_each(|_| enforcer.view().count(id));
    books.flush(&enforcer);
    enforcer.view().refund(id, last_hour);
    enforcer.begin_hour(hour(HOURS_IN_FEBRUARY));
    enforcer.view().count(id);
    enforcer.view().refund(id, last_hour);
    books.flush(&enforcer);
    let march = hour(HOURS_IN_FEBRUARY).period(PeriodUnit::Month);
    assert_eq!([february(), march].map(|month| books.acme(month).used.requests), [3, 1]);
}

#[test]
fn a_credit_applies_once_and_never_exceeds_the_usage() {
    let mut books = Books::with_acme();
    books.use_now(10);
    books.put("acme", "pro");
    books.use_now(5);
    assert_eq!(books.credit("outage", Some(7)), Ok((7, true)));
    books.back_up_and_restore();
    assert_eq!(books.credit("outage", Some(7)), Ok((7, false)));
    assert_eq!(books.credit("outage", Some(8)), Err(ConsumerRefusal::CreditIdTaken("outage".into())));
    assert_eq!(by_plan(&books.acme(february())), [("free", 8), ("pro", 0)]);
    assert_eq!(books.credit("large", Some(100)), Ok((8, true)));
    assert_eq!(books.acme(february()).credited.requests, 15);
    let refused = (2..).find(|number| books.credit(&number.to_string(), None).is_err());
    assert_eq!(refused, Some(CREDITS_PER_MONTH_MAX));
}

#[test]
fn tokens_are_recorded_and_reset_like_requests() {
    let mut books = Books::with_acme();
    let id = books.id("acme");
    let used = Amounts { requests: 1, input_tokens: 20, output_tokens: 300 };
    books.report(id, 0, 1, BatchDetails { tokens: Some(token_report(id, used)), ..Default::default() });
    books.put("acme", "pro");
    assert_eq!(books.acme(february()).by_plan[0], ("free".into(), used));
    books.credit("reset", None).unwrap();
    let statement = books.acme(february());
    assert_eq!((statement.used, statement.credited), (Amounts::default(), used));
}

#[test]
fn the_use_of_a_key_is_reported_once_a_minute_and_forgotten_with_the_key() {
    let mut books = Books::with_acme();
    books.apply(ConsumerChange::AddKey("acme".into(), KEY)).unwrap();
    books.apply(ConsumerChange::LabelKey(KEY.sha256, "backend".into())).unwrap();
    let (enforcer, start_s) = (books.enforcer(), (FEBRUARY_2028_MS / 1000) as u32);
    let start = enforcer.view().clock.at;
    let recorded = [0, 61, 62, 100, 125].map(|seconds| {
        assert_eq!(
            enforcer.view().use_key(&KEY.sha256, start + Duration::from_secs(seconds)).unwrap().1,
            KEY.id
        );
        books.flush(&enforcer);
        seconds as u32 - (books.state.catalog().ledger.key_last_used_s(&KEY).unwrap() - start_s)
    });
    assert!(recorded.iter().all(|age| *age < 60) && recorded.iter().any(|age| *age > 0), "{recorded:?}");
    books.back_up_and_restore();
    assert_eq!(books.state.catalog().ledger.key_label(&KEY), Some("backend"));
    books.apply(ConsumerChange::RevokeKey("acme".into(), KEY.id)).unwrap();
    let ledger = &books.state.catalog().ledger;
    assert_eq!((ledger.key_label(&KEY), ledger.key_last_used_s(&KEY)), (None, None));
}

#[test]
fn a_comparison_of_two_catalogs_finds_exactly_the_active_consumers() {
    let mut books = Books::with_acme();
    for number in 0..300 {
        books.put(&format!("c{number}"), "free");
        books.report(books.id(&format!("c{number}")), 0, 1, BatchDetails::default());
    }
    let earlier = books.state.catalog().clone();
    for name in ["acme", "c150", "c299"] {
        books.report(books.id(name), 0, 1, BatchDetails::default());
    }
    let active: Vec<&str> =
        books.state.catalog().with_usage_since(&earlier).map(|consumer| &*consumer.name).collect();
    assert_eq!(active, ["acme", "c150", "c299"]);
}

/// A node admits and refunds requests and reports them late, while the plan changes and the usage is reset.
#[test]
fn late_reports_and_refunds_count_under_the_plan_and_before_the_reset_of_their_admission() {
    for seed in 0..300 {
        let (mut books, mut rng) = (Books::with_acme(), StdRng::seed_from_u64(seed));
        books.state.enable_transitions();
        let (id, enforcer, mut plan) = (books.id("acme"), books.enforcer(), "free");
        // Each request has its revision and its plan, which a reset removes.
        let mut requests: Vec<(u64, Option<&str>)> = Vec::new();
        for round in 0..6 {
            for _ in 0..rng.random_range(0..4) {
                enforcer.view().count(id);
                requests.push((enforcer.view().revision(), Some(plan)));
            }
            if !requests.is_empty() && rng.random_bool(0.7) {
                enforcer.refund(id, hour(0), requests.remove(rng.random_range(0..requests.len())).0);
            }
            if round == 2 || rng.random_bool(0.3) {
                books.flush(&enforcer);
            }
            if rng.random_bool(0.2) {
                books.credit(&round.to_string(), None).unwrap();
                requests.iter_mut().for_each(|(_, plan)| *plan = None);
            } else {
                plan = ["free", "pro", "team"].choose(&mut rng).unwrap();
                books.put("acme", plan);
            }
            enforcer.publish(&books.state, REPORTER);
        }
        books.flush(&enforcer);
        let statement = books.acme(february());
        let expected = |plan: Option<&str>| requests.iter().filter(|(_, own)| *own == plan).count() as u64;
        assert_eq!(statement.credited.requests, expected(None), "seed {seed}");
        for (plan, used) in by_plan(&statement) {
            assert_eq!(used, expected(Some(plan)), "seed {seed}, plan {plan}");
        }
    }
}

/// The tests of overage need the storage format 9, and quotas of their own.
impl Books {
    fn with_quota(unit: PeriodUnit, requests: u64) -> Self {
        let mut books = Self::with_acme();
        books.state.enable_transitions();
        books.move_to_with_quota(0, unit, requests);
        books
    }

    fn move_to_with_quota(&mut self, hours: u64, unit: PeriodUnit, requests: u64) {
        self.hours = hours;
        let quotas = [("free".to_owned(), PlanQuota { unit, requests: Some(requests), tokens: None })].into();
        let step = CalendarStep { now: hour(hours), final_before: hour(hours), quotas };
        self.apply(ConsumerChange::AdvanceCalendar(step)).unwrap();
    }

    fn overage(&self, period: Period) -> u64 {
        let catalog = self.state.catalog();
        let quota =
            |plan: &str, period| catalog.ledger.calendar().quotas_at_end_of(period)?.get(plan).copied();
        let consumers = catalog.current_and_deleted_after("");
        consumers.map(|consumer| catalog.overage(consumer, ("free", period), quota)[0]).sum()
    }

    fn restore(&mut self, backup: &gogate_consumers::Catalog) {
        self.state.buffer_restored(backup.restore_items().collect()).unwrap();
        self.state.finish_restore();
    }
}

#[test]
fn a_month_adds_up_the_overage_of_all_its_hours_or_days() {
    for (unit, hours_per_period) in [(PeriodUnit::Hour, 1), (PeriodUnit::Day, 24)] {
        let (mut books, mut expected) = (Books::with_quota(unit, 10), 0);
        let mut random = StdRng::seed_from_u64(hours_per_period);
        for start in (0..HOURS_IN_FEBRUARY).step_by(hours_per_period as usize) {
            books.move_to_with_quota(start, unit, 10);
            assert_eq!(books.overage(february()), expected);
            let requests = random.random_range(0..20);
            books.use_now(requests);
            expected += requests.saturating_sub(10);
            assert_eq!(books.overage(february()), expected);
        }
        books.apply(ConsumerChange::Delete("acme".into())).unwrap();
        // The clock is set back once, which opens the last period again.
        for hours in [HOURS_IN_FEBRUARY, HOURS_IN_FEBRUARY - 1, HOURS_IN_FEBRUARY + 1] {
            books.move_to_with_quota(hours, unit, 10);
            assert_eq!(books.overage(february()), expected);
        }
        books.restore(&books.state.catalog().clone());
        assert_eq!(books.overage(february()), expected);
    }
}

#[test]
fn a_lower_quota_turns_only_later_requests_into_overage() {
    let edit_plan = |books: &mut Books| books.move_to_with_quota(1, PeriodUnit::Month, 10);
    let set_own_quota =
        |books: &mut Books| _ = books.apply(ConsumerChange::SetQuota("acme".into(), Some(10))).unwrap();
    for lower in [edit_plan, set_own_quota] {
        for (used, earlier_overage) in [(60, 0), (130, 30)] {
            let mut books = Books::with_quota(PeriodUnit::Month, 100);
            books.use_now(used);
            lower(&mut books);
            assert_eq!(books.overage(february()), earlier_overage);
            books.use_now(5);
            assert_eq!(books.overage(february()), earlier_overage + 5);
            books.credit("reset", None).unwrap();
            books.use_now(12);
            assert_eq!(books.overage(february()), 2);
        }
    }
}

#[test]
fn a_restore_that_keeps_the_usage_changes_no_final_period() {
    let mut books = Books::with_quota(PeriodUnit::Month, 100);
    books.put("deleted", "free");
    books.report(books.id("deleted"), 0, 3, BatchDetails::default());
    let backup = books.state.catalog().clone();
    books.apply(ConsumerChange::Delete("deleted".into())).unwrap();
    books.put("acme", "pro");
    books.put("late", "free");
    books.report(books.id("late"), 0, 7, BatchDetails::default());
    books.use_now(20);
    books.move_to(HOURS_IN_FEBRUARY);
    books.use_now(2);
    let (previous, exported) = (books.state.catalog().clone(), books.export(february()));
    books.restore(&backup);
    books.state.keep_usage_of(&previous, hour(books.hours));
    assert_eq!(books.export(february()), exported);
    books.use_now(1);
    let march = books.export(hour(HOURS_IN_FEBRUARY).period(PeriodUnit::Month));
    assert_eq!(march.iter().map(|(name, _)| &**name).collect::<Vec<_>>(), ["acme", "deleted"]);
    assert_eq!(by_plan(&march[0].1), [("pro", 2), ("free", 1)]);
}

#[test]
fn a_consumer_that_a_restore_revives_continues_with_its_usage() {
    let mut books = Books::with_quota(PeriodUnit::Month, 20);
    let backup = books.state.catalog().clone();
    books.use_now(18);
    books.apply(ConsumerChange::Delete("acme".into())).unwrap();
    let previous = books.state.catalog().clone();
    books.restore(&backup);
    books.state.keep_usage_of(&previous, hour(0));
    books.use_now(18);
    assert_eq!((books.export(february()).len(), books.overage(february())), (1, 16));
}

#[test]
fn a_raised_quota_forgives_overage_unless_it_is_undone_soon() {
    for (undone_at, requests_in_between, expected) in [(1, 5, 20), (50, 0, 20), (50, 5, 0)] {
        let mut books = Books::with_quota(PeriodUnit::Month, 10);
        books.use_now(30);
        books.move_to_with_quota(0, PeriodUnit::Month, 100);
        books.use_now(requests_in_between);
        assert_eq!(books.overage(february()), 0);
        books.move_to_with_quota(undone_at, PeriodUnit::Month, 10);
        assert_eq!(books.overage(february()), expected, "{undone_at} {requests_in_between}");
    }
}

#[test]
fn a_move_to_a_larger_plan_forgives_overage_unless_it_is_undone_soon() {
    for (undone_at, moves, expected) in
        [(1, &["pro"][..], 20), (1, &["pro", "unlisted"], 20), (50, &["pro"], 0)]
    {
        let mut books = Books::with_quota(PeriodUnit::Month, 10);
        let quota = |requests| PlanQuota { unit: PeriodUnit::Month, requests: Some(requests), tokens: None };
        let quotas = [("free".to_owned(), quota(10)), ("pro".to_owned(), quota(100))].into();
        let step = CalendarStep { now: hour(0), final_before: hour(0), quotas };
        books.apply(ConsumerChange::AdvanceCalendar(step)).unwrap();
        books.use_now(30);
        for plan in moves {
            books.put("acme", plan);
            books.use_now(5);
            assert_eq!(books.overage(february()), 0);
        }
        books.hours = undone_at;
        books.put("acme", "free");
        assert_eq!(books.overage(february()), expected, "{undone_at} {moves:?}");
    }
}

#[test]
fn the_overage_under_a_former_plan_stays_whatever_happens_to_that_plan() {
    let edited = |unit, requests| Some(PlanQuota { unit, requests: Some(requests), tokens: None });
    for unit in [PeriodUnit::Day, PeriodUnit::Month] {
        for change in [None, edited(unit, 3), edited(PeriodUnit::Hour, 1000)] {
            let mut books = Books::with_quota(unit, 10);
            books.use_now(30);
            books.put("acme", "unlisted");
            books.apply(ConsumerChange::SetQuota("acme".into(), Some(5))).unwrap();
            for hours in [1, HOURS_IN_FEBRUARY] {
                let quotas = change.map(|quota| ("free".to_owned(), quota)).into_iter().collect();
                let step = CalendarStep { now: hour(hours), final_before: hour(hours), quotas };
                books.apply(ConsumerChange::AdvanceCalendar(step)).unwrap();
                assert_eq!(books.overage(february()), 20, "{unit:?} {change:?} {hours}");
            }
        }
    }
}

#[test]
fn another_change_of_the_plan_keeps_the_order_of_the_earlier_terms() {
    for (history, expected) in
        [([("pro", 2), ("free", 30), ("pro", 40)], 0), ([("free", 5), ("pro", 20), ("free", 50)], 50)]
    {
        let mut books = Books::with_quota(PeriodUnit::Month, 10);
        let quota = |requests| PlanQuota { unit: PeriodUnit::Month, requests: Some(requests), tokens: None };
        let quotas = [("free".to_owned(), quota(10)), ("pro".to_owned(), quota(100))].into();
        books
            .apply(ConsumerChange::AdvanceCalendar(CalendarStep {
                now: hour(0),
                final_before: hour(0),
                quotas,
            }))
            .unwrap();
        for (plan, requests) in history {
            books.put("acme", plan);
            books.use_now(requests);
        }
        books.put("acme", "unlisted");
        assert_eq!((books.overage(february()), books.acme(february()).by_plan.len()), (expected, 3));
    }
}

#[test]
fn a_credit_reduces_the_overage_under_a_removed_plan() {
    let mut books = Books::with_quota(PeriodUnit::Month, 100);
    books.use_now(130);
    books.put("acme", "renamed");
    let step = CalendarStep { now: hour(0), final_before: hour(0), quotas: BTreeMap::new() };
    books.apply(ConsumerChange::AdvanceCalendar(step)).unwrap();
    books.credit("excess", Some(25)).unwrap();
    assert_eq!(books.overage(february()), 5);
}
