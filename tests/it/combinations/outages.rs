//! Checks that `stale_if_error` keeps a page available while its service is down, with every policy and action.

use regex::Regex;

use super::{
    client::Client,
    describe,
    samples::{self, Combination},
    site::{Site, USERS, route_entry},
    visit::{Visit, get},
};
use crate::harness::free_address;

/// Lets each of `users` load a page, stops the services while `edit` changes the document, and lets the first user load the page again.
async fn check_outage(rule: &'static str, users: &[&'static str], edit: impl Fn(String) -> String) {
    let site = Site::start();
    let mut combinations = site.combinations_with("service", "cache-all");
    let forwarding = samples::actions().into_iter().filter(|action| action.reaches_service);
    combinations.extend(forwarding.map(|action| Combination::new(action, [samples::named("cache-all")])));
    let routes: Vec<_> =
        combinations.iter().enumerate().map(|(number, own)| (format!("r{number}"), own)).collect();
    site.apply(&routes);
    let mut clients = Vec::new();
    for _ in &routes {
        clients.push(Client::connect(&site).await);
    }
    let mut visits = Vec::new();
    for (position, (client, (route, combination))) in clients.iter_mut().zip(&routes).enumerate() {
        let mut visit = Visit::begin(&site, client, route, combination, position).await;
        for user in users {
            visit.send(get(user, "news")).await;
        }
        visits.push(visit);
    }
    let endpoints = Regex::new(r"(?m)^(  (app|h2c|sticky|fpm): \{) endpoints: \[.*?\]").unwrap();
    let stopped = format!("$1 endpoints: ['{}']", free_address());
    let entries = routes.iter().map(|(name, combination)| route_entry(name, combination)).collect();
    site.apply_edited(entries, |document| edit(endpoints.replace_all(&document, &stopped).into_owned()));
    let mut violations = Vec::new();
    for mut visit in visits {
        let page = visit.send(get(users[0], "news")).await;
        let is_stale = page.status == 200
            && page.cache_status.as_ref().is_some_and(|status| status.contains("stale-if-error"));
        visit.check(rule, (!is_stale).then(|| format!("{} {:?}", page.status, page.cache_status)));
        violations.append(&mut visit.report.violations);
    }
    assert!(violations.is_empty(), "{}", describe(&violations));
}

#[tokio::test]
async fn a_personal_page_does_not_remove_the_stale_page_of_others() {
    check_outage("a personal page does not remove the stale page", &USERS, |document| document).await;
}

#[tokio::test]
async fn a_stale_page_survives_longer_times_in_its_policy() {
    let extend =
        |document: String| document.replace("ttl: 1h, stale_if_error: 1h", "ttl: 2h, stale_if_error: 24h");
    check_outage("longer times keep the stale page", &USERS[..1], extend).await;
}

#[tokio::test]
async fn a_stale_page_is_served_instead_of_holding_the_request() {
    // The client gives up before this hold ends.
    let hold = |document: String| document.replace("{ endpoints:", "{ timeouts: { hold: 5m }, endpoints:");
    check_outage("a request with a stale page is not held", &USERS[..1], hold).await;
}
