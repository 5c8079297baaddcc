//! Checks that every request is counted, logged and billed exactly once, and that all reserved memory is returned.

use std::{
    collections::{BTreeMap, HashMap},
    fs::File,
    io::{Read, Seek, SeekFrom},
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::{
    client::Client,
    samples::{self, Combination, Login},
    site::{CONSUMER_ROUTE, Site, USERS},
    visit::{Report, Sent, Violation, Visit, get},
};
use crate::harness::{self, upstream::TIMEOUT};

/// A refund that arrives after its usage was reported pays for a later request. This many requests use up such refunds.
const SETTLING_REQUESTS: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The totals of all batches so far.
#[derive(Default)]
pub struct Ledger {
    /// The number of bytes of the access log that have been checked.
    log_position: u64,
    billed: BTreeMap<&'static str, u64>,
}

/// Repeats a check until it finds no problem, because the node reports a request only after its response.
async fn eventually(mut problem: impl FnMut() -> Option<String>) -> Option<String> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match problem() {
            Some(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            problem => return problem,
        }
    }
}

fn metrics(site: &Site) -> String {
    harness::get(site.admin(), "/metrics").unwrap().text()
}

/// Returns the labels and the value of each series of a metric.
pub fn series<'a>(metrics: &'a str, name: &'a str) -> impl Iterator<Item = (&'a str, u64)> {
    metrics.lines().filter_map(move |line| {
        let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
        (labels.is_empty() || labels.starts_with('{')).then(|| (labels, value.parse().unwrap()))
    })
}

impl Ledger {
    pub async fn check(&mut self, site: &Site, reports: &[(&Combination, Report)]) -> Vec<Violation> {
        let (consumers, settling) = send_settling_requests(site).await;
        let all = reports
            .iter()
            .map(|(combination, report)| (*combination, report))
            .chain([(&consumers, &settling)]);
        let sent: Vec<_> = all
            .flat_map(|(combination, report)| report.sent.iter().map(move |sent| (combination, sent)))
            .collect();
        for consumer in sent.iter().filter_map(|(_, sent)| sent.billed) {
            *self.billed.entry(consumer).or_default() += 1;
        }
        let mut violations = self.check_log(site, &sent).await;
        for (rule, problem) in [
            ("every request is counted once", eventually(|| counting_problem(site, reports)).await),
            ("every request is billed once, unless it reached no service", self.check_billing(site).await),
        ] {
            violations.extend(problem.map(|detail| Violation { rule, route: "all routes".into(), detail }));
        }
        // This check comes last, because a mirror receives its copy after the client has its response.
        for (combination, sent) in sent.iter().filter(|(_, sent)| sent.is_unauthorized) {
            violations.extend(site.services.received(&sent.id).first().map(|received| Violation {
                rule: "without credentials, nothing reaches a service",
                route: combination.to_string(),
                detail: format!("{received:?}"),
            }));
        }
        site.services.forget_requests();
        violations
    }

    async fn check_log(&mut self, site: &Site, sent: &[(&Combination, &Sent)]) -> Vec<Violation> {
        let (mut file, mut text) = (File::open(site.access_log()).unwrap(), String::new());
        file.seek(SeekFrom::Start(self.log_position)).unwrap();
        eventually(|| {
            self.log_position += file.read_to_string(&mut text).unwrap() as u64;
            (text.matches('\n').count() < sent.len()).then(String::new)
        })
        .await;
        let mut lines: HashMap<String, Vec<Value>> = HashMap::new();
        for line in text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
            lines.entry(line["request_id"].as_str().unwrap().to_owned()).or_default().push(line);
        }
        let mut violations = Vec::new();
        for (combination, sent) in sent {
            let lines = lines.remove(&sent.id).unwrap_or_default();
            if !matches!(&lines[..], [line] if describes(line, sent, site)) {
                let (rule, detail) =
                    ("every request is logged once and truly", format!("{sent:?}: {lines:?}"));
                violations.push(Violation { rule, route: combination.to_string(), detail });
            }
        }
        violations.extend(lines.values().map(|lines| Violation {
            rule: "only requests are logged",
            route: "unknown".into(),
            detail: format!("{lines:?}"),
        }));
        violations
    }

    /// Describes a difference between the node's usage and the expected usage. The ledger then continues from the node's
    /// totals, because every later batch would otherwise wait until the timeout for the same difference.
    async fn check_billing(&mut self, site: &Site) -> Option<String> {
        let problem = eventually(|| self.billing_problem(site)).await?;
        for (consumer, expected) in &mut self.billed {
            *expected = used_by(site, consumer);
        }
        Some(problem)
    }

    fn billing_problem(&self, site: &Site) -> Option<String> {
        self.billed.iter().find_map(|(consumer, expected)| {
            let used = used_by(site, consumer);
            (used != *expected).then(|| format!("{consumer} has used {used} instead of {expected}"))
        })
    }
}

fn used_by(site: &Site, consumer: &str) -> u64 {
    let (_, usage) = harness::json(site.admin(), "GET", &format!("/v1/consumers/{consumer}/usage"), "");
    [&usage, &usage["previous"][0]].iter().filter_map(|period| period["used"].as_u64()).sum()
}

fn describes(line: &Value, sent: &Sent, site: &Site) -> bool {
    let has_reached_service = site.services.received(&sent.id).iter().any(|request| !request.is_mirrored);
    let is_responder_right = match line["responder"].as_str() {
        Some("cache") => sent.is_cache_hit,
        Some("service") => !sent.is_cache_hit && line["service_status"] == sent.status,
        // The gateway replaces only the errors of a service.
        Some("gateway") => !sent.is_cache_hit && (!has_reached_service || sent.status >= 500),
        _ => false,
    };
    line["status"] == sent.status
        && line["route"] == json!(sent.route)
        && line["service_status"].is_u64() == has_reached_service
        && is_responder_right
}

async fn send_settling_requests(site: &Site) -> (Combination, Report) {
    let consumers = samples::extras().into_iter().filter(|sample| sample.login == Some(Login::ConsumerKey));
    let (combination, mut client) =
        (Combination::new(samples::actions()[0], consumers), Client::connect(site).await);
    let mut visit = Visit::begin(site, &mut client, CONSUMER_ROUTE, &combination, 0).await;
    for user in USERS.into_iter().cycle().take(USERS.len() * SETTLING_REQUESTS) {
        assert_eq!(visit.send(get(user, "empty")).await.status, 204);
    }
    let report = visit.report;
    (combination, report)
}

fn counting_problem(site: &Site, reports: &[(&Combination, Report)]) -> Option<String> {
    let (metrics, mut counted) = (metrics(site), HashMap::<&str, u64>::new());
    for (labels, count) in series(&metrics, "gogate_requests_total") {
        *counted.entry(labels.split_once("route=\"").unwrap().1.split('"').next().unwrap()).or_default() +=
            count;
    }
    reports.iter().find_map(|(combination, report)| {
        let route = report.sent[0].route.as_deref();
        let sent = report.sent.iter().filter(|sent| sent.route.as_deref() == route).count() as u64;
        let counted = counted.get(route?).copied();
        (counted != Some(sent))
            .then(|| format!("[{combination}] {counted:?} requests are counted instead of {sent}"))
    })
}

/// Checks that all memory is returned. This may take a few seconds, until the node's cache of static files has expired
/// and its idle connections to services have closed.
pub async fn check_memory(site: &Site) -> Option<Violation> {
    site.purge(json!({ "all": true })).await;
    let detail = eventually(|| memory_problem(site)).await?;
    Some(Violation { rule: "all reserved memory is returned", route: "all routes".into(), detail })
}

fn memory_problem(site: &Site) -> Option<String> {
    let metrics = metrics(site);
    assert!(series(&metrics, "gogate_reserved_bytes").count() > 0);
    // The tables of rate limits and the cache of verified tokens outlast their requests.
    let is_lasting = |labels: &str| ["rate_limits", "tokens"].iter().any(|kind| labels.contains(kind));
    ["gogate_reserved_bytes", "gogate_cache_bytes"].into_iter().find_map(|name| {
        series(&metrics, name)
            .find(|(labels, bytes)| *bytes > 0 && !is_lasting(labels))
            .map(|(labels, bytes)| format!("{name}{labels} is {bytes}"))
    })
}
