//! Tests the checker with logs from a simulated linearizable store, both unchanged and corrupted.

use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::*;
use crate::linearizability::{self, Limits, PartialLinearization, SearchResult};

/// The kind of store that is simulated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StoreKind {
    Register,
    Kv,
}

/// The state of an in-flight call.
enum Call {
    Begun { function: &'static str, value: String },
    Effective { function: &'static str, returns: Option<String> },
}

struct Simulation {
    store: StoreKind,
    rng: StdRng,
    state: Option<String>,
    calls: u64,
    log: Vec<String>,
}

impl Simulation {
    /// Returns the log of `count` calls by `clients` concurrent clients. On average one call in `lost_one_in`
    /// gets no response, and may or may not take effect.
    fn run(store: StoreKind, seed: u64, clients: usize, count: u64, lost_one_in: Option<u32>) -> Vec<String> {
        let rng = StdRng::seed_from_u64(seed);
        let mut simulation = Self { store, rng, state: None, calls: 0, log: Vec::new() };
        let mut open: Vec<Option<Call>> = (0..clients).map(|_| None).collect();
        let mut processes: Vec<usize> = (0..clients).collect();
        while simulation.calls < count || open.iter().any(Option::is_some) {
            let client = simulation.rng.random_range(0..clients);
            let process = processes[client];
            open[client] = match open[client].take() {
                None if simulation.calls == count => None,
                None => Some(simulation.begin_random_call(process)),
                Some(Call::Begun { function, value })
                    if lost_one_in.is_some_and(|one_in| simulation.rng.random_ratio(1, one_in)) =>
                {
                    if simulation.rng.random() {
                        simulation.apply(function, &value);
                    }
                    if simulation.rng.random() {
                        simulation.log_line(process, "info", function, ":timed-out");
                    }
                    processes[client] += clients;
                    None
                }
                Some(Call::Begun { function, value }) => {
                    let returns = simulation.apply(function, &value);
                    Some(Call::Effective { function, returns })
                }
                Some(Call::Effective { function, returns }) => {
                    match returns {
                        Some(value) => simulation.log_line(process, "ok", function, &value),
                        None => simulation.log_line(process, "fail", function, "nil"),
                    }
                    None
                }
            };
        }
        simulation.log
    }

    fn begin_random_call(&mut self, process: usize) -> Call {
        self.calls += 1;
        let mut number = || self.rng.random_range(0..5);
        let (function, value) = match (self.store, number()) {
            (StoreKind::Register, 0..2) => ("read", "nil".to_owned()),
            (StoreKind::Register, 2) => ("write", number().to_string()),
            (StoreKind::Register, _) => ("cas", format!("[{} {}]", number(), number())),
            (StoreKind::Kv, 0..2) => ("get", "nil".to_owned()),
            (StoreKind::Kv, 2) if number() == 0 => ("put", format!("\"p{} \"", self.calls)),
            (StoreKind::Kv, _) => ("append", format!("\"a{} \"", self.calls)),
        };
        self.log_line(process, "invoke", function, &value);
        Call::Begun { function, value }
    }

    /// Applies a call to the store and returns its result, or `None` if a compare-and-set fails.
    fn apply(&mut self, function: &str, value: &str) -> Option<String> {
        let unquoted = value.trim_matches('"');
        match function {
            "read" => return Some(self.state.clone().unwrap_or_else(|| "nil".to_owned())),
            "get" => return Some(format!("\"{}\"", self.state.as_deref().unwrap_or_default())),
            "append" => self.state.get_or_insert_default().push_str(unquoted),
            "cas" => {
                let (from, to) = unquoted
                    .trim_matches(['[', ']'])
                    .split_once(' ')
                    .expect("a compare-and-set has two arguments");
                if self.state.as_deref() != Some(from) {
                    return None;
                }
                self.state = Some(to.to_owned());
            }
            _ => self.state = Some(unquoted.to_owned()),
        }
        Some(value.to_owned())
    }

    fn log_line(&mut self, process: usize, kind: &str, function: &str, value: &str) {
        self.log.push(match self.store {
            StoreKind::Register => format!("INFO  jepsen.util - {process}\t:{kind}\t:{function}\t{value}"),
            StoreKind::Kv => {
                format!("{{:process {process}, :type :{kind}, :f :{function}, :key \"7\", :value {value}}}")
            }
        });
    }
}

fn check_log<M: LogModel>(format: Format, log: &[String]) -> (KeyLog<M>, SearchResult) {
    let mut keys = read::<M>(format, log.join("\n").as_bytes()).unwrap();
    assert_eq!(keys.len(), 1);
    let key_log = keys.remove(0);
    let limits = Limits::with_timeout(Duration::from_secs(60));
    let result = linearizability::search(&key_log.model, &key_log.history, limits);
    (key_log, result)
}

/// Asserts that the log is not linearizable and that the reported partial order is valid.
#[track_caller]
fn assert_not_linearizable<M: LogModel>(format: Format, log: &[String]) -> PartialLinearization {
    let (key_log, result) = check_log::<M>(format, log);
    let SearchResult::Violated(partial) = result else { panic!("{result:?}") };
    linearizability::assert_valid_order(&key_log.model, &key_log.history, &partial.order);
    partial
}

/// Replaces the result of a random successful call of `function`, and returns its line number.
fn corrupt_result(log: &mut [String], function: &str, value: &str, rng: &mut StdRng) -> u64 {
    let mark = format!(":{function}");
    let returns: Vec<usize> =
        (0..log.len()).filter(|line| log[*line].contains(":ok") && log[*line].contains(&mark)).collect();
    let line = *returns.choose(rng).expect("the log has a successful call of the function");
    let old = match log[line].rsplit_once(":value ") {
        Some((before, _)) => format!("{before}:value {value}}}"),
        None => format!("{}\t{value}", log[line].rsplit_once('\t').expect("the line ends with a value").0),
    };
    log[line] = old;
    line as u64 + 1
}

#[test]
fn logs_of_a_linearizable_register_are_valid() {
    for seed in 0..100 {
        for lost_one_in in [None, Some(20), Some(5)] {
            let log = Simulation::run(StoreKind::Register, seed, 5, 170, lost_one_in);
            assert_eq!(check_log::<Register>(Format::Jepsen, &log).1, SearchResult::Valid, "seed {seed}");
        }
    }
}

#[test]
fn logs_of_a_linearizable_kv_store_are_valid() {
    for seed in 0..10 {
        for lost_one_in in [None, Some(50), Some(5)] {
            let log = Simulation::run(StoreKind::Kv, seed, 10, 1000, lost_one_in);
            assert_eq!(check_log::<KvModel>(Format::Edn, &log).1, SearchResult::Valid, "seed {seed}");
        }
    }
}

#[test]
fn read_of_an_unwritten_value_is_reported_at_its_line() {
    let mut rng = StdRng::seed_from_u64(1);
    for seed in 0..50 {
        let mut log = Simulation::run(StoreKind::Register, seed, 5, 170, Some(20));
        let line = corrupt_result(&mut log, "read", "9", &mut rng);
        let partial = assert_not_linearizable::<Register>(Format::Jepsen, &log);
        let (key_log, _) = check_log::<Register>(Format::Jepsen, &log);
        let open = partial.next.iter().filter_map(|operation| key_log.history[*operation].returned);
        assert!(
            open.min() <= Some(line),
            "seed {seed}: the linearization extends past the corrupted line {line}"
        );
    }
}

#[test]
fn get_that_misses_earlier_writes_is_a_violation() {
    let mut rng = StdRng::seed_from_u64(2);
    for seed in 0..10 {
        let mut log = Simulation::run(StoreKind::Kv, seed, 10, 1000, Some(50));
        // Corrupt only the second half of the log, because an empty string is a valid result early on.
        let late = log.len() / 2;
        corrupt_result(&mut log[late..], "get", "\"\"", &mut rng);
        assert_not_linearizable::<KvModel>(Format::Edn, &log);
    }
}

#[test]
fn lost_acknowledged_append_is_a_violation() {
    for seed in 0..10 {
        let mut log = Simulation::run(StoreKind::Kv, seed, 10, 300, None);
        for (function, argument, returned) in
            [("put", "\"p\"", "\"p\""), ("append", "\"lost\"", "\"lost\""), ("get", "nil", "\"p\"")]
        {
            for (kind, value) in [("invoke", argument), ("ok", returned)] {
                let line =
                    format!("{{:process 99, :type :{kind}, :f :{function}, :key \"7\", :value {value}}}");
                log.push(line);
            }
        }
        assert_not_linearizable::<KvModel>(Format::Edn, &log);
    }
}
