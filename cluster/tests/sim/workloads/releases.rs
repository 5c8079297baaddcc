//! Runs the control plane's rollout controller on every node, while pipelines apply good and broken releases.
//!
//! The nodes have no proxy, so each reports the measurements that the release in its own, possibly stale state would produce.

use std::{cell::RefCell, rc::Rc, sync::Arc, time::Duration};

use gogate_cluster::{
    Cluster,
    state::{Command, NewDocument, RolloutStep, TrialTerms},
};
use gogate_control::{
    rollouts::{
        canaries::{ActiveCanary, Canaries},
        canary_analysis::StepMeasurements,
        controller,
        definition::Release,
        executor::Executor,
        measurements::{MEASUREMENTS_TOPIC, encode_report},
        outline::{Outline, OutlineCache},
        progress::Phase,
    },
    running_index::RunningIndex,
};
use rand::RngExt;
use tokio::task::spawn_local;

use super::workload::{CALL_TIMEOUT, Client, SimulationView, Workload};
use crate::timeline::{log_event, now, violation};

const RULE: &str = "only good releases are promoted, and only broken releases fail";
const RELEASE_PAUSE_MAX: Duration = Duration::from_secs(15);

#[derive(Default)]
pub struct ReleaseWorkload {
    /// The wrong results that nodes have found in their states in this simulation step.
    problems: RefCell<Vec<String>>,
}

fn document(host: &str) -> String {
    let route = |name: &str| {
        format!(
            "- {{ name: {name}, match: {{ path: /{name} }}, service: first, canary: {{ service: next, steps: [10, 50], interval: 1s }} }}\n"
        )
    };
    format!(
        "listeners: {{ web: {{ address: '127.0.0.1:1' }} }}\nservices: {{ first: {{}}, next: {{ endpoints: ['{host}:80'] }} }}\nroutes:\n{}{}",
        route("cart"),
        route("shop")
    )
}

fn is_broken(release: &Release) -> bool {
    release.to_string().contains("broken")
}

/// A broken release fails only on the route `shop`.
fn measure(canary: &ActiveCanary) -> StepMeasurements {
    let mut step = StepMeasurements {
        has_endpoints: true,
        elapsed: Duration::from_secs(1),
        ..StepMeasurements::default()
    };
    step.stable.counts.record(200, 200);
    step.canary
        .counts
        .record(if canary.route == "shop" && is_broken(&canary.definition.release) { 500 } else { 200 }, 200);
    step
}

async fn read_canaries(cluster: &Cluster, outlines: &OutlineCache) -> Vec<ActiveCanary> {
    Canaries::read(cluster, outlines, &RunningIndex::default()).await.unwrap_or_default().active
}

/// Applies releases, some of them with a confirmation that never comes.
async fn run_pipeline(mut client: Client) {
    loop {
        client.sleep_up_to(RELEASE_PAUSE_MAX).await;
        let quality = if client.rng.random_bool(0.4) { "broken" } else { "good" };
        let content = document(&format!("{quality}-{:x}.test", client.rng.random::<u32>()));
        let parts = [("default".to_owned(), Outline::parse(&content).part_hash("default"))].into();
        let at_ms = now().as_millis() as u64;
        let mut command = Command::PutDocument(NewDocument {
            expected: None,
            content: content.into(),
            by: String::new(),
            at_ms,
        });
        if client.rng.random_bool(0.3) {
            let terms = TrialTerms { parts, confirm_within_ms: Some(1000), ..TrialTerms::default() };
            command = Command::Rollout { step: RolloutStep::BeginTrial(terms), command: Box::new(command) };
        }
        let _ = client.cluster.propose(command, CALL_TIMEOUT).await;
    }
}

fn find_problem(canaries: &[ActiveCanary]) -> Option<String> {
    let [cart, shop] = canaries else { return None };
    let (release, phase) = (&shop.definition.release, shop.progress.phase);
    if cart.progress.phase != phase {
        return Some(format!(
            "{release} is {:?} on one route and {phase:?} on the other",
            cart.progress.phase
        ));
    }
    if let Some(last_good) = shop.last_good.as_ref().filter(|release| is_broken(release)) {
        return Some(format!("{last_good} is the last good release"));
    }
    let is_wrong = if is_broken(release) {
        !matches!(phase, Phase::Running(0) | Phase::Failed)
    } else {
        phase == Phase::Failed
    };
    is_wrong.then(|| format!("{release} is {phase:?}"))
}

impl ReleaseWorkload {
    async fn check(self: Rc<Self>, mut client: Client, outlines: Arc<OutlineCache>) {
        let mut logged = 0;
        loop {
            client.sleep_up_to(Duration::from_millis(500)).await;
            let canaries = read_canaries(&client.cluster, &outlines).await;
            self.problems.borrow_mut().extend(find_problem(&canaries));
            let newest = client.cluster.read(|state| state.rollouts().decisions().next_back().cloned());
            if let Some((index, decision)) = newest.filter(|(index, _)| *index > logged) {
                log_event(format_args!("the controller has decided: {}", decision.verdict.name()));
                logged = index;
            }
        }
    }
}

impl Workload for ReleaseWorkload {
    fn start(self: Rc<Self>, mut client: Client) {
        let outlines = Arc::new(OutlineCache::new(Executor::Inline));
        let source = (client.cluster.clone(), outlines.clone());
        client.cluster.serve_calls(MEASUREMENTS_TOPIC, move |_| {
            let (cluster, outlines) = source.clone();
            async move {
                encode_report(read_canaries(&cluster, &outlines).await.iter().map(|own| (own, measure(own))))
            }
        });
        spawn_local(controller::run(client.cluster.clone(), outlines.clone(), RunningIndex::default()));
        spawn_local(run_pipeline(client.clone_with_new_rng()));
        spawn_local(self.check(client, outlines));
    }

    fn check_invariants(&self, _: &SimulationView<'_>) {
        self.problems.take().iter().for_each(|problem| violation(RULE, problem));
    }
}
