//! jepsen-lite injects faults into a cluster of real gogate processes, and checks the recorded history for
//! violated guarantees. It links none of gogate's crates, because a shared bug could pass its own check.
//!
//! Read the modules in this order:
//! 1. `scenario` drives a run from start to end.
//! 2. `workload` generates requests, and `client` sends them.
//! 3. `nemesis` injects faults, using `processes`, `disk` and `links`.
//! 4. `history` records all operations and faults.
//! 5. `checker` finds violations in the history, and `report` prints them.
//!
//! The subcommand `check` tests the logs of other programs for linearizability, using `logs`, `model` and
//! `linearizability`.

#![forbid(unsafe_code)]

mod check;
mod checker;
mod client;
mod disk;
mod history;
mod linearizability;
mod links;
mod logs;
mod model;
mod nemesis;
mod processes;
mod report;
mod scenario;
mod workload;

use std::{fs, io, path::PathBuf, process::ExitCode, time::Duration};

use clap::{Parser, Subcommand, ValueEnum};

use crate::{
    checker::Verdict,
    nemesis::{Impairment, Nemesis},
    report::Report,
    scenario::{FaultSettings, Run, Scenario, Settings},
    workload::WorkloadKind,
};

/// Starts real gogate processes, injects faults, and checks the clients' records for lost or wrong data.
///
/// Exit code: 0 valid, 1 violated, 2 inconclusive (too little happened, or the test itself failed).
#[derive(Debug, Parser)]
#[command(args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Path of the gogate executable
    #[arg(long, default_value = "target/release/gogate")]
    bin: PathBuf,
    /// Path of the older gogate executable, for the upgrade scenario
    #[arg(long, required_if_eq("scenario", "upgrade"))]
    old_bin: Option<PathBuf>,
    /// Which test to run
    #[arg(long, value_enum, default_value_t = Scenario::Kill)]
    scenario: Scenario,
    /// Number of faults; the faults scenario uses --seconds instead [default: kill 200, returning-follower
    /// 100, failover 50, restarts 311, restores 50, clones 20, progress one per impairment, upgrade 1]
    #[arg(long)]
    rounds: Option<usize>,
    /// Number of clients that write to each cluster [default: kill 16, faults and restarts 8,
    /// returning-follower and failover 2, others 3]
    #[arg(long)]
    clients: Option<usize>,
    /// Number of clusters that run in parallel and divide the rounds among them [default: 1;
    /// returning-follower 10]
    #[arg(long)]
    parallel: Option<usize>,
    /// The client workload of the faults scenario
    #[arg(long, value_enum, default_value_t = WorkloadKind::Registry)]
    workload: WorkloadKind,
    /// Faults to inject in the scenarios faults, restarts and restores [default: faults: all listed before
    /// power; restarts: disk-put-back to majority-put-back; restores: all that restore disks]
    #[arg(long, value_enum, value_delimiter = ',')]
    nemesis: Vec<Nemesis>,
    /// Link and disk faults to inject in the progress scenario [default: all that the number of nodes allows]
    #[arg(long, value_enum, value_delimiter = ',')]
    impairment: Vec<Impairment>,
    /// Number of simultaneous faults in the faults scenario
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=3))]
    at_once: u8,
    /// Make the nodes compact their logs all the time, so that faults hit compactions
    #[arg(long)]
    compact: bool,
    /// Duration of the faults scenario [default: 60], or minimum duration of each impairment in the progress
    /// scenario [default: 3]
    #[arg(
        long,
        default_value_t = 60,
        default_value_if("scenario", "progress", "3"),
        hide_default_value = true
    )]
    seconds: u64,
    /// Nodes in each cluster [default: 3, and 5 if a nemesis or an impairment needs them]
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=9))]
    nodes: Option<u8>,
    /// Repeats the plan of faults and operations; their exact timing still varies [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Where to store data, logs and histories [default: a new temporary directory]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Write the report as JSON to this file
    #[arg(long)]
    json: Option<PathBuf>,
    /// Keep data, logs and histories even if the run is valid
    #[arg(long)]
    keep: bool,
    /// Fail the failover scenario if a failover takes more than 1 s
    #[arg(long)]
    strict: bool,
    /// Check the history of an earlier run again, without starting anything
    #[arg(long, value_name = "HISTORY")]
    check: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    Check(check::Arguments),
}

fn main() -> ExitCode {
    if let Some(error) = processes::exec_node_if_child() {
        eprintln!("jepsen-lite: cannot start the node process: {error}");
        return ExitCode::from(127);
    }
    let arguments = Arguments::parse();
    let verdict = match &arguments.command {
        Some(Command::Check(arguments)) => Ok(check::run(arguments)),
        None => run(&arguments),
    };
    match verdict {
        Ok(Verdict::Valid) => ExitCode::SUCCESS,
        Ok(Verdict::Violated) => ExitCode::from(1),
        Ok(Verdict::Inconclusive) => ExitCode::from(2),
        Err(error) => {
            eprintln!("jepsen-lite: {error}");
            ExitCode::from(2)
        }
    }
}

fn run(arguments: &Arguments) -> io::Result<Verdict> {
    let settings = settings(arguments)?;
    let runs = match &arguments.check {
        Some(history) => vec![recheck_history(&settings, history)?],
        None => {
            fs::create_dir(&settings.dir)
                .map_err(|error| io::Error::other(format!("{}: {error}", settings.dir.display())))?;
            println!("seed {}, data and logs in {}", settings.seed, settings.dir.display());
            scenario::run(&settings)?
        }
    };
    let report = Report::new(&settings, arguments.strict, &runs);
    print!("{report}");
    if let Some(path) = &arguments.json {
        fs::write(path, report.json())?;
    }
    if report.verdict == Verdict::Valid && arguments.check.is_none() && !arguments.keep {
        fs::remove_dir_all(&settings.dir)?;
    }
    Ok(report.verdict)
}

fn settings(arguments: &Arguments) -> io::Result<Settings> {
    let scenario = arguments.scenario;
    if let Some(nemesis) = arguments.nemesis.iter().find(|nemesis| !scenario.supports(**nemesis)) {
        let (scenario, nemesis) = (report::name(&scenario), report::name(nemesis));
        return Err(io::Error::other(format!(
            "the scenario `{scenario}` has no nemesis `{nemesis}`: see --help"
        )));
    }
    if scenario != Scenario::Progress && !arguments.impairment.is_empty() {
        return Err(io::Error::other("--impairment requires --scenario progress"));
    }
    let needed = arguments.nemesis.iter().map(|nemesis| nemesis.nodes_min());
    let needed = needed.chain(arguments.impairment.iter().map(|impairment| impairment.nodes_min())).max();
    let nodes = arguments.nodes.or(needed).unwrap_or(3);
    if needed > Some(nodes) {
        return Err(io::Error::other("`ring` and `partial-bare-majority` need --nodes 5"));
    }
    if scenario == Scenario::Upgrade && nodes != 3 {
        return Err(io::Error::other("the scenario `upgrade` needs --nodes 3"));
    }
    let impairments = match &*arguments.impairment {
        [] => Impairment::value_variants().iter().copied().filter(|one| one.nodes_min() <= nodes).collect(),
        chosen => chosen.to_vec(),
    };
    let nemeses = match &*arguments.nemesis {
        [] => {
            let all = Nemesis::value_variants().iter().copied();
            all.filter(|one| scenario.injects_by_default(*one) && one.nodes_min() <= nodes).collect()
        }
        chosen => chosen.to_vec(),
    };
    let faults = FaultSettings {
        work: arguments.workload,
        nemeses,
        impairments,
        time: Duration::from_secs(arguments.seconds),
        at_once: arguments.at_once.into(),
        compacts: arguments.compact,
    };
    let seed = arguments.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let parent = arguments.dir.clone().unwrap_or_else(std::env::temp_dir);
    fs::create_dir_all(&parent)?;
    let run = format!("jepsen-lite-{seed}-{}", std::process::id());
    let program = |flag, path: &PathBuf| match arguments.check {
        Some(_) => Ok(path.clone()),
        None => processes::check_program(flag, path),
    };
    Ok(Settings {
        program: program("--bin", &arguments.bin)?,
        old_program: arguments.old_bin.as_ref().map(|path| program("--old-bin", path)).transpose()?,
        scenario,
        rounds: arguments.rounds.unwrap_or_else(|| scenario.default_rounds(&faults)),
        clients: arguments.clients.unwrap_or_else(|| scenario.default_client_count()),
        parallel: arguments.parallel.unwrap_or_else(|| scenario.default_cluster_count()),
        nodes,
        faults,
        seed,
        dir: parent.canonicalize()?.join(run),
    })
}

fn recheck_history(settings: &Settings, history: &std::path::Path) -> io::Result<Run> {
    let events = history::read(history)?;
    let dir = history.parent().unwrap_or(history).to_owned();
    Ok(scenario::check_history(settings, settings.rounds, dir, events))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_that_repeats_a_run_includes_the_cluster_size() {
        for scenario in ["kill", "returning-follower", "failover", "faults"] {
            // With `--check`, the gogate executable need not exist.
            let arguments = ["jepsen-lite", "--scenario", scenario, "--nodes", "5", "--check", "unused"];
            let settings = settings(&Arguments::parse_from(arguments)).unwrap();
            let report = Report::new(&settings, false, &[]).to_string();
            assert!(report.contains(" --nodes 5 "), "{report}");
        }
    }
}
