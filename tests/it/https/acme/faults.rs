//! Drives the order logic in simulated time against a CA that fails, delays or loses responses.

use std::{sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use gogate::{
    config::{
        certificates::ValidatedCertificate,
        check,
        document::{Acme, Certificate},
        sha256_hex,
    },
    control::certificates::{Attempt, AttemptOutcome, Environment},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::simulated_ca::{CaRequest, DOMAIN, Fault, START, STEPS, Simulation, date};
use crate::harness::acme_server::SECONDS_PER_DAY as DAY;

const HOUR: i64 = 3600;
const DIRECTORY: &str = "https://first.invalid/directory";
const FALLBACK: &str = ", fallback: 'https://second.invalid/directory'";
const SERVER_ERROR: Fault = Fault::Reject(500, "serverInternal", None);
const FAULTS: [Fault; 18] = [
    Fault::LoseRequest,
    Fault::LoseResponse,
    Fault::Delay(24),
    Fault::Delay(1000),
    SERVER_ERROR,
    Fault::Reject(503, "serverInternal", Some(6 * HOUR)),
    Fault::Reject(429, "rateLimited", Some(HOUR)),
    Fault::Reject(400, "badNonce", None),
    Fault::Reject(404, "malformed", None),
    Fault::Reject(403, "unauthorized", None),
    Fault::Html(502),
    Fault::Html(200),
    Fault::DeactivateAccounts,
    Fault::FailValidation,
    Fault::Work(720),
    Fault::Work(365 * DAY),
    Fault::IssueExpired,
    Fault::IssueForOtherDomain,
];
/// Let's Encrypt's rate limits, which are token buckets: the event, the capacity, and the time to refill the
/// whole bucket.
const RATE_LIMITS: [(&str, i64, i64); 4] = [
    ("account", 10, 3 * HOUR),
    ("order", 300, 3 * HOUR),
    ("failed validation", 5, HOUR),
    ("certificate", 5, 7 * DAY),
];

struct Scenario {
    simulation: Arc<Simulation>,
    acme: Acme,
    /// If set, some attempts are cancelled midway, as when the leader crashes.
    crashes: Option<StdRng>,
}

impl Scenario {
    fn new(keys: &str) -> Self {
        let text = format!(
            "certificates: {{ a: {{ acme: {{ domains: [{DOMAIN}], directory: '{DIRECTORY}'{keys} }} }} }}"
        );
        let Some(Certificate::Acme { acme, .. }) = check::document(&text).unwrap().certificates.remove("a")
        else {
            panic!("{text}")
        };
        Self { simulation: Arc::new(Simulation::new()), acme: *acme, crashes: None }
    }

    fn inject(&self, faults: impl FnMut(&CaRequest) -> Option<Fault> + Send + 'static) {
        self.simulation.world().faults = Some(Box::new(faults));
    }

    /// Applies `fault` to the next `count` requests for `step`.
    fn fail(&self, step: &'static str, fault: Fault, count: usize) {
        let mut faults = std::iter::repeat_n(fault, count);
        self.inject(move |request| if request.step == step { faults.next() } else { None });
    }

    fn record(&self) -> Value {
        serde_json::from_slice(&self.simulation.read("certificates/a").unwrap_or_default().1)
            .unwrap_or_default()
    }

    fn count(&self, kind: &str) -> usize {
        self.simulation.world().events.iter().filter(|event| event.2 == kind).count()
    }

    fn request_renewal(&self) {
        let replaced = self.record()["issued"]["chain"].as_str().map(sha256_hex).unwrap_or_default();
        self.simulation.world().store("renewals/a", replaced.as_bytes());
    }

    /// Runs attempts as they become due, and returns whether a certificate is issued within `seconds`.
    /// Asserts after each attempt that the stored certificate is unchanged, or replaced by a valid
    /// certificate that expires no earlier.
    async fn issues_within(&mut self, seconds: i64) -> bool {
        let (deadline, before) = (self.simulation.now() + seconds, self.record()["issued"]["chain"].clone());
        let parse = |issued: &Value| {
            ValidatedCertificate::new(issued["chain"].as_str()?, issued["key"].as_str()?).ok()
        };
        let old = parse(&self.record()["issued"]);
        while self.simulation.now() < deadline {
            let uptime = self.crashes.as_mut().map_or(100_000, |random| 1 << random.random_range(0..20_u32));
            let attempt = Attempt::new(self.simulation.clone(), "a".into(), self.acme.clone());
            let outcome = timeout(Duration::from_secs(uptime), attempt.run()).await.ok().map(Result::unwrap);
            let (record, now) = (self.record(), self.simulation.now());
            if outcome == Some(AttemptOutcome::Issued) {
                let new = parse(&record["issued"]).unwrap();
                assert!(new.covers(DOMAIN) && new.is_valid_at(now));
                assert!(old.is_none_or(|old| old.not_after() <= new.not_after()));
                return now <= deadline || self.crashes.is_some();
            }
            assert_eq!(record["issued"]["chain"], before);
            let next = record["next_step"].as_i64().unwrap_or(0).min(deadline);
            sleep(Duration::from_secs((next - now).max(1).unsigned_abs())).await;
        }
        false
    }

    /// Returns the first event that exceeded one of Let's Encrypt's rate limits.
    fn exceeded_limit(&self) -> Option<(i64, String, &'static str)> {
        let mut full_at = std::collections::HashMap::new();
        let events = self.simulation.world().events.clone();
        events.into_iter().find(|(at, host, kind)| {
            let Some(&(_, capacity, period)) = RATE_LIMITS.iter().find(|limit| limit.0 == *kind) else {
                return false;
            };
            let full_at: &mut i64 = full_at.entry((host.clone(), *kind)).or_default();
            *full_at = (*full_at).max(*at) + period / capacity;
            *full_at - at > period
        })
    }
}

/// In each round, every pair of step and fault dominates one seed. Random faults are added to it.
#[tokio::test(start_paused = true)]
async fn a_certificate_arrives_within_rate_limits_once_the_ca_behaves() {
    let rounds = if std::env::var_os("RELEASE_RUN").is_some_and(|value| value == "true") { 10 } else { 1 };
    for seed in 0..rounds * STEPS.len() * FAULTS.len() {
        let mut random = StdRng::seed_from_u64(seed as u64);
        let mut scenario = Scenario::new(if random.random_bool(0.3) { FALLBACK } else { "" });
        if random.random_bool(0.5) {
            assert!(scenario.issues_within(10).await);
            sleep(Duration::from_secs((61 * DAY).unsigned_abs())).await;
        }
        let (step, fault) = (STEPS[seed % STEPS.len()], FAULTS[seed / STEPS.len() % FAULTS.len()]);
        let (noise, outage) =
            ([0.0, 0.1, 0.4][random.random_range(0..3_usize)], 60_i64 << random.random_range(0..10_u32));
        scenario.crashes = Some(StdRng::seed_from_u64(random.random()));
        scenario.inject(move |request| match random.random_bool(noise) {
            true => Some(FAULTS[random.random_range(0..FAULTS.len())]),
            false => (request.step == step).then_some(fault),
        });
        let is_issued = scenario.issues_within(outage).await;
        scenario.crashes = None;
        scenario.inject(|_| None);
        // After three wasted certificates, the next order waits until the CA allows another duplicate.
        let bound = if scenario.count("certificate") >= 3 { 48 * HOUR } else { 13 * HOUR };
        assert!(is_issued || scenario.issues_within(bound).await, "seed {seed}: {}", scenario.record());
        assert_eq!(scenario.exceeded_limit(), None, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn weeks_of_failures_stay_within_the_rate_limits() {
    for (step, fault) in [
        ("challenge", Fault::FailValidation),
        ("finalize", Fault::IssueExpired),
        ("certificate", SERVER_ERROR),
        ("order", Fault::DeactivateAccounts),
    ] {
        let mut scenario = Scenario::new("");
        scenario.fail(step, fault, usize::MAX);
        assert!(!scenario.issues_within(14 * DAY).await);
        assert_eq!(scenario.exceeded_limit(), None, "{step}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_ca_needs_only_one_order() {
    for (step, fault, seconds) in [
        ("new-order", Fault::Delay(80), 90),
        ("finalize", Fault::Work(720), 800),
        ("finalize", Fault::LoseResponse, 10),
    ] {
        let mut scenario = Scenario::new("");
        scenario.fail(step, fault, usize::MAX);
        assert!(scenario.issues_within(seconds).await, "{fault:?}");
        assert_eq!(scenario.count("order"), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_hanging_or_lost_order_is_replaced() {
    for (step, fault, count, seconds) in [
        ("challenge", Fault::Work(DAY), 1, 700),
        ("order", Fault::Html(404), 1, 10),
        ("order", SERVER_ERROR, 4, 30),
    ] {
        let mut scenario = Scenario::new("");
        scenario.fail(step, fault, count);
        assert!(scenario.issues_within(seconds).await, "{fault:?}");
        assert_eq!(scenario.count("order"), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_response_does_not_use_up_a_one_time_binding() {
    let mut scenario = Scenario::new(", account: { key_id: k, hmac: c2VjcmV0 }");
    scenario.simulation.world().binds_once = true;
    scenario.fail("new-account", Fault::LoseResponse, 2);
    assert!(scenario.issues_within(10).await);
}

#[tokio::test(start_paused = true)]
async fn a_renewal_replaces_a_deactivated_account_and_omits_a_rejected_replaces() {
    let mut scenario = Scenario::new("");
    assert!(scenario.issues_within(10).await);
    scenario.simulation.world().accounts[0].1 = false;
    scenario.inject(|request| request.payload["replaces"].is_string().then_some(SERVER_ERROR));
    scenario.request_renewal();
    assert!(scenario.issues_within(1).await);
    assert_eq!(scenario.count("account"), 2);
}

#[tokio::test(start_paused = true)]
async fn the_fallback_ca_takes_over_after_a_long_retry_after() {
    let mut scenario = Scenario::new(FALLBACK);
    scenario.fail("order", Fault::Reject(503, "serverInternal", Some(6 * HOUR)), 1);
    assert!(scenario.issues_within(10).await);
    assert_eq!(scenario.record()["issued"]["directory"], "https://second.invalid/directory");
}

#[tokio::test(start_paused = true)]
async fn a_failing_renewal_is_retried_shortly_before_the_expiry() {
    for (lifetime, margin) in [(100, 10), (DAY, 60), (6 * DAY, HOUR)] {
        let mut scenario = Scenario::new("");
        scenario.simulation.world().lifetime = lifetime;
        assert!(scenario.issues_within(10).await);
        scenario
            .inject(move |request| (request.at < START + lifetime - margin).then_some(Fault::FailValidation));
        assert!(scenario.issues_within(lifetime - 1).await, "{lifetime}");
        assert!(lifetime <= DAY || scenario.exceeded_limit().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_information_is_fetched_again_soon_after_an_error() {
    let mut scenario = Scenario::new("");
    assert!(scenario.issues_within(10).await);
    scenario.simulation.world().revoked = 1;
    scenario.fail("ari", SERVER_ERROR, 2);
    assert!(scenario.issues_within(60).await);
}

#[tokio::test(start_paused = true)]
async fn the_whole_problem_is_reported_for_every_step() {
    let long: &'static str = "x".repeat(3000).leak();
    for step in ["directory", "nonce", "new-account", "new-order", "authz", "finalize"] {
        let mut scenario = Scenario::new("");
        scenario.fail(step, Fault::Reject(503, long, None), usize::MAX);
        assert!(!scenario.issues_within(1).await);
        assert!(
            scenario.record()["error"]
                .as_str()
                .unwrap()
                .contains(&format!("\"it is {long}\" ({long}, status: 503)")),
            "{step}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_changed_profile_causes_an_order_that_requests_it() {
    let mut scenario = Scenario::new("");
    assert!(scenario.issues_within(10).await);
    scenario.acme.profile = Some("shortlived".into());
    scenario.inject(|request| {
        (request.step == "new-order" && request.payload["profile"] != "shortlived").then_some(SERVER_ERROR)
    });
    assert!(scenario.issues_within(10).await && !scenario.issues_within(DAY).await);
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_account_is_reported_and_not_replaced() {
    let (mut scenario, name) =
        (Scenario::new(""), format!("accounts/{}", sha256_hex(format!("{DIRECTORY} "))));
    let revision = scenario.simulation.world().store(&name, b"?");
    assert!(!scenario.issues_within(HOUR).await);
    assert!(scenario.record()["error"].as_str().unwrap().contains("cannot read the record"));
    assert_eq!((scenario.simulation.read(&name).unwrap().0, scenario.count("account")), (revision, 0));
}

#[tokio::test(start_paused = true)]
async fn a_certificate_and_an_account_in_the_encoding_of_0_3_0_are_kept() {
    let (mut scenario, key) =
        (Scenario::new(""), rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let mut params = rcgen::CertificateParams::new([DOMAIN.to_owned()]).unwrap();
    (params.not_before, params.not_after) = (date(START), date(START + 90 * DAY));
    let settings = sha256_hex(format!(
        "Acme {{ domains: [\"{DOMAIN}\"], email: None, directory: Some(Url(\"{DIRECTORY}\")), fallback: None, \
         challenge: None, dns: None, ca_file: None, account: None }} None None"
    ));
    let issued = json!({
        "chain": params.self_signed(&key).unwrap().pem(), "key": key.serialize_pem(), "directory": DIRECTORY,
        "domains": [DOMAIN], "at": START, "after_revision": 0, "short_lived": 0,
    });
    let record = json!({ "issued": issued, "settings": settings, "next_step": START + HOUR });
    let key_pkcs8 = BASE64_URL_SAFE_NO_PAD.encode(key.serialize_der());
    let account =
        json!({ "id": "https://first.invalid/account/0", "key_pkcs8": key_pkcs8, "directory": DIRECTORY });
    for (name, value) in [
        ("certificates/a".to_owned(), &record),
        (format!("accounts/{}", sha256_hex(format!("{DIRECTORY} "))), &account),
    ] {
        scenario.simulation.world().store(&name, value.to_string().as_bytes());
    }
    scenario.simulation.world().accounts.push((Value::Null, true));
    assert!(!scenario.issues_within(HOUR / 2).await);
    assert_eq!(scenario.record(), record, "the fingerprint is unchanged, so the record is not even due");
    assert!(!scenario.issues_within(58 * DAY).await && scenario.issues_within(3 * DAY).await);
    assert_eq!((scenario.count("order"), scenario.count("account")), (1, 0));
}
