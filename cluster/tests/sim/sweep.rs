//! Simulates a range of seeds on all processors, and summarises the runs.

use std::{
    fmt,
    ops::Range,
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use crate::{
    plan::SimulationPlan,
    run::{SimulationReport, simulate},
};

/// Code paths that few simulation runs reach, each with a name and the log text that shows that it was
/// reached.
const RARE_CODE_PATHS: [(&str, &str); 13] = [
    ("a state set aside", "replica diverged from the majority"),
    ("uncommitted writes saved", "the leader replaces uncommitted writes"),
    ("a snapshot installed", "snapshot installed"),
    ("a truncation", "the log is truncated"),
    ("a leadership transfer", "leadership transferred"),
    ("a leader stepping down", "the leader steps down"),
    ("a move confirmed without a leader", "new address is confirmed"),
    ("a leader lost during a move", "dies during the move"),
    ("a return after a disk failure", "has rejoined the consensus"),
    ("a temporary node lost", "a temporary node disappears"),
    ("a recovery from one disk", "a recovery from the disk"),
    ("unsynced writes lost", "unsynced writes are lost"),
    ("a vote with a restored disk", "votes before it has caught up"),
];

#[derive(Default)]
pub struct SweepSummary {
    runs: u64,
    simulated: Duration,
    elapsed: Duration,
    acknowledged_writes: usize,
    /// For each of [`RARE_CODE_PATHS`], the number of runs that reached it.
    rare_paths: [u64; RARE_CODE_PATHS.len()],
    /// The runs with a violation, ordered by seed.
    pub failures: Vec<SimulationReport>,
}

/// Simulates `seeds`, but starts no further run after `failures_max` runs have failed.
#[expect(clippy::disallowed_methods, reason = "the summary reports the real time that the runs took")]
pub fn sweep(seeds: Range<u64>, failures_max: usize, plan: fn(u64) -> SimulationPlan) -> SweepSummary {
    let (started, seeds, summary) = (Instant::now(), Mutex::new(seeds), Mutex::new(SweepSummary::default()));
    let next_seed =
        || seeds.lock().unwrap().next().filter(|_| summary.lock().unwrap().failures.len() < failures_max);
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let report = simulate(plan(seed));
                    summary.lock().unwrap().add(report);
                }
            });
        }
    });
    let mut summary = summary.into_inner().unwrap();
    summary.failures.sort_by_key(|report| report.plan.seed);
    SweepSummary { elapsed: started.elapsed(), ..summary }
}

impl SweepSummary {
    fn add(&mut self, report: SimulationReport) {
        self.runs += 1;
        self.simulated += report.simulated;
        self.acknowledged_writes += report.acknowledged_writes;
        for (count, (_, text)) in self.rare_paths.iter_mut().zip(RARE_CODE_PATHS) {
            *count += u64::from(report.timeline.lines.iter().any(|line| line.contains(text)));
        }
        if let Some(violation) = &report.timeline.violation {
            println!("seed {} fails: {violation}", report.plan.seed);
            self.failures.push(report);
        }
    }

    pub fn unreached_paths(&self) -> Vec<&'static str> {
        RARE_CODE_PATHS
            .iter()
            .zip(self.rare_paths)
            .filter(|(_, runs)| *runs == 0)
            .map(|((path, _), _)| *path)
            .collect()
    }
}

impl fmt::Display for SweepSummary {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seconds, hours) = (self.elapsed.as_secs_f64(), self.simulated.as_secs_f64() / 3600.0);
        let (runs, failed, per_hour) = (self.runs, self.failures.len(), self.runs as f64 * 3600.0 / seconds);
        writeln!(
            formatter,
            "{runs} seeds, {failed} failed, in {seconds:.0} s ({per_hour:.0} seeds per hour)"
        )?;
        writeln!(formatter, "{hours:.1} simulated hours, {} acknowledged writes", self.acknowledged_writes)?;
        writeln!(formatter, "Runs that reached:")?;
        RARE_CODE_PATHS
            .iter()
            .zip(self.rare_paths)
            .try_for_each(|((path, _), runs)| writeln!(formatter, "{runs:8}  {path}"))
    }
}
