//! Tests that a node serves nothing of its cluster's history while it catches up, and that a restart does not bring
//! withdrawn access back.

use std::{
    fs,
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::unix::net::UnixDatagram,
    path::PathBuf,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use gogate::config::sha256_hex;
use serde_json::{Value, json};
use simple_dns::{CLASS, Name, Packet, Question, RCODE, TYPE};
use tonic_health::pb::health_check_response::ServingStatus;

use crate::{
    admin::grpc::health,
    harness::{
        Connection, Response, TestCluster, call, eventually, free_address, get, gogate,
        oidc_provider::{Provider, SITE},
        run,
    },
};

const TIMEOUT: Duration = Duration::from_secs(60);
const VOTER: usize = 0;
const LEARNER: usize = 1;
const ADMIN_TOKEN: &str = "root";

/// The first replication call carries at most 1 MiB of entries. This many bytes let that call through, but not the
/// rest of the history.
const PARTIAL_REPLICATION_BYTES: usize = 1400 << 10;

/// A voter, and a learner that receives its replication through a relay.
struct Fixture {
    cluster: TestCluster,
    provider: Provider,
    /// The number of bytes that the relay still forwards to the learner.
    allowance: Arc<AtomicUsize>,
    dns: SocketAddr,
    /// Receives the learner's notifications for systemd.
    systemd: UnixDatagram,
}

/// The credentials that the history first grants, and then withdraws.
struct Grants {
    key: Value,
    session: String,
}

/// Forwards connections to `target`, and closes them whenever `allowance` is used up.
fn start_relay(target: String, allowance: Arc<AtomicUsize>) -> SocketAddr {
    let listener = TcpListener::bind(free_address()).unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut near in listener.incoming().flatten() {
            let Ok(mut far) = TcpStream::connect(&target) else { continue };
            let (mut from, mut to) = (far.try_clone().unwrap(), near.try_clone().unwrap());
            thread::spawn(move || {
                let _ = io::copy(&mut from, &mut to);
                to.shutdown(Shutdown::Both)
            });
            let allowance = allowance.clone();
            thread::spawn(move || {
                let mut buffer = [0; 16 << 10];
                while let Ok(count @ 1..) = near.read(&mut buffer) {
                    let spend = |left: usize| Some(left.saturating_sub(count));
                    let left = allowance.try_update(Ordering::SeqCst, Ordering::SeqCst, spend).unwrap();
                    if left < count || far.write_all(&buffer[..count]).is_err() {
                        break;
                    }
                }
                far.shutdown(Shutdown::Both)
            });
        }
    });
    address
}

fn document(report_policies: &str) -> String {
    format!(
        "listeners: {{ web: {{ address: '127.0.0.1:8080' }} }}
plans: {{ free: {{}} }}
policies: {{ keys: {{ api_key: {{ consumers: true }} }} }}
routes:
  - {{ name: reports, match: {{ path: /reports }}, respond: {{ status: 200 }}, policies: [{report_policies}] }}
  - {{ name: api, match: {{ path: /api }}, respond: {{ status: 200 }}, policies: [keys] }}
"
    )
}

impl Fixture {
    /// Starts the voter only.
    fn new() -> Self {
        let mut cluster = TestCluster::prepare(1);
        assert_eq!(cluster.prepare_joining_node("learner"), LEARNER);
        let (allowance, dns) = (Arc::new(AtomicUsize::new(usize::MAX)), free_address());
        let relay = start_relay(cluster.peer(LEARNER).to_owned(), allowance.clone());
        let settings = fs::read_to_string(cluster.file(LEARNER))
            .unwrap()
            .replace("join: true", &format!("peers: ['{}']", cluster.peer(VOTER)))
            .replace("peer:    {", &format!("peer:    {{ advertise: '{relay}',"));
        fs::write(cluster.file(LEARNER), format!("{settings}dns: {{ listen: '{dns}' }}\n")).unwrap();
        let tokens =
            format!("tokens: [{{ name: root, role: admin, sha256: '{}' }}]", sha256_hex(ADMIN_TOKEN));
        fs::write(cluster.dir.path().join("tokens"), tokens).unwrap();
        fs::write(cluster.dir.path().join("secret"), sha256_hex("peers")).unwrap();
        let systemd = UnixDatagram::bind(cluster.dir.path().join("systemd")).unwrap();
        systemd.set_nonblocking(true).unwrap();
        let mut fixture = Self { cluster, provider: Provider::start(), allowance, dns, systemd };
        fixture.start(VOTER);
        fixture.cluster.wait_until_ready();
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir.path().join(name)
    }

    fn start(&mut self, node: usize) {
        let mut command = gogate();
        command
            .env("GOGATE_ADMIN_TOKENS_FILE", self.path("tokens"))
            .env("GOGATE_PEER_SECRET_FILE", self.path("secret"))
            .env("GOGATE_ADMIN_OIDC_ISSUER", format!("http://{}", self.provider.address))
            .env("GOGATE_ADMIN_OIDC_CLIENT_ID", "gateway")
            .env("GOGATE_ADMIN_OIDC_CONSOLE_URL", SITE)
            .env("GOGATE_ADMIN_OIDC_ROLES_WRITE", "staff")
            .envs((node == LEARNER).then(|| ("NOTIFY_SOCKET", self.path("systemd"))));
        self.cluster.start_node_with_command(node, command);
    }

    fn limit_replication(&self, bytes: usize) {
        self.allowance.store(bytes, Ordering::SeqCst);
    }

    fn call(&self, node: usize, token: &str, method: &str, path: &str, body: &str) -> io::Result<Response> {
        call(self.cluster.admin(node), method, path, &[("x-gogate-token", token)], body)
    }

    #[track_caller]
    fn write(&self, method: &str, path: &str, body: &str) -> Response {
        let response = self.call(VOTER, ADMIN_TOKEN, method, &format!("{path}?timeout=20s"), body).unwrap();
        assert!((200..300).contains(&response.status), "{method} {path}: {}", response.text());
        response
    }

    fn applied(&self, node: usize) -> Result<u64, String> {
        let response = self.call(node, ADMIN_TOKEN, "GET", "/v1/cluster?timeout=100ms", "");
        let response = response.map_err(|error| error.to_string())?;
        response.json()["applied"].as_u64().ok_or_else(|| response.text())
    }

    /// Returns the index of the last entry that the learner has acknowledged to the voter.
    fn replicated(&self) -> Result<u64, String> {
        let metrics = self.call(VOTER, ADMIN_TOKEN, "GET", "/metrics", "").unwrap().text();
        let value = |name: &str| {
            let line = metrics.lines().find(|line| line.starts_with(name));
            line.and_then(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
                .ok_or_else(|| format!("no {name}"))
        };
        Ok(value("gogate_raft_applied_index")?.saturating_sub(value("gogate_raft_peer_lag")?))
    }

    /// Makes `/reports` public, issues a key for `/api`, and logs in to the console.
    fn grant(&self) -> Grants {
        self.write("PUT", "/v1/config", &document(""));
        self.write("PUT", "/v1/consumers/acme", r#"{"plan":"free"}"#);
        let key = self.write("POST", "/v1/consumers/acme/keys", "").json();
        let post = |path, body: &str| call(self.cluster.admin(VOTER), "POST", path, &[], body).unwrap();
        let begun = eventually(TIMEOUT, "a login begins", || match post("/v1/login", "") {
            response if response.status == 200 => Ok(response.json()),
            response => Err(response.text()),
        });
        let query = self.provider.approve(begun["url"].as_str().unwrap());
        let login =
            post("/v1/login/finish", &json!({ "pending": begun["pending"], "query": query }).to_string());
        let grants = Grants { key, session: login.json()["token"].as_str().unwrap().to_owned() };
        assert_eq!(self.statuses(VOTER, &grants), [200; 3]);
        grants
    }

    fn log_out(&self, node: usize, grants: &Grants) {
        let body = json!({ "token": grants.session }).to_string();
        assert_eq!(call(self.cluster.admin(node), "POST", "/v1/login/end", &[], &body).unwrap().status, 204);
    }

    fn withdraw(&self, grants: &Grants) {
        self.write("PUT", "/v1/config", &document("keys"));
        self.write("DELETE", &format!("/v1/consumers/acme/keys/{}", grants.key["id"].as_str().unwrap()), "");
        self.log_out(VOTER, grants);
    }

    /// Starts the learner after all grants were withdrawn, and lets it replicate the grants but not their withdrawal.
    fn join_half_way(&mut self) -> Grants {
        let grants = self.grant();
        let granted_at = self.applied(VOTER).unwrap();
        // Compressed, the padding has 3 MiB. That is more than a call in flight and a new allowance together.
        for _ in 0..12 {
            let padding = (0..15_000).map(|_| format!("{:032x}", rand::random::<u128>())).collect::<Vec<_>>();
            self.write("PUT", "/v1/config", &format!("{}# {}\n", document(""), padding.concat()));
        }
        self.withdraw(&grants);
        self.limit_replication(PARTIAL_REPLICATION_BYTES);
        self.start(LEARNER);
        eventually(TIMEOUT, "the learner has applied the grants", || {
            // The leader searches for the end of the learner's log with calls that use up the allowance.
            if self.allowance.load(Ordering::SeqCst) == 0 && self.replicated()? < granted_at {
                self.limit_replication(PARTIAL_REPLICATION_BYTES);
            }
            let applied = self.applied(LEARNER)?;
            if applied >= granted_at { Ok(()) } else { Err(format!("entry {applied}")) }
        });
        grants
    }

    /// Returns the statuses of `/reports` without a key, `/api` with the key, and an admin call with the session. A
    /// refused connection has the status 0.
    fn statuses(&self, node: usize, grants: &Grants) -> [u16; 3] {
        let (web, key) = (self.cluster.web(node), grants.key["key"].as_str().unwrap());
        [
            get(web, "/reports"),
            call(web, "GET", "/api", &[("x-api-key", key)], ""),
            self.call(node, &grants.session, "GET", "/v1/cluster?timeout=100ms", ""),
        ]
        .map(|response| response.map_or(0, |response| response.status))
    }

    fn grpc_health(&self) -> ServingStatus {
        tokio::runtime::Runtime::new().unwrap().block_on(health(self.cluster.admin(LEARNER), "")).unwrap()
    }

    fn dns_status(&self) -> RCODE {
        let (mut query, mut response) = (Packet::new_query(7), [0; 512]);
        let name = Name::new("none.service.consul").unwrap();
        query.questions.push(Question::new(name, TYPE::A.into(), CLASS::IN.into(), false));
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.send_to(&query.build_bytes_vec().unwrap(), self.dns).unwrap();
        let length = socket.recv(&mut response).unwrap();
        Packet::parse(&response[..length]).unwrap().rcode()
    }

    /// Waits until the learner notifies systemd of `text`, and returns all notifications up to then.
    fn await_notification(&self, text: &str) -> String {
        let (mut received, mut buffer) = (String::new(), [0; 1024]);
        eventually(TIMEOUT, text, || {
            let length = self.systemd.recv(&mut buffer).map_err(|_| received.clone())?;
            received.push_str(&String::from_utf8_lossy(&buffer[..length]));
            if received.contains(text) { Ok(received.clone()) } else { Err(received.clone()) }
        })
    }

    #[track_caller]
    fn assert_learner_serves_nothing(&self, grants: &Grants) {
        let admin = self.cluster.admin(LEARNER);
        eventually(TIMEOUT, "the learner reports why it waits", || {
            let report =
                get(admin, "/readyz?verbose&timeout=50ms").map_err(|error| error.to_string())?.text();
            let is_closed = TcpStream::connect(self.cluster.web(LEARNER)).is_err();
            if is_closed && report.contains("[-] state: this node serves nothing") {
                Ok(())
            } else {
                Err(report)
            }
        });
        let statuses = self.statuses(LEARNER, grants);
        // A node that has not received the session key yet cannot recognize the session at all.
        assert!(matches!(statuses, [0, 0, 401 | 503]), "{statuses:?}");
        assert_eq!(["/readyz", "/health"].map(|path| get(admin, path).unwrap().status), [503; 2]);
        assert_eq!(self.grpc_health(), ServingStatus::NotServing);
        assert_eq!(self.dns_status(), RCODE::ServerFailure);
        let reads = [
            "/v1/config?stale&timeout=50ms",
            "/v1/consumers?stale&timeout=50ms",
            "/v1/catalog/services?stale",
        ];
        for path in reads {
            let response = self.call(LEARNER, ADMIN_TOKEN, "GET", path, "").unwrap();
            assert!(
                response.status >= 500 && response.text().contains("caught up"),
                "{path}: {}",
                response.text()
            );
        }
        assert_eq!(self.call(LEARNER, ADMIN_TOKEN, "GET", "/metrics", "").unwrap().status, 200);
    }

    /// Waits until the learner is ready, and asserts that it accepts none of the grants in the meantime or then.
    #[track_caller]
    fn await_learner_without_grants(&self, grants: &Grants) {
        eventually(TIMEOUT, "the learner is ready", || {
            let statuses = self.statuses(LEARNER, grants);
            assert!(!statuses.contains(&200), "{statuses:?}");
            match get(self.cluster.admin(LEARNER), "/readyz") {
                Ok(response) if response.status == 200 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        assert_eq!(self.statuses(LEARNER, grants), [401; 3]);
        assert_eq!(self.grpc_health(), ServingStatus::Serving);
        assert_eq!(self.dns_status(), RCODE::NameError);
    }

    /// Kills both nodes, and starts only the learner again.
    fn restart_learner_alone(&mut self) {
        self.cluster.kill(LEARNER);
        self.cluster.kill(VOTER);
        self.start(LEARNER);
    }

    /// Kills both nodes, makes the learner a cluster of its own, and returns the command's warnings.
    fn recover_learner(&mut self) -> String {
        self.cluster.kill(LEARNER);
        self.cluster.kill(VOTER);
        let data_dir = self.cluster.data_dir(LEARNER);
        let (code, _, warnings) =
            run(gogate().args(["cluster", "recover", "--confirm", "test", "--data-dir"]).arg(data_dir));
        assert_eq!(code, Some(0), "{warnings}");
        self.limit_replication(usize::MAX);
        self.start(LEARNER);
        warnings
    }
}

#[test]
fn a_new_node_serves_nothing_until_it_has_caught_up() {
    let mut fixture = Fixture::new();
    let grants = fixture.join_half_way();
    fixture.assert_learner_serves_nothing(&grants);
    fixture.cluster.await_log(LEARNER, &["serves nothing until it has caught up"], 1);
    fixture.limit_replication(usize::MAX);
    fixture.await_learner_without_grants(&grants);
    fixture.await_notification("READY=1");

    fixture.restart_learner_alone();
    fixture.await_learner_without_grants(&grants);
}

#[test]
fn a_returning_node_serves_its_own_last_state_and_then_the_current_one() {
    let mut fixture = Fixture::new();
    fixture.write("PUT", "/v1/config", &document("keys"));
    fixture.start(LEARNER);
    let await_protected_route = |fixture: &Fixture| {
        eventually(TIMEOUT, "the learner serves", || {
            let status =
                get(fixture.cluster.web(LEARNER), "/reports").map_err(|error| error.to_string())?.status;
            assert_eq!(status, 401);
            Ok(())
        });
    };
    await_protected_route(&fixture);
    fixture.cluster.kill(LEARNER);
    let grants = fixture.join_half_way();
    eventually(TIMEOUT, "the learner is not ready", || {
        let report = get(fixture.cluster.admin(LEARNER), "/readyz?verbose&timeout=50ms").unwrap();
        if report.status == 503 && report.text().contains("behind its cluster") {
            Ok(())
        } else {
            Err(report.text())
        }
    });
    await_protected_route(&fixture);
    assert_eq!(fixture.statuses(LEARNER, &grants)[..2], [401; 2]);

    fixture.restart_learner_alone();
    await_protected_route(&fixture);
    assert_eq!(fixture.statuses(LEARNER, &grants)[..2], [401; 2]);
    fixture.limit_replication(usize::MAX);
    fixture.start(VOTER);
    let current = eventually(TIMEOUT, "the voter runs", || fixture.applied(VOTER));
    eventually(TIMEOUT, "the learner has caught up", || {
        assert_eq!(fixture.statuses(LEARNER, &grants)[..2], [401; 2]);
        fixture
            .applied(LEARNER)
            .and_then(|applied| if applied > current { Ok(()) } else { Err(applied.to_string()) })
    });
}

#[test]
fn a_new_node_that_restarts_half_way_without_its_peers_serves_nothing() {
    let mut fixture = Fixture::new();
    let grants = fixture.join_half_way();
    fixture.restart_learner_alone();
    fixture.assert_learner_serves_nothing(&grants);
    fixture.limit_replication(usize::MAX);
    fixture.start(VOTER);
    fixture.await_learner_without_grants(&grants);
}

#[test]
fn a_node_that_discards_its_state_serves_nothing_until_it_has_caught_up() {
    let mut fixture = Fixture::new();
    fixture.start(LEARNER);
    let grants = fixture.grant();
    fixture.cluster.wait_until_ready();
    let (original, copy) = (fixture.cluster.data_dir(VOTER), fixture.path("copy"));
    fixture.cluster.stop(VOTER);
    assert!(Command::new("cp").arg("-a").args([&original, &copy]).status().unwrap().success());
    fixture.start(VOTER);
    fixture.cluster.wait_until_ready();
    fixture.write("PUT", "/v1/consumers/discarded", r#"{"plan":"free"}"#);
    fixture.cluster.wait_until_ready();
    let mut connections = [(); 2].map(|()| Connection::open(fixture.cluster.web(LEARNER)).unwrap());
    for connection in &mut connections {
        assert_eq!(connection.call("GET", "/reports", &[], "").unwrap().status, 200);
    }

    // The voter returns to the copy of its disk, and withdraws the grants in another history than the learner's.
    fixture.cluster.kill(VOTER);
    fixture.limit_replication(0);
    fixture.cluster.wipe(VOTER);
    fs::rename(copy, original).unwrap();
    fixture.start(VOTER);
    eventually(TIMEOUT, "the voter has started", || fixture.applied(VOTER));
    fixture.withdraw(&grants);
    fixture.assert_learner_serves_nothing(&grants);
    let [mut during, mut after] = connections;
    assert_connection_is_refused(&mut during);

    fixture.limit_replication(usize::MAX);
    fixture.await_learner_without_grants(&grants);
    assert_connection_is_refused(&mut after);
}

/// Asserts that a connection of a closed listener serves no request, and does not stay open either.
#[track_caller]
fn assert_connection_is_refused(connection: &mut Connection) {
    // The connection may already have reached its idle timeout.
    if let Ok(response) = connection.call("GET", "/reports", &[], "") {
        assert_eq!((response.status, response.header("connection")), (503, Some("close")));
    }
}

#[test]
fn a_recovered_node_serves_its_own_state_without_withdrawn_access() {
    let mut fixture = Fixture::new();
    let grants = fixture.grant();
    fixture.withdraw(&grants);
    fixture.start(LEARNER);
    fixture.await_learner_without_grants(&grants);
    let warnings = fixture.recover_learner();
    assert!(!warnings.contains("never caught up"), "{warnings}");
    fixture.await_learner_without_grants(&grants);
}

#[test]
fn recovery_warns_if_the_node_never_caught_up() {
    let mut fixture = Fixture::new();
    fixture.join_half_way();
    let warnings = fixture.recover_learner();
    assert!(warnings.contains("never caught up"), "{warnings}");
    fixture.cluster.wait_until_ready();
}

#[test]
fn a_node_that_is_killed_right_after_a_withdrawal_restarts_with_it() {
    let mut fixture = Fixture::new();
    fixture.start(LEARNER);
    let grants = fixture.grant();
    fixture.cluster.wait_until_ready();
    fixture.write("PUT", "/v1/config", &document("keys"));
    fixture.write("DELETE", &format!("/v1/consumers/acme/keys/{}", grants.key["id"].as_str().unwrap()), "");
    fixture.log_out(LEARNER, &grants);
    fixture.restart_learner_alone();
    fixture.await_learner_without_grants(&grants);
}
