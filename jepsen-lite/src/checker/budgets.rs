//! P9: over any window a budget admits no more than its rate and its burst, and in quiet periods it is used.
//!
//! A request that was admitted was so at some moment between its start and its end. So what began and ended within a
//! window was admitted in it, whatever the rest was; nothing excuses one request more than the window allows.

use super::{Judgement, seconds, timeline};
use crate::{
    history::{Call, Event, Operation, Outcome},
    workload::budgets::{BURST, RATE},
};

/// A request, in the unit in which a window's are counted: a microsecond brings [`RATE`] of them.
const REQUEST: i64 = 1_000_000;

/// Of the rate, so much is admitted in the median second.
const USED_PERCENT_MIN: usize = 95;

/// Fewer quiet seconds with enough demand mean nothing.
const SECONDS_MIN: usize = 8;

pub(super) fn check(events: &[Event], operations: &[Operation], judgement: &mut Judgement) {
    let requests = || operations.iter().filter(|operation| operation.call == Call::Request);
    let admitted: Vec<&Operation> = requests().filter(|request| is_admitted(request)).collect();
    if let Some(Window { first, last, excess }) = worst_window(&admitted) {
        let time_us = ended_us(last) - first.invoked_us;
        let brought = i64::from(RATE) * signed(time_us);
        let text = format!(
            "{} requests were admitted in {:.3} s; {RATE} a second and {BURST} at once are {:.1}",
            (excess + brought) / REQUEST,
            seconds(time_us),
            seconds((brought + i64::from(BURST) * REQUEST).unsigned_abs()),
        );
        judgement.figures.push(format!("the worst window: {text}"));
        if excess > i64::from(BURST) * REQUEST {
            judgement.violation("a budget is exceeded", text, vec![first, last]);
        }
    }
    check_use(events, requests(), judgement);
}

fn is_admitted(request: &Operation) -> bool {
    matches!(request.outcome, Outcome::Ok { .. })
}

fn ended_us(request: &Operation) -> u64 {
    request.ended_us.unwrap_or(u64::MAX)
}

fn signed(us: u64) -> i64 {
    i64::try_from(us).unwrap_or(i64::MAX)
}

/// From the start of one request to the end of another.
struct Window<'a> {
    first: &'a Operation,
    last: &'a Operation,
    /// How much more was admitted than its time brings.
    excess: i64,
}

/// Of all windows the one with the greatest excess. `admitted` stands in the order of the starts.
fn worst_window<'a>(admitted: &[&'a Operation]) -> Option<Window<'a>> {
    let mut by_end: Vec<usize> = (0..admitted.len()).collect();
    by_end.sort_by_key(|at| ended_us(admitted[*at]));
    let mut place = vec![0; admitted.len()];
    by_end.iter().enumerate().for_each(|(end, at)| place[*at] = end);
    let ends_us: Vec<u64> = by_end.iter().map(|at| ended_us(admitted[*at])).collect();
    let mut sums = Sums::new(&ends_us);
    let mut worst: Option<Window<'_>> = None;
    // From the last start to the first: what is in the sums began in the window.
    for (first, end) in admitted.iter().zip(place).rev() {
        let (sum, last) = sums.add(end);
        let excess = sum + i64::from(RATE) * signed(first.invoked_us);
        if worst.as_ref().is_none_or(|worst| excess > worst.excess) {
            worst = Some(Window { first, last: admitted[by_end[last]], excess });
        }
    }
    worst
}

/// Requests less what time has brought, summed up to each end: a tree, each of whose nodes has the sum of its ends and
/// the greatest sum from its beginning to one of the requests that were added, with the end where that is.
struct Sums {
    leaves: usize,
    nodes: Vec<(i64, Option<(i64, usize)>)>,
}

impl Sums {
    fn new(ends_us: &[u64]) -> Self {
        let leaves = ends_us.len().next_power_of_two();
        let mut nodes = vec![(0, None); 2 * leaves];
        let mut before_us = 0;
        for (end, end_us) in ends_us.iter().enumerate() {
            nodes[leaves + end].0 = -i64::from(RATE) * signed(end_us - before_us);
            before_us = *end_us;
        }
        let mut sums = Self { leaves, nodes };
        (1..leaves).rev().for_each(|node| sums.join(node));
        sums
    }

    /// Adds the request that has this end; tells the greatest sum of all, and up to which end that is.
    fn add(&mut self, end: usize) -> (i64, usize) {
        let mut node = self.leaves + end;
        let sum = self.nodes[node].0 + REQUEST;
        self.nodes[node] = (sum, Some((sum, end)));
        while node > 1 {
            node /= 2;
            self.join(node);
        }
        self.nodes[1].1.expect("a request was added")
    }

    fn join(&mut self, node: usize) {
        let ((left, left_best), (right, right_best)) = (self.nodes[2 * node], self.nodes[2 * node + 1]);
        let right_best = right_best.map(|(sum, end)| (left + sum, end));
        self.nodes[node] = (left + right, left_best.max(right_best));
    }
}

/// What is admitted in a quiet second with enough demand.
fn check_use<'a>(events: &[Event], requests: impl Iterator<Item = &'a Operation>, judgement: &mut Judgement) {
    let rate = RATE as usize;
    // By second, how many got a response, and how many of these admitted.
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
    let disturbances = timeline::disturbances(events);
    let is_calm = |second: u64| {
        let from_us = (second * 1_000_000).saturating_sub(timeline::RECOVERED_US);
        timeline::disturbed_us(&disturbances, from_us, (second + 1) * 1_000_000) == 0
    };
    let calm = (0..).zip(answered).filter(|(second, (all, _))| *all >= rate && is_calm(*second));
    let mut admitted: Vec<usize> = calm.map(|(_, (_, admitted))| admitted).collect();
    admitted.sort_unstable();
    let count = admitted.len();
    if count < SECONDS_MIN {
        let text =
            format!("only {count} seconds without faults had enough demand; {SECONDS_MIN} are required");
        judgement.doubts.push(text);
        return;
    }
    let median = admitted[count / 2];
    let text =
        format!("{median} of {rate} requests were admitted in the median of {count} seconds without faults");
    if median * 100 < rate * USED_PERCENT_MIN {
        judgement.violation("a budget is wasted", text.clone(), Vec::new());
    }
    judgement.figures.push(text);
}
