//! Tests ACME certificate orders against a CA that works, is down, stalls, misissues or applies rate limits.

mod faults;
mod on_demand;
mod simulated_ca;
mod store;

use std::{
    io::Write,
    net::{SocketAddr, TcpStream},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use gogate::config::certificates::for_service;
use serde_json::{Value, json};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, pki_types::ServerName};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::harness::{
    Program, TestCluster, TestService,
    acme_server::{AcmeServer, Misissuance, SECONDS_PER_DAY},
    call, eventually, free_address, get, gogate, has_metric, json, run,
};

const TIMEOUT: Duration = Duration::from_secs(90);
const HOST: &str = "shop.example.com";

/// A cluster with a plaintext listener `web` and a TLS listener `secure`, and a CA that validates challenges
/// at every node.
struct AcmeFixture {
    cluster: TestCluster,
    secure: Vec<SocketAddr>,
    ca: AcmeServer,
}

/// The certificate that a TLS handshake presents to a client.
#[derive(Debug, Clone, PartialEq)]
struct ServedCertificate {
    issuer: String,
    der: Vec<u8>,
}

impl AcmeFixture {
    fn start(nodes: usize) -> Self {
        Self::start_with(nodes, |_| String::new())
    }

    /// Starts a cluster and a mock CA, appending the lines that `more` returns to each node's configuration
    /// file.
    fn start_with(nodes: usize, more: impl Fn(usize) -> String) -> Self {
        let mut cluster = TestCluster::prepare(nodes);
        let secure: Vec<SocketAddr> = (0..nodes).map(|_| free_address()).collect();
        for (node, address) in secure.iter().enumerate() {
            let file = std::fs::read_to_string(cluster.file(node)).unwrap() + &more(node);
            std::fs::write(
                cluster.file(node),
                file.replace("{ web:", &format!("{{ secure: \"{address}\", web:")),
            )
            .unwrap();
            cluster.start_node(node);
        }
        cluster.wait_until_ready();
        let ca = AcmeServer::start();
        ca.state().checks_at = (0..nodes).map(|node| cluster.web(node)).collect();
        Self { cluster, secure, ca }
    }

    /// Applies a document with extra `keys` in the listener's `acme` section and extra `routes` after the
    /// route for [`HOST`].
    fn apply(&self, keys: &str, routes: &str) {
        self.apply_tls(
            &format!("acme: {{ directory: '{}', challenge: http-01{keys} }}", self.ca.directory()),
            routes,
            "",
        );
    }

    fn apply_tls(&self, tls: &str, routes: &str, more: &str) {
        let document = format!(
            "listeners:\n  web: {{ address: '127.0.0.1:80' }}\n  secure: {{ address: '127.0.0.1:443', tls: {{ {tls} }} }}\n\
             routes: [{{ name: shop, match: {{ host: {HOST} }}, respond: {{ body: shop }} }}{routes}]\n{more}"
        );
        self.cluster.apply(0, &document);
    }

    /// Waits until the first certificate is in `state`, and returns its entry in the admin API.
    #[track_caller]
    fn await_state(&self, state: &str) -> Value {
        eventually(TIMEOUT, state, || {
            let listed =
                get(self.cluster.admin(0), "/v1/certificates").map_err(|error| error.to_string())?.json();
            if listed[0]["state"] == state { Ok(listed[0].clone()) } else { Err(listed.to_string()) }
        })
    }

    #[track_caller]
    fn await_requests(&self, path: &str, count: usize) {
        let enough = || {
            (self.ca.request_count(path) >= count)
                .then_some(())
                .ok_or_else(|| format!("{:?}", self.ca.state().requests))
        };
        eventually(TIMEOUT, path, enough);
    }

    fn served_certificate(&self, node: usize) -> ServedCertificate {
        served_certificate(self.secure[node], HOST, None).unwrap()
    }

    fn request_renewal(&self, node: usize) -> (u16, Value) {
        let path = format!("/v1/certificates/{HOST}/renew?timeout=25s");
        json(self.cluster.admin(node), "POST", &path, "")
    }

    fn restart(&mut self, node: usize) {
        self.cluster.kill(node);
        self.cluster.start_node(node);
        self.cluster.wait_until_ready();
    }

    /// Sends a plaintext GET. Returns the status and the `Location` header, or the body if there is no such
    /// header.
    fn get_plaintext(&self, host: &str, path: &str) -> (u16, String) {
        let response = call(self.cluster.web(0), "GET", path, &[("Host", host)], "").unwrap();
        (response.status, response.header("location").map_or_else(|| response.text(), str::to_owned))
    }
}

/// Returns the certificate served for `host`, verifying it against the PEM CA certificate `root` if given.
fn served_certificate(
    address: SocketAddr,
    host: &str,
    root: Option<&str>,
) -> Result<ServedCertificate, String> {
    let config: Arc<ClientConfig> = for_service(root.is_some(), root, None, &[]).unwrap();
    let mut session = ClientConnection::new(config, ServerName::try_from(host.to_owned()).unwrap()).unwrap();
    let mut tcp = TcpStream::connect(address).map_err(|error| error.to_string())?;
    tcp.set_read_timeout(Some(TIMEOUT)).unwrap();
    session.complete_io(&mut tcp).and_then(|_| tcp.flush()).map_err(|error| error.to_string())?;
    let der = session.peer_certificates().unwrap()[0].to_vec();
    Ok(ServedCertificate { issuer: X509Certificate::from_der(&der).unwrap().1.issuer().to_string(), der })
}

fn json_str(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[test]
fn nodes_serve_a_self_signed_certificate_until_the_ca_issues() {
    let mut site = AcmeFixture::start(3);
    site.ca.state().is_down = true;
    site.apply(", email: ops@example.com", "");
    assert!(site.served_certificate(1).issuer.contains("self-signed until the CA has issued"));
    let failing = site.await_state("failing");
    assert!(
        json_str(&failing["error"]).contains("the CA cannot be used") && failing["next_attempt"].is_string(),
        "{failing}"
    );
    // Poll, because a node of a new cluster first reports that it is waiting for the secrets key.
    eventually(TIMEOUT, "n1 says what it shows", || {
        let problem = site.await_state("failing")["nodes"]["n1"]["problem"].take();
        json_str(&problem).contains("self-signed").then_some(()).ok_or_else(|| problem.to_string())
    });
    assert_eq!(failing["not_after"], Value::Null);

    site.ca.state().is_down = false;
    let active = site.await_state("active");
    assert_eq!(
        (&active["name"], &active["domains"], &active["source"]),
        (&json!(HOST), &json!([HOST]), &json!("acme"))
    );
    assert_eq!((&active["error"], &active["directory"]), (&Value::Null, &json!(site.ca.directory())));
    let first = site.served_certificate(0);
    assert_eq!(first.issuer, site.ca.name());
    assert_eq!([site.served_certificate(1), site.served_certificate(2)], [first.clone(), first.clone()]);
    assert_eq!(site.ca.state().accounts[0]["contact"], json!(["mailto:ops@example.com"]));
    let metrics = get(site.cluster.admin(2), "/metrics").unwrap().text();
    assert!(has_metric(&metrics, &format!("gogate_acme_failures{{certificate=\"{HOST}\"}} 0")), "{metrics}");

    // A node that restarts without a quorum serves the stored certificate from its first handshake.
    (0..3).for_each(|node| site.cluster.kill(node));
    site.cluster.start_node(1);
    assert_eq!(eventually(TIMEOUT, "it listens", || served_certificate(site.secure[1], HOST, None)), first);
    assert_eq!(site.ca.request_count("/finalize"), 1);
}

#[test]
fn an_order_requests_the_configured_profile() {
    let site = AcmeFixture::start(1);
    site.apply(", profile: shortlived", "");
    site.await_state("active");
    assert_eq!(site.ca.state().orders[0].profile, "shortlived");
}

#[test]
fn new_leader_resumes_an_order_at_every_step() {
    let mut site = AcmeFixture::start(3);
    let steps = ["/order", "/challenge", "/finalize", "/certificate"];
    site.ca.state().stalls = Some(steps[0]);
    site.apply("", "");
    site.await_requests(steps[0], 1);
    // The CA may have received several account or order requests already, because a new leader repeats a
    // request whose response the previous leader had not stored.
    let placed = ["/new-account", "/new-order"].map(|path| site.ca.request_count(path));
    for (index, step) in steps.into_iter().enumerate() {
        site.await_requests(step, 1);
        let leader = site.cluster.leader();
        site.cluster.kill(leader);
        let mut state = site.ca.state();
        state.stalls = steps.get(index + 1).copied();
        state.checks_at = (0..3).filter(|node| *node != leader).map(|node| site.cluster.web(node)).collect();
        drop(state);
        site.cluster.start_node(leader);
        site.cluster.wait_until_ready();
    }
    site.await_state("active");
    assert_eq!(
        ["/new-account", "/new-order", "/challenge", "/finalize"].map(|path| site.ca.request_count(path)),
        [placed[0], placed[1], 1, 1]
    );
    assert!((0..3).all(|node| site.served_certificate(node).issuer == site.ca.name()));
}

#[test]
fn validation_is_requested_only_when_every_live_node_can_answer() {
    // Each node has a different secrets key, so that only the leader can decrypt the order.
    let keys = tempfile::tempdir().unwrap();
    let file = |node: usize| keys.path().join(node.to_string());
    (0..3).for_each(|node| std::fs::write(file(node), node.to_string().repeat(64)).unwrap());
    let site =
        AcmeFixture::start_with(3, |node| format!("secrets: {{ key_file: '{}' }}\n", file(node).display()));
    site.apply("", "");
    let has_key = eventually(TIMEOUT, "the leader names the nodes that it waits for", || {
        let reports_waiting = |node: &usize| {
            get(site.cluster.admin(*node), "/v1/certificates")
                .unwrap()
                .text()
                .contains("cannot answer its challenge")
        };
        (0..3).find(reports_waiting).ok_or_else(|| format!("{:?}", site.ca.state().requests))
    });
    assert_eq!(site.ca.request_count("/challenge"), 0);
    for node in (0..3).filter(|node| *node != has_key) {
        std::fs::copy(file(has_key), file(node)).unwrap();
    }
    site.await_state("active");
    assert_eq!(site.ca.request_count("/challenge"), 1);
}

#[test]
fn leader_that_cannot_decrypt_certificates_transfers_leadership() {
    let keys = tempfile::tempdir().unwrap();
    let file = |node: usize| keys.path().join(node.to_string());
    (0..3).for_each(|node| std::fs::write(file(node), "a".repeat(64)).unwrap());
    let mut site =
        AcmeFixture::start_with(3, |node| format!("secrets: {{ key_file: '{}' }}\n", file(node).display()));
    site.apply_tls("acme: { directory: internal }", "", "");
    site.await_state("active");
    site.cluster.kill(2);
    std::fs::write(file(2), "b".repeat(64)).unwrap();
    site.cluster.start_node(2);
    site.cluster.wait_until_ready();
    eventually(TIMEOUT, "n3 leads, and hands over", || {
        if site.cluster.log(2).contains("another one is asked to lead") {
            return Ok(());
        }
        if site.cluster.leader() != 2 {
            let nodes = site.cluster.status(0)?["nodes"].as_array().cloned().unwrap_or_default();
            let id = nodes.iter().find(|node| node["name"] == "n3").map(|node| node["id"].to_string());
            site.cluster
                .cli(Some(0), &["cluster", "transfer-leader", id.unwrap_or_default().trim_matches('"')]);
        }
        std::thread::sleep(Duration::from_millis(200));
        Err(site.cluster.log(2))
    });
    eventually(TIMEOUT, "the others know why", || {
        let listed = get(site.cluster.admin(0), "/v1/certificates").unwrap().json();
        let problem = json_str(&listed[0]["nodes"]["n3"]["problem"]).to_owned();
        if problem.contains("secrets.") { Ok(()) } else { Err(problem) }
    });
}

#[test]
fn certificate_with_extra_names_is_accepted() {
    let site = AcmeFixture::start(1);
    site.ca.state().has_ari = true;
    site.ca.state().misissuance = Some(Misissuance::MoreDomains);
    site.apply("", "");
    site.await_requests("/ari", 1);
    assert_eq!(site.ca.state().orders.len(), 1);
}

#[test]
fn plaintext_requests_redirect_unless_a_route_names_the_listener() {
    let site = AcmeFixture::start(1);
    let routes = format!(
        ", {{ name: plain, listeners: [web], match: {{ host: {HOST}, path: /plain }}, respond: {{ body: plain }} }}\
         , {{ name: only, listeners: [secure], match: {{ host: only.example.com }}, respond: {{}} }}\
         , {{ name: any, match: {{ host: '*.any.example.com' }}, respond: {{}} }}, {{ name: rest, respond: {{ body: rest }} }}"
    );
    site.apply_tls("acme: { directory: internal }", &routes, "");
    let (web, secure) = (site.cluster.web(0).port(), site.secure[0].port());
    for (host, path, status, expected) in [
        (HOST, "/a//b?c=%2F", 308, format!("https://{HOST}/a//b?c=%2F")),
        (&*format!("SHOP.example.com.:{web}"), "/", 308, format!("https://{HOST}:{secure}/")),
        (HOST, "/plain", 200, "plain".into()),
        (HOST, "/plain/../secret", 308, format!("https://{HOST}/plain/../secret")),
        ("only.example.com", "/", 308, "https://only.example.com/".into()),
        ("a.b.any.example.com", "/", 308, "https://a.b.any.example.com/".into()),
        ("other.example.com", "/", 200, "rest".into()),
        // An unknown challenge token is routed normally, because it may belong to another ACME client.
        ("other.example.com", "/.well-known/acme-challenge/x", 200, "rest".into()),
    ] {
        assert_eq!(site.get_plaintext(host, path), (status, expected), "{host} {path}");
    }
    let explanation =
        get(site.cluster.admin(0), &format!("/v1/explain?url=http://{HOST}:{web}/a")).unwrap().json();
    assert_eq!(explanation["response"]["location"], format!("https://{HOST}:{secure}/a"), "{explanation}");
}

#[test]
fn internal_ca_certificates_verify_and_renew_waits_for_all_nodes() {
    let site = AcmeFixture::start(3);
    assert_eq!(get(site.cluster.admin(0), "/v1/internal-ca").unwrap().status, 404);
    let declared =
        "certificates: { all: { acme: { domains: ['*.example.com', example.com], directory: internal } } }";
    site.apply_tls("certificates: [all], acme: { directory: internal }", "", declared);
    site.await_state("active");
    let (_, listed, _) = site.cluster.cli(Some(1), &["certificate", "list"]);
    assert_eq!(listed.lines().count(), 2, "the host needs no certificate of its own: {listed}");
    let (_, root, _) = site.cluster.cli(Some(2), &["certificate", "root"]);
    let mut before = served_certificate(site.secure[0], HOST, Some(&root)).unwrap();
    for node in 0..3 {
        let (code, out, error) = site.cluster.cli(Some(node), &["certificate", "renew", "all"]);
        assert!(code == Some(0) && out.contains("active"), "{out}{error}");
        let now: Vec<ServedCertificate> = site
            .secure
            .iter()
            .map(|at| served_certificate(*at, "example.com", Some(&root)).unwrap())
            .collect();
        assert!(now[0] != before && now.iter().all(|one| *one == now[0]));
        before = now[0].clone();
    }
    assert_eq!(site.request_renewal(0).0, 404);
}

#[test]
fn misissued_certificate_never_replaces_a_valid_one() {
    let site = AcmeFixture::start(1);
    site.apply("", "");
    site.await_state("active");
    let good = site.served_certificate(0);
    for (misissuance, reason) in [
        (Misissuance::OtherKey, "does not belong"),
        (Misissuance::OtherDomain, "it is not for shop.example.com"),
        (Misissuance::Expired, "has expired"),
        (Misissuance::NoCertificate, "is not used"),
    ] {
        site.ca.state().misissuance = Some(misissuance);
        let (status, refusal) = site.request_renewal(0);
        assert!(status == 409 && json_str(&refusal["detail"]).contains(reason), "{misissuance:?}: {refusal}");
        assert_eq!(site.served_certificate(0), good);
    }
    site.ca.state().misissuance = None;
    let (status, renewed) = site.request_renewal(0);
    assert_eq!(
        (status, &renewed["state"], &renewed["error"]),
        (200, &json!("active"), &Value::Null),
        "{renewed}"
    );
    assert_ne!(site.served_certificate(0), good);
}

#[test]
fn failed_challenge_is_explained_and_retried_with_a_new_order() {
    assert_failed_challenge_is_explained(false);
}

#[test]
fn failed_challenge_ends_an_order_that_the_ca_leaves_pending() {
    assert_failed_challenge_is_explained(true);
}

fn assert_failed_challenge_is_explained(leaves_pending: bool) {
    let (site, other) = (AcmeFixture::start(1), TestService::start("other"));
    site.ca.state().checks_at = vec![other.address];
    site.ca.state().leaves_pending = leaves_pending;
    site.apply("", "");
    let error = site.await_state("failing")["error"].clone();
    assert!(json_str(&error).contains("the CA says \"it is unauthorized\""), "{error}");
    assert!(json_str(&error).contains("port 80 of shop.example.com leads to another machine"), "{error}");
    let (_, explanation, _) = site.cluster.cli(None, &["certificate", "get", HOST]);
    assert!(explanation.contains("leads to another machine"), "{explanation}");
    site.ca.state().checks_at = vec![site.cluster.web(0)];
    site.await_state("active");
    assert_eq!(site.ca.request_count("/challenge/0/"), 1);
    let orders = site.ca.state().orders.len();
    assert!(orders > 1);
    let used = format!("/.well-known/acme-challenge/token-{}-0", orders - 1);
    assert_eq!(site.get_plaintext(HOST, &used).0, 308, "an answer is gone with its order");
}

#[test]
fn non_acme_server_is_reported_and_a_changed_directory_is_tried_immediately() {
    let (site, other) = (AcmeFixture::start(1), TestService::start("other"));
    site.apply_tls(&format!("acme: {{ directory: 'http://{}/' }}", other.address), "", "");
    let failing = site.await_state("failing");
    assert!(json_str(&failing["error"]).contains("its response is not one of ACME"), "{failing}");
    site.ca.state().refuses = Some((429, "rateLimited", i64::MAX));
    site.apply("", "");
    site.await_requests("/new-order", 1);
    site.ca.state().refuses = None;
    site.apply(", email: ops@example.com", "");
    site.await_state("active");
}

#[test]
fn orders_back_off_if_the_ca_revokes_every_certificate() {
    let site = AcmeFixture::start(1);
    site.ca.state().has_ari = true;
    site.ca.state().revoked = usize::MAX;
    site.apply("", "");
    site.await_requests("/certificate", 2);
    // Wait for two more polls of ACME Renewal Information (ARI), which are 5 s apart. The third order must
    // not start meanwhile, because its backoff is 30 s.
    site.await_requests("/ari", site.ca.request_count("/ari") + 2);
    assert_eq!(site.ca.state().orders.len(), 2);
}

#[test]
fn ca_rate_limit_is_respected_across_a_restart() {
    let mut site = AcmeFixture::start(1);
    site.ca.state().refuses = Some((429, "rateLimited", 3 * 3600));
    site.apply("", "");
    let limited = site.await_state("failing");
    assert!(json_str(&limited["error"]).contains("it is rateLimited"), "{limited}");
    let placed = site.ca.request_count("/new-order");
    site.restart(0);
    // Let a second host obtain a certificate. By then the leader has had the chance to retry the first host's
    // rate-limited order, which it must not do.
    site.ca.state().refuses = None;
    site.apply("", ", { name: z, match: { host: z.example.com }, respond: {} }");
    site.await_requests("/certificate", 1);
    assert_eq!(site.await_state("failing")["next_attempt"], limited["next_attempt"]);
    assert_eq!(site.ca.request_count("/new-order"), placed + 1);
}

#[test]
fn fallback_ca_issues_and_only_it_receives_the_external_account() {
    let (site, second) = (AcmeFixture::start(1), AcmeServer::start());
    site.ca.state().refuses = Some((429, "rateLimited", SECONDS_PER_DAY));
    second.state().requires_external_account = true;
    site.apply(
        &format!(", fallback: '{}', account: {{ key_id: k1, hmac: c2VjcmV0 }}", second.directory()),
        "",
    );
    assert_eq!(site.await_state("active")["directory"], second.directory());
    assert_eq!(site.served_certificate(0).issuer, second.name());
    assert!(site.ca.state().accounts[0]["externalAccountBinding"].is_null());
    assert!(!get(site.cluster.admin(0), "/v1/config").unwrap().text().contains("c2VjcmV0"));
}

#[test]
fn ari_triggers_a_renewal_that_names_the_replaced_certificate() {
    let site = AcmeFixture::start(1);
    site.ca.state().has_ari = true;
    site.apply("", "");
    site.await_requests("/ari", 1);
    let first = site.served_certificate(0);
    assert_eq!((first.issuer.clone(), site.ca.state().orders.len()), (site.ca.name(), 1));
    site.ca.state().revoked = 1;
    eventually(TIMEOUT, "it is renewed", || {
        (site.served_certificate(0) != first).then_some(()).ok_or_else(String::new)
    });
    let state = site.ca.state();
    let advised = state.requests.iter().find_map(|path| path.strip_prefix("/ari/"));
    assert_eq!((state.orders[0].replaces.as_str(), state.orders[1].replaces.as_str()), (None, advised));
}

#[test]
fn renewal_without_ari_uses_age_and_recreates_a_lost_account() {
    let site = AcmeFixture::start(1);
    site.ca.state().lifetime = Some(12);
    site.apply("", "");
    site.await_requests("/certificate", 1);
    let mut state = site.ca.state();
    (state.lifetime, state.forgotten) = (None, 1);
    drop(state);
    site.await_requests("/certificate", 2);
    assert_eq!(site.ca.state().accounts.len(), 2);
}

#[test]
fn clock_skew_of_months_does_not_cause_repeated_orders() {
    let site = AcmeFixture::start(1);
    site.ca.state().ahead = -80 * SECONDS_PER_DAY;
    site.apply("", "");
    site.await_state("active");
    // Make the CA reject a second host's first order. The retry then comes after the gateway's pause between
    // issuances, so a needless reorder for the first host would be visible by then.
    site.ca.state().refuses = Some((400, "malformed", 0));
    site.apply("", ", { name: z, match: { host: z.example.com }, respond: {} }");
    site.await_requests("/new-order", 2);
    site.ca.state().refuses = None;
    site.await_requests("/certificate", 2);
    let ordered: Vec<String> = site.ca.state().orders.iter().map(|order| order.domains.join(",")).collect();
    assert_eq!(ordered, [HOST, "z.example.com"]);
}

#[test]
fn changed_domains_or_ca_trigger_an_order_but_a_restored_host_does_not() {
    let site = AcmeFixture::start(1);
    let declare = |domains: &str, directory: &str| {
        let declared = format!(
            "certificates: {{ a: {{ acme: {{ domains: [{domains}], directory: '{directory}' }} }} }}"
        );
        site.apply_tls("certificates: [a]", "", &declared);
    };
    declare(HOST, &site.ca.directory());
    site.await_state("active");
    let first = site.served_certificate(0);
    site.apply_tls("acme: { directory: internal }", "", "");
    declare(HOST, &site.ca.directory());
    assert_eq!(site.served_certificate(0), first);

    site.ca.state().stalls = Some("/finalize");
    declare(&format!("{HOST}, www.example.com"), &site.ca.directory());
    site.await_requests("/finalize", 2);
    assert_eq!(
        (site.await_state("pending")["error"].clone(), site.served_certificate(0)),
        (Value::Null, first)
    );
    assert!(
        served_certificate(site.secure[0], "www.example.com", None).unwrap().issuer.contains("self-signed")
    );
    site.ca.state().stalls = None;
    site.await_state("active");
    assert_eq!(served_certificate(site.secure[0], "www.example.com", None).unwrap().issuer, site.ca.name());
    assert_eq!(site.ca.state().orders.len(), 2);

    declare(&format!("{HOST}, www.example.com"), "internal");
    let is_internal = |served: ServedCertificate| {
        if served.issuer.contains("internal CA") { Ok(()) } else { Err(served.issuer) }
    };
    eventually(TIMEOUT, "the other CA has issued", || is_internal(site.served_certificate(0)));
}

#[test]
fn proxy_command_reuses_its_certificate_after_a_restart_with_other_flags() {
    let (folder, ca) = (tempfile::tempdir().unwrap(), AcmeServer::start());
    let [http, https, admin] = [(); 3].map(|()| free_address());
    ca.state().checks_at = vec![http];
    let proxy = |to: &str| {
        let mut command = gogate();
        command.current_dir(folder.path()).args([
            "proxy",
            "--from",
            HOST,
            "--to",
            to,
            "--directory",
            &ca.directory(),
        ]);
        command.args(["--http", &http.to_string(), "--https", &https.to_string()]);
        command.args(["--set", &format!("admin.listen={admin}"), "--set", "node.workers=1"]);
        command
    };
    for service in [TestService::start("one"), TestService::start("two")] {
        let _node = Program::start(proxy(&format!("http://{}", service.address)).stderr(Stdio::null()));
        eventually(TIMEOUT, "it sends requests to this service", || {
            let backends = get(admin, "/backends").map_err(|error| error.to_string())?.text();
            backends.contains(&service.address.to_string()).then_some(()).ok_or(backends)
        });
        eventually(TIMEOUT, "it shows the CA's certificate", || {
            served_certificate(https, HOST, None)
                .and_then(|served| (served.issuer == ca.name()).then_some(()).ok_or(served.issuer))
        });
        assert_eq!(call(http, "GET", "/", &[("Host", HOST)], "").unwrap().status, 308);
    }
    assert_eq!(ca.state().orders.len(), 1);
    let (code, _, stderr) = run(&mut proxy("nowhere"));
    assert!(code == Some(2) && stderr.contains("--to: "), "{stderr}");
}
