//! The rules that compare a route with a route that has fewer policies.

use std::collections::HashMap;

use super::{
    rules::{PAGE_STEP, UPLOAD_STEP},
    samples::{self, Combination, Sample},
    site::Site,
    visit::{Step, Transcript, Violation},
};

/// Returns the routes whose transcripts [`check`] needs.
pub fn references(combination: &Combination) -> impl Iterator<Item = Combination> + use<> {
    let bare = sole_policy(combination).map(|_| Combination::new(combination.action, []));
    without_idle_policies(combination).into_iter().chain(bare)
}

fn without_idle_policies(combination: &Combination) -> Option<Combination> {
    Some(combination.without_idle_samples()).filter(|active| active != combination)
}

/// Returns the policy of a route that has only that policy and forwards to the test's service.
fn sole_policy(combination: &Combination) -> Option<&'static Sample> {
    let [sample] = combination.extras[..] else { return None };
    (sample.is_policy && combination.action == samples::actions()[0]).then_some(sample)
}

pub fn check(
    site: &Site,
    combination: &Combination,
    transcript: &Transcript,
    references: &HashMap<Combination, Transcript>,
) -> Vec<Violation> {
    let mut problems = Vec::new();
    if let Some(active) = without_idle_policies(combination) {
        let problem = transcript
            .iter()
            .zip(&references[&active])
            .find_map(|(step, other)| step_difference(step, other));
        problems.push((
            "a policy that has nothing to do changes neither the response nor the requests to the service",
            problem,
        ));
    }
    if let Some(sample) = sole_policy(combination) {
        let bare = &references[&Combination::new(combination.action, [])];
        let effect = undeclared_effect(site, sample, transcript, bare);
        problems.push(("a policy does only what `PolicyKind::effects` declares", effect.map(str::to_owned)));
    }
    let route = combination.to_string();
    problems
        .into_iter()
        .filter_map(|(rule, detail)| Some(Violation { rule, route: route.clone(), detail: detail? }))
        .collect()
}

fn step_difference(step: &Step, other: &Step) -> Option<String> {
    let [targets, other_targets] =
        [step, other].map(|step| step.received.iter().map(|request| &request.target).collect::<Vec<_>>());
    let requests = (targets != other_targets)
        .then(|| format!("the service received {targets:?} instead of {other_targets:?}"));
    let difference = step.answer.difference(&other.answer).or(requests)?;
    Some(format!("{}: {difference}", step.description))
}

/// Returns the name of an effect that a policy has although it does not declare it.
fn undeclared_effect(
    site: &Site,
    sample: &Sample,
    with: &Transcript,
    without: &Transcript,
) -> Option<&'static str> {
    let effects = site.policy_kind(sample).effects();
    if sample.refuses_all {
        return (!effects.restricts_access).then_some("restricts_access");
    }
    let [(page, request), (bare_page, bare_request)] =
        [with, without].map(|steps| (&steps[PAGE_STEP].answer, &steps[PAGE_STEP].received[0]));
    let has_length = |steps: &Transcript| {
        steps[UPLOAD_STEP..UPLOAD_STEP + 3]
            .iter()
            .flat_map(|step| &step.received)
            .all(|request| request.header_names.contains("content-length"))
    };
    let is_upload_forwarded = !with[UPLOAD_STEP].received.is_empty();
    // Authentication and rewriting also add headers, but only to report their own results.
    let may_change_headers =
        effects.changes_request_headers || effects.identifies_caller || effects.changes_target;
    [
        ("identifies_caller", request.user.is_some() != effects.identifies_caller),
        ("restricts_access", sample.login.is_some() && !effects.restricts_access),
        ("changes_target", request.target != bare_request.target && !effects.changes_target),
        ("changes_request_headers", request.header_names != bare_request.header_names && !may_change_headers),
        ("reads_body", is_upload_forwarded && has_length(with) != has_length(without) && !effects.reads_body),
        ("changes_response_headers", page.headers != bare_page.headers && !effects.changes_response_headers),
        (
            "changes_response_body",
            page.header("content-length") != bare_page.header("content-length")
                && !effects.changes_response_body,
        ),
    ]
    .into_iter()
    .find_map(|(name, is_undeclared)| is_undeclared.then_some(name))
}
