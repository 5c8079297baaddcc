//! The subcommand `jepsen-lite check`, which checks operation logs for linearizability.
//!
//! The verdict is the worst verdict of any file. An unreadable log, or a search that runs out of time or
//! memory, is never reported as valid.

use std::{
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    checker::Verdict,
    linearizability::{self, Limits, PartialLinearization, SearchResult},
    logs::{self, Format, KeyLog, LogModel},
    model::{KvModel, Register},
};

/// Maximum number of operations printed from the end of a partial linearization.
const PRINTED_OPERATIONS_MAX: usize = 200;

/// Checks whether logs of operations are linearizable with respect to a model.
///
/// A call that never returned, or ended with `:info`, may take effect at any later time, or never. Exit code:
/// 0 valid, 1 violated, 2 inconclusive (out of time or memory, or an unreadable log).
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The data model to check the operations against
    #[arg(long, value_enum)]
    model: ModelName,
    /// The format of the log files
    #[arg(long, value_enum)]
    format: Format,
    /// Time limit for each log file, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    timeout: u64,
    /// The log files to check
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ModelName {
    /// One register per key, initially nil, with read, write and cas
    Register,
    /// One string per key, initially empty, with get, put and append
    Kv,
}

/// Checks each file, prints its result, and returns the worst verdict.
pub fn run(arguments: &Arguments) -> Verdict {
    let verdicts = arguments.files.iter().map(|file| match arguments.model {
        ModelName::Register => check_file::<Register>(arguments, file),
        ModelName::Kv => check_file::<KvModel>(arguments, file),
    });
    verdicts.fold(Verdict::Valid, worse_verdict)
}

fn worse_verdict(one: Verdict, other: Verdict) -> Verdict {
    match (one, other) {
        (Verdict::Violated, _) | (_, Verdict::Violated) => Verdict::Violated,
        (Verdict::Inconclusive, _) | (_, Verdict::Inconclusive) => Verdict::Inconclusive,
        (Verdict::Valid, Verdict::Valid) => Verdict::Valid,
    }
}

fn check_file<M: LogModel>(arguments: &Arguments, file: &Path) -> Verdict {
    let limits = Limits::with_timeout(Duration::from_secs(arguments.timeout));
    let log = File::open(file).map_err(logs::LogError::Io);
    let mut keys = match log.and_then(|log| logs::read::<M>(arguments.format, BufReader::new(log))) {
        Ok(keys) => keys,
        Err(error) => {
            eprintln!("{}:{error}", file.display());
            return Verdict::Inconclusive;
        }
    };
    // Check short histories first, so that a key that uses up the time limit cannot hide a violation on
    // another key.
    keys.sort_by_key(|key_log| key_log.history.len());
    let operations: usize = keys.iter().map(|key_log| key_log.history.len()).sum();
    let mut verdict = Verdict::Valid;
    for key_log in &keys {
        let name = match &key_log.key {
            Some(key) => format!("{}: key {key}", file.display()),
            None => file.display().to_string(),
        };
        verdict = worse_verdict(
            verdict,
            match linearizability::search(&key_log.model, &key_log.history, limits) {
                SearchResult::Valid => Verdict::Valid,
                SearchResult::Violated(partial) => {
                    println!("{name}: not linearizable");
                    print_partial_linearization(key_log, &partial);
                    Verdict::Violated
                }
                SearchResult::Inconclusive(why) => {
                    println!("{name}: inconclusive: {why}");
                    Verdict::Inconclusive
                }
            },
        );
    }
    let word = match verdict {
        Verdict::Valid => "valid",
        Verdict::Violated => "VIOLATED",
        Verdict::Inconclusive => "INCONCLUSIVE",
    };
    println!("{}: {word} ({operations} operations, keys: {})", file.display(), keys.len());
    verdict
}

fn print_partial_linearization<M: LogModel>(key_log: &KeyLog<M>, partial: &PartialLinearization) {
    let (count, all) = (partial.order.len(), key_log.history.len());
    println!("  the longest valid order has {count} of {all} operations:");
    let hidden = count.saturating_sub(PRINTED_OPERATIONS_MAX);
    if hidden > 0 {
        println!("    … {hidden} earlier operations");
    }
    for operation in &partial.order[hidden..] {
        println!("    {}", key_log.descriptions[*operation]);
    }
    println!("  one of these operations must come next, but the model allows none:");
    for operation in &partial.next {
        println!("    {}", key_log.descriptions[*operation]);
    }
}
