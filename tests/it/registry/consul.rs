//! Tests the Consul-compatible HTTP API and DNS server. `.ci/consul` tests them with real clients.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use serde_json::{Value, json};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, rdata::RData};

use crate::harness::{
    Response, TestCluster, TestService, call, eventually, free_address, get, gogate, guarded::new_token, run,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A Consul API client: the server address and the headers to send with each request.
#[derive(Clone, Copy)]
struct Client<'a>(SocketAddr, &'a [(&'a str, &'a str)]);

impl Client<'_> {
    /// Sends a request, retrying on connection errors, 503 and 504.
    #[track_caller]
    fn call(self, method: &str, path: &str, body: &str) -> Response {
        eventually(TIMEOUT, path, || match call(self.0, method, path, self.1, body) {
            Ok(response) if matches!(response.status, 503 | 504) => Err(response.text()),
            other => other.map_err(|error| error.to_string()),
        })
    }

    #[track_caller]
    fn put(self, path: &str, body: &str) {
        let response = self.call("PUT", &format!("/v1/agent/{path}"), body);
        // A retried deregistration gets 404 if the first attempt succeeded.
        let is_gone = response.status == 404 && path.contains("deregister");
        assert!(response.status == 200 || is_gone, "{path}: {} {}", response.status, response.text());
    }

    #[track_caller]
    fn register(self, id: &str, address: SocketAddr, check: &Value) {
        self.put("service/register", &registration_json(id, address, check));
    }

    #[track_caller]
    fn read(self, path: &str) -> Value {
        let response = self.call("GET", &format!("/v1/{path}"), "");
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        response.json()
    }

    /// Fetches a JSON list and returns the value at `pointer` in each entry.
    #[track_caller]
    fn get_field_of_each_entry(self, path: &str, pointer: &str) -> Value {
        self.read(path)
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry.pointer(pointer).unwrap().clone())
            .collect()
    }

    /// Waits until the health checks of the service `api` have these statuses.
    #[track_caller]
    fn await_check_statuses(self, statuses: &[&str]) {
        eventually(TIMEOUT, &format!("the checks are {statuses:?}"), || {
            let found = self.get_field_of_each_entry("health/checks/api", "/Status");
            if found == json!(statuses) { Ok(()) } else { Err(found.to_string()) }
        });
    }
}

fn registration_json(id: &str, address: SocketAddr, check: &Value) -> String {
    let (host, port) = (address.ip().to_string(), address.port());
    let tags = [id, "all"];
    json!({ "ID": id, "Name": "api", "Address": host, "Port": port, "Tags": tags, "Meta": { "of": id }, "Check": check, "Checks": null })
        .to_string()
}

/// Starts the first node with extra keys in its `admin` section and `more` appended to its node file.
fn start_node_with_settings(cluster: &mut TestCluster, admin: &str, more: &str) {
    let content = std::fs::read_to_string(cluster.file(0)).unwrap();
    std::fs::write(cluster.file(0), content.replace("admin:   {", &format!("admin:   {{ {admin}")) + more)
        .unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
}

/// Waits until the gateway responds with the name of a service, or with a status.
#[track_caller]
fn wait_for_proxy(cluster: &TestCluster, expected: &str) {
    eventually(TIMEOUT, &format!("the gateway responds with {expected}"), || {
        let response = get(cluster.web(0), "/").map_err(|error| error.to_string())?;
        let found = if response.status == 200 { response.text() } else { response.status.to_string() };
        if found == expected { Ok(()) } else { Err(found) }
    });
}

#[test]
fn ttl_check_is_critical_initially_and_after_expiry() {
    let cluster = TestCluster::start(2);
    let (first, second, api) =
        (Client(cluster.admin(0), &[]), Client(cluster.admin(1), &[]), TestService::start("api"));
    cluster.apply(0, "services: { api: {} }\nroutes: [{ name: api, service: api }]\n");
    first.register("a/1", api.address, &json!({ "TTL": "1h" }));
    assert_eq!(second.get_field_of_each_entry("health/checks/api", "/Status"), json!(["critical"]));
    assert_eq!(first.read("services/a%2F1")["held_back"]["reason"], "check failed");
    for (verb, status, proxied) in
        [("pass", "passing", "api"), ("fail", "critical", "503"), ("warn", "warning", "api")]
    {
        second.put(&format!("check/{verb}/service:a/1?note=it+is+{status}"), "");
        let check = &first.read("agent/checks")["service:a/1"];
        assert_eq!((&check["Status"], &check["Output"]), (&json!(status), &json!(format!("it is {status}"))));
        wait_for_proxy(&cluster, proxied);
    }
    first.put("service/maintenance/a/1?enable=True&reason=upgrade", "");
    assert_eq!(second.get_field_of_each_entry("health/state/critical", "/Notes"), json!(["upgrade"]));
    wait_for_proxy(&cluster, "503");
    first.put("service/maintenance/a/1?enable=false", "");

    first.register("a/1", api.address, &json!({ "TTL": "1s", "Status": "passing" }));
    second.await_check_statuses(&["critical"]);
    assert_eq!(second.call("GET", "/v1/services/a%2F1", "").status, 404);
    assert_eq!(second.read("health/service/api?passing"), json!([]));
    assert_eq!(second.read("catalog/services"), json!({ "api": ["a/1", "all"] }));
    eventually(TIMEOUT, "a pass revives it", || {
        second.put("check/update/service:a/1", r#"{"status":"passing"}"#);
        let response = get(cluster.web(0), "/").unwrap();
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    });
    first.put("service/deregister/a/1", "");
    second.await_check_statuses(&[]);
    assert_eq!(second.call("PUT", "/v1/agent/check/pass/service:a/1", "").status, 404);
}

#[test]
fn redundant_passes_write_no_raft_entries_and_checks_survive_a_restore() {
    let cluster = TestCluster::start(1);
    let client = Client(cluster.admin(0), &[]);
    client.register("a", free_address(), &json!({ "TTL": "1h" }));
    client.put("check/register", r#"{"Name":"second","ServiceID":"a","TTL":"1h"}"#);
    let pass = || ["service:a", "second"].map(|check| client.put(&format!("check/pass/{check}"), ""));
    pass();
    let lines = || cluster.log(0).lines().filter(|line| line.contains("a is passing")).count();
    eventually(TIMEOUT, "changes are logged", || if lines() >= 1 { Ok(()) } else { Err(cluster.log(0)) });
    let (applied, began) =
        (|| client.read("cluster")["applied"].as_u64().unwrap(), std::time::Instant::now());
    let before = applied();
    for _ in 0..50 {
        pass();
    }
    // Allow for the timestamp entry that the leader appends every second.
    let entries = applied() - before;
    assert!(entries <= 2 * began.elapsed().as_secs() + 10, "{entries} entries in {:?}", began.elapsed());
    assert!(lines() <= 2, "{}", cluster.log(0));
    let file = cluster.dir.path().join("backup").display().to_string();
    for arguments in [&["cluster", "backup", &file][..], &["cluster", "restore", &file, "--force"]] {
        eventually(TIMEOUT, arguments[1], || match cluster.cli(None, arguments) {
            (Some(0), ..) => Ok(()),
            (_, _, errors) => Err(errors),
        });
    }
    assert_eq!(client.get_field_of_each_entry("health/checks/api", "/Status"), json!(["passing", "passing"]));
    client.put("check/deregister/second", "");
    assert_eq!(client.get_field_of_each_entry("health/checks/api", "/CheckID"), json!(["service:a"]));
}

#[test]
fn reads_select_by_tag_and_filter_and_wait_for_a_change() {
    let cluster = TestCluster::start(1);
    let client = Client(cluster.admin(0), &[]);
    for number in 0..70 {
        client.register(&format!("i{number}"), free_address(), &json!({ "TTL": "1h", "Status": "passing" }));
    }
    cluster.register(0, "own", "other", free_address());
    assert_eq!(client.read("agent/services").as_object().unwrap().len(), 71);
    for (query, ids) in [
        ("tag=all&tag=i7&near=_agent&passing=1&dc=dc1&cached", json!(["i7"])),
        ("filter=Service.Meta.of+%3D%3D+%22i69%22&stale=", json!(["i69"])),
        ("tag=none", json!([])),
    ] {
        assert_eq!(
            client.get_field_of_each_entry(&format!("health/service/api?{query}"), "/Service/ID"),
            ids,
            "{query}"
        );
    }
    assert_eq!(
        client.get_field_of_each_entry("catalog/service/OTHER", "/ServiceAddress"),
        json!(["127.0.0.1"])
    );
    assert_eq!(client.get_field_of_each_entry("catalog/nodes", "/Node"), json!(["n1"]));
    for (method, path, status) in [
        ("GET", "health/service/api?filter=Service.Prot==1", 400),
        ("GET", "health/service/api?dc=dc2", 400),
        ("GET", "health/service/api?index=1&wait=soon", 400),
        ("GET", "agent/check/pass/service:i1", 405),
        ("PUT", "agent/service/register", 400),
        ("PUT", "kv/config/application/", 501),
        ("PUT", "session/create", 501),
    ] {
        assert_eq!(client.call(method, &format!("/v1/{path}"), "").status, status, "{path}");
    }

    let index = |query: &str| -> u64 {
        let response = client.call("GET", &format!("/v1/health/service/api?{query}"), "");
        response.header("x-consul-index").unwrap().parse().unwrap()
    };
    let last_index = index("");
    client.put("service/deregister/own", "");
    assert_eq!(client.read("catalog/service/other"), json!([]));
    assert_eq!(index(&format!("index={last_index}&wait=50ms")), last_index, "another service has changed");
    assert!(
        index("index=9000000000000000&wait=10m&stale") < 1000,
        "the index of another cluster is not waited for"
    );
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| index(&format!("index={last_index}&wait=10m")));
        client.put("check/warn/service:i1", "");
        assert!(waiting.join().unwrap() > last_index);
    });
}

#[test]
fn leader_probes_report_the_status_but_never_the_body() {
    let cluster = TestCluster::start(2);
    let client = Client(cluster.admin(1), &[]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, code) = (listener.local_addr().unwrap(), Arc::new(AtomicU16::new(200)));
    let served_code = code.clone();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten().take_while(|_| served_code.load(Ordering::SeqCst) > 0)
        {
            let head: Vec<String> = BufReader::new(&stream)
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty())
                .collect();
            let is_right = ["GET /up?a=1 HTTP/1.1", "x-key: hunter2"]
                .iter()
                .all(|line| head.iter().any(|own| own == line));
            if head.first().is_some_and(|line| line.starts_with("GET /old ")) {
                // The header holds the credentials of the check's URL.
                let code =
                    if head.iter().any(|line| line == "authorization: Basic bWU6YUBi") { 307 } else { 401 };
                let _ = write!(stream, "HTTP/1.1 {code} \r\nlocation: up?a=1\r\ncontent-length: 0\r\n\r\n");
                continue;
            }
            let code = if is_right { served_code.load(Ordering::SeqCst) } else { 404 };
            let _ = write!(stream, "HTTP/1.1 {code} hunter2\r\ncontent-length: 7\r\n\r\nhunter2");
        }
    });
    let url = format!("http://me:a%40b@localhost:{}/old", address.port());
    client.register(
        "a",
        address,
        &json!({ "HTTP": url, "Interval": "1s", "Header": { "X-Key": ["hunter2"] } }),
    );
    client.put(
        "check/register",
        &json!({ "Name": "port", "ServiceID": "a", "TCP": address, "Interval": "1s" }).to_string(),
    );
    for (status_code, status) in [(200, "passing"), (429, "warning"), (500, "critical")] {
        code.store(status_code, Ordering::SeqCst);
        client.await_check_statuses(&[status, "passing"]);
        assert!(!client.read("health/service/api").to_string().contains("hunter2"));
    }
    code.store(0, Ordering::SeqCst);
    client.await_check_statuses(&["critical", "critical"]);

    // The admin API answers gRPC's health checks.
    let check = |target: String| json!({ "GRPC": target, "Interval": "1s" });
    client.register("a", cluster.admin(0), &check(cluster.admin(0).to_string()));
    client.await_check_statuses(&["passing"]);
    client.register("a", cluster.admin(0), &check(format!("{}/no.Such", cluster.admin(0))));
    eventually(TIMEOUT, "it is asked", || {
        let output = client.get_field_of_each_entry("health/checks/api", "/Output");
        if output == json!(["gRPC: not serving"]) { Ok(()) } else { Err(output.to_string()) }
    });
}

#[test]
fn tokens_roles_and_origins_are_enforced_on_both_addresses() {
    let mut cluster = TestCluster::prepare(1);
    let (file, secret) =
        (cluster.dir.path().join("tokens.yaml").display().to_string(), cluster.dir.path().join("secret"));
    let [reader, api, shop] = [
        new_token(&file, &["--name", "reader", "--role", "read"]),
        new_token(&file, &["--name", "api", "--role", "register", "--service", "api"]),
        new_token(&file, &["--name", "shop", "--role", "register", "--service", "shop"]),
    ];
    std::fs::write(&secret, "peer-hunter2\n").unwrap();
    let content = std::fs::read_to_string(cluster.file(0)).unwrap();
    let with_secret =
        content.replace("peer:    {", &format!("peer:    {{ secret_file: \"{}\",", secret.display()));
    std::fs::write(cluster.file(0), with_secret).unwrap();
    let (consul, own) = (free_address(), free_address());
    start_node_with_settings(
        &mut cluster,
        &format!("consul_listen: \"{consul}\", tokens_file: \"{file}\","),
        "",
    );

    let body = registration_json("a", own, &json!({ "TTL": "1s" }));
    Client(consul, &[]).put(&format!("service/register?token={api}"), &body);
    let as_api = [("x-consul-token", api.as_str())];
    // An expired instance is still protected from the tokens of other services.
    let bearer = format!("Bearer {reader}");
    eventually(TIMEOUT, "it has expired", || {
        let response =
            Client(cluster.admin(0), &[("authorization", &bearer)]).call("GET", "/v1/services/a", "");
        if response.status == 404 { Ok(()) } else { Err(response.text()) }
    });
    let stolen = body.replace("\"api\"", "\"shop\"");
    for address in [consul, cluster.admin(0)] {
        for token in ["", "wrong", &reader, &shop] {
            for (path, body) in [
                ("service/register", &*body),
                ("service/register", &*stolen),
                ("service/deregister/a", ""),
                ("service/maintenance/a?enable=true", ""),
                ("check/register", r#"{"Name":"c","ServiceID":"a","TTL":"1s"}"#),
                ("check/deregister/service:a", ""),
                ("check/pass/service:a", ""),
            ] {
                let response = Client(address, &[("x-consul-token", token)]).call(
                    "PUT",
                    &format!("/v1/agent/{path}"),
                    body,
                );
                assert_eq!(response.status, 403, "{path}: {}", response.text());
            }
        }
        let (anonymous, wrong) = (Client(address, &[]), Client(address, &[("x-consul-token", "wrong")]));
        assert_eq!(anonymous.read("catalog/services?index=1&wait=10m"), json!({}));
        assert!(anonymous.read("status/leader").is_string());
        assert_eq!(anonymous.call("GET", "/v1/catalog/service/api", "").status, 403);
        assert_eq!(wrong.call("GET", "/v1/catalog/services", "").status, 403);
        let page = Client(address, &[("origin", "https://other.example")]);
        assert_eq!(page.call("PUT", &format!("/v1/agent/check/pass/service:a?token={api}"), "").status, 403);
    }
    let bearer = format!("Bearer {shop}");
    let own_way = json!({ "id": "a", "name": "shop", "address": own }).to_string();
    assert_eq!(
        Client(cluster.admin(0), &[("authorization", &bearer)]).call("POST", "/v1/services", &own_way).status,
        403
    );
    let client = Client(consul, &as_api);
    assert_eq!(client.get_field_of_each_entry("health/checks/api", "/Status"), json!(["critical"]));
    let elsewhere = json!({ "HTTP": format!("http://{}/", free_address()), "Interval": "1s" });
    for (body, status) in
        [(registration_json("b", own, &elsewhere), 400), (registration_json("b", consul, &Value::Null), 403)]
    {
        assert_eq!(client.call("PUT", "/v1/agent/service/register", &body).status, status, "{body}");
    }
    assert_eq!(client.call("GET", "/v1/config", "").status, 404, "only Consul's calls are there");
    eventually(TIMEOUT, "it is logged", || {
        if cluster.log(0).contains("a of api") { Ok(()) } else { Err(cluster.log(0)) }
    });
    assert!(!cluster.log(0).contains(&api));
}

#[test]
fn an_address_beyond_loopback_needs_a_credential() {
    let cluster = TestCluster::prepare(1);
    let file = cluster.file(0).display().to_string();
    let content = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, content.replace("admin:   {", "admin:   { consul_listen: \"0.0.0.0:8500\","))
        .unwrap();
    let (_, stdout, errors) = run(gogate().args(["check", &file]));
    assert!(
        (stdout + &errors).contains("0.0.0.0:8500 is not loopback, and `admin.tokens_file` is missing"),
        "{errors}"
    );
}

#[test]
fn dns_returns_only_non_critical_instances() {
    let (mut cluster, dns) = (TestCluster::prepare(1), free_address());
    start_node_with_settings(&mut cluster, "", &format!("dns: {{ listen: \"{dns}\" }}\n"));
    let client = Client(cluster.admin(0), &[]);
    let ask = |name: &str, kind: TYPE, is_udp: bool| {
        let mut query = Packet::new_query(7);
        query.questions.push(Question::new(Name::new(name).unwrap(), kind.into(), CLASS::IN.into(), false));
        let (query, mut response) = (query.build_bytes_vec().unwrap(), vec![0; 1 << 16]);
        let length = if is_udp {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket.send_to(b"no query", dns).unwrap();
            socket.send_to(&query, dns).unwrap();
            socket.recv(&mut response).unwrap()
        } else {
            let (mut stream, mut length) = (TcpStream::connect(dns).unwrap(), [0; 2]);
            stream
                .write_all(&[&u16::try_from(query.len()).unwrap().to_be_bytes()[..], &query].concat())
                .unwrap();
            stream.read_exact(&mut length).unwrap();
            stream.read_exact(&mut response[..u16::from_be_bytes(length).into()]).unwrap();
            u16::from_be_bytes(length).into()
        };
        let response = Packet::parse(&response[..length]).unwrap();
        let records =
            response.answers.iter().chain(&response.additional_records).map(|record| match &record.rdata {
                RData::A(data) => Ipv4Addr::from_bits(data.address).to_string(),
                RData::AAAA(data) => std::net::Ipv6Addr::from_bits(data.address).to_string(),
                RData::SRV(data) => format!("{}:{}", data.target, data.port),
                other => format!("{other:?}"),
            });
        (response.rcode(), response.has_flags(PacketFlag::TRUNCATION), records.collect::<Vec<_>>())
    };
    client.register("a", "127.0.0.1:81".parse().unwrap(), &Value::Null);
    client.register("b", "[::1]:82".parse().unwrap(), &Value::Null);
    client.register("c", "127.0.0.3:83".parse().unwrap(), &json!({ "TTL": "1h" }));
    client.await_check_statuses(&["critical"]);
    for (name, kind, code, records) in [
        ("API.service.consul", TYPE::A, RCODE::NoError, &["127.0.0.1"][..]),
        ("api.service.dc1.consul", TYPE::AAAA, RCODE::NoError, &["::1"]),
        ("a.api.service.consul", TYPE::SRV, RCODE::NoError, &["7f000001.addr.dc1.consul:81", "127.0.0.1"]),
        ("7f000001.addr.dc1.consul", TYPE::A, RCODE::NoError, &["127.0.0.1"]),
        ("a.api.service.consul", TYPE::AAAA, RCODE::NoError, &[]),
        ("c.api.service.consul", TYPE::A, RCODE::NameError, &[]),
        ("other.test", TYPE::A, RCODE::Refused, &[]),
    ] {
        let expected = (code, false, records.iter().map(|record| (*record).to_owned()).collect());
        assert_eq!(ask(name, kind, true), expected, "{name}");
    }
    let (socket, mut response) = (UdpSocket::bind("127.0.0.1:0").unwrap(), [0; 512]);
    let (header, question) = ([0, 7, 1, 0, 0, 2, 0, 0, 0, 0, 0, 0], b"\x06consul\0\0\x01\0\x01");
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.send_to(&[&header[..], question, question].concat(), dns).unwrap();
    let length = socket.recv(&mut response).unwrap();
    let refusal = Packet::parse(&response[..length]).unwrap();
    assert_eq!((refusal.id(), refusal.rcode()), (7, RCODE::FormatError), "a query has only one question");
    for port in 100..130 {
        client.register(&format!("i{port}"), (Ipv4Addr::LOCALHOST, port).into(), &Value::Null);
    }
    client.await_check_statuses(&["critical"]);
    assert!(ask("_api._tcp.service.consul", TYPE::SRV, true).1, "they do not fit a datagram");
    assert_eq!(ask("_api._tcp.service.consul", TYPE::SRV, false).2.len(), 2 * 32);
    let subset = || BTreeSet::from_iter(ask("_api._tcp.service.consul", TYPE::SRV, true).2);
    assert_eq!(subset(), subset(), "a client always gets the same instances");

    client.put("service/register", r#"{"Name":"Db","Address":"a.api.service.consul","Port":1}"#);
    assert_eq!(
        ask("db.service.consul", TYPE::A, true).2[1..],
        ["127.0.0.1"],
        "the address follows the CNAME"
    );
    client.put("service/register", r#"{"Name":"db","Address":"127.0.0.4","Port":1}"#);
    assert_eq!(ask("DB.service.consul", TYPE::SRV, true).2.len(), 2 * 2, "both spellings are one service");
}

#[test]
fn external_services_with_one_id_are_registered_and_removed_by_node() {
    let cluster = TestCluster::start(1);
    let client = Client(cluster.admin(0), &[]);
    let put =
        |path: &str, body: Value| assert_eq!(client.call("PUT", path, &body.to_string()).text(), "true");
    for (node, address, status) in [("db1", "127.0.1.1", "passing"), ("db2", "127.0.1.2", "warning")] {
        let service = json!({ "Service": "db", "Port": 5432, "Weights": { "Passing": 9, "Warning": 2 } });
        let (metadata, check) = (json!({ "rack": node }), json!({ "Status": status }));
        put(
            "/v1/catalog/register",
            json!({ "Node": node, "Address": address, "NodeMeta": metadata, "Service": service, "Check": check }),
        );
    }
    let field =
        |query: &str, pointer| client.get_field_of_each_entry(&format!("health/service/db?{query}"), pointer);
    assert_eq!(field("", "/Service/ID"), json!(["db", "db"]));
    assert_eq!(field("passing", "/Node/Node"), json!(["db1"]));
    assert_eq!(field("node-meta=rack:db2", "/Service/Weights/Warning"), json!([2]));
    assert_eq!(client.read("agent/services"), json!({}));
    put("/v1/catalog/deregister", json!({ "Node": "db2", "ServiceID": "db" }));
    assert_eq!(field("", "/Node/Node"), json!(["db1"]));

    client.register("a", free_address(), &json!({ "TTL": "1h", "Status": "warning" }));
    for (path, status) in [("name/api", 429), ("id/a", 429), ("name/db", 404)] {
        assert_eq!(
            client.call("GET", &format!("/v1/agent/health/service/{path}"), "").status,
            status,
            "{path}"
        );
    }
}

#[test]
fn service_names_are_compared_without_regard_to_case_in_reads_and_blocking_queries() {
    let cluster = TestCluster::start(1);
    let client = Client(cluster.admin(0), &[]);
    client.put("service/register", r#"{"ID":"a","Name":"api","Address":"127.0.0.1","Port":1}"#);
    let index = client.read("catalog/service/api")[0]["ModifyIndex"].clone();
    std::thread::scope(|scope| {
        // This query outlasts the test's timeouts unless the second registration ends it.
        let query = scope.spawn(|| client.read(&format!("catalog/service/Api?index={index}&wait=10m")));
        client.put("service/register", r#"{"ID":"b","Name":"API","Address":"127.0.0.1","Port":2}"#);
        assert!(!query.join().unwrap().as_array().unwrap().is_empty());
    });
    for name in ["api", "API", "Api"] {
        assert_eq!(
            client.get_field_of_each_entry(&format!("health/service/{name}"), "/Service/ID"),
            json!(["b", "a"])
        );
    }
}

#[test]
fn a_node_is_listed_with_its_services_checks_and_tagged_addresses() {
    let cluster = TestCluster::start(1);
    let client = Client(cluster.admin(0), &[]);
    let wan = json!({ "wan": { "Address": "192.0.2.1", "Port": 80 } });
    let entry = json!({
        "Node": "db1", "Address": "127.0.0.1", "TaggedAddresses": { "wan": "192.0.2.2" },
        "Service": { "ID": "a", "Service": "db", "Port": 1, "TaggedAddresses": wan },
        "Check": { "Name": "up", "Status": "passing" },
    });
    assert_eq!(client.call("PUT", "/v1/catalog/register", &entry.to_string()).status, 200);
    let node = client.read("catalog/node/DB1");
    assert_eq!(node["Node"]["TaggedAddresses"], json!({ "wan": "192.0.2.2" }));
    assert_eq!(node["Services"]["a"]["TaggedAddresses"], wan);
    assert_eq!(client.read("catalog/service/db")[0]["ServiceTaggedAddresses"], wan);
    assert_eq!(
        client.get_field_of_each_entry("health/node/db1", "/CheckID"),
        json!(["serfHealth", "service:a"])
    );
    assert_eq!(client.read("catalog/node/n1")["Services"], json!({}));
    assert_eq!((client.read("catalog/node/none"), client.read("health/node/none")), (Value::Null, json!([])));
}

/// Starts two nodes whose callers count as different machines. Returns the cluster and the index of the second node.
fn start_two_machines() -> (TestCluster, usize) {
    // A caller on loopback counts as the machine of its node, so the second node needs another address.
    let mut cluster = TestCluster::start(1);
    let joining = cluster.prepare_joining_node("voter");
    let peer = cluster.peer(joining).replace("127.0.0.1", "127.0.0.2");
    let settings = std::fs::read_to_string(cluster.file(joining)).unwrap();
    std::fs::write(cluster.file(joining), settings.replace(cluster.peer(joining), &peer)).unwrap();
    cluster.start_node(joining);
    eventually(TIMEOUT, "the node is added", || match cluster.cli(Some(0), &["cluster", "add", &peer]) {
        (Some(0), ..) => Ok(()),
        (_, _, error) => Err(error),
    });
    (cluster, joining)
}

#[test]
fn the_calls_of_a_machine_whose_instance_is_gone_do_not_affect_its_namesake() {
    let (cluster, joining) = start_two_machines();
    let [first, second] = [0, joining].map(|node| Client(cluster.admin(node), &[]));
    first.register("web", "192.0.2.1:80".parse().unwrap(), &json!({ "TTL": "1h", "Status": "passing" }));
    second.register("web", "192.0.2.2:80".parse().unwrap(), &json!({ "TTL": "1h" }));
    second.put("service/deregister/web", "");
    for path in [
        "check/fail/service:web",
        "service/maintenance/web?enable=true",
        "check/deregister/service:web",
        "service/deregister/web",
    ] {
        assert_eq!(second.call("PUT", &format!("/v1/agent/{path}"), "").status, 404, "{path}");
    }
    first.await_check_statuses(&["passing"]);
}

#[test]
fn an_external_service_keeps_its_checks_when_it_is_registered_again_without_any() {
    let cluster = TestCluster::start(1);
    let client = Client(cluster.admin(0), &[]);
    let register = |node: &str, port: u16, check: Value| {
        let service = json!({ "Service": "db", "Port": port });
        let entry = json!({ "Node": node, "Address": "127.0.1.1", "Service": service, "Check": check });
        assert_eq!(client.call("PUT", "/v1/catalog/register", &entry.to_string()).text(), "true");
    };
    let field = |pointer: &str| client.get_field_of_each_entry("health/checks/db", pointer);
    register("db1", 1, json!({ "Status": "warning" }));
    register("db2", 2, json!({ "Status": "critical" }));
    for (node, port) in [("db1", 1), ("db2", 2), ("db1", 3), ("db2", 4), ("db3", 5)] {
        register(node, port, Value::Null);
        assert_eq!(field("/Status"), json!(["warning", "critical"]), "{node}:{port}");
        assert_eq!(field("/CheckID"), json!(["service:db", "service:db"]), "{node}:{port}");
    }
    register("db2", 4, json!({ "Status": "passing" }));
    assert_eq!(field("/Status"), json!(["warning", "passing"]));
}

#[test]
fn a_single_check_of_an_external_service_updates_only_the_check_with_its_name() {
    let cluster = TestCluster::start(1);
    let client = Client(cluster.admin(0), &[]);
    let check = |name: &str, status: &str| json!({ "CheckID": name, "Status": status });
    for (key, checks, expected) in [
        (
            "Checks",
            json!([check("disk", "critical"), check("ping", "warning")]),
            json!(["critical", "warning"]),
        ),
        ("Check", check("ping", "passing"), json!(["critical", "passing"])),
        ("Check", check("lag", "warning"), json!(["critical", "passing", "warning"])),
        ("Checks", json!([check("ping", "passing")]), json!(["passing"])),
    ] {
        let entry = json!({ "Node": "db1", "Address": "127.0.1.1", "Service": { "Service": "db", "Port": 1 }, key: checks });
        assert_eq!(client.call("PUT", "/v1/catalog/register", &entry.to_string()).text(), "true");
        assert_eq!(client.get_field_of_each_entry("health/checks/db", "/Status"), expected, "{entry}");
    }
}

#[test]
fn a_check_keeps_its_status_when_it_is_registered_again_with_another_ttl() {
    let cluster = TestCluster::start(1);
    let (client, address) = (Client(cluster.admin(0), &[]), free_address());
    client.register("a", address, &json!({ "TTL": "1h", "Status": "passing" }));
    client.register("a", address, &json!({ "TTL": "2h" }));
    assert_eq!(client.get_field_of_each_entry("health/checks/api", "/Status"), json!(["passing"]));
    assert_eq!(client.read("services/a")["ttl"], "7200s");
    client.register("a", address, &json!({ "TTL": "1s" }));
    client.await_check_statuses(&["critical"]);
}

#[test]
fn service_commands_disable_and_deregister_an_expired_instance() {
    let cluster = TestCluster::start(1);
    let (client, address) = (Client(cluster.admin(0), &[]), free_address());
    let command = |verb: &str, id: &str| {
        let (code, _, errors) = cluster.cli(Some(0), &["service", verb, id]);
        assert_eq!(code, Some(0), "{verb}: {errors}");
    };
    for id in ["a", "b"] {
        client.register(id, address, &json!({ "TTL": "1s", "Status": "passing" }));
    }
    client.await_check_statuses(&["critical", "critical"]);
    let (_, _, errors) = cluster.cli(Some(0), &["service", "get", "a"]);
    assert!(errors.contains("`gogate service deregister a` removes it"), "{errors}");
    command("deregister", "a");
    assert_eq!(client.get_field_of_each_entry("health/checks/api", "/ServiceID"), json!(["b"]));
    command("enable", "b");
    command("disable", "b");
    client.register("b", address, &json!({ "TTL": "1h", "Status": "passing" }));
    assert_eq!(client.read("services/b")["held_back"]["reason"], "disabled");
}

#[test]
fn namesakes_stay_apart_in_reads_and_after_a_restart_of_the_node() {
    let (mut cluster, joining) = start_two_machines();
    let [first, second] = [0, joining].map(|node| Client(cluster.admin(node), &[]));
    let check = json!({ "TTL": "1h", "Status": "passing" });
    first.register("web", "127.0.1.1:80".parse().unwrap(), &check);
    assert_eq!(second.read("agent/service/web")["Address"], "127.0.1.1");
    second.register("web", "127.0.1.2:80".parse().unwrap(), &check);
    cluster.await_log(joining, &["another machine has registered the same id", "web@127.0.0.2"], 1);
    let (_, _, errors) = cluster.cli(Some(0), &["service", "disable", "web"]);
    assert!(errors.contains("web@127.0.0.2"), "{errors}");
    first.put("service/maintenance/web?enable=false", "");

    cluster.kill(joining);
    cluster.start_node(joining);
    // A linearizable read waits until the node has caught up.
    second.read("catalog/nodes");
    assert_eq!(second.read("agent/service/web")["Address"], "127.0.1.2");
    second.put("service/deregister/web", "");
    for (method, path) in
        [("GET", "service/web"), ("GET", "health/service/id/web"), ("PUT", "service/deregister/web")]
    {
        assert_eq!(second.call(method, &format!("/v1/agent/{path}"), "").status, 404, "{path}");
    }
    first.await_check_statuses(&["passing"]);
}

#[test]
fn instances_at_different_nodes_can_share_a_check_id() {
    let (cluster, joining) = start_two_machines();
    let [first, second] = [0, joining].map(|node| Client(cluster.admin(node), &[]));
    let check = json!({ "CheckID": "alive", "TTL": "1h" });
    first.register("a", "127.0.1.1:80".parse().unwrap(), &check);
    second.register("b", "127.0.1.2:80".parse().unwrap(), &check);
    first.put("check/pass/alive", "");
    second.put("check/warn/alive", "");
    first.await_check_statuses(&["passing", "warning"]);

    let at_same_node = registration_json("c", free_address(), &check);
    assert_eq!(first.call("PUT", "/v1/agent/service/register", &at_same_node).status, 400);
    second.put("service/deregister/b", "");
    for path in ["check/fail/alive", "check/deregister/alive"] {
        assert_eq!(second.call("PUT", &format!("/v1/agent/{path}"), "").status, 404, "{path}");
    }
    first.await_check_statuses(&["passing"]);
}

#[test]
fn a_registration_warns_when_it_takes_the_address_of_a_probed_instance() {
    let cluster = TestCluster::start(1);
    let client = Client(cluster.admin(0), &[]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let check = json!({ "TCP": address, "Interval": "1s" });
    client.register("a", address, &check);
    client.await_check_statuses(&["passing"]);
    drop(listener);
    client.await_check_statuses(&["critical"]);
    // Let the replicated clock pass the time of the failure.
    std::thread::sleep(Duration::from_secs(2));
    let other = json!({ "Name": "other", "Address": "127.0.0.1", "Port": address.port(), "Check": check });
    client.put("service/register", &other.to_string());
    cluster.await_log(0, &["gogate service enable a"], 1);
    assert!(client.read("services/a")["warning"].as_str().unwrap().contains("gogate service enable a"));
    assert_eq!(cluster.cli(Some(0), &["service", "enable", "a"]).0, Some(0));
    assert_eq!(client.read("services/a")["held_back"]["reason"], "check failed");
}
