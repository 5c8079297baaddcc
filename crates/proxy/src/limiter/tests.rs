//! Tests of node-local and cluster-wide limiters, and a microbenchmark of one decision.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use gogate_config::document::BudgetKey;
use proptest::prelude::*;

use super::*;

fn budget(rate: u64, per: Duration, burst: u64) -> Budget {
    Budget { per, burst, scope: BudgetScope::Node, ..Budget::new(rate, BudgetKey::ClientAddress) }
}

fn per_second_budget(rate: u64, burst: u64) -> Budget {
    budget(rate, Duration::from_secs(1), burst)
}

fn instant_after_ms(limiter: &Limiter, ms: u64) -> Instant {
    limiter.epoch + Duration::from_millis(ms)
}

#[test]
fn a_bucket_starts_full_and_refills_over_time() {
    let limiter = Limiter::single(per_second_budget(10, 3));
    let ask = |ms| limiter.spend((), instant_after_ms(&limiter, ms));
    assert_eq!([0, 0, 0].map(|ms| ask(ms).remaining), [2, 1, 0]);
    let refused = ask(40);
    assert_eq!((refused.allowed, refused.wait), (false, Duration::from_millis(60)));
    assert!(ask(100).allowed && !ask(100).allowed && ask(200).allowed && !ask(299).allowed);
    let full = ask(10_000);
    assert_eq!((full.remaining, full.wait), (2, Duration::from_millis(100)));
}

#[test]
fn keys_do_not_spend_each_others_budget() {
    let limiter = Limiter::keyed(per_second_budget(1, 2));
    let ask = |key: &str| limiter.spend(key, instant_after_ms(&limiter, 0)).allowed;
    assert_eq!(["a", "a", "a", "b", "b", "b"].map(ask), [true, true, false, true, true, false]);
}

#[test]
fn workers_together_never_admit_more_than_burst_and_rate() {
    const KEYS: u64 = 50;
    let (rate, burst) = (2_000, 50);
    // Use the smallest key table, so that the threads contend when they insert keys.
    let spent = LimiterUsage::ByKey(KeyedBuckets::new(false, 1));
    let limiter = Arc::new(Limiter::new(per_second_budget(rate, burst), spent));
    let one = Arc::new(Limiter::single(per_second_budget(rate, burst)));
    let admitted: Arc<Vec<AtomicUsize>> = Arc::new((0..=KEYS).map(|_| AtomicUsize::new(0)).collect());
    let began = Instant::now();
    let threads: Vec<_> = (0..4u64)
        .map(|thread| {
            let (limiter, one, admitted) = (limiter.clone(), one.clone(), admitted.clone());
            std::thread::spawn(move || {
                for round in 0..60_000u64 {
                    let key = (round * 7 + thread) % KEYS;
                    if limiter.spend(key, Instant::now()).allowed {
                        admitted[key as usize].fetch_add(1, SeqCst);
                    }
                    if one.spend((), Instant::now()).allowed {
                        admitted[KEYS as usize].fetch_add(1, SeqCst);
                    }
                }
            })
        })
        .collect();
    threads.into_iter().for_each(|thread| thread.join().unwrap());
    let bound = burst as f64 + rate as f64 * began.elapsed().as_secs_f64();
    for (key, admitted) in admitted.iter().enumerate() {
        let admitted = admitted.load(SeqCst);
        assert!(admitted as f64 <= bound, "key {key}: {admitted} of {bound}");
        assert!(admitted >= burst as usize, "key {key}: {admitted}");
    }
}

const SECOND: Duration = Duration::from_secs(1);

fn cluster_limiter(rate: u64, burst: u64) -> Limiter {
    Limiter::single(Budget { burst, ..Budget::new(rate, BudgetKey::Global) })
}

/// Returns how many of `count` simultaneous requests are admitted.
fn count_admitted(limiter: &Limiter, count: usize, ms: u64) -> usize {
    (0..count).filter(|_| limiter.spend((), instant_after_ms(limiter, ms)).allowed).count()
}

#[test]
fn a_node_admits_the_leased_rate_and_the_floor_after_expiry() {
    let limiter = cluster_limiter(1000, 100);
    let share = BudgetShare {
        part: FULL_BUDGET_SHARE / 2,
        until: Some(instant_after_ms(&limiter, 3000)),
        floor: FULL_BUDGET_SHARE / 128,
        places: 4,
    };
    limiter.set_node_share(share, instant_after_ms(&limiter, 0));
    let in_a_second =
        |from_ms: u64| (0..100).map(|at| count_admitted(&limiter, 100, from_ms + at * 10)).sum::<usize>();
    assert_eq!(count_admitted(&limiter, 100, 0), 0, "what was spent before the start is not known");
    let first = in_a_second(1);
    assert!((500..=508).contains(&first), "{first}");
    assert_eq!(count_admitted(&limiter, 200, 2999), 49, "the share of the burst");
    let later = in_a_second(3001);
    assert!((7..=9).contains(&later), "a floor of 1/128: {later}");
}

#[test]
fn a_node_keeps_its_part_of_a_slow_burst_while_its_share_moves_to_another_node() {
    let limiter = cluster_limiter(100, 3000);
    limiter.nodes.store(3, SeqCst);
    limiter.is_unspent.store(true, SeqCst);
    for (part, ms) in [(FULL_BUDGET_SHARE / 3, 0), (1, 200), (FULL_BUDGET_SHARE / 3, 400)] {
        let now = instant_after_ms(&limiter, ms);
        limiter.set_node_share(BudgetShare { part, until: Some(now + 3 * SECOND), floor: 0, places: 4 }, now);
    }
    assert_eq!(count_admitted(&limiter, 3000, 400), 1000);
}

#[test]
fn a_larger_lease_does_not_refill_the_burst() {
    let limiter = cluster_limiter(1000, 100);
    let share = |part, ms| {
        let until = Some(instant_after_ms(&limiter, ms) + 30 * SECOND);
        limiter
            .set_node_share(BudgetShare { part, until, floor: 0, places: 4 }, instant_after_ms(&limiter, ms));
    };
    share(FULL_BUDGET_SHARE / 4, 0);
    share(FULL_BUDGET_SHARE, 10_000 - 1);
    let spent = count_admitted(&limiter, 200, 10_000);
    assert!((25..=26).contains(&spent), "{spent}");
}

#[test]
fn a_new_budget_starts_full_and_a_single_node_gets_the_whole_budget() {
    let budget = ClusterBudget::new("b", None, &Arc::new(cluster_limiter(100, 50)));
    budget.set_unspent(true);
    let share = BudgetShare {
        part: FULL_BUDGET_SHARE / 2,
        until: Some(Instant::now() + 3 * SECOND),
        floor: 0,
        places: 4,
    };
    budget.share(share, Instant::now());
    assert!((23..=25).contains(&count_admitted(&budget.limiter, 100, 0)));
    let alone = cluster_limiter(100, 50);
    alone.set_node_share(
        BudgetShare { part: 0, until: None, floor: FULL_BUDGET_SHARE, places: 1 },
        instant_after_ms(&alone, 0),
    );
    assert_eq!(count_admitted(&alone, 100, 0), 50);
    assert_eq!(count_admitted(&alone, 100, 100), 10);
}

#[test]
fn requests_in_flight_stay_counted_after_a_budget_change() {
    let budget = |most| Budget {
        in_flight: Some(most),
        scope: BudgetScope::Node,
        ..Budget::new(1, BudgetKey::Global)
    };
    let before = Limiter::concurrency(budget(2), None);
    assert!(
        before.try_acquire_concurrency_slot(Instant::now())
            && before.try_acquire_concurrency_slot(Instant::now())
    );
    let after = Limiter::concurrency(budget(3), Some(&before));
    assert!(
        after.try_acquire_concurrency_slot(Instant::now())
            && !after.try_acquire_concurrency_slot(Instant::now())
    );
    before.release_concurrency_slot();
    assert!(after.try_acquire_concurrency_slot(Instant::now()));
}

#[test]
fn a_node_without_a_lease_applies_on_partition() {
    for (on_partition, expected) in [(OnPartition::Floor, 1), (OnPartition::Allow, 9), (OnPartition::Deny, 0)]
    {
        let budget = Budget { on_partition, ..Budget::new(1000, BudgetKey::Global) };
        let limiter = Limiter::single(budget);
        let share = BudgetShare {
            part: FULL_BUDGET_SHARE / 2,
            until: None,
            floor: FULL_BUDGET_SHARE / 128,
            places: 4,
        };
        limiter.set_node_share(share, instant_after_ms(&limiter, 0));
        assert_eq!(count_admitted(&limiter, 9, 500), expected, "{on_partition:?}");
    }
}

#[test]
fn share_admits_a_third_of_every_kind_of_budget_on_one_of_three_nodes() {
    let shared = |budget| Budget { on_partition: OnPartition::Share, ..budget };
    let without_lease = |limiter: Limiter| {
        limiter.nodes.store(3, Ordering::Relaxed);
        let share = BudgetShare { part: 0, until: None, floor: FULL_BUDGET_SHARE / 128, places: 4 };
        limiter.set_node_share(share, instant_after_ms(&limiter, 0));
        limiter
    };
    let rate = Budget { burst: 30, ..Budget::new(300, BudgetKey::Global) };
    for limiter in [Limiter::single(shared(rate.clone())), Limiter::keyed(shared(rate.clone()))] {
        let limiter = without_lease(limiter);
        assert_eq!(count_admitted(&limiter, 100, 1_000), 10, "a third of the burst");
        let admitted: usize = (1_001..=4_000).map(|ms| count_admitted(&limiter, 5, ms)).sum();
        assert!((299..=300).contains(&admitted), "{admitted} in three seconds");
    }
    let slots = without_lease(Limiter::concurrency(shared(Budget { in_flight: Some(30), ..rate }), None));
    assert_eq!(
        (0..30).filter(|_| slots.try_acquire_concurrency_slot(instant_after_ms(&slots, 1))).count(),
        10
    );
    let small = without_lease(Limiter::single(shared(Budget::new(3, BudgetKey::Global))));
    let admitted =
        (0..=10_500).filter(|ms| small.admits_without_owner(instant_after_ms(&small, *ms))).count();
    assert_eq!(admitted, 10);
}

#[test]
#[ignore = "prints a figure, of an optimised build"]
fn prints_what_a_decision_costs() {
    // The high rate admits every request, and the low rate admits only the first.
    for (rate, what) in [(1_000_000_000, "admitted"), (1, "refused")] {
        let (of_node, by_key) =
            (Limiter::single(per_second_budget(rate, rate)), Limiter::keyed(per_second_budget(rate, rate)));
        let of_cluster = cluster_limiter(rate, rate);
        let by_key_of_cluster = Limiter::keyed(of_cluster.budget().clone());
        let (start, later) = (instant_after_ms(&by_key_of_cluster, 0), instant_after_ms(&of_cluster, 9_000));
        let share = BudgetShare {
            part: FULL_BUDGET_SHARE / 2,
            until: Some(later),
            floor: FULL_BUDGET_SHARE / 128,
            places: 4,
        };
        of_cluster.set_node_share(share, start);
        by_key_of_cluster.set_node_share(share, start);
        crate::cost::print(&format!("a node's budget, {what}"), || of_node.spend((), later));
        crate::cost::print(&format!("… for each key, {what}"), || by_key.spend(7, later));
        crate::cost::print(&format!("a cluster's budget, {what}"), || of_cluster.spend((), later));
        crate::cost::print(&format!("… for each key, {what}"), || by_key_of_cluster.spend(7, later));
    }
}

proptest! {
    /// Moves most of a cluster-wide rate limit between three nodes at random times, and checks the total that
    /// they admit.
    #[test]
    fn nodes_together_never_admit_more_than_burst_and_rate(
        steps in prop::collection::vec((0..3usize, 0..5u64, 1..40usize, any::<bool>()), 1..200),
    ) {
        let (rate, burst) = (1000, 60);
        let nodes: Vec<Limiter> = (0..3).map(|_| cluster_limiter(rate, burst)).collect();
        let start = nodes[2].epoch;
        let floor = FULL_BUDGET_SHARE / 128;
        let set = |greatest: usize, now: Instant| {
            // Update the node that gets the largest share last, so that the shares never add up to more than
            // the rate limit.
            for node in (0..3).filter(|node| *node != greatest).chain([greatest]) {
                let part = if node == greatest { FULL_BUDGET_SHARE / 32 * 27 } else { FULL_BUDGET_SHARE / 16 };
                nodes[node].set_node_share(BudgetShare { part, until: Some(now + 9 * SECOND), floor, places: 4 }, now);
            }
        };
        set(0, start);
        let (mut ms, mut admitted) = (0, Vec::new());
        for (node, wait_ms, count, moves) in steps {
            ms += wait_ms;
            let now = start + Duration::from_millis(ms);
            if moves {
                set(node, now);
            }
            let spent = (0..count).filter(|_| nodes[node].spend((), now).allowed).count() as u64;
            admitted.push((ms, spent));
        }
        for (index, (from, _)) in admitted.iter().enumerate() {
            let mut sum = 0;
            for (to, spent) in &admitted[index..] {
                sum += spent;
                prop_assert!(sum <= burst + (to - from) * rate / 1000 + 1, "{sum} in {} ms", to - from);
            }
        }
    }

    #[test]
    fn no_window_admits_more_than_burst_and_rate(
        rate in 1..5_000u64,
        burst in 1..50u64,
        per_ms in 1..5_000u64,
        gaps_us in prop::collection::vec(0..20_000u64, 1..300),
    ) {
        let limiter = Limiter::single(budget(rate, Duration::from_millis(per_ms), burst));
        let mut admitted: Vec<u64> = Vec::new();
        let mut now_us = 0;
        for gap in gaps_us {
            now_us += gap;
            if limiter.spend((), limiter.epoch + Duration::from_micros(now_us)).allowed {
                admitted.push(now_us);
            }
        }
        for (index, from) in admitted.iter().enumerate() {
            for (more, to) in admitted[index..].iter().enumerate() {
                let window_us = u128::from(to - from);
                let refilled = window_us * u128::from(rate) / u128::from(per_ms * 1_000);
                let others = more as u128;
                prop_assert!(others < u128::from(burst) + refilled);
            }
        }
    }
}

#[test]
fn a_client_keeps_its_unused_budget_when_the_lease_returns() {
    for (on_partition, share) in [(OnPartition::Share, 300), (OnPartition::Floor, 1)] {
        let hourly = budget(900, Duration::from_secs(3_600), 900);
        let limiter =
            Arc::new(Limiter::keyed(Budget { scope: BudgetScope::Cluster, on_partition, ..hourly }));
        let (handle, at) =
            (ClusterBudget::new("hourly", None, &limiter), |ms| instant_after_ms(&limiter, ms));
        let lease =
            |ms| handle.share(BudgetShare { part: 1, until: Some(at(ms + 10)), floor: 1, places: 4 }, at(ms));
        let admitted = |key: &str, ms| (0..2_000).filter(|_| limiter.spend(key, at(ms)).allowed).count();
        handle.set_node_count(3);
        lease(0);
        assert_eq!(admitted("early", 1), 900);
        assert!(limiter.spend("modest", at(20)).allowed);
        assert_eq!(["early", "greedy"].map(|key| admitted(key, 20)), [0, share]);
        lease(30);
        assert_eq!(["modest", "greedy"].map(|key| admitted(key, 30)), [899, 900 - share]);
    }
}

#[test]
fn a_new_small_budget_has_its_share_of_the_burst_without_an_owner() {
    let daily = budget(900, Duration::from_secs(86_400), 900);
    let limiter = Arc::new(Limiter::single(Budget { on_partition: OnPartition::Share, ..daily }));
    let handle = ClusterBudget::new("daily", None, &limiter);
    handle.set_unspent(true);
    handle.set_node_count(3);
    assert_eq!((0..900).filter(|_| limiter.admits_without_owner(limiter.epoch)).count(), 300);
}

#[tokio::test]
async fn a_restarted_node_gets_its_share_of_a_small_budget_once_the_owner_has_admitted_a_request() {
    let daily = budget(900, Duration::from_secs(86_400), 900);
    let limiter = Arc::new(Limiter::single(Budget {
        on_partition: OnPartition::Share,
        scope: BudgetScope::Cluster,
        key: BudgetKey::Global,
        ..daily
    }));
    assert!(limiter.budget.is_small());
    let (handle, (owner, mut questions)) = (ClusterBudget::new("daily", None, &limiter), mpsc::channel(1));
    handle.set_node_count(3);
    handle.ask_at(&owner);
    for (is_admitted, share) in [(false, 0), (true, 300), (true, 0)] {
        let answer = async { questions.recv().await.unwrap().reply.send(Some(is_admitted)).unwrap() };
        tokio::join!(limiter.request_admission_from_owner(), answer);
        let now = limiter.epoch + Duration::from_secs(1);
        assert_eq!((0..900).filter(|_| limiter.admits_without_owner(now)).count(), share);
    }
}

#[test]
fn late_reports_do_not_refuse_a_client_that_keeps_to_its_rate() {
    let age = Duration::from_millis(250);
    let [node, owner] = [(); 2]
        .map(|()| ClusterBudget::new("slow", None, &Arc::new(Limiter::keyed(per_second_budget(1, 1)))));
    let LimiterUsage::ByKey(keys) = &node.limiter.spent else { unreachable!() };
    let (key, at) = (keys.hash("client"), |ms| instant_after_ms(&owner.limiter, ms));
    for (request, delay_ms) in [200, 100, 200, 200, 100].into_iter().enumerate() {
        let sent_ms = 1010 * request as u64;
        assert!(node.limiter.spend("client", at(sent_ms)).allowed, "request {request}");
        let reported = at(sent_ms + delay_ms);
        node.learn(key, owner.count_earlier(key, 1, age, reported), reported);
    }
    // The reports of several nodes add up, however late they are.
    let usage = [0; 3].map(|_| owner.count_earlier(key, 1, age, at(60_000)) / 1_000_000);
    assert_eq!(usage, [750, 1750, 2750]);
}
