//! Interrupts each kind of request in each phase, on routes with each feature that holds or repeats requests.
//!
//! Every case has its own route, service and consumer. Its request must be counted once, must be billed only if the service has
//! worked on it without failing, and must eject the endpoint only if the endpoint was at fault.

use std::{net::SocketAddr, process::Command, time::Duration};

use futures_util::{StreamExt, stream};
use gogate::config::sha256_hex;
use serde_json::{Value, json};
use tokio::{io::AsyncReadExt, net::TcpListener, sync::watch, time::timeout};

use super::{
    accounting::series,
    extensions,
    wire::{ClientEnd, Kind, ServiceEnd},
};
use crate::{
    harness::{self, TestCluster, free_address},
    metering::consumers::{await_usage, cli, new_key, request},
};

/// Each case repeats its request, because an endpoint is ejected only after consecutive failures.
const REPETITIONS: u64 = 2;
const CONCURRENT_CASES: usize = 64;
const CASE_TIMEOUT: Duration = Duration::from_secs(120);
const METRICS_INTERVAL: Duration = Duration::from_millis(100);
/// The end of the path of a request that is not interrupted.
const BYSTANDER: &str = "/bystander";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Feature {
    Plain,
    Hold,
    Queue,
    Sticky,
    Buffer,
    Cache,
    Retries,
    Processor,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// No endpoint has taken the request yet.
    Waiting,
    Upload,
    ResponseHead,
    ResponseBody,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    ClientLeaves(Phase),
    ServiceBreaks(Phase),
    ServiceHangs(Phase),
}

#[derive(Debug)]
struct Case {
    name: String,
    endpoint: SocketAddr,
    feature: Feature,
    kind: Kind,
    fault: Fault,
}

/// The node under test, with its latest metrics.
struct Node {
    web: SocketAddr,
    metrics: watch::Receiver<String>,
    bystander_key: String,
}

fn all_cases() -> Vec<Case> {
    use Feature::{Buffer, Cache, Hold, Plain, Processor, Queue, Retries, Sticky};
    let phases = [Phase::Waiting, Phase::Upload, Phase::ResponseHead, Phase::ResponseBody];
    let faults =
        [Fault::ClientLeaves, Fault::ServiceBreaks, Fault::ServiceHangs].map(|fault| phases.map(fault));
    let mut cases = Vec::new();
    for feature in [Plain, Hold, Queue, Sticky, Buffer, Cache, Retries, Processor] {
        for kind in [Kind::Get, Kind::Post, Kind::EventStream, Kind::WebSocket, Kind::Grpc] {
            let is_possible = |fault: &Fault| match fault {
                _ if feature == Buffer && kind == Kind::Grpc => false,
                Fault::ClientLeaves(Phase::Waiting) => matches!(feature, Hold | Queue),
                Fault::ClientLeaves(Phase::Upload) => kind.has_body(),
                Fault::ServiceBreaks(Phase::Upload) => kind.has_body() && feature != Buffer,
                Fault::ServiceHangs(Phase::Waiting | Phase::Upload) => false,
                _ => true,
            };
            for fault in faults.into_iter().flatten().chain([Fault::None]).filter(is_possible) {
                cases.push(Case {
                    name: format!("c{}", cases.len()),
                    endpoint: free_address(),
                    feature,
                    kind,
                    fault,
                });
            }
        }
    }
    cases
}

impl Case {
    fn service_and_route(&self) -> [Value; 2] {
        let (name, outlier) = (
            &self.name,
            json!({ "consecutive_errors": REPETITIONS, "eject_for": "1h", "max_ejected_percent": 100 }),
        );
        let protocol = if self.kind == Kind::Grpc { "h2c" } else { "http1" };
        let mut service = json!({ "endpoints": [self.endpoint], "outlier": outlier, "protocol": protocol, "timeouts": { "queue": "1h" } });
        let mut route = json!({ "name": name, "match": { "path_prefix": format!("/{name}") }, "service": name, "policies": ["key"] });
        match self.fault {
            Fault::ServiceHangs(Phase::ResponseHead) => route["timeout"] = json!("3s"),
            Fault::ServiceHangs(_) => service["timeouts"]["idle"] = json!("3s"),
            _ => {}
        }
        match self.feature {
            Feature::Plain => {}
            Feature::Hold if self.fault == Fault::ServiceBreaks(Phase::Waiting) => {
                service["timeouts"]["hold"] = json!("200ms");
            }
            Feature::Hold => service["timeouts"]["hold"] = json!("1h"),
            Feature::Queue => service["pool"] = json!({ "max_requests": 1 }),
            Feature::Sticky => service["sticky"] = json!({ "cookie": "pin" }),
            Feature::Buffer => route["policies"] = json!(["key", "buffer"]),
            Feature::Cache => route["policies"] = json!(["key", "cache"]),
            Feature::Retries => route["retries"] = json!({ "on": ["connect", 503] }),
            Feature::Processor => route["policies"] = json!(["key", "processor"]),
        }
        [service, route]
    }

    /// Returns whether the request is billed, and whether its endpoint ends up out of use.
    fn expected(&self) -> (bool, bool) {
        match self.fault {
            Fault::ClientLeaves(Phase::Waiting) => (false, false),
            Fault::ClientLeaves(Phase::Upload) => (self.feature != Feature::Buffer, false),
            Fault::None | Fault::ClientLeaves(_) => (true, false),
            // A WebSocket is complete once it is open.
            Fault::ServiceBreaks(Phase::ResponseBody) | Fault::ServiceHangs(Phase::ResponseBody)
                if self.kind == Kind::WebSocket =>
            {
                (true, false)
            }
            // A stream may simply have nothing to send.
            Fault::ServiceHangs(Phase::ResponseBody) if self.kind == Kind::EventStream => (true, false),
            Fault::ServiceHangs(Phase::ResponseBody) if self.kind == Kind::Grpc => (false, false),
            Fault::ServiceBreaks(_) | Fault::ServiceHangs(_) => (false, true),
        }
    }

    fn key(&self) -> String {
        format!("the-secret-key-of-{}", self.name)
    }

    /// Sums the series of a metric that belong to this case. Returns `None` if there are none.
    fn metric(&self, metrics: &str, name: &str) -> Option<u64> {
        let label = format!("\"{}\"", self.name);
        series(metrics, name)
            .filter(|(labels, _)| labels.contains(&label))
            .map(|(_, value)| value)
            .reduce(u64::saturating_add)
    }

    async fn await_metric(&self, node: &Node, name: &str, least: u64) {
        node.metrics.clone().wait_for(|metrics| self.metric(metrics, name) >= Some(least)).await.unwrap();
    }

    /// Returns the number of requests that were sent.
    async fn run(&self, node: &Node) -> u64 {
        if self.fault == Fault::ClientLeaves(Phase::Waiting) {
            return self.leave_while_waiting(node).await;
        }
        let listener = TcpListener::bind(self.endpoint).await.unwrap();
        let listener = (self.fault != Fault::ServiceBreaks(Phase::Waiting)).then_some(listener);
        for count in 1..=REPETITIONS {
            // The service's end stays open until the request is counted, because closing it would be another fault.
            let service = self.send_request(node, listener.as_ref()).await;
            self.await_metric(node, "gogate_requests_total", count).await;
            // An event stream is counted when it opens, so only the end of its connection shows that it is settled.
            let is_open_stream =
                self.kind == Kind::EventStream && self.fault != Fault::ClientLeaves(Phase::ResponseHead);
            if let Some(ServiceEnd::Http1(mut stream)) = service.filter(|_| is_open_stream) {
                drop(stream.read_to_end(&mut Vec::new()).await);
            }
        }
        REPETITIONS
    }

    async fn send_request(&self, node: &Node, listener: Option<&TcpListener>) -> Option<ServiceEnd> {
        let mut client = ClientEnd::begin(self.kind, node.web, &format!("/{}", self.name), &self.key()).await;
        let phase = match self.fault {
            Fault::None => None,
            Fault::ClientLeaves(phase) | Fault::ServiceBreaks(phase) | Fault::ServiceHangs(phase) => {
                Some(phase)
            }
        };
        let finishes_upload = self.kind.has_body() && phase != Some(Phase::Upload);
        if finishes_upload {
            client.finish_upload().await;
        }
        let mut service = None;
        if let Some(listener) =
            listener.filter(|_| (self.feature, phase) != (Feature::Buffer, Some(Phase::Upload)))
        {
            let service = service.insert(ServiceEnd::accept(self.kind, listener, BYSTANDER).await.0);
            if finishes_upload {
                service.read_upload().await;
            }
            if matches!(phase, None | Some(Phase::ResponseBody)) {
                service.begin_response(self.kind).await;
                client.read_first_half().await;
            }
            if phase.is_none() {
                service.finish_response(self.kind).await;
            }
        }
        service.take_if(|_| matches!(self.fault, Fault::ServiceBreaks(_)));
        if !matches!(self.fault, Fault::ClientLeaves(_)) {
            client.read_to_end().await;
        }
        service
    }

    /// Leaves while the request is held or queued, and checks that the service never receives it.
    async fn leave_while_waiting(&self, node: &Node) -> u64 {
        let mut occupied = None;
        if self.feature == Feature::Queue {
            let listener = TcpListener::bind(self.endpoint).await.unwrap();
            occupied = Some((self.begin_bystander(node, &listener).await, listener));
        }
        let mut client = ClientEnd::begin(self.kind, node.web, &format!("/{}", self.name), &self.key()).await;
        if self.kind.has_body() {
            client.finish_upload().await;
        }
        self.await_metric(
            node,
            if occupied.is_some() { "gogate_queued_requests" } else { "gogate_held_requests" },
            1,
        )
        .await;
        drop(client);
        self.await_metric(node, "gogate_requests_total", 1).await;
        let (listener, sent) = match occupied {
            Some((ends, listener)) => {
                self.finish_bystander(ends).await;
                (listener, 3)
            }
            None => (TcpListener::bind(self.endpoint).await.unwrap(), 2),
        };
        self.finish_bystander(self.begin_bystander(node, &listener).await).await;
        self.await_metric(node, "gogate_requests_total", sent).await;
        sent
    }

    async fn begin_bystander(&self, node: &Node, listener: &TcpListener) -> (ClientEnd, ServiceEnd) {
        let mut client =
            ClientEnd::begin(self.kind, node.web, &format!("/{}{BYSTANDER}", self.name), &node.bystander_key)
                .await;
        let (mut service, is_bystander) = ServiceEnd::accept(self.kind, listener, BYSTANDER).await;
        assert!(is_bystander, "the service has received an abandoned request: {self:?}");
        if self.kind.has_body() {
            client.finish_upload().await;
            service.read_upload().await;
        }
        (client, service)
    }

    async fn finish_bystander(&self, (client, mut service): (ClientEnd, ServiceEnd)) {
        service.begin_response(self.kind).await;
        service.finish_response(self.kind).await;
        client.read_to_end().await;
    }
}

fn start_node(cases: &[Case]) -> TestCluster {
    let mut cluster = TestCluster::prepare(1);
    cluster.start_node_with_command(
        0,
        std::env::var_os("COMBINATIONS_GOGATE").map_or_else(harness::gogate, Command::new),
    );
    cluster.wait_until_ready();
    let mut services =
        json!({ "processor": { "endpoints": [extensions::start_processor(false)], "protocol": "h2c" } });
    let mut routes = vec![json!({ "name": "last", "respond": {}, "policies": ["key"] })];
    let mut consumers = "name,plan,sha256\n".to_owned();
    for case in cases {
        let [service, route] = case.service_and_route();
        services[&case.name] = service;
        routes.push(route);
        consumers += &format!("{},fair,{}\n", case.name, sha256_hex(case.key()));
    }
    let policies = json!({
        "key": { "api_key": { "consumers": true } },
        "buffer": { "buffer": { "request": "1MiB" } },
        "cache": { "cache": {} },
        "processor": { "ext_proc": { "service": "processor", "timeout": "60s" } },
    });
    let (listeners, plans) =
        (json!({ "web": { "address": "127.0.0.1:0" } }), json!({ "fair": { "count_server_errors": false } }));
    cluster.apply(0, &json!({ "listeners": listeners, "plans": plans, "policies": policies, "services": services, "routes": routes }).to_string());
    let file = cluster.dir.path().join("consumers.csv");
    std::fs::write(&file, consumers).unwrap();
    cli(&cluster, &format!("consumer import {}", file.display()));
    cluster
}

/// Returns the metrics that the cases read. The others are so many that searching them would delay the test's services.
fn read_metrics(admin: SocketAddr) -> String {
    let names =
        ["gogate_requests_total", "gogate_queued_requests", "gogate_held_requests", "gogate_backend_health"];
    let text = harness::get(admin, "/metrics").unwrap().text();
    text.split_inclusive('\n').filter(|line| names.iter().any(|name| line.starts_with(name))).collect()
}

#[tokio::test]
async fn every_interrupted_request_is_counted_once_and_billed_and_blamed_by_its_outcome() {
    let cases = all_cases();
    let cluster = start_node(&cases);
    let (admin, (latest, metrics)) = (cluster.admin(0), watch::channel(String::new()));
    let node = Node { web: cluster.web(0), metrics, bystander_key: new_key(&cluster, "bystander", "fair") };
    let poller = tokio::spawn(async move {
        loop {
            latest.send_replace(tokio::task::spawn_blocking(move || read_metrics(admin)).await.unwrap());
            tokio::time::sleep(METRICS_INTERVAL).await;
        }
    });
    let runs = cases.iter().map(async |case| {
        let sent = timeout(CASE_TIMEOUT, case.run(&node)).await.ok();
        // An outage expires, so the health is read at once.
        let mut metrics = node.metrics.clone();
        metrics.mark_unchanged();
        metrics.changed().await.unwrap();
        let is_out_of_use = case.metric(&metrics.borrow(), "gogate_backend_health") == Some(0);
        (case, sent, is_out_of_use)
    });
    let results: Vec<_> = stream::iter(runs).buffer_unordered(CONCURRENT_CASES).collect().await;
    poller.abort();
    // A node reports usage in order, so all refunds are recorded once this request is.
    request(node.web, "/", &new_key(&cluster, "last", "fair"));
    await_usage(&cluster, "last", 1);
    let metrics = read_metrics(admin);
    let problems: Vec<_> = results
        .into_iter()
        .filter_map(|(case, sent, is_out_of_use)| {
            let (_, usage) = harness::json(admin, "GET", &format!("/v1/consumers/{}/usage", case.name), "");
            let billed: u64 =
                [&usage, &usage["previous"][0]].iter().filter_map(|period| period["used"].as_u64()).sum();
            let (is_billed, is_blamed) = case.expected();
            let found = (case.metric(&metrics, "gogate_requests_total"), billed, is_out_of_use);
            let expected = (sent, u64::from(is_billed) * REPETITIONS, is_blamed);
            (found != expected || sent.is_none()).then(|| {
                format!(
                    "{:?} {:?} {:?}: {found:?} instead of {expected:?}",
                    case.feature, case.kind, case.fault
                )
            })
        })
        .collect();
    assert!(
        problems.is_empty(),
        "(counted, billed, ejected) is wrong in {} of {} cases:\n{}",
        problems.len(),
        cases.len(),
        problems.join("\n")
    );
}
