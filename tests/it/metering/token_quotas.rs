//! Tests token quotas, token rates and the usage of language models on real nodes.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Barrier, RwLock,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use gogate_proto::v1::{self, consumers_client::ConsumersClient};
use serde_json::{Value, json};

use super::consumers::{cli, new_key};
use crate::harness::{Response, TestCluster, call, eventually, json};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The tokens of each response, of which 70 are input.
const TOKENS: u64 = 100;

/// A provider of language models that holds back its responses while a test locks `gate` for writing.
struct Provider {
    address: SocketAddr,
    requests: Arc<AtomicUsize>,
    gate: Arc<RwLock<()>>,
}

impl Provider {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let provider =
            Self { address: listener.local_addr().unwrap(), requests: Arc::default(), gate: Arc::default() };
        let (requests, gate) = (provider.requests.clone(), provider.gate.clone());
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (requests, gate) = (requests.clone(), gate.clone());
                thread::spawn(move || respond(&stream, &requests, &gate));
            }
        });
        provider
    }

    fn requests(&self) -> usize {
        self.requests.load(SeqCst)
    }
}

fn respond(mut stream: &TcpStream, requests: &AtomicUsize, gate: &RwLock<()>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length =
        head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok())?;
    reader.read_exact(&mut vec![0; length]).ok()?;
    requests.fetch_add(1, SeqCst);
    drop(gate.read());
    let body = r#"{"choices":[],"usage":{"prompt_tokens":70,"completion_tokens":30,"prompt_tokens_details":{"cached_tokens":50}}}"#;
    let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close";
    stream.write_all(format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes()).ok()
}

fn start(nodes: usize) -> (TestCluster, Provider) {
    let (cluster, provider) = (TestCluster::start(nodes), Provider::start());
    let document = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:8080' }} }}
plans:
  agents: {{ token_quota: 10000 }}
  small: {{ token_quota: 250, models: [fast, smart] }}
  soft: {{ token_quota: 150, soft_quota: true }}
  paced: {{ token_rate: 220 }}
services:
  cloud: {{ endpoints: ['{}'] }}
policies:
  all: {{ api_key: {{ consumers: true }} }}
routes:
  - name: ai
    policies: [all]
    models: {{ fast: [{{ service: cloud }}], smart: [{{ service: cloud, model: '@cf/large' }}], costly: [{{ service: cloud }}] }}
",
        provider.address
    );
    cluster.apply(0, &document);
    (cluster, provider)
}

fn chat(web: SocketAddr, key: &str, model: &str, max_tokens: u64) -> Response {
    let body = json!({ "model": model, "max_tokens": max_tokens, "messages": [{ "role": "user", "content": "hi" }] });
    let headers = [("x-api-key", key), ("content-type", "application/json")];
    call(web, "POST", "/v1/chat/completions", &headers, &body.to_string()).unwrap()
}

/// Waits until `node` has recorded exactly `expected` tokens, and returns the usage.
fn await_tokens(cluster: &TestCluster, node: usize, name: &str, expected: u64) -> Value {
    eventually(TIMEOUT, "the tokens are recorded", || {
        let (_, usage) = json(cluster.admin(node), "GET", &format!("/v1/consumers/{name}/usage"), "");
        let total: u64 = ["input", "output"].iter().filter_map(|kind| usage["tokens"][kind].as_u64()).sum();
        if total == expected { Ok(usage) } else { Err(usage.to_string()) }
    })
}

/// Returns the lines of a CSV export without the start and the end of the period.
fn export(cluster: &TestCluster, options: &str) -> Vec<String> {
    let csv = cli(cluster, &format!("consumer usage --csv {options}"));
    let is_kept = |cell: &&str| !cell.starts_with("period_") && !cell.ends_with(":00Z");
    csv.lines().map(|line| line.split(',').filter(is_kept).collect::<Vec<_>>().join(",")).collect()
}

/// Sends 200 requests that all run at the same time, each for up to 500 tokens. Request `n` goes to node `n % 3`. The requests
/// before `first_wave` are sent first, and the others once the cluster has recorded their reservations.
/// Returns the number of admitted requests.
fn send_in_parallel(cluster: &TestCluster, provider: &Provider, key: &str, first_wave: usize) -> usize {
    let (webs, before) = ([0, 1, 2].map(|node| cluster.web(node)), provider.requests());
    let (refused, starts) = (AtomicUsize::new(0), [first_wave, 200 - first_wave].map(Barrier::new));
    thread::scope(|scope| {
        let gate = provider.gate.write().unwrap();
        for (wave, start) in [0..first_wave, first_wave..200].into_iter().zip(&starts) {
            for number in wave.clone() {
                let refused = &refused;
                scope.spawn(move || {
                    start.wait();
                    let response = chat(webs[number % 3], key, "fast", 500);
                    assert!(matches!(response.status, 200 | 429), "{}", response.text());
                    refused.fetch_add(usize::from(response.status == 429), SeqCst);
                });
            }
            eventually(TIMEOUT, "each request has reached the provider or was refused", || {
                let decided = provider.requests() - before + refused.load(SeqCst);
                if decided == wave.end { Ok(()) } else { Err(format!("{decided} of {}", wave.end)) }
            });
            await_reports(cluster);
        }
        drop(gate);
    });
    provider.requests() - before
}

/// Waits until every node knows what the others have admitted. A reservation is reported no later than the use of a new key.
fn await_reports(cluster: &TestCluster) {
    for node in 0..3 {
        assert_eq!(chat(cluster.web(node), &new_key(cluster, "marker", "small"), "costly", 1).status, 403);
    }
    eventually(TIMEOUT, "all nodes have reported", || {
        let (_, marker) = json(cluster.admin(0), "GET", "/v1/consumers/marker", "");
        let is_recorded =
            marker["keys"].as_array().unwrap().iter().all(|key| key["last_used_at"].is_string());
        is_recorded.then_some(()).ok_or_else(|| marker.to_string())
    });
    // This call returns once every node applies the state that it has changed.
    cli(cluster, "consumer delete marker");
}

#[test]
fn two_hundred_parallel_requests_to_three_nodes_stay_within_the_bound() {
    let (cluster, provider) = start(3);
    let [burst, waves] = ["burst", "waves"].map(|name| new_key(&cluster, name, "agents"));

    // The quota covers 19 estimates, each of 500 output tokens and some input. Requests that arrive at the same moment are
    // all within the half second of the bound, so each node may admit those 19.
    let at_once = send_in_parallel(&cluster, &provider, &burst, 200);
    assert!((15..=3 * 19).contains(&at_once), "{at_once} requests were admitted");
    // Once the nodes know the reservations of the first twelve requests, they share only the seven estimates that remain.
    let in_waves = send_in_parallel(&cluster, &provider, &waves, 12);
    assert!((15..=12 + 3 * 7).contains(&in_waves), "{in_waves} requests were admitted");

    for node in 0..3 {
        await_tokens(&cluster, node, "burst", at_once as u64 * TOKENS);
        await_tokens(&cluster, node, "waves", in_waves as u64 * TOKENS);
    }
}

#[test]
fn a_running_request_limits_the_other_nodes_until_it_ends() {
    let (cluster, provider) = start(3);
    let (key, webs) = (new_key(&cluster, "acme", "agents"), [0, 1, 2].map(|node| cluster.web(node)));
    thread::scope(|scope| {
        let gate = provider.gate.write().unwrap();
        scope.spawn(|| assert_eq!(chat(webs[0], &key, "fast", 9000).status, 200));
        eventually(TIMEOUT, "the request runs", || {
            (provider.requests() == 1).then_some(()).ok_or_else(String::new)
        });
        await_reports(&cluster);
        for web in webs {
            let refused = chat(web, &key, "fast", 1000);
            assert_eq!(
                (refused.status, refused.header("retry-after")),
                (429, Some("1")),
                "{}",
                refused.text()
            );
        }
        drop(gate);
    });
    await_tokens(&cluster, 1, "acme", TOKENS);
    eventually(TIMEOUT, "the reservation is returned", || {
        let response = chat(webs[1], &key, "fast", 9000);
        (response.status == 200).then_some(()).ok_or_else(|| response.text())
    });
}

#[test]
fn tokens_are_exported_by_model_and_target_and_survive_a_restore_and_a_reset_returns_the_quota() {
    let (cluster, _provider) = start(1);
    let key = new_key(&cluster, "acme", "small");
    let status = |model| chat(cluster.web(0), &key, model, 60).status;
    assert_eq!(["costly", "fast", "smart", "fast"].map(status), [403, 200, 200, 429]);
    // A refused request is counted when it arrives, and its refund can be in the next report.
    let usage = eventually(TIMEOUT, "the refused requests are refunded", || {
        let usage = await_tokens(&cluster, 0, "acme", 2 * TOKENS);
        if usage["used"] == 2 { Ok(usage) } else { Err(usage.to_string()) }
    });
    assert_eq!(usage["token_quota"], 250, "{usage}");
    assert_eq!(
        usage["models"][1],
        json!({ "model": "smart", "requests": 1, "tokens": { "input": 70, "output": 30 } })
    );
    let by_model = [
        "consumer,plan,model,requests,input_tokens,output_tokens,final,deleted",
        r#""acme","small","fast",1,70,30,false,false"#,
        r#""acme","small","smart",1,70,30,false,false"#,
    ];
    assert_eq!(export(&cluster, "--by-model"), by_model);
    let by_target = [
        "consumer,plan,service,model,requests,input_tokens,cached_input_tokens,cache_write_tokens,output_tokens,final,deleted",
        r#""acme","small","cloud","'@cf/large",1,70,50,0,30,false,false"#,
        r#""acme","small","cloud","fast",1,70,50,0,30,false,false"#,
    ];
    assert_eq!(export(&cluster, "--by-target"), by_target);
    let table = cli(&cluster, "consumer usage acme --by-target");
    let first_row: Vec<_> = table.lines().nth(1).unwrap().split_whitespace().take(8).collect();
    assert_eq!(first_row.join(" "), "acme cloud @cf/large 1 70 50 0 30");
    assert_eq!(json(cluster.admin(0), "GET", "/v1/usage?by_model&by_target", "").0, 400);
    let totals = [
        "consumer,plan,used,quota,input_tokens,output_tokens,token_quota",
        r#""acme","small",2,,140,60,250"#,
    ];
    assert_eq!(export(&cluster, "--tokens"), totals);
    for command in ["list", "plans", "usage", "usage acme", "usage --by-model", "usage --by-plan"] {
        assert!(cli(&cluster, &format!("consumer {command}")).contains(" TOKEN"), "{command}");
    }

    let backup = cluster.dir.path().join("backup").display().to_string();
    cli(&cluster, &format!("cluster backup {backup}"));
    cli(&cluster, "consumer credit acme --input-tokens 40");
    await_tokens(&cluster, 0, "acme", 160);
    let (_, reset) = json(cluster.admin(0), "PUT", "/v1/consumers/acme/credits/all", r#"{"reset":true}"#);
    assert_eq!((&reset["credited_tokens"], status("fast")), (&json!({ "input": 100, "output": 60 }), 200));
    await_tokens(&cluster, 0, "acme", TOKENS);
    cli(&cluster, &format!("cluster restore {backup} --force"));
    assert_eq!((export(&cluster, "--by-model"), status("fast")), (by_model.map(str::to_owned).into(), 429));
    assert_eq!(export(&cluster, "--by-target"), by_target);
}

#[test]
fn a_token_rate_refuses_with_the_time_until_the_request_fits() {
    let (cluster, _provider) = start(1);
    let (key, started) = (new_key(&cluster, "acme", "paced"), Instant::now());
    assert_eq!([(); 2].map(|()| chat(cluster.web(0), &key, "fast", 30).status), [200; 2]);
    let refused = chat(cluster.web(0), &key, "fast", 150);
    assert_eq!(refused.json()["violated-policies"], json!(["token_rate:paced"]));
    // 130 tokens and the input are missing, and the rate provides 130 tokens in 35 s.
    let retry_after_s: u64 = refused.header("retry-after").unwrap().parse().unwrap();
    assert!((35..=55).contains(&(retry_after_s + started.elapsed().as_secs())), "{retry_after_s}");
}

#[tokio::test]
async fn a_watcher_receives_a_consumer_that_exceeds_a_soft_token_quota() {
    let (cluster, _provider) = start(1);
    let key = new_key(&cluster, "acme", "soft");
    let mut client = ConsumersClient::connect(format!("http://{}", cluster.admin(0))).await.unwrap();
    let request = v1::WatchUsageRequest { above: 100, metadata: Vec::new() };
    let mut stream = client.watch_usage(request).await.unwrap().into_inner();
    assert_eq!([(); 2].map(|()| chat(cluster.web(0), &key, "fast", 500).status), [200; 2]);
    let usage = stream.message().await.unwrap().unwrap();
    assert_eq!((usage.tokens, usage.token_overage), (Some(v1::Tokens { input: 140, output: 60 }), 50));
    assert_eq!((&*usage.models[0].model, usage.models[0].requests), ("fast", 2));
    assert_eq!((&*usage.targets[0].service, usage.targets[0].cached_input_tokens), ("cloud", 100));
}
