//! Runs the statistical tests of canaries and watches in simulated time, with seeded random traffic.

use std::{sync::Arc, time::Duration};

use gogate::{
    config::{check, document::Canary},
    control::rollouts::{
        canary_analysis::{StepMeasurements, StepResult},
        change_analysis::{ChangeScope, RecentTraffic, TrafficCounts},
    },
    telemetry::outcomes::{ErrorClass, ResponseCounts},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

/// The leader judges twice a second, so this is a rate of 200 requests per second.
const ROUND: Duration = Duration::from_millis(500);
const REQUESTS_PER_ROUND: u64 = 100;

fn parse_canary(settings: &str) -> Result<Canary, String> {
    let text = format!(
        "services: {{ a: {{}}, b: {{}} }}\nroutes: [{{ name: r, service: a, canary: {{ {settings} }} }}]"
    );
    let document = check::document(&text).map_err(|problems| problems[0].message())?;
    Ok(*document.routes[0].canary.clone().unwrap())
}

/// Returns `total` responses, each of which has `status` with the probability `share`.
fn responses(rng: &mut StdRng, total: u64, status: u16, share: f64) -> ResponseCounts {
    // Drawing the geometric distances between errors is much faster than one draw for each request.
    let mut distance = || (rng.random::<f64>().ln() / (-share).ln_1p()).floor() + 1.0;
    let (mut position, mut counts) = (distance(), ResponseCounts::default());
    while position <= total as f64 {
        counts.record(status, 1);
        position += distance();
    }
    counts.record(200, total - counts.total);
    counts
}

fn count_of_100_runs(run: impl Fn(&mut StdRng) -> bool) -> usize {
    (0..100).filter(|seed| run(&mut StdRng::seed_from_u64(*seed))).count()
}

/// Runs a canary against a stable service with 1 % errors, and returns the result of its last step.
fn roll_out(rng: &mut StdRng, settings: &Canary, errors: f64) -> StepResult {
    let mut results = settings.steps.iter().enumerate().map(|(step, percent)| {
        let mut measured = StepMeasurements { has_endpoints: true, ..StepMeasurements::default() };
        let share = REQUESTS_PER_ROUND * u64::from(*percent) / 100;
        let mut rounds = (0..1200).map(|_| {
            measured.canary.counts.add(&responses(rng, share, 500, errors));
            measured.stable.counts.add(&responses(rng, REQUESTS_PER_ROUND - share, 500, 0.01));
            measured.elapsed += ROUND;
            measured.judge(settings, step).0
        });
        rounds.find(|result| *result != StepResult::Pending).unwrap_or(StepResult::Pending)
    });
    results.find(|result| *result != StepResult::Passed).unwrap_or(StepResult::Passed)
}

fn traffic(route: &str, counts: &ResponseCounts) -> TrafficCounts {
    let mut traffic = TrafficCounts::default();
    traffic.record(&Arc::from(route), counts);
    traffic
}

/// Watches a change for two minutes. `before` returns the share of `status` in each second of the minute before.
fn is_reverted(rng: &mut StdRng, status: u16, before: impl Fn(u32) -> f64, after: f64) -> bool {
    let (mut recent, mut since) = (RecentTraffic::default(), TrafficCounts::default());
    (0..60).for_each(|second| {
        recent.push(traffic("r", &responses(rng, 2 * REQUESTS_PER_ROUND, status, before(second))));
    });
    let baseline = recent.baseline(&since);
    (0..240).any(|_| {
        since.add(&traffic("r", &responses(rng, REQUESTS_PER_ROUND, status, after)));
        !ChangeScope::default().find_jumps(&baseline, &since).is_empty()
    })
}

#[test]
fn canary_with_five_percent_errors_fails_and_an_equal_canary_is_promoted() {
    for schedule in ["steps: [5, 25, 50], interval: 2m", "steps: [10, 50], interval: 4s"] {
        let settings = parse_canary(&format!("service: b, {schedule}")).unwrap();
        let failed = count_of_100_runs(|rng| matches!(roll_out(rng, &settings, 0.05), StepResult::Failed(_)));
        let promoted = count_of_100_runs(|rng| roll_out(rng, &settings, 0.01) == StepResult::Passed);
        println!(
            "{schedule}: {failed} of 100 bad canaries failed, {promoted} of 100 equal canaries were promoted"
        );
        assert!(failed >= 99 && promoted >= 98);
    }
}

#[test]
fn watch_reverts_five_percent_errors_and_keeps_an_equal_version() {
    let reverted = count_of_100_runs(|rng| is_reverted(rng, 500, |_| 0.01, 0.05));
    let kept = count_of_100_runs(|rng| !is_reverted(rng, 500, |_| 0.01, 0.01));
    println!("watch: {reverted} of 100 bad versions were reverted, {kept} of 100 equal versions were kept");
    assert!(reverted >= 99 && kept >= 98);
}

#[test]
fn watch_compares_with_the_errors_immediately_before_the_change() {
    let rng = &mut StdRng::seed_from_u64(1);
    let recent_outage = |second| if second < 57 { 0.0 } else { 0.4 };
    assert!(!is_reverted(rng, 500, recent_outage, 0.4));
    assert!(is_reverted(rng, 500, recent_outage, 0.8));
    assert!(
        is_reverted(rng, 500, |second| if second < 50 { 0.5 } else { 0.0 }, 0.2),
        "a past outage is no excuse"
    );
}

#[test]
fn watch_reverts_only_large_jumps_of_client_errors() {
    let rng = &mut StdRng::seed_from_u64(1);
    for status in [400, 401, 403, 404, 422, 429] {
        assert!(
            is_reverted(rng, status, |_| 0.02, 0.3) && !is_reverted(rng, status, |_| 0.02, 0.06),
            "{status}"
        );
    }
    assert!(!is_reverted(rng, 499, |_| 0.0, 0.5) && !is_reverted(rng, 301, |_| 0.0, 0.5));
}

/// Returns `total` responses with 2 % errors of every class, except that `raised` has 30 %.
fn mixed_responses(rng: &mut StdRng, total: u64, raised: Option<ErrorClass>) -> ResponseCounts {
    let mut counts = ResponseCounts::default();
    for _ in 0..total {
        let percentile = rng.random_range(0..100);
        let usual = ErrorClass::BY_SEVERITY.get(percentile / 2).copied();
        counts.record_class(usual.or(raised.filter(|_| percentile >= 72)), 1);
    }
    counts
}

#[test]
fn every_kind_of_failure_is_noticed_and_healthy_releases_raise_no_false_alarms() {
    let settings = parse_canary("service: b, steps: [20, 50], interval: 5s").unwrap();
    let canary_fails = |rng: &mut StdRng, raised| {
        settings.steps.iter().enumerate().any(|(step, percent)| {
            let (mut measured, share) =
                (StepMeasurements { has_endpoints: true, ..Default::default() }, u64::from(*percent));
            let mut rounds = (0..200).map(|_| {
                measured.canary.counts.add(&mixed_responses(rng, share, raised));
                measured.stable.counts.add(&mixed_responses(rng, REQUESTS_PER_ROUND - share, None));
                measured.elapsed += ROUND;
                measured.judge(&settings, step).0
            });
            matches!(rounds.find(|result| *result != StepResult::Pending), Some(StepResult::Failed(_)))
        })
    };
    let watch_reverts = |rng: &mut StdRng, raised| {
        let (baseline, mut since) =
            (traffic("r", &mixed_responses(rng, 3000, None)), TrafficCounts::default());
        (0..40).any(|_| {
            since.add(&traffic("r", &mixed_responses(rng, REQUESTS_PER_ROUND, raised)));
            !ChangeScope::default().find_jumps(&baseline, &since).is_empty()
        })
    };
    let false_alarms =
        [count_of_100_runs(|rng| canary_fails(rng, None)), count_of_100_runs(|rng| watch_reverts(rng, None))];
    println!("false alarms in 100 healthy canaries and watches: {false_alarms:?}");
    assert!(false_alarms.iter().all(|count| *count <= 1));
    for class in ErrorClass::BY_SEVERITY {
        let noticed =
            count_of_100_runs(|rng| canary_fails(rng, Some(class)) && watch_reverts(rng, Some(class)));
        assert!(noticed >= 99, "{class:?}: {noticed}");
    }
}

#[test]
fn counts_of_release_0_4_are_no_baseline_for_later_kinds_of_failure() {
    let old: ResponseCounts = serde_json::from_str(r#"{"total":1000,"errors":[0,0,0,0]}"#).unwrap();
    let jumps = |status| {
        let new = responses(&mut StdRng::seed_from_u64(1), 1000, status, 0.5);
        ChangeScope::default().find_jumps(&traffic("r", &old), &traffic("r", &new)).len()
    };
    assert_eq!([jumps(429), jumps(404)], [0, 1]);
}

#[test]
fn canary_with_too_few_requests_fails_at_its_deadline() {
    let settings = parse_canary("service: b, steps: [50], interval: 1m, deadline: 10m").unwrap();
    let judge = |seconds| {
        StepMeasurements { age: Duration::from_secs(seconds), ..Default::default() }.judge(&settings, 0).0
    };
    assert!(judge(599) == StepResult::Pending && matches!(judge(600), StepResult::Failed(_)));
}

#[test]
fn repair_of_an_outage_is_not_blamed_for_the_usual_client_errors() {
    let rng = &mut StdRng::seed_from_u64(1);
    let [before, after] =
        [(503, 0.9), (404, 0.3)].map(|(status, share)| traffic("r", &responses(rng, 1000, status, share)));
    assert_eq!(ChangeScope::default().find_jumps(&before, &after), []);
}

#[test]
fn unmatched_requests_count_only_against_a_change_of_conditions() {
    let counts = responses(&mut StdRng::seed_from_u64(1), 100, 404, 0.0);
    let (before, after) = (traffic("r", &counts), traffic("", &counts));
    assert_eq!(ChangeScope::default().find_jumps(&before, &after), []);
    let scope = ChangeScope { rematched: ["r".to_owned()].into(), ..ChangeScope::default() };
    assert_eq!(scope.find_jumps(&before, &after).len(), 1);
}

#[test]
fn requests_that_move_to_a_failing_route_count_against_a_change_of_conditions() {
    let rng = &mut StdRng::seed_from_u64(1);
    let mut period = |routes: &[(&str, u64, f64)]| {
        let mut all = TrafficCounts::default();
        routes.iter().for_each(|(route, total, missing)| {
            all.add(&traffic(route, &responses(rng, *total, 404, *missing)));
        });
        all
    };
    let before = period(&[("shop", 120, 0.0), ("blog", 120, 0.0), ("rest", 5, 1.0)]);
    let own = ["shop".to_owned()];
    let scope =
        ChangeScope { routes: Some(own.clone().into()), rematched: own.into(), ..ChangeScope::default() };
    for (after, jumps) in [
        (&[("blog", 150, 0.0), ("rest", 155, 1.0)][..], 1),
        // The requests have moved to a route that serves them, or have stayed while a scanner has arrived.
        (&[("blog", 300, 0.0), ("rest", 6, 1.0)], 0),
        (&[("shop", 150, 0.0), ("blog", 150, 0.0), ("rest", 155, 1.0)], 0),
    ] {
        assert_eq!(scope.find_jumps(&before, &period(after)).len(), jumps, "{after:?}");
    }
}

#[test]
fn slow_canary_fails_unless_it_is_within_its_limit_or_has_few_requests() {
    let judge = |limit: &str, requests: u64| {
        let mut measured = StepMeasurements {
            has_endpoints: true,
            elapsed: Duration::from_secs(600),
            ..StepMeasurements::default()
        };
        for (side, ms) in [(&mut measured.stable, 30), (&mut measured.canary, 90)] {
            side.counts.record(200, requests);
            (0..requests).for_each(|_| side.durations.observe(Duration::from_millis(ms)));
        }
        measured
            .judge(
                &parse_canary(&format!("service: b, steps: [50], max_latency_increase: {limit}")).unwrap(),
                0,
            )
            .0
    };
    assert!(matches!(judge("50%", 200), StepResult::Failed(_)));
    assert_eq!([judge("300%", 200), judge("100ms", 200)], [StepResult::Passed; 2]);
    assert_eq!([judge("50%", 10), judge("300%", 10)], [StepResult::Pending; 2]);
}

#[test]
fn invalid_canary_settings_are_rejected() {
    for (settings, problem) in [
        ("service: a, steps: [5]", "the stable service itself"),
        ("service: typo, steps: [5]", "typo"),
        ("service: b, steps: [50, 5]", "must increase"),
        ("service: b, steps: []", "must increase"),
        ("service: b, steps: [0]", "from 1 to 100"),
        ("service: b, steps: [5], deadline: 1m", "not longer than `interval`"),
        ("service: b, steps: [5], max_error_increase: NaN", "not a percentage"),
    ] {
        let message = parse_canary(settings).unwrap_err();
        assert!(message.contains(problem), "{settings}: {message}");
    }
    assert_eq!(parse_canary("service: a, subset: { tag: v2 }, steps: [5, 100]").unwrap().steps, [5]);
}

/// Returns requests that take 0.3 s on average, and of which the share `hanging` gets no response. The share `hasty` of the clients
/// leaves at a random time before the response, and the others leave after 2 s.
fn visits(rng: &mut StdRng, total: u64, hasty: f64, hanging: f64) -> ResponseCounts {
    let mut counts = ResponseCounts::default();
    for _ in 0..total {
        let latency = Duration::from_secs_f64(-0.3 * rng.random_range(0.002..1.0_f64).ln());
        if rng.random_bool(hasty) {
            counts.waits.record_abandoned(latency.mul_f64(rng.random()));
        } else if rng.random_bool(hanging) {
            counts.waits.record_abandoned(Duration::from_secs(2));
        } else {
            counts.record(if rng.random_bool(0.01) { 500 } else { 200 }, 1);
            counts.waits.record_answered(latency);
        }
    }
    counts
}

#[test]
fn clients_that_leave_early_raise_no_false_alarms_and_do_not_hide_a_hang() {
    let settings = parse_canary("service: b, steps: [20], interval: 10s").unwrap();
    let canary_passes = |rng: &mut StdRng, hasty, hanging| {
        let mut measured = StepMeasurements { has_endpoints: true, ..Default::default() };
        let mut rounds = (0..1200).map(|_| {
            measured.canary.counts.add(&visits(rng, 20, hasty, hanging));
            measured.stable.counts.add(&visits(rng, 80, 0.05, 0.0));
            measured.elapsed += ROUND;
            measured.judge(&settings, 0).0
        });
        rounds.find(|result| *result != StepResult::Pending) == Some(StepResult::Passed)
    };
    let watch_accepts = |rng: &mut StdRng, hasty, hanging| {
        let (baseline, mut since) = (traffic("r", &visits(rng, 3000, 0.05, 0.0)), TrafficCounts::default());
        (0..40).all(|_| {
            since.add(&traffic("r", &visits(rng, REQUESTS_PER_ROUND, hasty, hanging)));
            ChangeScope::default().find_jumps(&baseline, &since).is_empty()
        })
    };
    for (hasty, hanging, expected) in [(0.05, 0.0, 99..=100), (0.5, 0.0, 99..=100), (0.05, 0.125, 0..=0)] {
        let accepted = [
            count_of_100_runs(|rng| canary_passes(rng, hasty, hanging)),
            count_of_100_runs(|rng| watch_accepts(rng, hasty, hanging)),
        ];
        println!(
            "{hasty} of the clients leave early, {hanging} of the requests hang: {accepted:?} of 100 canaries and watches pass"
        );
        assert!(accepted.iter().all(|count| expected.contains(count)));
    }
}

#[test]
fn a_canary_does_not_pass_while_many_of_its_requests_have_no_response() {
    let settings = parse_canary("service: b, steps: [50], interval: 1s").unwrap();
    let judge = |open: [i32; 2]| {
        let mut measured =
            StepMeasurements { has_endpoints: true, elapsed: Duration::from_secs(1), ..Default::default() };
        for (side, open) in [&mut measured.stable, &mut measured.canary].into_iter().zip(open) {
            side.counts.record(200, 200);
            side.counts.waits.add_open(open);
        }
        measured.judge(&settings, 0).0
    };
    assert_eq!([judge([0, 20]), judge([20, 20])], [StepResult::Pending, StepResult::Passed]);
}
