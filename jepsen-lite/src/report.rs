//! Formats the result of a run as text and as JSON.
//!
//! A violation is reported with the operations that prove it, the faults around them, the seed, and the
//! command that repeats the run.

use std::{
    collections::BTreeMap,
    fmt::{self, Display, Formatter},
    path::PathBuf,
};

use clap::ValueEnum;
use serde::Serialize;

use crate::{
    checker::{CheckResult, Failover, Verdict, Violation, seconds},
    history::{Event, Operation, Outcome},
    scenario::{HISTORY_FILE, Run, Scenario, Settings},
};

/// Maximum number of violations printed per rule. The JSON report contains all of them.
const VIOLATIONS_SHOWN_PER_RULE: usize = 3;

/// Faults are printed if they occur within this time before or after a violation's operations.
const TIMELINE_MARGIN_US: u64 = 5_000_000;

/// Maximum failover time that `--strict` allows.
const FAILOVER_US_MAX: u64 = 1_000_000;

/// The results of all clusters of a run.
#[derive(Serialize)]
pub struct Report<'a> {
    pub verdict: Verdict,
    scenario: Scenario,
    seed: u64,
    /// The command line that repeats the run.
    command: String,
    dir: PathBuf,
    clusters: Vec<ClusterReport<'a>>,
    failover: Option<FailoverReport>,
    /// The reason why the failover times fail `--strict`, if they do.
    too_slow: Option<String>,
}

#[derive(Serialize)]
struct ClusterReport<'a> {
    dir: PathBuf,
    judgement: &'a CheckResult,
    timeline: Vec<&'a Event>,
}

/// Statistics of the time from a leader's kill to the next acknowledged write.
#[derive(Serialize)]
struct FailoverReport {
    kills: usize,
    median_us: Option<u64>,
    worst_us: Option<u64>,
    by_survivor: BTreeMap<String, FailoverStats>,
    samples: Vec<Failover>,
}

#[derive(Serialize)]
struct FailoverStats {
    samples: usize,
    median_us: Option<u64>,
    worst_us: Option<u64>,
}

impl<'a> Report<'a> {
    /// Creates the report for `runs`. If `strict` is true, a slow failover is a violation.
    pub fn new(settings: &Settings, strict: bool, runs: &'a [Run]) -> Self {
        let failover = (settings.scenario == Scenario::Failover).then(|| FailoverReport::new(runs));
        let too_slow = failover.as_ref().filter(|_| strict).and_then(FailoverReport::slow_failover_message);
        let verdicts = || runs.iter().map(|run| run.judgement.verdict());
        let verdict = if too_slow.is_some() || verdicts().any(|verdict| verdict == Verdict::Violated) {
            Verdict::Violated
        } else if runs.is_empty() || verdicts().any(|verdict| verdict == Verdict::Inconclusive) {
            Verdict::Inconclusive
        } else {
            Verdict::Valid
        };
        let clusters = runs
            .iter()
            .map(|run| ClusterReport {
                dir: run.dir.clone(),
                judgement: &run.judgement,
                timeline: fault_timeline(run),
            })
            .collect();
        let (scenario, seed, dir) = (settings.scenario, settings.seed, settings.dir.clone());
        let mut command = reproduction_command(settings);
        if strict {
            command.push_str(" --strict");
        }
        Self { verdict, scenario, seed, command, dir, clusters, failover, too_slow }
    }

    pub fn json(&self) -> String {
        serde_json::to_string_pretty(self).expect("a report is always serializable as JSON")
    }
}

impl Display for Report<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for cluster in &self.clusters {
            cluster.fmt_violations(f)?;
        }
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let (mut acknowledged, mut faults) = (0, 0);
        for ClusterReport { judgement, .. } in &self.clusters {
            acknowledged += judgement.acknowledged;
            faults += judgement.faults;
            for (what, times) in &judgement.counts {
                *counts.entry(what).or_default() += times;
            }
        }
        writeln!(f, "\noperations:")?;
        for (what, times) in counts {
            writeln!(f, "  {times:>8}  {what}")?;
        }
        writeln!(f, "  {acknowledged:>8}  acknowledged writes in all, {faults} faults that took effect")?;
        if let Some(times) = &self.failover {
            times.fmt(f)?;
        }
        if let Some(too_slow) = &self.too_slow {
            writeln!(f, "too slow: {too_slow}")?;
        }
        for figure in self.clusters.iter().flat_map(|cluster| &cluster.judgement.figures) {
            writeln!(f, "{figure}")?;
        }
        for ClusterReport { dir, judgement, .. } in &self.clusters {
            for doubt in &judgement.doubts {
                writeln!(f, "doubt ({}): {doubt}", dir.display())?;
            }
        }
        let violations = || self.clusters.iter().flat_map(|cluster| &cluster.judgement.violations);
        match self.verdict {
            Verdict::Valid => writeln!(f, "valid (seed {})", self.seed),
            Verdict::Violated => {
                writeln!(f, "VIOLATED: {} violations (seed {})", violations().count(), self.seed)?;
                // Repeat the first violation, because CI may show only the end of the output.
                if let Some(Violation { rule, text, .. }) = violations().next() {
                    writeln!(f, "the first: {rule}: {}", text.lines().next().unwrap_or_default())?;
                }
                self.fmt_reproduction(f)
            }
            Verdict::Inconclusive => {
                writeln!(
                    f,
                    "INCONCLUSIVE: no violation was found; the `doubt` lines above give the reasons (seed {})",
                    self.seed
                )?;
                self.fmt_reproduction(f)
            }
        }
    }
}

impl Report<'_> {
    fn fmt_reproduction(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "repeat it: {}", self.command)?;
        for ClusterReport { dir, .. } in &self.clusters {
            writeln!(f, "data, logs and {HISTORY_FILE}: {}", dir.display())?;
        }
        Ok(())
    }
}

impl ClusterReport<'_> {
    fn fmt_violations(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut by_rule: BTreeMap<&str, Vec<&Violation>> = BTreeMap::new();
        for violation in &self.judgement.violations {
            by_rule.entry(violation.rule).or_default().push(violation);
        }
        for (rule, violations) in by_rule {
            writeln!(f, "\n{rule}: {} times in {}", violations.len(), self.dir.display())?;
            for violation in violations.iter().take(VIOLATIONS_SHOWN_PER_RULE) {
                writeln!(f, "  {}", violation.text.replace('\n', "\n    "))?;
                self.fmt_operations(f, &violation.operations)?;
            }
        }
        Ok(())
    }

    /// Prints the operations in time order, interleaved with the faults around them.
    fn fmt_operations(&self, f: &mut Formatter<'_>, operations: &[Operation]) -> fmt::Result {
        let Some(from_us) = operations.iter().map(|operation| operation.invoked_us).min() else {
            return Ok(());
        };
        let to_us = operations.iter().filter_map(|operation| operation.ended_us).max().unwrap_or(from_us);
        let near = from_us.saturating_sub(TIMELINE_MARGIN_US)..=to_us.saturating_add(TIMELINE_MARGIN_US);
        let mut lines: Vec<(u64, String)> =
            operations.iter().map(|operation| (operation.invoked_us, operation.to_string())).collect();
        for event in &self.timeline {
            let (at_us, line) = describe_event(event);
            if near.contains(&at_us) {
                lines.push((at_us, line));
            }
        }
        lines.sort();
        for (at_us, line) in lines {
            writeln!(f, "    {:10.6} s  {line}", seconds(at_us))?;
        }
        Ok(())
    }
}

fn fault_timeline(run: &Run) -> Vec<&Event> {
    run.events.iter().filter(|event| matches!(event, Event::Fault { .. } | Event::Finding { .. })).collect()
}

/// Returns the time and a one-line description of a fault or node failure.
fn describe_event(event: &Event) -> (u64, String) {
    match event {
        Event::Fault { at_us, fault } => {
            let nodes = fault.nodes.join(", ");
            (*at_us, format!("*** {:?} {nodes} ({:?}) {}", fault.kind, fault.status, fault.note))
        }
        Event::Finding { at_us, node, problem, .. } => (*at_us, format!("*** {node}: {problem}")),
        Event::Invoke { at_us, .. } | Event::Done { at_us, .. } | Event::Watched { at_us, .. } => {
            (*at_us, String::new())
        }
    }
}

impl Display for Operation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { op, client, node, call, invoked_us, ended_us, outcome } = self;
        let call = serde_json::to_string(call).map_err(|_| fmt::Error)?;
        write!(f, "op {op}: {client} calls {node} {call}: ")?;
        match outcome {
            Outcome::Ok { .. } => write!(f, "ok")?,
            Outcome::Fail { status: Some(status), reason } => write!(f, "failed, {status} {reason}")?,
            Outcome::Fail { status: None, reason } => write!(f, "failed, {reason}")?,
            Outcome::Unknown { reason, .. } => write!(f, "unknown, {reason}")?,
        }
        match ended_us {
            Some(ended_us) => write!(f, ", after {:.6} s", seconds(ended_us - invoked_us)),
            None => write!(f, ", never ended"),
        }
    }
}

impl FailoverReport {
    fn new(runs: &[Run]) -> Self {
        let samples: Vec<Failover> = runs.iter().flat_map(|run| run.failovers.iter().cloned()).collect();
        let mut by_survivor: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        for sample in &samples {
            by_survivor.entry(sample.asked.clone()).or_default().extend(sample.took_us);
        }
        let all: Vec<u64> = samples.iter().filter_map(|sample| sample.took_us).collect();
        let mut kills: Vec<u64> = samples.iter().map(|sample| sample.killed_at_us).collect();
        kills.dedup();
        let figures = FailoverStats::new(all);
        Self {
            kills: kills.len(),
            median_us: figures.median_us,
            worst_us: figures.worst_us,
            by_survivor: by_survivor
                .into_iter()
                .map(|(node, took)| (node, FailoverStats::new(took)))
                .collect(),
            samples,
        }
    }

    fn slow_failover_message(&self) -> Option<String> {
        let never = self.samples.iter().filter(|sample| sample.took_us.is_none()).count();
        if never > 0 {
            return Some(format!("{never} times no write was acknowledged before the killed node came back"));
        }
        let worst_us = self.worst_us.filter(|worst_us| *worst_us > FAILOVER_US_MAX)?;
        Some(format!("{:.3} s at worst, {:.3} s are allowed", seconds(worst_us), seconds(FAILOVER_US_MAX)))
    }
}

impl Display for FailoverReport {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let figure =
            |us: Option<u64>| us.map_or_else(|| "never".to_owned(), |us| format!("{:.3} s", seconds(us)));
        writeln!(f, "from the leader's kill to the first acknowledged write that began after it:")?;
        for (node, FailoverStats { samples, median_us, worst_us }) in &self.by_survivor {
            writeln!(f, "  {node}: median {}, worst {} of {samples}", figure(*median_us), figure(*worst_us))?;
        }
        let Self { kills, median_us, worst_us, .. } = self;
        writeln!(f, "  all: median {}, worst {} of {kills} kills", figure(*median_us), figure(*worst_us))
    }
}

impl FailoverStats {
    fn new(mut took_us: Vec<u64>) -> Self {
        took_us.sort_unstable();
        Self {
            samples: took_us.len(),
            median_us: took_us.get(took_us.len() / 2).copied(),
            worst_us: took_us.last().copied(),
        }
    }
}

/// Returns the command line that repeats a run.
fn reproduction_command(settings: &Settings) -> String {
    let Settings { program, scenario, rounds, clients, parallel, nodes, faults, seed, .. } = settings;
    let scenario = name(scenario);
    let nemeses: Vec<String> = faults.nemeses.iter().map(name).collect();
    let compact = if faults.compacts { " --compact" } else { "" };
    let faults = match settings.scenario {
        Scenario::Restarts | Scenario::Restores | Scenario::Clones => {
            format!(" --nemesis {} --nodes {nodes}", nemeses.join(","))
        }
        Scenario::Progress => {
            let impairments: Vec<String> = faults.impairments.iter().map(name).collect();
            let seconds = faults.time.as_secs();
            format!(" --impairment {} --seconds {seconds} --nodes {nodes}", impairments.join(","))
        }
        Scenario::Upgrade => {
            settings.old_program.iter().map(|old| format!(" --old-bin {}", old.display())).collect()
        }
        Scenario::Faults => {
            format!(
                " --workload {} --nemesis {} --at-once {} --seconds {} --nodes {nodes}",
                name(&faults.work),
                nemeses.join(","),
                faults.at_once,
                faults.time.as_secs(),
            )
        }
        Scenario::Kill | Scenario::ReturningFollower | Scenario::Failover => format!(" --nodes {nodes}"),
    };
    format!(
        "cargo run --release -p jepsen-lite -- --bin {} --scenario {scenario} --rounds {rounds} --clients {clients} --parallel {parallel}{faults}{compact} --seed {seed}",
        program.display()
    )
}

/// Returns the command-line spelling of an enum value.
pub fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}
