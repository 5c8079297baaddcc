//! Runs one simulation of the cluster, from startup to the final invariant checks.

use std::{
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
    plan::{Plan, enabled_bug},
    real_clock,
    settling::{ADMIN_TIMEOUT, report_unsettled, settle},
    timeline::{self, Timeline, now},
    world::World,
};

/// The time that the cluster has to settle after the last fault, including an operation that is still in progress.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

pub struct Report {
    pub plan: Plan,
    pub timeline: Timeline,
    pub simulated: Duration,
    pub acknowledged_writes: usize,
}

pub fn simulate(plan: Plan) -> Report {
    simulate_until(plan, Duration::MAX)
}

/// Like [`simulate`], but abandons the run at the time `end`, without the final checks.
pub fn simulate_until(plan: Plan, end: Duration) -> Report {
    timeline::begin();
    let (timeline, acknowledged_writes) = real_clock::while_stopped(|| {
        let world = World::new(plan.clone());
        // The result is ignored, because the panic hook has already recorded any panic as a failure of the
        // run.
        let _ = panic::catch_unwind(AssertUnwindSafe(|| drive(&world, end)));
        (timeline::finish(), world.workloads.writes.acknowledged())
    });
    Report { plan, timeline, simulated: now(), acknowledged_writes }
}

fn drive(world: &World, end: Duration) {
    let mut scenario = pin!(scenario(world));
    while now() < end
        && !timeline::has_violation()
        && scenario.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
    {
        world.step();
        if now() > world.plan.duration + RECOVERY_TIMEOUT {
            report_unsettled(world);
        }
    }
}

async fn scenario(world: &World) {
    let operator = Operator::new(world);
    let faults = join_all((0..world.plan.concurrent_faults).map(|_| inject_faults(world)));
    join(operator.run(), faults).await;
    world.wait_until(|| now() >= world.plan.duration).await;
    for machine in world.in_service() {
        world.machine(machine).disk.device().operations_until_power_cut = None;
    }
    loop {
        settle(world).await;
        let (workloads, began) = (world.workloads.all.clone(), now());
        let check = async move |cluster: Cluster| {
            cluster.linearizable(ADMIN_TIMEOUT).await.ok()?;
            cluster.read(|state| workloads.iter().for_each(|workload| workload.check_final(state, began)));
            Some(())
        };
        if world.call(world.leader(), check).await.flatten().is_some() {
            return;
        }
    }
}

/// Shows the plan, the timeline, the violation, and the command that repeats the run.
impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "{:?}\n", self.plan)?;
        self.timeline.lines.iter().try_for_each(|line| writeln!(formatter, "{line}"))?;
        let (seed, verdict) = (self.plan.seed, self.timeline.violation.as_deref().unwrap_or("no violation"));
        writeln!(formatter, "\nseed {seed}: {verdict}")?;
        // Print the replay command only if the seed alone reproduces the run, which is not so if a test has
        // overridden parameters.
        if self.plan == (Plan { shows_entries: self.plan.shows_entries, ..Plan::from_seed(seed) }) {
            let bug = enabled_bug().map(|bug| format!("GOGATE_BUG={bug} ")).unwrap_or_default();
            writeln!(formatter, "To repeat this run: {bug}.ci/simulate replay {seed}")?;
        }
        Ok(())
    }
}
