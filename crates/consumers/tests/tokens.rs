//! Tests token quotas, token rates and the usage of models, with several enforcers that share one state.

// Test support functions may unwrap, like the tests themselves.
#![allow(clippy::unwrap_used)]

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use gogate_consumers::{
    Amounts, Clock, ConsumerChange, ConsumerState, ConsumerUpdate, Contact, Credit, Enforcer, Hour,
    MODELS_PER_CONSUMER_MAX, OTHER_MODELS, PartitionRule, Period, PeriodUnit, PricedTokens, Reporter,
    ShortageCause, TokenEstimate, TokenLimitKind, TokenLimits, TokenReservation, TokenShortage, TokenUsage,
    UsageTarget,
};

const FEBRUARY_2028_MS: u64 = 1_832_976_000_000;
const DAY_S: u64 = 24 * 3600;
const NODES: usize = 3;

const UNLIMITED: TokenLimits = TokenLimits {
    quota: None,
    unit: PeriodUnit::Month,
    is_quota_soft: false,
    rate: None,
    on_partition: PartitionRule::Share,
};
const QUOTA: TokenLimits = TokenLimits { quota: Some(1000), ..UNLIMITED };
const RATE: TokenLimits = TokenLimits { rate: Some(600), ..UNLIMITED };

/// Three nodes with the consumer `acme`, whose reports reach the state only when a test exchanges them.
struct Nodes {
    state: ConsumerState,
    enforcers: [Arc<Enforcer>; NODES],
    limits: TokenLimits,
    clock: Clock,
    now: Instant,
}

fn reporter(node: usize) -> Reporter {
    Reporter { node: node as u64, process: 7 }
}

fn output(tokens: u64) -> TokenUsage {
    TokenUsage { input: 0, output: tokens }
}

fn charge(
    service: &str,
    [input, cached_input, cache_writes, output]: [u64; 4],
) -> (UsageTarget, PricedTokens) {
    let target = UsageTarget { service: service.into(), model: "large".into() };
    (target, PricedTokens { input, cached_input, cache_writes, output })
}

impl Nodes {
    fn new(limits: TokenLimits) -> Self {
        let clock = Clock { at: Instant::now(), unix_ms: FEBRUARY_2028_MS };
        let enforcers = [(); NODES].map(|()| Arc::new(Enforcer::new(clock)));
        enforcers.iter().for_each(|enforcer| enforcer.set_contact(Contact::Connected, NODES));
        let mut nodes = Self { state: ConsumerState::default(), enforcers, limits, clock, now: clock.at };
        nodes.state.enable_ledger();
        let update = ConsumerUpdate { name: "acme".into(), plan: "team".into(), ..Default::default() };
        nodes.apply(ConsumerChange::Put { updates: vec![update], document_version: 1 });
        nodes
    }

    fn hour(&self) -> Hour {
        Hour::at(self.clock.unix_ms_at(self.now))
    }

    fn month(&self) -> Period {
        self.hour().period(PeriodUnit::Month)
    }

    fn acme(&self) -> u64 {
        self.state.catalog().directory.get("acme").unwrap().id
    }

    fn apply(&mut self, change: ConsumerChange) {
        self.state.apply(ConsumerChange::Dated(self.hour(), vec![change]), Some(1)).unwrap();
        self.publish();
    }

    fn publish(&self) {
        for (node, enforcer) in self.enforcers.iter().enumerate() {
            enforcer.publish(&self.state, reporter(node));
        }
    }

    fn advance(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        for enforcer in &self.enforcers {
            enforcer.tick(self.now);
            enforcer.begin_hour(self.hour());
        }
    }

    /// Records the batches of a node. Each is applied twice, like a report whose first outcome was unknown.
    fn report(&mut self, node: usize) {
        self.enforcers[node].close_batch();
        while let Some(usage) = self.enforcers[node].batch_with_targets(0, reporter(node)) {
            for usage in [usage.clone(), usage] {
                if usage.has_targets() {
                    self.state.record_with_targets(usage);
                } else {
                    self.state.apply(usage.batch.into(), None).unwrap();
                }
            }
            self.publish();
        }
    }

    fn reserve_for(
        &self,
        node: usize,
        model: &str,
        estimate: TokenEstimate,
    ) -> Result<TokenReservation, TokenShortage> {
        TokenReservation::new(
            &self.enforcers[node],
            self.acme(),
            &model.into(),
            &self.limits,
            estimate,
            self.now,
        )
    }

    fn reserve(&self, node: usize, tokens: u64) -> Result<TokenReservation, TokenShortage> {
        self.reserve_for(node, "fast", TokenEstimate { input: 0, output_max: Some(tokens) })
    }

    /// Returns the cause and the retry time of a refusal, or `None` if the request is admitted.
    fn refusal(&self, node: usize, tokens: u64) -> Option<(ShortageCause, u64)> {
        self.reserve(node, tokens).err().map(|shortage| (shortage.cause, shortage.retry_after_s))
    }

    /// Sends requests of `tokens` until one is refused, but at most 50, and returns the number of admitted requests.
    fn spend_all(&self, node: usize, tokens: u64) -> usize {
        (0..50)
            .map_while(|_| self.reserve(node, tokens).ok())
            .map(|request| request.settle(output(tokens)))
            .count()
    }

    fn use_model(&self, model: &str) {
        self.reserve_for(0, model, TokenEstimate::default())
            .unwrap()
            .settle(TokenUsage { input: 7, output: 3 });
    }

    fn use_targets(&mut self, charges: &[(UsageTarget, PricedTokens)]) {
        self.reserve(0, 500).unwrap().settle_by_target(charges);
        self.report(0);
    }

    /// Returns the service, requests, input, cached input, cache writes and output of each target.
    fn targets(&self, consumer: u64, period: Period) -> Vec<String> {
        let rows = self.state.catalog().usage_by_target(consumer, period).into_iter();
        let lines =
            rows.map(|(target, requests, PricedTokens { input, cached_input, cache_writes, output })| {
                format!("{} {requests} {input} {cached_input} {cache_writes} {output}", target.service)
            });
        lines.collect()
    }

    fn recorded(&self) -> u64 {
        self.state.catalog().amounts_used(self.acme(), self.month()).tokens()
    }

    fn models(&self) -> Vec<(Arc<str>, Amounts)> {
        self.state.catalog().usage_by_model(self.acme(), self.month())
    }
}

#[test]
fn a_reservation_limits_all_nodes_until_its_unused_part_is_returned() {
    let mut nodes = Nodes::new(QUOTA);
    let running = nodes.reserve(0, 800).unwrap();
    assert_eq!(nodes.refusal(0, 201), Some((ShortageCause::Reserved, 1)));
    nodes.report(0);
    for node in 0..NODES {
        assert_eq!(
            [200, 201].map(|tokens| nodes.refusal(node, tokens)),
            [None, Some((ShortageCause::Reserved, 1))]
        );
    }
    running.settle(TokenUsage { input: 70, output: 30 });
    assert_eq!(
        [900, 901].map(|tokens| nodes.refusal(0, tokens)),
        [None, Some((ShortageCause::Used, 29 * DAY_S))]
    );
    nodes.report(0);
    assert_eq!((nodes.recorded(), nodes.spend_all(1, 100)), (100, 9));
}

#[test]
fn a_dropped_guard_records_the_usage_that_was_set_last() {
    let mut nodes = Nodes::new(QUOTA);
    for usage in [None, Some(output(40))] {
        let mut running = nodes.reserve(0, 900).unwrap();
        running.set_usage(Some(output(500)));
        running.set_usage(usage);
        nodes.report(0);
    }
    nodes.report(0);
    assert_eq!((nodes.recorded(), nodes.refusal(1, 960)), (40, None));
}

#[test]
fn a_request_without_an_output_limit_reserves_a_default_that_need_not_fit() {
    let nodes = Nodes::new(QUOTA);
    let reserve = |input| nodes.reserve_for(0, "fast", TokenEstimate { input, output_max: None });
    assert_eq!(reserve(1000).unwrap_err().cause, ShortageCause::RequestTooLarge);
    let _running = reserve(999).unwrap();
    assert_eq!(reserve(1).unwrap_err().cause, ShortageCause::Reserved);
}

#[test]
fn extreme_numbers_neither_overflow_nor_reduce_the_usage() {
    let mut nodes = Nodes::new(TokenLimits { rate: Some(1000), ..QUOTA });
    let extreme = TokenEstimate { input: u64::MAX, output_max: Some(u64::MAX) };
    assert_eq!(nodes.reserve_for(0, "fast", extreme).unwrap_err().cause, ShortageCause::RequestTooLarge);
    for request in [(); 2].map(|()| nodes.reserve(0, 1).unwrap()) {
        request.settle(TokenUsage { input: u64::MAX, output: u64::MAX });
    }
    nodes.report(0);
    assert_eq!(nodes.recorded(), 4 * u64::from(u32::MAX));
    nodes.limits.quota = None;
    assert_eq!(nodes.refusal(1, 1000), Some((ShortageCause::Used, 600)));
}

#[test]
fn reservations_expire_unless_their_node_renews_them() {
    let mut nodes = Nodes::new(QUOTA);
    let _running = nodes.reserve(0, 1000).unwrap();
    for _ in 0..10 {
        nodes.advance(3);
        nodes.report(0);
    }
    nodes.advance(9);
    assert!(nodes.refusal(1, 1).is_some());
    nodes.advance(1);
    nodes.enforcers[2].set_contact(Contact::Partitioned, NODES);
    assert_eq!([0, 1, 2].map(|node| nodes.refusal(node, 1).is_some()), [true, false, true]);
}

#[test]
fn a_request_that_outlasts_a_period_is_reserved_and_billed_in_the_next() {
    let mut nodes = Nodes::new(QUOTA);
    nodes.reserve(0, 300).unwrap().settle(output(300));
    let running = nodes.reserve(0, 600).unwrap();
    nodes.advance(29 * DAY_S);
    assert_eq!([400, 401].map(|tokens| nodes.refusal(0, tokens).is_some()), [false, true]);
    running.settle(output(50));
    nodes.report(0);
    let earlier = nodes.state.catalog().amounts_before(nodes.acme(), nodes.month());
    assert_eq!((nodes.recorded(), earlier[0].1.tokens()), (50, 300));
}

#[test]
fn a_node_without_contact_applies_on_partition() {
    use {Contact::*, PartitionRule::*};
    for (limits, share, all) in [(QUOTA, 4, 10), (RATE, 2, 6)] {
        for (contact, on_partition, expected) in [
            (Delayed, Share, share),
            (Delayed, Deny, share),
            (Delayed, Allow, all),
            (Partitioned, Share, share),
            (Partitioned, Deny, 0),
            (Partitioned, Allow, 50),
        ] {
            let mut nodes = Nodes::new(TokenLimits { on_partition, ..limits });
            nodes.enforcers[0].set_contact(contact, NODES);
            assert_eq!(nodes.spend_all(0, 100), expected, "{contact:?}, {:?}", nodes.limits);
            nodes.report(0);
            assert_eq!(nodes.recorded(), 100 * expected as u64);
        }
    }
}

#[test]
fn a_soft_quota_admits_every_request_that_the_rate_admits() {
    let nodes = Nodes::new(TokenLimits { is_quota_soft: true, rate: Some(1500), ..QUOTA });
    assert_eq!(
        [1000, 1001].map(|tokens| nodes.reserve(0, tokens).unwrap().exceeds_soft_quota()),
        [false, true]
    );
    assert_eq!(nodes.spend_all(0, 100), 15);
    assert_eq!(nodes.reserve(0, 100).unwrap_err().limit, TokenLimitKind::Rate);
}

#[test]
fn the_rate_refills_once_for_all_nodes() {
    let mut nodes = Nodes::new(RATE);
    assert_eq!(nodes.spend_all(0, 100), 6);
    nodes.report(0);
    assert_eq!(nodes.refusal(1, 100), Some((ShortageCause::Used, 10)));
    assert_eq!(nodes.refusal(1, 601), Some((ShortageCause::RequestTooLarge, 60)));
    let mut admitted = 0;
    for second in 0..300 {
        nodes.advance(1);
        admitted += nodes.spend_all(second % NODES, 100);
        nodes.report(second % NODES);
    }
    assert_eq!(admitted, 30);
}

#[test]
fn a_higher_rate_shortens_a_debt_and_a_lower_rate_does_not_lengthen_it() {
    let mut nodes = Nodes::new(RATE);
    let running = nodes.reserve(0, 1).unwrap();
    nodes.reserve(0, 1).unwrap().settle(output(1800));
    nodes.limits.rate = Some(6000);
    let admits_only = |nodes: &Nodes, node, tokens: u64| {
        [tokens, tokens + 2].map(|tokens| nodes.refusal(node, tokens).is_none()) == [true, false]
    };
    assert!(admits_only(&nodes, 0, 4199), "before the report");
    nodes.report(0);
    assert!(admits_only(&nodes, 1, 4199), "after the report");
    nodes.advance(6);
    assert!(admits_only(&nodes, 1, 4799), "the bucket refills at the new rate");

    running.settle(output(300));
    nodes.reserve(0, 1).unwrap().settle(output(100));
    nodes.report(0);
    assert!(admits_only(&nodes, 1, 4400), "one batch has requests of both rates");
    nodes.limits.rate = Some(60);
    assert_eq!(nodes.refusal(1, 60), Some((ShortageCause::Used, 16)));
}

#[test]
fn usage_from_a_discarded_history_is_not_charged_to_another_consumer() {
    let put = |name: &str| {
        let update = ConsumerUpdate { name: name.into(), plan: "team".into(), ..Default::default() };
        ConsumerChange::Put { updates: vec![update], document_version: 1 }
    };
    for (name, is_restored, expected) in
        [("acme", false, 1), ("acme", true, 1), ("other", false, 0), ("other", true, 0)]
    {
        let mut nodes = Nodes::new(QUOTA);
        nodes.enforcers[0].view().count(nodes.acme());
        nodes.use_model("fast");
        let mut empty = ConsumerState::default();
        empty.enable_ledger();
        nodes.state = empty.clone();
        nodes.apply(put(name));
        if is_restored {
            let backup = std::mem::replace(&mut nodes.state, empty);
            nodes.state.buffer_restored(backup.catalog().restore_items().collect()).unwrap();
            nodes.state.finish_restore();
        }
        nodes.report(0);
        let catalog = nodes.state.catalog();
        let used = catalog.amounts_used(catalog.directory.get(name).unwrap().id, nodes.month());
        assert_eq!((used.requests, used.tokens()), (expected, 10 * expected), "{name}");
    }
}

#[test]
fn a_partitioned_node_gets_its_share_of_the_rate_and_returns_without_a_debt() {
    let mut nodes = Nodes::new(RATE);
    nodes.enforcers[0].set_contact(Contact::Partitioned, NODES);
    let mut admitted = 0;
    for _ in 0..600 {
        admitted += nodes.spend_all(0, 100);
        nodes.advance(1);
    }
    assert!((20..=23).contains(&admitted), "{admitted} requests in ten minutes");
    nodes.report(0);
    assert_eq!(nodes.refusal(1, 200), None);
}

#[test]
fn the_workers_of_one_node_never_reserve_more_than_the_quota() {
    let (nodes, admitted) = (Nodes::new(TokenLimits { quota: Some(100_000), ..QUOTA }), AtomicU64::new(0));
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while let Ok(request) = nodes.reserve(0, 30) {
                    admitted.fetch_add(10, Relaxed);
                    request.settle(output(10));
                }
            });
        }
    });
    assert!((99_800..=100_000).contains(&admitted.into_inner()));
}

#[test]
fn a_reset_returns_the_quota_and_a_restore_keeps_the_usage_of_each_model() {
    let mut nodes = Nodes::new(QUOTA);
    for model in ["smart", "fast", "smart"] {
        nodes.use_model(model);
    }
    let _running = nodes.reserve(1, 500).unwrap();
    (0..NODES).for_each(|node| nodes.report(node));
    let amounts = |requests| Amounts { requests, input_tokens: 7 * requests, output_tokens: 3 * requests };
    let expected = [("fast".into(), amounts(1)), ("smart".into(), amounts(2))];
    assert_eq!(nodes.models(), expected);

    let bytes = postcard::to_vec(&(&nodes.state, nodes.state.ledgers())).unwrap();
    let (mut loaded, ledgers): (ConsumerState, _) = postcard::from_bytes(&bytes).unwrap();
    loaded.load_ledgers(ledgers);
    assert_eq!(loaded, nodes.state);

    nodes.state.buffer_restored(loaded.catalog().restore_items().collect()).unwrap();
    nodes.state.finish_restore();
    nodes.publish();
    assert_eq!((nodes.recorded(), nodes.refusal(0, 970)), (30, None));
    nodes.apply(ConsumerChange::Credit(
        "acme".into(),
        PeriodUnit::Month,
        Credit { id: "reset".into(), amounts: None },
    ));
    assert_eq!((nodes.recorded(), nodes.refusal(0, 1000)), (0, None));
    assert_eq!(nodes.models(), expected);

    let id = nodes.acme();
    nodes.apply(ConsumerChange::Erase("acme".into()));
    assert_eq!(nodes.state.catalog().usage_by_model(id, nodes.month()), []);
}

#[test]
fn models_beyond_the_limit_are_summed_until_old_models_are_forgotten() {
    let mut nodes = Nodes::new(UNLIMITED);
    // This also exceeds the number of names that one process distinguishes.
    (0..4200).for_each(|number| nodes.use_model(&format!("m{number}")));
    nodes.report(0);
    let models = nodes.models();
    assert!((MODELS_PER_CONSUMER_MAX..=MODELS_PER_CONSUMER_MAX + 1).contains(&models.len()));
    assert_eq!((&*models[0].0, models.iter().map(|(_, used)| used.tokens()).sum()), (OTHER_MODELS, 42_000));
    assert_eq!(nodes.recorded(), 42_000);

    nodes.advance(15 * 31 * DAY_S);
    nodes.use_model("m999");
    nodes.report(0);
    assert_eq!(nodes.models(), [("m999".into(), Amounts { requests: 1, input_tokens: 7, output_tokens: 3 })]);
}

#[test]
fn a_request_counts_once_for_its_model_and_once_for_each_target() {
    let mut nodes = Nodes::new(QUOTA);
    nodes.use_targets(&[
        charge("local", [50, 0, 0, 0]),
        charge("cloud", [50, 30, 5, 8]),
        charge("cloud", [10, 0, 0, 2]),
    ]);
    assert_eq!(nodes.targets(nodes.acme(), nodes.month()), ["cloud 1 60 30 5 10", "local 1 50 0 0 0"]);
    assert_eq!(
        nodes.models(),
        [("fast".into(), Amounts { requests: 1, input_tokens: 110, output_tokens: 10 })]
    );
    assert_eq!([880, 881].map(|tokens| nodes.refusal(0, tokens).is_some()), [false, true]);
}

#[test]
fn targets_add_up_to_the_total_beyond_all_limits() {
    let mut nodes = Nodes::new(UNLIMITED);
    // These targets exceed the names of one process, and the last charges exceed the tokens of one request.
    for number in 0..4200 {
        nodes.reserve(0, 1).unwrap().settle_by_target(&[charge(&format!("s{number}"), [7, 5, 5, 3])]);
    }
    nodes.use_targets(&[charge("s0", [u64::MAX; 4]), charge("s1", [u64::MAX; 4])]);
    let rows = nodes.state.catalog().usage_by_target(nodes.acme(), nodes.month());
    assert!(rows.len() <= MODELS_PER_CONSUMER_MAX + 1);
    assert_eq!(&*rows[0].0.service, OTHER_MODELS);
    assert!(rows.iter().all(|(_, _, used)| used.cached_input + used.cache_writes == used.input));
    assert_eq!(rows.iter().map(|(_, _, used)| used.input + used.output).sum::<u64>(), nodes.recorded());
}

#[test]
fn a_restore_keeps_the_past_targets_of_deleted_consumers_with_the_same_name() {
    let mut nodes = Nodes::new(UNLIMITED);
    let february = nodes.month();
    for service in ["first", "second"] {
        nodes.use_targets(&[charge(service, [7, 4, 2, 3])]);
        nodes.apply(ConsumerChange::Delete("acme".into()));
        let update = ConsumerUpdate { name: "acme".into(), plan: "team".into(), ..Default::default() };
        nodes.apply(ConsumerChange::Put { updates: vec![update], document_version: 1 });
    }
    for _ in 0..2 {
        nodes.use_targets(&[charge("third", [7, 4, 2, 3])]);
        nodes.advance(29 * DAY_S);
    }
    let items = nodes.state.catalog().restore_items().collect();
    nodes.state.buffer_restored(items).unwrap();

    let bytes =
        postcard::to_vec(&(&nodes.state, nodes.state.ledgers(), nodes.state.ledger_additions())).unwrap();
    let (mut loaded, ledgers, targets): (ConsumerState, _, _) = postcard::from_bytes(&bytes).unwrap();
    loaded.load_ledgers(ledgers);
    loaded.load_ledger_additions(targets);
    assert_eq!(loaded, nodes.state);

    nodes.state.finish_restore();
    let ids: Vec<_> =
        nodes.state.catalog().current_and_deleted_after("").map(|consumer| consumer.id).collect();
    let rows: Vec<_> = ids.iter().map(|id| nodes.targets(*id, february)).collect();
    assert_eq!(rows, [["first 1 7 4 2 3"], ["second 1 7 4 2 3"], ["third 1 7 4 2 3"]]);
    nodes.apply(ConsumerChange::Erase("acme".into()));
    assert_eq!(nodes.state.ledger_additions(), ConsumerState::default().ledger_additions());
}

#[test]
fn a_reservation_that_is_released_from_the_rate_still_counts_for_the_quota_on_every_node() {
    let mut nodes = Nodes::new(TokenLimits { rate: RATE.rate, ..QUOTA });
    let limit =
        |nodes: &Nodes, node, tokens| nodes.reserve(node, tokens).err().map(|shortage| shortage.limit);
    let mut waiting = nodes.reserve(0, 500).unwrap();
    assert_eq!(limit(&nodes, 0, 400), Some(TokenLimitKind::Rate));
    waiting.release_from_rate();
    waiting.release_from_rate();
    assert_eq!([400, 501].map(|tokens| limit(&nodes, 0, tokens)), [None, Some(TokenLimitKind::Quota)]);
    nodes.report(0);
    assert_eq!([400, 501].map(|tokens| limit(&nodes, 1, tokens)), [None, Some(TokenLimitKind::Quota)]);

    waiting.settle(output(50));
    nodes.report(0);
    assert_eq!([550, 551].map(|tokens| limit(&nodes, 1, tokens)), [None, Some(TokenLimitKind::Rate)]);
}
