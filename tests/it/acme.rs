//! Certificates that the cluster orders: from a CA that works, and from one that is down, slow, wrong or has limits.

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

use crate::{
    acme_server::{AcmeServer, DAY, Lie},
    harness::{
        Program, TestCluster, TestService, call, eventually, free_address, get, gogate, has_metric, json, run,
    },
};

const PATIENCE: Duration = Duration::from_secs(90);
const HOST: &str = "shop.example.com";

/// Nodes that each have a listener `web` in clear text and one `secure`, and a CA that checks at all of them.
struct Site {
    cluster: TestCluster,
    secure: Vec<SocketAddr>,
    ca: AcmeServer,
}

/// What a client is shown.
#[derive(Debug, Clone, PartialEq)]
struct Shown {
    issuer: String,
    der: Vec<u8>,
}

// === impl Site ===

impl Site {
    fn start(nodes: usize) -> Self {
        Self::start_with(nodes, |_| String::new())
    }

    /// `more`: lines for the file of each node.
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

    /// `keys` join the listener's `acme`, `routes` the one for [`HOST`].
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

    /// Waits until the first certificate is in this state; returns what the admin API says of it.
    #[track_caller]
    fn reaches(&self, state: &str) -> Value {
        eventually(PATIENCE, state, || {
            let listed =
                get(self.cluster.admin(0), "/v1/certificates").map_err(|error| error.to_string())?.json();
            if listed[0]["state"] == state { Ok(listed[0].clone()) } else { Err(listed.to_string()) }
        })
    }

    #[track_caller]
    fn asked(&self, path: &str, count: usize) {
        let enough = || {
            (self.ca.asked(path) >= count)
                .then_some(())
                .ok_or_else(|| format!("{:?}", self.ca.state().requests))
        };
        eventually(PATIENCE, path, enough);
    }

    fn shown(&self, node: usize) -> Shown {
        shown(self.secure[node], HOST, None).unwrap()
    }

    fn renew(&self, node: usize) -> (u16, Value) {
        let path = format!("/v1/certificates/{HOST}/renew?timeout=25s");
        json(self.cluster.admin(node), "POST", &path, "")
    }

    fn restart(&mut self, node: usize) {
        self.cluster.kill(node);
        self.cluster.start_node(node);
        self.cluster.wait_until_ready();
    }

    /// The status, and the `Location` or else the body.
    fn in_clear_text(&self, host: &str, path: &str) -> (u16, String) {
        let response = call(self.cluster.web(0), "GET", path, &[("Host", host)], "").unwrap();
        (response.status, response.header("location").map_or_else(|| response.text(), str::to_owned))
    }
}

/// `root`: the CA that it must be of, in PEM.
fn shown(address: SocketAddr, host: &str, root: Option<&str>) -> Result<Shown, String> {
    let config: Arc<ClientConfig> = for_service(root.is_some(), root, None, &[]).unwrap();
    let mut session = ClientConnection::new(config, ServerName::try_from(host.to_owned()).unwrap()).unwrap();
    let mut tcp = TcpStream::connect(address).map_err(|error| error.to_string())?;
    tcp.set_read_timeout(Some(PATIENCE)).unwrap();
    session.complete_io(&mut tcp).and_then(|_| tcp.flush()).map_err(|error| error.to_string())?;
    let der = session.peer_certificates().unwrap()[0].to_vec();
    Ok(Shown { issuer: X509Certificate::from_der(&der).unwrap().1.issuer().to_string(), der })
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[test]
fn all_nodes_show_a_self_signed_certificate_until_the_ca_is_up_and_then_its_own() {
    let mut site = Site::start(3);
    site.ca.state().is_down = true;
    site.apply(", email: ops@example.com", "");
    assert!(site.shown(1).issuer.contains("self-signed until the CA has issued"));
    let failing = site.reaches("failing");
    assert!(
        text(&failing["error"]).contains("the CA cannot be used") && failing["next_attempt"].is_string(),
        "{failing}"
    );
    // A node of a new cluster first says that it waits for the key of the secrets.
    eventually(PATIENCE, "n1 says what it shows", || {
        let problem = site.reaches("failing")["nodes"]["n1"]["problem"].take();
        text(&problem).contains("self-signed").then_some(()).ok_or_else(|| problem.to_string())
    });
    assert_eq!(failing["not_after"], Value::Null);

    site.ca.state().is_down = false;
    let active = site.reaches("active");
    assert_eq!(
        (&active["name"], &active["domains"], &active["source"]),
        (&json!(HOST), &json!([HOST]), &json!("acme"))
    );
    assert_eq!((&active["error"], &active["directory"]), (&Value::Null, &json!(site.ca.directory())));
    let first = site.shown(0);
    assert_eq!(first.issuer, site.ca.name());
    assert_eq!([site.shown(1), site.shown(2)], [first.clone(), first.clone()]);
    assert_eq!(site.ca.state().accounts[0]["contact"], json!(["mailto:ops@example.com"]));
    let metrics = get(site.cluster.admin(2), "/metrics").unwrap().text();
    assert!(has_metric(&metrics, &format!("gogate_acme_failures{{certificate=\"{HOST}\"}} 0")), "{metrics}");

    // Alone, and from its first handshake on.
    (0..3).for_each(|node| site.cluster.kill(node));
    site.cluster.start_node(1);
    assert_eq!(eventually(PATIENCE, "it listens", || shown(site.secure[1], HOST, None)), first);
    assert_eq!(site.ca.asked("/finalize"), 1);
}

#[test]
fn the_next_leader_goes_on_with_an_order_at_every_step() {
    let mut site = Site::start(3);
    let steps = ["/order", "/challenge", "/finalize", "/certificate"];
    site.ca.state().stalls = Some(steps[0]);
    site.apply("", "");
    site.asked(steps[0], 1);
    // On a busy machine, an election may have come between a request and the storing of its response.
    let placed = ["/new-account", "/new-order"].map(|path| site.ca.asked(path));
    for (place, step) in steps.into_iter().enumerate() {
        site.asked(step, 1);
        let leader = site.cluster.leader();
        site.cluster.kill(leader);
        let mut state = site.ca.state();
        state.stalls = steps.get(place + 1).copied();
        state.checks_at = (0..3).filter(|node| *node != leader).map(|node| site.cluster.web(node)).collect();
        drop(state);
        site.cluster.start_node(leader);
        site.cluster.wait_until_ready();
    }
    site.reaches("active");
    assert_eq!(
        ["/new-account", "/new-order", "/challenge", "/finalize"].map(|path| site.ca.asked(path)),
        [placed[0], placed[1], 1, 1]
    );
    assert!((0..3).all(|node| site.shown(node).issuer == site.ca.name()));
}

#[test]
fn the_ca_is_told_only_when_every_live_node_can_answer() {
    // Each has a key of its own, so that only the leader can read the order.
    let keys = tempfile::tempdir().unwrap();
    let file = |node: usize| keys.path().join(node.to_string());
    (0..3).for_each(|node| std::fs::write(file(node), node.to_string().repeat(64)).unwrap());
    let site = Site::start_with(3, |node| format!("secrets: {{ key_file: '{}' }}\n", file(node).display()));
    site.apply("", "");
    let has_key = eventually(PATIENCE, "the leader names the nodes that it waits for", || {
        let says = |node: &usize| {
            get(site.cluster.admin(*node), "/v1/certificates")
                .unwrap()
                .text()
                .contains("cannot answer its challenge")
        };
        (0..3).find(says).ok_or_else(|| format!("{:?}", site.ca.state().requests))
    });
    assert_eq!(site.ca.asked("/challenge"), 0);
    for node in (0..3).filter(|node| *node != has_key) {
        std::fs::copy(file(has_key), file(node)).unwrap();
    }
    site.reaches("active");
    assert_eq!(site.ca.asked("/challenge"), 1);
}

#[test]
fn a_leader_that_cannot_read_the_certificates_says_so_and_lets_another_node_lead() {
    let keys = tempfile::tempdir().unwrap();
    let file = |node: usize| keys.path().join(node.to_string());
    (0..3).for_each(|node| std::fs::write(file(node), "a".repeat(64)).unwrap());
    let mut site =
        Site::start_with(3, |node| format!("secrets: {{ key_file: '{}' }}\n", file(node).display()));
    site.apply_tls("acme: { directory: internal }", "", "");
    site.reaches("active");
    site.cluster.kill(2);
    std::fs::write(file(2), "b".repeat(64)).unwrap();
    site.cluster.start_node(2);
    site.cluster.wait_until_ready();
    eventually(PATIENCE, "n3 leads, and hands over", || {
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
    eventually(PATIENCE, "the others know why", || {
        let listed = get(site.cluster.admin(0), "/v1/certificates").unwrap().json();
        let problem = text(&listed[0]["nodes"]["n3"]["problem"]).to_owned();
        if problem.contains("secrets.") { Ok(()) } else { Err(problem) }
    });
}

#[test]
fn a_certificate_with_more_names_than_were_ordered_is_kept() {
    let site = Site::start(1);
    site.ca.state().has_ari = true;
    site.ca.state().lie = Some(Lie::MoreDomains);
    site.apply("", "");
    site.asked("/ari", 1);
    assert_eq!(site.ca.state().orders.len(), 1);
}

#[test]
fn a_host_is_served_in_clear_text_only_by_a_route_that_names_the_listener() {
    let site = Site::start(1);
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
        // Another program may have this token.
        ("other.example.com", "/.well-known/acme-challenge/x", 200, "rest".into()),
    ] {
        assert_eq!(site.in_clear_text(host, path), (status, expected), "{host} {path}");
    }
    let told = get(site.cluster.admin(0), &format!("/v1/explain?url=http://{HOST}:{web}/a")).unwrap().json();
    assert_eq!(told["response"]["location"], format!("https://{HOST}:{secure}/a"), "{told}");
}

#[test]
fn the_internal_ca_issues_what_its_root_verifies_and_renew_waits_for_all_nodes() {
    let site = Site::start(3);
    assert_eq!(get(site.cluster.admin(0), "/v1/internal-ca").unwrap().status, 404);
    let declared =
        "certificates: { all: { acme: { domains: ['*.example.com', example.com], directory: internal } } }";
    site.apply_tls("certificates: [all], acme: { directory: internal }", "", declared);
    site.reaches("active");
    let (_, listed, _) = site.cluster.cli(Some(1), &["certificate", "list"]);
    assert_eq!(listed.lines().count(), 2, "the host needs no certificate of its own: {listed}");
    let (_, root, _) = site.cluster.cli(Some(2), &["certificate", "root"]);
    let mut before = shown(site.secure[0], HOST, Some(&root)).unwrap();
    for node in 0..3 {
        let (code, out, error) = site.cluster.cli(Some(node), &["certificate", "renew", "all"]);
        assert!(code == Some(0) && out.contains("active"), "{out}{error}");
        let now: Vec<Shown> =
            site.secure.iter().map(|at| shown(*at, "example.com", Some(&root)).unwrap()).collect();
        assert!(now[0] != before && now.iter().all(|one| *one == now[0]));
        before = now[0].clone();
    }
    assert_eq!(site.renew(0).0, 404);
}

#[test]
fn what_a_ca_gets_wrong_never_replaces_a_certificate() {
    let site = Site::start(1);
    site.apply("", "");
    site.reaches("active");
    let good = site.shown(0);
    for (lie, reason) in [
        (Lie::OtherKey, "does not belong"),
        (Lie::OtherDomain, "it is not for shop.example.com"),
        (Lie::Expired, "has expired"),
        (Lie::NoCertificate, "is not used"),
    ] {
        site.ca.state().lie = Some(lie);
        let (status, refusal) = site.renew(0);
        assert!(status == 409 && text(&refusal["detail"]).contains(reason), "{lie:?}: {refusal}");
        assert_eq!(site.shown(0), good);
    }
    site.ca.state().lie = None;
    let (status, renewed) = site.renew(0);
    assert_eq!(
        (status, &renewed["state"], &renewed["error"]),
        (200, &json!("active"), &Value::Null),
        "{renewed}"
    );
    assert_ne!(site.shown(0), good);
}

#[test]
fn a_challenge_that_another_program_answers_is_explained_and_takes_a_new_order() {
    explains_a_failed_check(false);
}

#[test]
fn a_failed_check_ends_an_order_that_its_ca_leaves_pending() {
    explains_a_failed_check(true);
}

fn explains_a_failed_check(leaves_pending: bool) {
    let (site, other) = (Site::start(1), TestService::start("other"));
    site.ca.state().checks_at = vec![other.address];
    site.ca.state().leaves_pending = leaves_pending;
    site.apply("", "");
    let error = site.reaches("failing")["error"].clone();
    assert!(text(&error).contains("the CA says \"it is unauthorized\""), "{error}");
    assert!(text(&error).contains("port 80 of shop.example.com leads to another machine"), "{error}");
    let (_, told, _) = site.cluster.cli(None, &["certificate", "get", HOST]);
    assert!(told.contains("leads to another machine"), "{told}");
    site.ca.state().checks_at = vec![site.cluster.web(0)];
    site.reaches("active");
    assert_eq!(site.ca.asked("/challenge/0/"), 1);
    let orders = site.ca.state().orders.len();
    assert!(orders > 1);
    let used = format!("/.well-known/acme-challenge/token-{}-0", orders - 1);
    assert_eq!(site.in_clear_text(HOST, &used).0, 308, "an answer is gone with its order");
}

#[test]
fn a_server_that_is_no_ca_is_named_and_another_directory_is_tried_at_once() {
    let (site, other) = (Site::start(1), TestService::start("other"));
    site.apply_tls(&format!("acme: {{ directory: 'http://{}/' }}", other.address), "", "");
    let failing = site.reaches("failing");
    assert!(text(&failing["error"]).contains("its response is not one of ACME"), "{failing}");
    site.ca.state().refuses = Some((429, "rateLimited", i64::MAX));
    site.apply("", "");
    site.asked("/new-order", 1);
    site.ca.state().refuses = None;
    site.apply(", email: ops@example.com", "");
    site.reaches("active");
}

#[test]
fn a_ca_that_revokes_all_it_issues_gets_orders_ever_more_slowly() {
    let site = Site::start(1);
    site.ca.state().has_ari = true;
    site.ca.state().revoked = usize::MAX;
    site.apply("", "");
    site.asked("/certificate", 2);
    // It is asked for its advice every five seconds, and the third order has to wait for thirty.
    site.asked("/ari", site.ca.asked("/ari") + 2);
    assert_eq!(site.ca.state().orders.len(), 2);
}

#[test]
fn a_rate_limit_is_waited_out_also_after_a_restart() {
    let mut site = Site::start(1);
    site.ca.state().refuses = Some((429, "rateLimited", 3 * 3600));
    site.apply("", "");
    let limited = site.reaches("failing");
    assert!(text(&limited["error"]).contains("it is rateLimited"), "{limited}");
    let placed = site.ca.asked("/new-order");
    site.restart(0);
    // Once another host has its certificate, the leader has looked at the first one, too.
    site.ca.state().refuses = None;
    site.apply("", ", { name: z, match: { host: z.example.com }, respond: {} }");
    site.asked("/certificate", 1);
    assert_eq!(site.reaches("failing")["next_attempt"], limited["next_attempt"]);
    assert_eq!(site.ca.asked("/new-order"), placed + 1);
}

#[test]
fn the_second_ca_issues_when_the_first_fails_and_alone_gets_the_external_account() {
    let (site, second) = (Site::start(1), AcmeServer::start());
    site.ca.state().refuses = Some((429, "rateLimited", DAY));
    second.state().requires_external_account = true;
    site.apply(
        &format!(", fallback: '{}', account: {{ key_id: k1, hmac: c2VjcmV0 }}", second.directory()),
        "",
    );
    assert_eq!(site.reaches("active")["directory"], second.directory());
    assert_eq!(site.shown(0).issuer, second.name());
    assert!(site.ca.state().accounts[0]["externalAccountBinding"].is_null());
    assert!(!get(site.cluster.admin(0), "/v1/config").unwrap().text().contains("c2VjcmV0"));
}

#[test]
fn a_certificate_is_renewed_when_its_ca_advises_it_and_the_order_says_what_it_replaces() {
    let site = Site::start(1);
    site.ca.state().has_ari = true;
    site.apply("", "");
    site.asked("/ari", 1);
    let first = site.shown(0);
    assert_eq!((first.issuer.clone(), site.ca.state().orders.len()), (site.ca.name(), 1));
    site.ca.state().revoked = 1;
    eventually(PATIENCE, "it is renewed", || (site.shown(0) != first).then_some(()).ok_or_else(String::new));
    let state = site.ca.state();
    let advised = state.requests.iter().find_map(|path| path.strip_prefix("/ari/"));
    assert_eq!((state.orders[0].replaces.as_str(), state.orders[1].replaces.as_str()), (None, advised));
}

#[test]
fn without_advice_a_certificate_is_renewed_by_its_age_and_with_a_new_account_if_the_ca_forgot_the_old() {
    let site = Site::start(1);
    site.ca.state().life = Some(12);
    site.apply("", "");
    site.asked("/certificate", 1);
    let mut state = site.ca.state();
    (state.life, state.forgotten) = (None, 1);
    drop(state);
    site.asked("/certificate", 2);
    assert_eq!(site.ca.state().accounts.len(), 2);
}

#[test]
fn a_clock_that_is_months_ahead_does_not_order_over_and_over() {
    let site = Site::start(1);
    site.ca.state().ahead = -80 * DAY;
    site.apply("", "");
    site.reaches("active");
    // The order of another host is begun after the pause that every new certificate has.
    site.ca.state().refuses = Some((400, "malformed", 0));
    site.apply("", ", { name: z, match: { host: z.example.com }, respond: {} }");
    site.asked("/new-order", 2);
    site.ca.state().refuses = None;
    site.asked("/certificate", 2);
    let ordered: Vec<String> = site.ca.state().orders.iter().map(|order| order.domains.join(",")).collect();
    assert_eq!(ordered, [HOST, "z.example.com"]);
}

#[test]
fn other_domains_or_another_ca_order_anew_and_a_host_that_returns_does_not() {
    let site = Site::start(1);
    let declare = |domains: &str, directory: &str| {
        let declared = format!(
            "certificates: {{ a: {{ acme: {{ domains: [{domains}], directory: '{directory}' }} }} }}"
        );
        site.apply_tls("certificates: [a]", "", &declared);
    };
    declare(HOST, &site.ca.directory());
    site.reaches("active");
    let first = site.shown(0);
    site.apply_tls("acme: { directory: internal }", "", "");
    declare(HOST, &site.ca.directory());
    assert_eq!(site.shown(0), first);

    site.ca.state().stalls = Some("/finalize");
    declare(&format!("{HOST}, www.example.com"), &site.ca.directory());
    site.asked("/finalize", 2);
    assert_eq!((site.reaches("pending")["error"].clone(), site.shown(0)), (Value::Null, first));
    assert!(shown(site.secure[0], "www.example.com", None).unwrap().issuer.contains("self-signed"));
    site.ca.state().stalls = None;
    site.reaches("active");
    assert_eq!(shown(site.secure[0], "www.example.com", None).unwrap().issuer, site.ca.name());
    assert_eq!(site.ca.state().orders.len(), 2);

    declare(&format!("{HOST}, www.example.com"), "internal");
    let is_internal =
        |shown: Shown| if shown.issuer.contains("internal CA") { Ok(()) } else { Err(shown.issuer) };
    eventually(PATIENCE, "the other CA has issued", || is_internal(site.shown(0)));
}

#[test]
fn gogate_proxy_serves_a_domain_and_keeps_its_certificate_when_it_starts_with_other_flags() {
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
        eventually(PATIENCE, "it sends requests to this service", || {
            let backends = get(admin, "/backends").map_err(|error| error.to_string())?.text();
            backends.contains(&service.address.to_string()).then_some(()).ok_or(backends)
        });
        eventually(PATIENCE, "it shows the CA's certificate", || {
            shown(https, HOST, None)
                .and_then(|shown| (shown.issuer == ca.name()).then_some(()).ok_or(shown.issuer))
        });
        assert_eq!(call(http, "GET", "/", &[("Host", HOST)], "").unwrap().status, 308);
    }
    assert_eq!(ca.state().orders.len(), 1);
    let (code, _, said) = run(&mut proxy("nowhere"));
    assert!(code == Some(2) && said.contains("--to: "), "{said}");
}
