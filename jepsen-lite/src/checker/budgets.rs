//! Checks cluster-wide rate limits (guarantee P9 in docs/design/guarantees.md). No time window may admit more requests than
//! rate and burst allow, and the rate must be almost fully used while there are no faults.
//!
//! A request is admitted at some moment between its start and its end. The check counts only requests that
//! lie entirely within a window, so it needs no tolerance.

use super::{CheckResult, seconds, timeline};
use crate::{
    history::{Call, Event, Operation, Outcome},
    workload::budgets::{RATE_LIMIT_BURST, RATE_LIMIT_PER_SECOND},
};

/// The cost of one request in millionths of a token. In this unit, the token bucket refills by [`RATE_LIMIT_PER_SECOND`] per
/// microsecond.
const MICROTOKENS_PER_REQUEST: i64 = 1_000_000;

/// Minimum percentage of the rate limit that must be admitted in the median fault-free second.
const UTILIZATION_PERCENT_MIN: usize = 95;

/// Minimum number of fault-free seconds with enough demand for a conclusive utilization check.
const FAULT_FREE_SECONDS_MIN: usize = 8;

pub(super) fn check_rate_limit_usage(
    events: &[Event],
    operations: &[Operation],
    judgement: &mut CheckResult,
) {
    let requests = || operations.iter().filter(|operation| operation.call == Call::Request);
    let admitted: Vec<&Operation> = requests().filter(|request| is_admitted(request)).collect();
    if let Some(AdmissionWindow { first, last, excess }) = window_with_largest_excess(&admitted) {
        let time_us = ended_us(last) - first.invoked_us;
        let refilled = i64::from(RATE_LIMIT_PER_SECOND) * saturating_i64(time_us);
        let text = format!(
            "{} requests were admitted in {:.3} s; a rate of {RATE_LIMIT_PER_SECOND}/s and a burst of {RATE_LIMIT_BURST} allow {:.1}",
            (excess + refilled) / MICROTOKENS_PER_REQUEST,
            seconds(time_us),
            seconds((refilled + i64::from(RATE_LIMIT_BURST) * MICROTOKENS_PER_REQUEST).unsigned_abs()),
        );
        judgement.figures.push(format!("the worst window: {text}"));
        if excess > i64::from(RATE_LIMIT_BURST) * MICROTOKENS_PER_REQUEST {
            judgement.add_violation("a budget is exceeded", text, vec![first, last]);
        }
    }
    check_utilization(events, requests(), judgement);
}

fn is_admitted(request: &Operation) -> bool {
    matches!(request.outcome, Outcome::Ok { .. })
}

fn ended_us(request: &Operation) -> u64 {
    request.ended_us.unwrap_or(u64::MAX)
}

fn saturating_i64(us: u64) -> i64 {
    i64::try_from(us).unwrap_or(i64::MAX)
}

/// A time window from the start of one request to the end of another.
struct AdmissionWindow<'a> {
    first: &'a Operation,
    last: &'a Operation,
    /// The cost of the admitted requests minus the amount that the rate limit refills during the window.
    excess: i64,
}

/// Returns the window in which admissions exceed the rate the most. `admitted` must be sorted by start time.
fn window_with_largest_excess<'a>(admitted: &[&'a Operation]) -> Option<AdmissionWindow<'a>> {
    let mut by_end: Vec<usize> = (0..admitted.len()).collect();
    by_end.sort_by_key(|at| ended_us(admitted[*at]));
    let mut end_ranks = vec![0; admitted.len()];
    by_end.iter().enumerate().for_each(|(end, at)| end_ranks[*at] = end);
    let ends_us: Vec<u64> = by_end.iter().map(|at| ended_us(admitted[*at])).collect();
    let mut sums = MaxPrefixTree::new(&ends_us);
    let mut worst: Option<AdmissionWindow<'_>> = None;
    // Try each request as the start of the time window, latest first. The segment tree then always contains
    // exactly the requests that started in the window.
    for (first, end) in admitted.iter().zip(end_ranks).rev() {
        let (sum, last) = sums.add_request(end);
        let excess = sum + i64::from(RATE_LIMIT_PER_SECOND) * saturating_i64(first.invoked_us);
        if worst.as_ref().is_none_or(|worst| excess > worst.excess) {
            worst = Some(AdmissionWindow { first, last: admitted[by_end[last]], excess });
        }
    }
    worst
}

/// A segment tree that finds the maximum prefix sum of request costs minus refills, with one leaf per end
/// time.
///
/// Each node stores the sum of its leaves, and the largest prefix sum that ends at an added request together
/// with that request's leaf index.
struct MaxPrefixTree {
    leaves: usize,
    nodes: Vec<(i64, Option<(i64, usize)>)>,
}

impl MaxPrefixTree {
    fn new(ends_us: &[u64]) -> Self {
        let leaves = ends_us.len().next_power_of_two();
        let mut nodes = vec![(0, None); 2 * leaves];
        let mut before_us = 0;
        for (end, end_us) in ends_us.iter().enumerate() {
            nodes[leaves + end].0 = -i64::from(RATE_LIMIT_PER_SECOND) * saturating_i64(end_us - before_us);
            before_us = *end_us;
        }
        let mut sums = Self { leaves, nodes };
        (1..leaves).rev().for_each(|node| sums.update_from_children(node));
        sums
    }

    /// Adds the request at leaf `end`. Returns the maximum prefix sum and the leaf at which that prefix ends.
    fn add_request(&mut self, end: usize) -> (i64, usize) {
        let mut node = self.leaves + end;
        let sum = self.nodes[node].0 + MICROTOKENS_PER_REQUEST;
        self.nodes[node] = (sum, Some((sum, end)));
        while node > 1 {
            node /= 2;
            self.update_from_children(node);
        }
        self.nodes[1].1.expect("a request was added")
    }

    fn update_from_children(&mut self, node: usize) {
        let ((left, left_best), (right, right_best)) = (self.nodes[2 * node], self.nodes[2 * node + 1]);
        let right_best = right_best.map(|(sum, end)| (left + sum, end));
        self.nodes[node] = (left + right, left_best.max(right_best));
    }
}

/// Checks that the rate limit is almost fully used in fault-free seconds with enough demand.
fn check_utilization<'a>(
    events: &[Event],
    requests: impl Iterator<Item = &'a Operation>,
    judgement: &mut CheckResult,
) {
    let rate = RATE_LIMIT_PER_SECOND as usize;
    // For each second, the number of responses and the number of admitted requests.
    let mut answered: Vec<(usize, usize)> = Vec::new();
    for request in requests {
        let is_refused = matches!(request.outcome, Outcome::Fail { status: Some(429), .. });
        if let Some(ended_us) = request.ended_us.filter(|_| is_refused || is_admitted(request)) {
            let second = usize::try_from(ended_us / 1_000_000).unwrap_or(usize::MAX);
            answered.resize(answered.len().max(second + 1), (0, 0));
            answered[second].0 += 1;
            answered[second].1 += usize::from(!is_refused);
        }
    }
    let fault_periods = timeline::fault_periods(events);
    let is_calm = |second: u64| {
        let from_us = (second * 1_000_000).saturating_sub(timeline::RECOVERY_TIME_US);
        timeline::time_under_fault_us(&fault_periods, from_us, (second + 1) * 1_000_000) == 0
    };
    let calm = (0..).zip(answered).filter(|(second, (all, _))| *all >= rate && is_calm(*second));
    let mut admitted: Vec<usize> = calm.map(|(_, (_, admitted))| admitted).collect();
    admitted.sort_unstable();
    let count = admitted.len();
    if count < FAULT_FREE_SECONDS_MIN {
        let text = format!(
            "only {count} seconds without faults had enough demand; {FAULT_FREE_SECONDS_MIN} are required"
        );
        judgement.doubts.push(text);
        return;
    }
    let median = admitted[count / 2];
    let text =
        format!("{median} of {rate} requests were admitted in the median of {count} seconds without faults");
    if median * 100 < rate * UTILIZATION_PERCENT_MIN {
        judgement.add_violation("a budget is underused", text.clone(), Vec::new());
    }
    judgement.figures.push(text);
}
