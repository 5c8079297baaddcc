//! Checks that each version on trial, and each step of a canary, ends with exactly one decision.
//!
//! In the gateway only the leader decides automatically. Here every node confirms, reverts and moves the canary
//! from its own, possibly stale state, which covers deposed leaders and operators who decide at the same time.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use gogate_cluster::state::{
    Cause, Command, Decision, NewDocument, Outcome, RecordWrite, RolloutStep, State, Table, Trial,
    TrialTerms, Verdict,
};
use rand::RngExt;
use tokio::task::spawn_local;

use super::workload::{CALL_TIMEOUT, Client, SimulationView, Workload};
use crate::timeline::{log_event, now, violation};

const RULE: &str = "a rollout has exactly one decision";
const TRIAL_AUTHOR: &str = "trial";
const CANARY_ROUTE: &str = "shop";
const CONFIRM_WITHIN_MS: u64 = 3000;

#[derive(Default)]
pub struct RolloutWorkload {
    /// The decisions that nodes have seen in their states, or were acknowledged, in this simulation step.
    reports: RefCell<Vec<Decision>>,
    /// The inconsistencies that nodes have found in their states in this simulation step.
    problems: RefCell<Vec<String>>,
    /// The decisions by subject.
    decisions: RefCell<BTreeMap<String, Decision>>,
}

/// The `version` of a canary's decision holds the record revision that the decision replaces.
fn subject(decision: &Decision) -> String {
    format!("{} {}", if decision.route.is_some() { "canary step" } else { "trial" }, decision.version)
}

fn decision(client: &Client, version: u64, verdict: Verdict) -> Decision {
    let at_ms = now().as_millis() as u64;
    Decision {
        version,
        route: None,
        verdict,
        cause: Cause::Operator,
        reason: format!("m{} at {at_ms}", client.machine),
        at_ms,
    }
}

fn revert_author(version: u64) -> String {
    format!("revert of {version}")
}

fn stage(step: RolloutStep, content: &str, by: String, state: &State) -> Command {
    let document = NewDocument {
        expected: Some(state.documents().current_version()),
        content: content.into(),
        by,
        at_ms: now().as_millis() as u64,
    };
    Command::Rollout { step, command: Box::new(Command::PutDocument(document)) }
}

fn begin_trial(state: &State, number: u64) -> Command {
    let parts = [(format!("team-{}", number % 12), [0; 32])].into();
    let terms = TrialTerms { parts, confirm_within_ms: Some(CONFIRM_WITHIN_MS), ..TrialTerms::default() };
    stage(RolloutStep::BeginTrial(terms), &number.to_string(), TRIAL_AUTHOR.into(), state)
}

fn revert_overdue_trial(client: &Client, state: &State) -> Option<Command> {
    let is_overdue = |trial: &&Trial| trial.confirmation_left_ms(state.trial_clock_ms()) == Some(0);
    let trial = state.rollouts().trials().find(is_overdue)?;
    let step = RolloutStep::Revert(decision(client, trial.version, Verdict::Reverted));
    Some(stage(step, &trial.previous.content, revert_author(trial.version), state))
}

fn confirm_trial(client: &Client, state: &State) -> Option<Command> {
    // Confirm late, so that confirmations race with reverts.
    let is_late = |trial: &&Trial| trial.confirmation_left_ms(state.trial_clock_ms()) < Some(1000);
    Some(Command::EndTrial(decision(
        client,
        state.rollouts().trials().find(is_late)?.version,
        Verdict::Accepted,
    )))
}

fn move_canary(client: &Client, state: &State, verdict: Verdict) -> Command {
    let revision = state.records().get(Table::Canaries, CANARY_ROUTE).map_or(0, |record| record.revision);
    let decision = Decision { route: Some(CANARY_ROUTE.into()), ..decision(client, revision, verdict) };
    let write =
        RecordWrite::put(Table::Canaries, CANARY_ROUTE, decision.reason.clone()).if_revision(revision);
    Command::Rollout {
        step: RolloutStep::DecideCanary(decision),
        command: Box::new(Command::WriteRecords(vec![write])),
    }
}

/// Checks that the decisions of one state agree with its documents and with its canary's progress.
fn find_inconsistency(state: &State) -> Option<String> {
    let decisions = || state.rollouts().decisions().map(|(_, decision)| decision);
    for version in
        state.documents().iter().filter(|stored| stored.by == TRIAL_AUTHOR).map(|stored| stored.version)
    {
        let own = decisions().filter(|decision| decision.route.is_none() && decision.version == version);
        let verdicts: Vec<Verdict> = own.map(|decision| decision.verdict).collect();
        let open = state.rollouts().trials().filter(|trial| trial.version == version).count();
        let reverts = state.documents().iter().filter(|stored| stored.by == revert_author(version)).count();
        if verdicts.len() + open != 1 || reverts > usize::from(verdicts == [Verdict::Reverted]) {
            return Some(format!(
                "version {version} has {open} open trials, {reverts} reverts and {verdicts:?}"
            ));
        }
    }
    let decided =
        decisions().rfind(|decision| decision.route.is_some()).map(|decision| decision.reason.as_bytes());
    let stored = state.records().get(Table::Canaries, CANARY_ROUTE).map(|record| &record.value[..]);
    (decided != stored).then(|| "the canary's progress is not that of its last decision".to_owned())
}

impl RolloutWorkload {
    async fn decide(self: Rc<Self>, mut client: Client) {
        loop {
            client.sleep_up_to(Duration::from_secs(1)).await;
            let (choice, number) = (client.rng.random_range(0..20), client.rng.random());
            let command = client.cluster.read(|state| {
                self.problems.borrow_mut().extend(find_inconsistency(state));
                self.reports
                    .borrow_mut()
                    .extend(state.rollouts().decisions().map(|(_, decision)| decision.clone()));
                match choice {
                    0..3 => Some(begin_trial(state, number)),
                    3 => Some(move_canary(&client, state, Verdict::Promoted)),
                    4 => Some(move_canary(&client, state, Verdict::Failed)),
                    5..11 => confirm_trial(&client, state),
                    _ => revert_overdue_trial(&client, state),
                }
            });
            let Some(command) = command else { continue };
            let outcome = client.cluster.propose(command.clone(), CALL_TIMEOUT).await;
            if let Ok(Outcome::Documented { .. } | Outcome::RecordsWritten { .. }) = outcome
                && let Command::EndTrial(decision)
                | Command::Rollout { step: RolloutStep::DecideCanary(decision), .. } = command
            {
                self.reports.borrow_mut().push(decision);
            }
        }
    }
}

impl Workload for RolloutWorkload {
    fn start(self: Rc<Self>, client: Client) {
        spawn_local(self.decide(client));
    }

    fn check_invariants(&self, view: &SimulationView<'_>) {
        let (reports, problems, mut decisions) =
            (self.reports.take(), self.problems.take(), self.decisions.borrow_mut());
        // A restore replaces the documents and the canary's progress, but keeps the earlier decisions.
        let is_restored = view.was_backup_restored(Duration::ZERO);
        problems.iter().filter(|_| !is_restored).for_each(|problem| violation(RULE, problem));
        if view.may_have_diverged_since(now()) {
            return decisions.clear();
        }
        for decision in reports.into_iter().filter(|decision| !is_restored || decision.route.is_none()) {
            match decisions.insert(subject(&decision), decision.clone()) {
                None => log_event(format_args!("{} is {}", subject(&decision), decision.verdict.name())),
                Some(earlier) if earlier == decision => {}
                Some(earlier) => violation(RULE, format_args!("{earlier:?} and {decision:?}")),
            }
        }
    }
}
