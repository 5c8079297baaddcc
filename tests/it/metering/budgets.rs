//! Tests cluster-wide rate limits (budgets), which each node enforces locally.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    time::{Duration, Instant},
};

use crate::harness::{Connection, TestCluster, TestService, call, eventually, get, has_metric, json};

/// Timeout for the nodes' rate limit leases to be rebalanced or to expire on a busy machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

fn document_with_budget(budget: &str) -> String {
    format!(
        "listeners: {{ web: {{ address: \"127.0.0.1:8080\" }} }}
budgets: {{ all: {budget} }}
policies: {{ fair: {{ rate_limit: {{ budget: all }} }} }}
routes: [{{ name: hello, match: {{ path: / }}, respond: {{ status: 200, body: hello }}, policies: [fair] }}]"
    )
}

/// Sends `count` sequential requests to a node and returns how many were admitted.
fn count_admitted(cluster: &TestCluster, node: usize, count: usize) -> usize {
    let mut connection = Connection::open(cluster.web(node)).unwrap();
    let ask = |_: &usize| match connection.call("GET", "/", &[], "").unwrap().status {
        200 => true,
        429 => false,
        other => panic!("{other}"),
    };
    (0..count).filter(ask).count()
}

/// Asserts that the cluster admits exactly `burst` of the requests that `spend` sends under a small rate
/// limit.
///
/// One node counts the requests for the whole cluster. If that node takes 0.1 s to respond on a busy machine,
/// another node admits a second burst, so the check is retried with a new limit.
fn assert_admits_one_burst(cluster: &TestCluster, burst: usize, spend: impl Fn(&str) -> usize) {
    let mut minutes = 24 * 60;
    eventually(SETTLE_TIMEOUT, "one node counts for all", || {
        minutes -= 1;
        let document = document_with_budget(&format!("{{ rate: {burst}, per: {minutes}m }}"));
        cluster.apply(0, &document);
        let admitted = spend(&document);
        if admitted == burst { Ok(()) } else { Err(format!("{admitted} of {burst}")) }
    });
}

#[test]
fn burst_is_shared_by_the_cluster_from_the_first_request() {
    let cluster = TestCluster::start(3);
    assert_admits_one_burst(&cluster, 60, |document| {
        let first = count_admitted_by_all_nodes(&cluster, 70);
        // An unrelated configuration change does not refill the budget.
        cluster.apply(1, &document.replace("hello }", "hi }"));
        first + count_admitted_by_all_nodes(&cluster, 5)
    });
}

fn count_admitted_by_all_nodes(cluster: &TestCluster, count: usize) -> usize {
    (0..3).map(|node| count_admitted(cluster, node, count)).sum()
}

#[test]
fn a_batch_at_one_node_leaves_the_bursts_of_the_other_nodes() {
    let cluster = TestCluster::start(3);
    cluster.apply(0, &document_with_budget("{ rate: 3000, per: 2m }"));
    for node in [0, 1, 2, 0, 1, 2] {
        assert_eq!(count_admitted(&cluster, node, 100), 100, "node {node}");
        eventually(SETTLE_TIMEOUT, "the node has measured the end of the batch", || {
            let (_, budget) = json(cluster.admin(node), "GET", "/v1/budgets/all", "");
            let is_idle = budget["nodes"].as_array().unwrap().iter().all(|node| node["demand"] == 0.0);
            if is_idle { Ok(()) } else { Err(budget.to_string()) }
        });
    }
}

#[test]
fn a_node_that_gets_all_requests_gets_all_of_the_budget() {
    // The rate is low enough for the test client to reach on a busy machine.
    const RATE: usize = 100;
    let cluster = TestCluster::start(3);
    cluster.apply(0, &document_with_budget(&format!("{{ rate: {RATE}, burst: 20 }}")));
    let began = Instant::now();
    let mut sum = 0;
    for node in [2, 0] {
        eventually(SETTLE_TIMEOUT, "nearly all of the budget is this node's", || {
            let begun = Instant::now();
            let mut connection = Connection::open(cluster.web(node)).unwrap();
            let mut admitted = 0;
            while begun.elapsed() < Duration::from_secs(1) {
                admitted += usize::from(connection.call("GET", "/", &[], "").unwrap().status == 200);
            }
            sum += admitted;
            if admitted * 100 >= RATE * 95 { Ok(()) } else { Err(format!("{admitted} of {RATE}")) }
        });
    }
    let bound = RATE as f64 * began.elapsed().as_secs_f64() + 20.0;
    assert!(sum as f64 <= bound, "{sum} of {bound}");
    let (status, budget) = json(cluster.admin(1), "GET", "/v1/budgets/all", "");
    assert_eq!((status, &budget["rate"], &budget["burst"]), (200, &RATE.into(), &20.into()), "{budget}");
    let counted = |key: &str| -> u64 {
        budget["nodes"].as_array().unwrap().iter().map(|node| node[key].as_u64().unwrap()).sum()
    };
    assert!(counted("admitted") <= sum as u64 && counted("refused") > 0, "{budget}");
}

#[test]
fn partitioned_node_follows_its_on_partition_setting_and_reports_it() {
    let mut cluster = TestCluster::start(3);
    let budgets = "{ rate: 1000 }\n  open: { rate: 1000, on_partition: allow }\n  shut: { rate: 1000, on_partition: deny }\n  third: { rate: 900, on_partition: share }";
    let text = format!(
        "listeners: {{ web: {{ address: \"127.0.0.1:8080\" }} }}
budgets:\n  floor: {budgets}
policies: {{ floor: {{ rate_limit: {{ budget: floor }} }}, open: {{ rate_limit: {{ budget: open }} }}, shut: {{ rate_limit: {{ budget: shut }} }}, third: {{ rate_limit: {{ budget: third }} }} }}
routes:
  - {{ name: floor, match: {{ path: /floor }}, respond: {{ status: 200 }}, policies: [floor] }}
  - {{ name: open, match: {{ path: /open }}, respond: {{ status: 200 }}, policies: [open] }}
  - {{ name: third, match: {{ path: /third }}, respond: {{ status: 200 }}, policies: [third] }}
  - {{ name: shut, match: {{ path: /shut }}, respond: {{ status: 200 }}, policies: [shut] }}"
    );
    cluster.apply(0, &text);
    let status = |cluster: &TestCluster, path: &str| get(cluster.web(0), path).unwrap().status;
    assert_eq!(["/floor", "/open", "/shut"].map(|path| status(&cluster, path)), [200; 3]);
    cluster.kill(1);
    cluster.kill(2);
    eventually(SETTLE_TIMEOUT, "the lease ends", || match status(&cluster, "/shut") {
        429 => Ok(()),
        other => Err(other.to_string()),
    });
    let mut connection = Connection::open(cluster.web(0)).unwrap();
    let mut ask = |path: &str| connection.call("GET", path, &[], "").unwrap().status == 200;
    assert!((0..300).all(|_| ask("/open")));
    let begun = Instant::now();
    let admitted = (0..900).filter(|_| ask("/third")).count() as f64;
    let bound = 301.0 + begun.elapsed().as_secs_f64() * 300.0;
    assert!((250.0..=bound).contains(&admitted), "{admitted} of {bound}");
    let begun = Instant::now();
    let admitted = (0..300).filter(|_| ask("/floor")).count() as f64;
    let bound = 2.0 + begun.elapsed().as_secs_f64() * 1000.0 / 128.0;
    assert!((1.0..=bound).contains(&admitted), "{admitted} of {bound}");
    eventually(SETTLE_TIMEOUT, "the API shows it", || {
        let (_, budget) = json(cluster.admin(0), "GET", "/v1/budgets/floor", "");
        let own = budget["nodes"].as_array().unwrap().iter().find(|node| node["floor_ms"].is_u64());
        if own.is_some_and(|own| own["node"] == "n1") { Ok(()) } else { Err(budget.to_string()) }
    });
    let metrics = get(cluster.admin(0), "/metrics").unwrap().text();
    assert!(has_metric(&metrics, "gogate_budget_on_floor{budget=\"floor\"} 1"), "{metrics}");
    let (code, table, _) = cluster.cli(Some(0), &["budget", "get", "floor"]);
    assert!(code == Some(0) && table.contains("CUT OFF") && table.contains("no response"), "{table}");
    let table = cluster.cli(Some(0), &["budget", "list"]).1;
    assert!(["n1", "n2", "n3"].iter().all(|name| table.contains(name)), "{table}");
    cluster.start_node(1);
    eventually(SETTLE_TIMEOUT, "there are leases again", || match status(&cluster, "/shut") {
        200 => Ok(()),
        other => Err(other.to_string()),
    });
    cluster.await_log(0, &["renew this node's share of cluster-wide"], 1);
    let log = cluster.log(0);
    assert_eq!(log.matches("renew this node's share of cluster-wide").count(), 1, "the loss is logged once");
    eventually(SETTLE_TIMEOUT, "the recovery is logged", || {
        let log = cluster.log(0);
        if log.contains("has its share of cluster-wide rate limits again") { Ok(()) } else { Err(log) }
    });
}

#[test]
fn unenforced_limit_counts_excess_requests_without_rejecting_them() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, &document_with_budget("{ rate: 3, per: 24h, enforce: false }"));
    let mut connection = Connection::open(cluster.web(0)).unwrap();
    for _ in 0..5 {
        let response = connection.call("GET", "/", &[], "").unwrap();
        assert_eq!((response.status, response.header("ratelimit")), (200, None));
    }
    let metrics = get(cluster.admin(0), "/metrics").unwrap().text();
    for (decision, count) in [("allowed", 3), ("refused", 0), ("tolerated", 2)] {
        let line =
            format!("gogate_rate_limit_decisions_total{{budget=\"all\",decision=\"{decision}\"}} {count}");
        assert!(has_metric(&metrics, &line), "{metrics}");
    }
}

#[test]
fn per_client_budget_is_shared_by_all_nodes() {
    let cluster = TestCluster::start(3);
    cluster.apply(0, &document_with_budget("{ rate: 30, per: 24h, key: 'header:X-Client' }"));
    let ask = |node: usize, client: &str| {
        let response = call(cluster.web(node), "GET", "/", &[("x-client", client)], "").unwrap();
        response.status == 200
    };
    let spent = (0..40).filter(|_| ask(0, "a")).count();
    assert_eq!(spent, 30, "a node alone gives all of it");
    // Each other node may admit one more burst before it learns that this client has exhausted its rate
    // limit.
    let mut more = 0;
    eventually(SETTLE_TIMEOUT, "the others know", || {
        let admitted = [1, 2].into_iter().filter(|node| ask(*node, "a")).count();
        more += admitted;
        if admitted == 0 { Ok(()) } else { Err(format!("{more} more")) }
    });
    assert!(more <= 60, "{more}");
    assert!(ask(1, "b") && ask(2, "b"), "another client has its own");
}

#[test]
fn tcp_connections_consume_a_budget() {
    let (cluster, service) = (TestCluster::start(2), TestService::start("echo"));
    let text = format!(
        "listeners: {{ web: {{ address: \"127.0.0.1:8080\", protocol: tcp, service: echo, budget: all }} }}
budgets: {{ all: {{ rate: 30, burst: 40 }} }}
services: {{ echo: {{ endpoints: [{{ address: \"{}\" }}] }} }}",
        service.address
    );
    cluster.apply(0, &text);
    let connects = |node: usize| get(cluster.web(node), "/").is_ok_and(|response| response.status == 200);
    let (begun, mut opened) = (Instant::now(), 0);
    eventually(SETTLE_TIMEOUT, "the burst is used, and more", || {
        opened += (0..2).map(|node| (0..15).filter(|_| connects(node)).count()).sum::<usize>();
        if opened > 50 { Ok(()) } else { Err(format!("{opened} were let in")) }
    });
    let most = 40.0 + 30.0 * begun.elapsed().as_secs_f64();
    assert!(opened as f64 <= most, "{opened} of {most}");
}

#[test]
fn in_flight_limit_applies_across_all_nodes() {
    const MAX_IN_FLIGHT: usize = 40;
    let cluster = TestCluster::start(3);
    // An endpoint that accepts connections and never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let text = format!(
        "listeners: {{ web: {{ address: \"127.0.0.1:8080\" }} }}
budgets: {{ slots: {{ in_flight: {MAX_IN_FLIGHT} }} }}
policies: {{ few: {{ max_in_flight: {{ budget: slots }} }} }}
services: {{ slow: {{ endpoints: [{{ address: \"{}\" }}], health_check: {{ type: tcp, interval: 1h }} }} }}
routes: [{{ name: slow, match: {{ path: / }}, service: slow, policies: [few] }}]",
        silent.local_addr().unwrap()
    );
    cluster.apply(0, &text);
    let ask = |node: usize| {
        let mut stream = TcpStream::connect(cluster.web(node)).unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").unwrap();
        stream
    };
    silent.set_nonblocking(true).unwrap();
    let has_bytes = |stream: &TcpStream| {
        stream.set_nonblocking(true).unwrap();
        stream.peek(&mut [0]).is_ok_and(|bytes| bytes > 0)
    };
    // Runs one round: waits until every request is rejected or reaches the endpoint, then closes all
    // connections.
    let admits = |nodes: &[usize], least: usize| {
        let sent: Vec<TcpStream> =
            nodes.iter().flat_map(|node| (0..MAX_IN_FLIGHT).map(|_| ask(*node))).collect();
        let mut accepted = Vec::new();
        let in_flight = eventually(SETTLE_TIMEOUT, "each is refused or arrives", || {
            accepted.extend(silent.incoming().map_while(Result::ok));
            let [refused, arrived] =
                [&sent, &accepted].map(|all| all.iter().filter(|one| has_bytes(one)).count());
            (refused + arrived == sent.len()).then_some(arrived).ok_or(format!("{refused} and {arrived}"))
        });
        assert!(in_flight <= MAX_IN_FLIGHT, "{in_flight} of {MAX_IN_FLIGHT}");
        drop(sent);
        for mut stream in accepted {
            stream.set_nonblocking(false).unwrap();
            stream.set_read_timeout(Some(SETTLE_TIMEOUT)).unwrap();
            let _ = stream.read_to_end(&mut Vec::new());
        }
        (in_flight >= least).then_some(()).ok_or(format!("{in_flight} of {MAX_IN_FLIGHT}"))
    };
    eventually(SETTLE_TIMEOUT, "the nodes share the slots", || admits(&[0, 1, 2], MAX_IN_FLIGHT * 3 / 4));
    // A single busy node can use the whole in-flight limit, except for the minimum reserved for the other
    // nodes.
    eventually(SETTLE_TIMEOUT, "the slots are free again, and go where they are needed", || {
        admits(&[2], MAX_IN_FLIGHT - 5)
    });
}

#[test]
fn small_budget_is_fully_usable_from_any_node() {
    let mut cluster = TestCluster::start(3);
    assert_admits_one_burst(&cluster, 5, |_| {
        count_admitted(&cluster, 1, 3) + count_admitted_by_all_nodes(&cluster, 4)
    });
    // If the killed node was counting requests for this rate limit, another node takes over and may admit a
    // new burst.
    let leader = cluster.leader();
    cluster.kill(leader);
    let left: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    let began = Instant::now();
    let more: usize = left.iter().map(|node| count_admitted(&cluster, *node, 8)).sum();
    let counting_nodes = if began.elapsed() < Duration::from_millis(100) { 1 } else { 2 };
    assert!(more <= 5 * counting_nodes, "{more}");
    // Without a quorum, the last node rejects all requests once its rate limit lease has expired.
    cluster.kill(left[0]);
    eventually(SETTLE_TIMEOUT, "its lease is over", || match count_admitted(&cluster, left[1], 1) {
        0 => Ok(()),
        _ => Err("it admits".into()),
    });
}

#[test]
fn a_shared_limit_counts_a_request_once_and_only_if_the_limit_of_its_user_admits_it() {
    let cluster = TestCluster::start(1);
    cluster.apply(
        0,
        "listeners: { web: { address: '127.0.0.1:8080' } }
budgets: { all: { rate: 4, per: 1h, scope: node }, each: { rate: 2, per: 1h, scope: node, key: 'header:X-User' } }
policies: { all: { rate_limit: { budget: all } }, again: { rate_limit: { budget: all } }, each: { rate_limit: { budget: each } } }
routes: [{ name: hello, respond: { status: 200 }, policies: [all, again, each] }]",
    );
    let status = |user| call(cluster.web(0), "GET", "/", &[("X-User", user)], "").unwrap().status;
    assert_eq!(
        ["a", "a", "a", "a", "a", "b", "b", "c"].map(status),
        [200, 200, 429, 429, 429, 200, 200, 429]
    );
}

#[test]
fn a_small_budget_gets_and_causes_refunds_on_every_node() {
    let cluster = TestCluster::start(3);
    cluster.apply(
        0,
        "listeners: { web: { address: '127.0.0.1:8080' } }
budgets:
  all: { rate: 6, per: 1h }
  each: { rate: 1, per: 1h, scope: node, key: 'header:X-User' }
  local: { rate: 2, per: 1h, scope: node }
  one: { rate: 1, per: 1h }
policies:
  all: { rate_limit: { budget: all } }
  each: { rate_limit: { budget: each } }
  local: { rate_limit: { budget: local } }
  one: { rate_limit: { budget: one } }
routes:
  - { name: users, respond: { status: 200 }, policies: [all, each] }
  - { name: both, match: { path: /both }, respond: { status: 200 }, policies: [local, one] }
  - { name: local, match: { path: /local }, respond: { status: 200 }, policies: [local] }",
    );
    let status = |node: usize, path: &str, user: &str| {
        call(cluster.web(node), "GET", path, &[("X-User", user)], "").unwrap().status
    };
    for node in 0..3 {
        assert_eq!(["a"; 5].map(|user| status(node, "/", user)), [200, 429, 429, 429, 429]);
    }
    // The other nodes return their refunds to the owner in the background.
    for user in ["b", "c", "d"] {
        eventually(SETTLE_TIMEOUT, "the rest of the budget is usable", || match status(0, "/", user) {
            200 => Ok(()),
            other => Err(other.to_string()),
        });
    }
    assert_eq!(status(0, "/", "e"), 429);

    let paths = ["/both", "/both", "/both", "/local", "/local"];
    assert_eq!(paths.map(|path| status(0, path, "a")), [200, 429, 429, 200, 429]);
}
