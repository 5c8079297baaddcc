//! Runs one simulation of the cluster, from startup to the final invariant checks.

use std::{
    collections::BTreeSet,
    fmt,
    panic::{self, AssertUnwindSafe},
    pin::pin,
    task::{Context, Waker},
    time::Duration,
};

use futures_util::future::{join, join_all};
use gogate_cluster::Cluster;

use crate::{
    faults::inject_faults,
    operator::Operator,
    plan::{SimulationPlan, enabled_bug},
    real_clock,
    settling::{ADMIN_TIMEOUT, report_convergence_failure, wait_until_converged},
    timeline::{self, Timeline, now},
    world::World,
};

/// The time that the cluster has to settle after the last fault, including an operation that is still in progress.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

pub struct SimulationReport {
    pub plan: SimulationPlan,
    pub timeline: Timeline,
    pub simulated: Duration,
    pub acknowledged_writes: usize,
    /// The names of the commands that reached a log. They are collected only if the plan shows entries.
    pub commands: BTreeSet<String>,
}

pub fn simulate(plan: SimulationPlan) -> SimulationReport {
    simulate_until(plan, Duration::MAX)
}

/// Like [`simulate`], but abandons the run at the time `end`, without the final checks.
pub fn simulate_until(plan: SimulationPlan, end: Duration) -> SimulationReport {
    timeline::start_recording();
    let (timeline, acknowledged_writes, commands) = real_clock::with_frozen_clock(|| {
        let world = World::new(plan.clone());
        // The result is ignored, because the panic hook has already recorded any panic as a failure of the
        // run.
        let _ = panic::catch_unwind(AssertUnwindSafe(|| step_until_finished(&world, end)));
        (
            timeline::finish_recording(),
            world.workloads.writes.acknowledged_count(),
            world.appended_commands.take(),
        )
    });
    SimulationReport { plan, timeline, simulated: now(), acknowledged_writes, commands }
}

fn step_until_finished(world: &World, end: Duration) {
    let mut scenario = pin!(run_scenario(world));
    while now() < end
        && !timeline::has_violation()
        && scenario.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
    {
        world.step();
        if now() > world.plan.duration + RECOVERY_TIMEOUT {
            report_convergence_failure(world);
        }
    }
}

async fn run_scenario(world: &World) {
    let operator = Operator::new(world);
    let faults = join_all((0..world.plan.concurrent_faults).map(|_| inject_faults(world)));
    join(operator.run(), faults).await;
    world.wait_until(|| now() >= world.plan.duration).await;
    for machine in world.machines_in_service() {
        world.machine(machine).disk.device().operations_until_power_cut = None;
    }
    loop {
        wait_until_converged(world).await;
        let (workloads, began) = (world.workloads.all.clone(), now());
        let check = async move |cluster: Cluster| {
            cluster.linearizable(ADMIN_TIMEOUT).await.ok()?;
            cluster
                .read(|state| workloads.iter().for_each(|workload| workload.check_final_state(state, began)));
            Some(())
        };
        if world.call_on_machine(world.leader(), check).await.flatten().is_some() {
            return;
        }
    }
}

/// Shows the plan, the timeline, the violation, and the command that repeats the run.
impl fmt::Display for SimulationReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "{:?}\n", self.plan)?;
        self.timeline.lines.iter().try_for_each(|line| writeln!(formatter, "{line}"))?;
        let (seed, verdict) = (self.plan.seed, self.timeline.violation.as_deref().unwrap_or("no violation"));
        writeln!(formatter, "\nseed {seed}: {verdict}")?;
        // Print the replay command only if the seed alone reproduces the run, which is not so if a test has
        // overridden parameters.
        if self.plan
            == (SimulationPlan { shows_entries: self.plan.shows_entries, ..SimulationPlan::from_seed(seed) })
        {
            let bug = enabled_bug().map(|bug| format!("GOGATE_BUG={bug} ")).unwrap_or_default();
            writeln!(formatter, "To repeat this run: {bug}.ci/simulate replay {seed}")?;
        }
        Ok(())
    }
}
