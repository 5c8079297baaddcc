//! Compares the search with brute force on small histories, and tests its time and memory limits.

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;
use crate::model::{Register, RegisterOperation, TextHash};

fn register_value(number: u64) -> Option<TextHash> {
    Some(TextHash::from(&*number.to_string()))
}

fn check_register(history: &[Interval<RegisterOperation>]) -> SearchResult {
    search(&Register, history, Limits::with_timeout(Duration::from_secs(60)))
}

#[test]
fn search_agrees_with_brute_force_on_small_histories() {
    let mut rng = StdRng::seed_from_u64(5);
    let mut valid = 0;
    for round in 0..4000 {
        let history: Vec<_> = (0..rng.random_range(1..8))
            .map(|_| {
                let called = rng.random_range(0..12);
                let value = |rng: &mut StdRng| {
                    Some(rng.random_range(0..3)).filter(|value| *value > 0).and_then(register_value)
                };
                let operation = match rng.random_range(0..3) {
                    0 => RegisterOperation::Read(value(&mut rng)),
                    1 => RegisterOperation::Write(value(&mut rng)),
                    _ => RegisterOperation::CompareAndSet(value(&mut rng), value(&mut rng)),
                };
                let returned = rng.random_ratio(3, 4).then(|| called + rng.random_range(0..6));
                Interval { operation, called, returned }
            })
            .collect();
        let expected = is_linearizable_by_brute_force(&history, &mut Vec::new(), None);
        valid += usize::from(expected);
        match check_register(&history) {
            SearchResult::Valid => assert!(expected, "round {round}: {history:?}"),
            SearchResult::Violated(partial) => {
                assert!(!expected, "round {round}: {history:?}");
                assert_valid_order(&Register, &history, &partial.order);
            }
            SearchResult::Inconclusive(why) => panic!("{why}"),
        }
    }
    assert!((500..3500).contains(&valid), "{valid} of 4000 histories are valid; the sample is too one-sided");
}

/// Checks by brute force whether the prefix `order` can be extended to a linearization.
fn is_linearizable_by_brute_force(
    history: &[Interval<RegisterOperation>],
    order: &mut Vec<usize>,
    state: Option<TextHash>,
) -> bool {
    let left: Vec<usize> = (0..history.len()).filter(|operation| !order.contains(operation)).collect();
    let first_return = left.iter().filter_map(|operation| history[*operation].returned).min();
    let Some(first_return) = first_return else { return true };
    left.into_iter().filter(|operation| history[*operation].called <= first_return).any(|operation| {
        let Some(state) = Register.step(&state, &history[operation].operation) else { return false };
        order.push(operation);
        let found = is_linearizable_by_brute_force(history, order, state);
        order.pop();
        found
    })
}

fn unfinished_write(value: u64, called: u64) -> Interval<RegisterOperation> {
    Interval { operation: RegisterOperation::Write(register_value(value)), called, returned: None }
}

fn completed_read(value: u64, called: u64) -> Interval<RegisterOperation> {
    Interval { operation: RegisterOperation::Read(register_value(value)), called, returned: Some(called + 1) }
}

#[test]
fn writes_with_unknown_outcomes_do_not_cause_an_exponential_search() {
    // Use 60 writes with an unknown outcome, and 100 reads of which every third observes a new value.
    let mut history: Vec<_> = (0..60).map(|value| unfinished_write(value, value)).collect();
    history.extend((0..100).map(|index| completed_read(index / 3, 100 + 2 * index)));
    assert_eq!(check_register(&history), SearchResult::Valid);
    // Each value is written only once, so reading an overwritten value is a violation.
    history.push(completed_read(5, 300));
    assert!(matches!(check_register(&history), SearchResult::Violated(_)));
}

#[test]
fn search_is_inconclusive_when_it_runs_out_of_time_or_memory() {
    // None of the 20 concurrent writes explains the later read, so the search must visit every subset of
    // them.
    let at_once = |value| Interval { returned: Some(100), ..unfinished_write(value, value) };
    let mut history: Vec<_> = (0..20).map(at_once).collect();
    history.push(completed_read(99, 200));
    let late = Limits { deadline: Instant::now(), ..Limits::with_timeout(Duration::ZERO) };
    assert!(matches!(search(&Register, &history, late), SearchResult::Inconclusive(_)));
    let small = Limits { memory_max: 1000, ..Limits::with_timeout(Duration::from_secs(60)) };
    assert!(matches!(search(&Register, &history, small), SearchResult::Inconclusive(_)));
}

#[test]
fn history_without_completed_operations_is_valid() {
    assert_eq!(check_register(&[]), SearchResult::Valid);
    let unknown = unfinished_write(1, 1);
    assert_eq!(check_register(&[unknown]), SearchResult::Valid);
}
