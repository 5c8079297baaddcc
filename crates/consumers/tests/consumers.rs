//! Tests the rules for consumers, usage, quotas and bans on their own, with injected time.

// Test support functions may unwrap, like the tests themselves.
#![allow(clippy::unwrap_used)]

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use gogate_consumers::{
    Ban, BanTarget, Clock, ConsumerChange, ConsumerRefusal, ConsumerState, ConsumerUpdate, Contact, Enforcer,
    Hour, Identity, KEYS_PER_CONSUMER_MAX, Key, Network, PartitionRule, PeriodUnit, Quota, Reporter,
    UsageReport,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const FEBRUARY_2028_MS: u64 = 1_832_976_000_000;
const REPORTER: Reporter = Reporter { node: 1, process: 7 };

/// The id of the first consumer of a state.
const FIRST: u64 = 1;

/// Encodes the state as the cluster does, and decodes it again.
fn stored_and_loaded(state: &ConsumerState) -> ConsumerState {
    postcard::from_bytes(&postcard::to_vec(state).unwrap()).unwrap()
}

fn key(number: u32) -> Key {
    let mut sha256 = [0; 32];
    sha256[28..].copy_from_slice(&number.to_be_bytes());
    Key { id: number, sha256, created_s: 0, expires_ms: u64::MAX }
}

fn update(name: &str, keys: &[Key]) -> ConsumerUpdate {
    ConsumerUpdate { name: name.into(), plan: "free".into(), keys: keys.to_vec(), ..Default::default() }
}

fn put(updates: Vec<ConsumerUpdate>) -> ConsumerChange {
    ConsumerChange::Put { updates, document_version: 1 }
}

fn state_with_one_consumer() -> ConsumerState {
    let mut state = ConsumerState::default();
    state.apply(put(vec![update("acme", &[key(0)])]), Some(1)).unwrap();
    state
}

fn report(state: &mut ConsumerState, at_ms: u64, count: u64) {
    let sequence = state.last_sequence(REPORTER) + 1;
    let report =
        UsageReport { reporter: REPORTER, sequence, hour: Hour::at(at_ms), counts: vec![(FIRST, count)] };
    state.apply(ConsumerChange::Report(report), None).unwrap();
}

fn used(state: &ConsumerState, at_ms: u64, unit: PeriodUnit) -> u64 {
    state.catalog().usage.used(FIRST, Hour::at(at_ms).period(unit))
}

fn enforcer_of(state: &ConsumerState) -> Enforcer {
    let enforcer = Enforcer::new(Clock { at: Instant::now(), unix_ms: FEBRUARY_2028_MS });
    enforcer.publish(state, REPORTER);
    enforcer
}

/// Records the enforcer's counts. Every report is applied twice, as after an unknown outcome.
fn flush(enforcer: &Enforcer, state: &mut ConsumerState) {
    enforcer.close_batch();
    while enforcer.has_closed_batch() {
        let Some(batch) = enforcer.batch(0, REPORTER) else {
            std::thread::yield_now();
            continue;
        };
        for _ in 0..2 {
            state.apply(batch.clone().into(), None).unwrap();
            enforcer.publish(state, REPORTER);
        }
    }
}

fn admitted(enforcer: &Enforcer, on_partition: PartitionRule, requests: usize) -> usize {
    let quota = Quota { limit: 100, unit: PeriodUnit::Day, on_partition };
    (0..requests).filter(|_| enforcer.view().admit(FIRST, quota, || true).is_admitted).count()
}

#[test]
fn random_changes_match_a_model_and_leave_earlier_copies_unchanged() {
    let (mut rng, mut state, mut model) =
        (StdRng::seed_from_u64(58), ConsumerState::default(), BTreeMap::new());
    let mut copies = Vec::new();
    for step in 0..9000 {
        let name = format!("c{}", rng.random_range(0..2000));
        // Deletions dominate in the middle third, so that the trees grow, shrink and grow again.
        if rng.random_bool(if step / 3000 == 1 { 0.9 } else { 0.1 }) {
            let name = model.range(name.clone()..).next().map_or(name, |(next, _)| String::clone(next));
            let deleted = state.apply(ConsumerChange::Delete(name.as_str().into()), None);
            assert_eq!(deleted.is_ok(), model.remove(&name).is_some());
        } else {
            let number = *model.entry(name.clone()).or_insert(step);
            state.apply(put(vec![update(&name, &[key(number)])]), Some(1)).unwrap();
        }
        if step % 1000 == 999 {
            copies.push((state.clone(), model.clone()));
        }
    }
    for (state, model) in copies {
        let directory = &state.catalog().directory;
        assert!(directory.after("").map(|consumer| &*consumer.name).eq(model.keys().map(String::as_str)));
        assert_eq!(directory.key_count(), model.len());
        for (name, number) in &model {
            assert_eq!(*directory.owner_of_key(&key(*number).sha256, 0).unwrap().name, **name);
        }
        assert_eq!(stored_and_loaded(&state), state);
    }
}

#[test]
fn a_batch_with_another_consumers_key_changes_nothing() {
    let mut state = state_with_one_consumer();
    let refusal = state.apply(put(vec![update("new", &[key(1)]), update("thief", &[key(0)])]), Some(1));
    assert_eq!(refusal, Err(ConsumerRefusal::KeyTaken { consumer: "thief".into(), owner: "acme".into() }));
    assert_eq!(state, state_with_one_consumer());
}

#[test]
fn only_a_plan_in_use_gets_consumers_while_the_document_changes() {
    let change = put(vec![update("new", &[])]);
    for document in [None, Some(2)] {
        assert!(ConsumerState::default().apply(change.clone(), document).is_err());
        assert!(state_with_one_consumer().apply(change.clone(), document).is_ok());
    }
}

#[test]
fn the_access_revision_changes_when_each_key_of_a_running_request_expires() {
    let keys = [1, 2].map(|id| Key { expires_ms: FEBRUARY_2028_MS + u64::from(id) * HOUR_MS, ..key(id) });
    let mut state = ConsumerState::default();
    state.apply(put(vec![update("acme", &keys)]), Some(1)).unwrap();
    let enforcer = enforcer_of(&state);
    let at = |minutes: u64| enforcer.view().clock.at + Duration::from_mins(minutes);
    let identities = keys.map(|key| {
        enforcer.watch_key_expiry(state.catalog().directory.get("acme").unwrap(), key.id);
        let mut identity = Identity::default();
        identity.set_account(FIRST, Some(key.id));
        identity
    });
    let mut revision = enforcer.access_revision(at(0));
    for (minutes, expected) in
        [(59, None), (60, Some([true, false])), (119, None), (120, Some([true, true])), (999, None)]
    {
        let previous = std::mem::replace(&mut revision, enforcer.access_revision(at(minutes)));
        let withdrawn =
            (revision != previous).then(|| identities.map(|own| enforcer.is_withdrawn(own, at(minutes))));
        assert_eq!(withdrawn, expected, "after {minutes} minutes");
    }
}

#[test]
fn an_expired_key_is_refused_and_makes_way_for_a_new_key() {
    let mut state = ConsumerState::default();
    let keys: Vec<Key> =
        (0..KEYS_PER_CONSUMER_MAX as u32).map(|number| Key { expires_ms: 5000, ..key(number) }).collect();
    state.apply(put(vec![update("acme", &keys)]), Some(1)).unwrap();
    assert_eq!(
        [4999, 5000].map(|at| state.catalog().directory.owner_of_key(&key(3).sha256, at).is_some()),
        [true, false]
    );
    let added = [4, 5].map(|created_s| {
        state.apply(ConsumerChange::AddKey("acme".into(), Key { created_s, ..key(500) }), None).is_ok()
    });
    assert_eq!(added, [false, true]);
}

#[test]
fn months_follow_the_calendar() {
    let february = Hour::at(FEBRUARY_2028_MS + 29 * DAY_MS - 1).period(PeriodUnit::Month);
    assert_eq!((february.start_ms(), february.end_ms()), (FEBRUARY_2028_MS, FEBRUARY_2028_MS + 29 * DAY_MS));
    assert_eq!(february.earlier(2).start_ms(), FEBRUARY_2028_MS - 62 * DAY_MS);
}

#[test]
fn usage_is_kept_for_thirteen_periods_and_late_reports_reach_their_own_period() {
    let (mut state, day) = (state_with_one_consumer(), |day| FEBRUARY_2028_MS + day * DAY_MS);
    for number in 0..20 {
        report(&mut state, day(number), number + 1);
    }
    report(&mut state, day(18) + HOUR_MS, 100);
    let previous = state.catalog().usage.before(FIRST, Hour::at(day(19)).period(PeriodUnit::Day));
    assert!(
        previous.iter().map(|(_, used)| *used).eq([119].into_iter().chain((7..=18).rev())),
        "{previous:?}"
    );
    assert_eq!(
        [PeriodUnit::Hour, PeriodUnit::Day, PeriodUnit::Month].map(|unit| used(&state, day(19), unit)),
        [20, 20, 310]
    );
    assert_eq!(used(&state, day(29), PeriodUnit::Month), 0);
}

#[test]
fn usage_survives_a_clock_that_jumps_ahead_and_returns() {
    let mut state = state_with_one_consumer();
    for at_ms in [FEBRUARY_2028_MS, FEBRUARY_2028_MS + 3000 * DAY_MS, FEBRUARY_2028_MS] {
        report(&mut state, at_ms, 5);
    }
    assert_eq!(used(&state, FEBRUARY_2028_MS, PeriodUnit::Month), 10);
}

#[test]
fn a_partitioned_node_follows_the_plan() {
    for (rule, expected) in
        [(PartitionRule::Share, 20), (PartitionRule::Allow, 200), (PartitionRule::Deny, 0)]
    {
        let mut state = state_with_one_consumer();
        let enforcer = enforcer_of(&state);
        assert_eq!(admitted(&enforcer, rule, 40), 40);
        flush(&enforcer, &mut state);
        enforcer.set_contact(Contact::Partitioned, 3);
        assert_eq!(admitted(&enforcer, rule, 200), expected);
        flush(&enforcer, &mut state);
        assert_eq!(used(&state, FEBRUARY_2028_MS, PeriodUnit::Day), 40 + expected as u64);
    }
}

#[test]
fn a_preview_of_the_batches_counts_each_request_once_whatever_was_reported_since() {
    for (recorded_batches, expected) in [(0, 12), (1, 12), (2, 15)] {
        let mut state = state_with_one_consumer();
        let enforcer = enforcer_of(&state);
        admitted(&enforcer, PartitionRule::Share, 5);
        enforcer.close_batch();
        admitted(&enforcer, PartitionRule::Share, 7);
        let preview = enforcer.preview_batches(REPORTER);
        admitted(&enforcer, PartitionRule::Share, 3);
        enforcer.close_batch();
        let reported = (0..recorded_batches).map(|position| enforcer.batch(position, REPORTER).unwrap());
        for batch in reported.chain(preview.into_iter().map(|usage| usage.batch)) {
            state.apply(batch.into(), None).unwrap();
        }
        assert_eq!(used(&state, FEBRUARY_2028_MS, PeriodUnit::Day), expected, "{recorded_batches}");
    }
}

#[test]
fn a_partition_of_a_week_resets_the_quota_daily_and_loses_no_count() {
    let mut state = state_with_one_consumer();
    let enforcer = enforcer_of(&state);
    enforcer.set_contact(Contact::Partitioned, 4);
    for hour in 0..7 * 24 {
        enforcer.begin_hour(Hour::at(FEBRUARY_2028_MS + hour * HOUR_MS));
        admitted(&enforcer, PartitionRule::Share, 2);
    }
    flush(&enforcer, &mut state);
    assert_eq!(used(&state, FEBRUARY_2028_MS, PeriodUnit::Month), 7 * 25);
}

#[test]
fn requests_that_race_with_reports_are_counted_exactly_once() {
    let (mut state, is_done) = (state_with_one_consumer(), AtomicBool::new(false));
    let enforcer = enforcer_of(&state);
    std::thread::scope(|scope| {
        let workers =
            [(); 3].map(|()| scope.spawn(|| (0..30_000).for_each(|_| enforcer.view().count(FIRST))));
        scope.spawn(|| {
            while !is_done.load(Ordering::Acquire) {
                flush(&enforcer, &mut state);
            }
        });
        let results = workers.map(|worker| worker.join().is_ok());
        is_done.store(true, Ordering::Release);
        assert_eq!(results, [true; 3]);
    });
    flush(&enforcer, &mut state);
    assert_eq!(used(&state, FEBRUARY_2028_MS, PeriodUnit::Month), 90_000);
}

#[test]
fn a_batch_with_very_many_consumers_is_split_into_reports() {
    let enforcer = enforcer_of(&ConsumerState::default());
    (1..=40_000).for_each(|consumer| enforcer.view().count(consumer));
    enforcer.close_batch();
    let reports: Vec<UsageReport> = (0..).map_while(|position| enforcer.report(position, REPORTER)).collect();
    assert!(reports.iter().map(|report| report.sequence).eq([1, 2]));
    assert!(
        reports.into_iter().flat_map(|report| report.counts).eq((1..=40_000).map(|consumer| (consumer, 1)))
    );
}

#[test]
fn an_address_is_banned_until_the_last_ban_of_its_networks_ends() {
    let ban = |address: &str, prefix, expires_ms| Ban {
        target: BanTarget::Network(Network::new(address.parse().unwrap(), prefix)),
        reason: "".into(),
        by: "".into(),
        created_ms: 0,
        expires_ms,
    };
    let mut state = ConsumerState::default();
    let bans = vec![
        ban("203.0.113.0", 24, 20),
        ban("203.0.113.0", 24, 10),
        ban("203.0.113.7", 32, 30),
        ban("::", 0, 10),
    ];
    state.apply(ConsumerChange::AddBans(bans), None).unwrap();
    let addresses = ["203.0.113.7", "::ffff:203.0.113.255", "2001:db8::1", "203.0.114.0"];
    for (at_ms, banned) in [(9, 3), (10, 2), (20, 1), (30, 0)] {
        let refused =
            addresses.map(|address| state.catalog().bans.refuses_address(address.parse().unwrap(), at_ms));
        assert_eq!(refused, [0, 1, 2, 3].map(|index| index < banned), "at {at_ms}");
        state.apply(ConsumerChange::RemoveEndedBans(at_ms), None).unwrap();
    }
    assert!(state.catalog().is_empty());
}

#[test]
fn many_bans_refuse_exactly_their_targets_in_every_copy_of_the_state() {
    let address = |number: u32| std::net::IpAddr::from(number.to_be_bytes());
    let (mut state, mut copies) = (ConsumerState::default(), Vec::new());
    for number in 0..1000 {
        let target = BanTarget::Network(Network::new(address(number), 32));
        let ban = Ban { target, reason: "".into(), by: "".into(), created_ms: 0, expires_ms: 1 };
        state.apply(ConsumerChange::AddBans(vec![ban]), None).unwrap();
        assert!(state.catalog().bans.refuses_address(address(number), 0));
        if number % 100 == 0 {
            copies.extend([state.clone(), stored_and_loaded(&state)]);
        }
    }
    for bans in copies.iter().map(|copy| &copy.catalog().bans) {
        assert!(
            (0..1000).filter(|number| bans.refuses_address(address(*number), 0)).eq(0..bans.count() as u32)
        );
    }
}

#[test]
fn reports_of_many_consumers_add_up_in_any_order() {
    let (mut rng, mut state, mut model) =
        (StdRng::seed_from_u64(1), ConsumerState::default(), BTreeMap::new());
    state.apply(put((0..2000).map(|number| update(&number.to_string(), &[])).collect()), Some(1)).unwrap();
    let hour = Hour::at(FEBRUARY_2028_MS);
    for sequence in 1..=6 {
        let mut counts: Vec<(u64, u64)> =
            (0..1500).map(|count| (rng.random_range(1..=2000), count)).collect();
        if sequence % 2 == 0 {
            counts.sort_unstable();
        }
        for (consumer, count) in &counts {
            *model.entry(*consumer).or_insert(0_u64) += count;
        }
        state
            .apply(ConsumerChange::Report(UsageReport { reporter: REPORTER, sequence, hour, counts }), None)
            .unwrap();
    }
    for (consumer, sum) in model {
        assert_eq!(state.catalog().usage.used(consumer, hour.period(PeriodUnit::Hour)), sum);
    }
}

#[test]
fn a_refund_frees_the_quota_whether_or_not_its_request_was_reported() {
    for (is_reported, has_ledger) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut state = state_with_one_consumer();
        if has_ledger {
            state.enable_ledger();
        }
        let enforcer = enforcer_of(&state);
        assert_eq!(admitted(&enforcer, PartitionRule::Deny, 100), 100);
        if is_reported {
            flush(&enforcer, &mut state);
        }
        (0..3).for_each(|_| enforcer.view().refund(FIRST, Hour::at(FEBRUARY_2028_MS)));
        enforcer.set_contact(Contact::Partitioned, 3);
        assert_eq!(admitted(&enforcer, PartitionRule::Deny, 1), 0);
        enforcer.set_contact(Contact::Connected, 3);
        assert_eq!(admitted(&enforcer, PartitionRule::Deny, 10), 3);
        flush(&enforcer, &mut state);
        assert_eq!(used(&state, FEBRUARY_2028_MS, PeriodUnit::Day), 100);
    }
}
