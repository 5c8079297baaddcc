//! Tests the usage by target across the upgrade to the storage format that records it.

use std::{sync::Arc, time::Instant};

use gogate_cluster::{
    Cluster, ClusterConfig, Metering,
    state::{Command, LEDGER_SINCE, State, TARGET_USAGE_SINCE},
    storage::codec::{decode_state, encode_state},
};
use gogate_consumers::{
    Clock, ConsumerChange, ConsumerUpdate, Enforcer, PartitionRule, PeriodUnit, PricedTokens, TokenEstimate,
    TokenLimits, TokenReservation, UsageTarget,
};

use crate::harness::{TIMEOUT, eventually, node_fixtures};

const TOKENS: PricedTokens = PricedTokens { input: 70, cached_input: 50, cache_writes: 5, output: 30 };
const UNLIMITED: TokenLimits = TokenLimits {
    quota: None,
    unit: PeriodUnit::Month,
    is_quota_soft: false,
    rate: None,
    on_partition: PartitionRule::Share,
};

fn target(name: &str) -> UsageTarget {
    UsageTarget { service: name.into(), model: name.into() }
}

/// Records one request of the consumer `acme`, and returns the consumer's usage by target.
async fn record_request(node: &Cluster) -> Vec<(UsageTarget, u64, PricedTokens)> {
    let updates = vec![ConsumerUpdate { name: "acme".into(), ..ConsumerUpdate::default() }];
    let put = ConsumerChange::Put { updates, document_version: 0 };
    node.propose(Command::Consumers(put), TIMEOUT).await.unwrap();
    node.linearizable(TIMEOUT).await.unwrap();
    let now = Instant::now();
    let enforcer = Arc::new(Enforcer::new(Clock { at: now, unix_ms: 0 }));
    let metering = Metering::new(node.clone(), enforcer.clone());
    let id = enforcer.view().catalog.directory.get("acme").unwrap().id;
    TokenReservation::new(&enforcer, id, &"fast".into(), &UNLIMITED, TokenEstimate::default(), now)
        .unwrap()
        .settle_by_target(&[(target("cloud"), TOKENS)]);
    for usage in metering.unconfirmed_batches_with_targets() {
        metering.submit_with_targets(usage).await.unwrap();
    }
    node.linearizable(TIMEOUT).await.unwrap();
    let month = enforcer.view().hour.period(PeriodUnit::Month);
    node.read(|state| {
        assert_eq!(decode_state(&encode_state(&state.freeze())).unwrap().consumers(), state.consumers());
        state.consumers().catalog().usage_by_target(id, month)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_from_before_the_upgrade_remain_without_a_target() {
    let fixtures = node_fixtures(1);
    let remainder = (target("(unknown)"), 1, PricedTokens { cached_input: 0, cache_writes: 0, ..TOKENS });
    for (format, expected) in [
        (LEDGER_SINCE, vec![remainder.clone()]),
        (TARGET_USAGE_SINCE, vec![(target("cloud"), 1, TOKENS), remainder]),
    ] {
        let node = Cluster::start(ClusterConfig { format, ..fixtures[0].config(&fixtures) }).await.unwrap();
        eventually("the format is in use", || (node.read(State::format) == format).then_some(())).await;
        assert_eq!(record_request(&node).await, expected);
        node.shutdown().await;
    }
}
