//! Tests policies and actions in combination, by rules that need no expected values.
//!
//! Routes are generated from the [`samples`]. Two users and a stranger [`visit`] each route over all three protocols, and
//! check the [`rules`]. [`comparison`] then compares routes with each other, and [`accounting`] checks the node's bookkeeping.
//! [`failures`] interrupts requests in each of their phases, and [`other_names`] requests protected files through public routes.
//! [`outages`] stops the services behind a cache, and [`own_cookies`] returns the gateway's cookies.
//!
//! `cargo test` runs every pair. This command runs random sets, and prints the seed that repeats them:
//!
//! ```sh
//! COMBINATIONS_ROUTES=20000 cargo test --test it -- --ignored --nocapture random_sets
//! ```
//!
//! `COMBINATIONS_SEED` sets the seed, and `COMBINATIONS_GOGATE` names a faster build of gogate.

mod accounting;
mod answer;
mod client;
mod comparison;
mod extensions;
mod failures;
mod other_names;
mod outages;
mod own_cookies;
mod rules;
mod samples;
mod service;
mod site;
mod visit;
mod wire;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use futures_util::future::join_all;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use self::{
    accounting::Ledger,
    client::Client,
    samples::{Combination, Sample},
    site::Site,
    visit::{Report, Transcript, Violation},
};

/// The number of routes in one gateway document.
const BATCH_ROUTES: usize = 250;
const CONCURRENT_VISITS: usize = 8;
const RANDOM_SET_SIZE_MAX: usize = 6;
const EXAMPLES_PER_RULE: usize = 5;

#[tokio::test]
async fn every_pair_of_policies_and_actions_keeps_the_rules() {
    let site = Site::start();
    let (actions, extras) = (samples::actions(), samples::extras());
    let mut combinations = BTreeSet::new();
    for extra in &extras {
        let with_actions = actions.iter().map(|action| Combination::new(action, [*extra]));
        let with_extras = extras.iter().map(|other| Combination::new(actions[0], [*extra, *other]));
        combinations.extend(with_actions.chain(with_extras).filter(|combination| site.accepts(combination)));
    }
    for sample in actions.iter().chain(&extras) {
        let uses = combinations.iter().filter(|combination| combination.contains(sample)).count();
        assert!(uses > extras.len() / 2, "the gateway accepts only {uses} routes with `{}`", sample.name);
    }
    run(&site, combinations.into_iter().collect()).await;
}

#[tokio::test]
#[ignore = "takes several minutes; `.ci/run release` runs it"]
async fn random_sets_of_policies_and_actions_keep_the_rules() {
    #[expect(clippy::disallowed_methods, reason = "the variables configure the test, not a node")]
    let setting = |name: &str| std::env::var(name).ok().map(|value| value.parse::<u64>().unwrap());
    let seed = setting("COMBINATIONS_SEED").unwrap_or_else(rand::random);
    let routes = setting("COMBINATIONS_ROUTES").unwrap_or(2_000) as usize;
    println!("COMBINATIONS_SEED={seed}");
    let (site, mut rng) = (Site::start(), StdRng::seed_from_u64(seed));
    let (mut seen, mut combinations) = (BTreeSet::new(), Vec::new());
    while combinations.len() < routes {
        let combination = random_combination(&mut rng);
        if site.accepts(&combination) && seen.insert(combination.clone()) {
            combinations.push(combination);
        }
    }
    run(&site, combinations).await;
}

/// Favours the plain `service` action and the cache, because most policies interact through them.
fn random_combination(rng: &mut StdRng) -> Combination {
    let (actions, extras) = (samples::actions(), samples::extras());
    let action = if rng.random_bool(0.4) { actions[0] } else { actions.choose(rng).unwrap() };
    let caches: Vec<&Sample> = extras.iter().copied().filter(|sample| sample.caches).collect();
    let cache = caches.choose(rng).filter(|_| rng.random_bool(0.5)).copied();
    let count = rng.random_range(3..=RANDOM_SET_SIZE_MAX) - usize::from(cache.is_some());
    Combination::new(action, extras.sample(rng, count).copied().chain(cache))
}

async fn run(site: &Site, combinations: Vec<Combination>) {
    let (mut ledger, mut violations) = (Ledger::default(), Vec::new());
    // The transcripts of the routes with which other routes are compared.
    let mut references: HashMap<Combination, Transcript> = HashMap::new();
    let (mut routes, mut requests) = (0, 0);
    for batch in combinations.chunks(BATCH_ROUTES) {
        let needed: BTreeSet<Combination> = batch.iter().flat_map(comparison::references).collect();
        let missing = needed.iter().filter(|combination| !references.contains_key(combination));
        let visited: BTreeSet<&Combination> = batch.iter().chain(missing).collect();
        let named: Vec<_> =
            visited.into_iter().zip(routes..).map(|(route, number)| (format!("r{number}"), route)).collect();
        site.apply(&named);
        let mut reports = visit_all(site, &named).await;
        routes += named.len();
        requests += reports.iter().map(|(_, report)| report.sent.len()).sum::<usize>();
        violations.extend(ledger.check(site, &reports).await);
        for (combination, report) in &mut reports {
            violations.append(&mut report.violations);
            if needed.contains(combination) {
                references.insert((*combination).clone(), report.transcript.clone());
            }
        }
        for (combination, report) in reports.iter().filter(|(combination, _)| batch.contains(combination)) {
            violations.extend(comparison::check(site, combination, &report.transcript, &references));
        }
    }
    violations.extend(accounting::check_memory(site).await);
    assert!(violations.is_empty(), "{}", describe(&violations));
    println!(
        "{} combinations kept the rules, in {routes} routes and {requests} requests",
        combinations.len()
    );
}

async fn visit_all<'a>(site: &Site, routes: &[(String, &'a Combination)]) -> Vec<(&'a Combination, Report)> {
    let visitors = (0..CONCURRENT_VISITS).map(async |first| {
        let (mut client, mut reports) = (Client::connect(site).await, Vec::new());
        for (position, (name, combination)) in
            routes.iter().enumerate().skip(first).step_by(CONCURRENT_VISITS)
        {
            reports.push((
                *combination,
                rules::check_route(site, &mut client, name, combination, position).await,
            ));
        }
        reports
    });
    join_all(visitors).await.into_iter().flatten().collect()
}

/// Lists each broken rule with the examples that have the shortest routes.
fn describe(violations: &[Violation]) -> String {
    let mut by_rule: BTreeMap<&str, Vec<&Violation>> = BTreeMap::new();
    for violation in violations {
        by_rule.entry(violation.rule).or_default().push(violation);
    }
    let mut text = String::new();
    for (rule, mut examples) in by_rule {
        text += &format!("\nbroken {} times: {rule}\n", examples.len());
        examples.sort_by_key(|example| (example.route.len(), &example.route));
        examples.dedup_by_key(|example| &example.route);
        for example in examples.iter().take(EXAMPLES_PER_RULE) {
            text += &format!("  [{}] {}\n", example.route, example.detail);
        }
    }
    text
}
