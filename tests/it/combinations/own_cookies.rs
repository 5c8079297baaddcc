//! Checks that the gateway's own cookies have only their intended effect, with every policy.

use super::{
    client::Client,
    describe,
    samples::Combination,
    site::{Site, USERS, route_entry},
    visit::{STRANGER, Visit, get},
};

#[tokio::test]
async fn a_sticky_cookie_is_set_by_hits_and_does_not_disable_the_cache() {
    let site = Site::start();
    let combinations = site.combinations_with("sticky-service", "cache-all");
    let public = combinations.iter().filter(|combination| !combination.has_login());
    let routes: Vec<_> = public.enumerate().map(|(number, own)| (format!("r{number}"), own)).collect();
    site.apply(&routes);
    let (mut client, mut violations) = (Client::connect(&site).await, Vec::new());
    for (position, (route, combination)) in routes.iter().enumerate() {
        let mut visit = Visit::begin(&site, &mut client, route, combination, position).await;
        let first = visit.send_over_all_protocols(get(STRANGER, "plain")).await;
        let again = visit.send(get(STRANGER, "plain").header("cookie", &first.cookies[0])).await;
        let problem = (!again.is_cache_hit() || !again.cookies.is_empty())
            .then(|| format!("{:?} {:?}", again.cache_status, again.cookies));
        visit.check("a client with only the sticky cookie gets a hit, and keeps its cookie", problem);
        violations.append(&mut visit.report.violations);
    }
    assert!(violations.is_empty(), "{}", describe(&violations));
}

#[tokio::test]
async fn a_session_is_not_accepted_by_a_policy_that_requests_tokens_for_another_api() {
    let site = Site::start();
    let combinations = site.combinations_with("service", "oidc");
    let routes: Vec<(String, &Combination)> =
        combinations.iter().enumerate().map(|(number, own)| (format!("r{number}"), own)).collect();
    let with_neighbour = |(name, combination): &(String, &Combination)| {
        let entry = route_entry(name, combination);
        let neighbour =
            entry.replace("name: ", "name: payroll-").replace("methods:", "path: /site/payroll, methods:");
        neighbour.replace("oidc", "payroll") + &entry
    };
    site.apply_edited(routes.iter().map(with_neighbour).collect(), |document| {
        let policy = document.lines().find(|line| line.starts_with("  oidc:")).unwrap();
        let other = policy
            .replacen("oidc", "payroll", 1)
            .replace("hush", "hush, login_parameters: { resource: payroll }");
        document.replace(policy, &format!("{policy}\n{other}"))
    });
    let (mut client, mut violations) = (Client::connect(&site).await, Vec::new());
    for (position, (route, combination)) in routes.iter().enumerate() {
        let mut visit = Visit::begin(&site, &mut client, route, combination, position).await;
        visit.send(get(USERS[0], "article")).await;
        let status = visit.send_to_neighbour(get(USERS[0], "payroll")).await.status;
        visit.check(
            "a service receives only tokens from a login with its own parameters",
            (status != 401).then(|| format!("status {status}")),
        );
        violations.append(&mut visit.report.violations);
    }
    assert!(violations.is_empty(), "{}", describe(&violations));
}
