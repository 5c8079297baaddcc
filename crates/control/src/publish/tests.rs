//! Tests of the publisher with a single-node cluster and a real proxy.

use gogate_cluster::{
    ClusterConfig, Timers,
    state::{ActivationStatus, Command, FORMAT, NewDocument, Outcome, Registration},
};
use gogate_proxy::ProxyConfig;
use tokio::sync::watch;

use super::{changes::ENDPOINT_UPDATE_INTERVAL_MIN, *};
use crate::{
    secrets::{KeyFiles, Secrets},
    sources::dns,
};

const TIMEOUT: Duration = Duration::from_secs(10);

async fn cluster_of_one(folder: &tempfile::TempDir) -> Cluster {
    cluster_with_storage_format(folder, FORMAT).await
}

async fn cluster_with_storage_format(folder: &tempfile::TempDir, format: u8) -> Cluster {
    let config = ClusterConfig {
        name: "n1".into(),
        data_dir: folder.path().join("data"),
        cluster_name: "demo".into(),
        expect: 1,
        peers: Vec::new(),
        learner: false,
        temporary: false,
        listener: None,
        unauthenticated_connections_max: 0,
        advertise: "127.0.0.1:1".into(),
        admin: String::new(),
        secret: None,
        tls: None,
        build: String::new(),
        format,
        timers: Timers::default(),
        waits_for: watch::Sender::default(),
    };
    Cluster::start(config).await.unwrap()
}

fn new_proxy_and_publisher(cluster: &Cluster) -> (Arc<Proxy>, Publisher) {
    let config = ProxyConfig {
        workers: 1,
        bind: BTreeMap::new(),
        exposed: Vec::new(),
        drain_wait: Duration::ZERO,
        drain_deadline: Duration::ZERO,
        shares_ports: false,
        allows_loopback: false,
        own_ports: Vec::new(),
        access_log: None,
        traces: None,
    };
    let proxy = Arc::new(Proxy::start(config).unwrap());
    let (discovery, lookups) = dns::channel(Vec::new());
    tokio::spawn(lookups.run());
    let secrets = Secrets::new(cluster.clone(), Arc::new(KeyFiles::new("/nonexistent".as_ref())));
    let certificates = Certificates::new(secrets, cluster.clone(), proxy.clone());
    let publisher = Publisher::new(
        cluster.clone(),
        proxy.clone(),
        Arc::default(),
        Arc::default(),
        discovery,
        certificates,
    );
    (proxy, publisher)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_document_with_a_key_of_a_newer_format_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = cluster_with_storage_format(&folder, 5).await;
    cluster.propose(Command::RaiseFormat { to: 5 }, TIMEOUT).await.unwrap();
    let (_, mut publisher) = new_proxy_and_publisher(&cluster);
    let content = document_with_ephemeral_port("limits: { streams: 10 }");
    let document = NewDocument { expected: None, content, by: String::new(), at_ms: 0 };
    cluster.propose(Command::PutDocument(document), TIMEOUT).await.unwrap();
    publisher.process_document_changes(DocumentChanges { staged: true, ..DocumentChanges::default() }).await;
    let ActivationStatus::Refused { reason } = cluster.activation_status(1, TIMEOUT).await else {
        panic!("it was not refused")
    };
    assert!(reason.contains("`limits.streams` requires the storage format 6"), "{reason}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_document_that_an_older_release_accepted_runs() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = cluster_of_one(&folder).await;
    let (_, mut publisher) = new_proxy_and_publisher(&cluster);
    let text = "listeners: { web: { address: '127.0.0.1:0' } }\nroutes: [{ name: a, match: { path: /a/* }, respond: {} }]";
    assert!(crate::compile::check(text).is_err());
    let document = NewDocument { expected: None, content: text.into(), by: String::new(), at_ms: 0 };
    let staged = cluster.propose(Command::PutDocument(document), TIMEOUT).await;
    assert_eq!(staged, Ok(Outcome::Staged { version: 1 }));
    publisher.process_document_changes(DocumentChanges { staged: true, ..DocumentChanges::default() }).await;
    assert_eq!(cluster.activation_status(1, TIMEOUT).await, ActivationStatus::Activated);
    publisher.process_document_changes(DocumentChanges { active: true, ..DocumentChanges::default() }).await;
    assert_eq!(publisher.published.version(), 1);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_instance_registered_during_staging_is_an_endpoint_after_activation() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = cluster_of_one(&folder).await;
    let (proxy, mut publisher) = new_proxy_and_publisher(&cluster);
    let content = document_with_ephemeral_port("services: { new: {} }");
    let document = NewDocument { expected: None, content, by: String::new(), at_ms: 0 };
    let staged = cluster.propose(Command::PutDocument(document), TIMEOUT).await;
    assert_eq!(staged, Ok(Outcome::Staged { version: 1 }));
    publisher.process_document_changes(DocumentChanges { staged: true, ..DocumentChanges::default() }).await;

    let registration = Registration {
        id: "a".into(),
        name: "new".into(),
        address: "10.0.0.1:80".into(),
        ttl_ms: 0,
        weight: 1,
        metadata: BTreeMap::new(),
        tags: Vec::new(),
    };
    cluster.propose(Command::Register(registration), TIMEOUT).await.unwrap();

    assert_eq!(cluster.activation_status(1, TIMEOUT).await, ActivationStatus::Activated);
    publisher.process_document_changes(DocumentChanges { active: true, ..DocumentChanges::default() }).await;
    let backends = proxy.backends();
    let addresses: Vec<&str> =
        backends.iter().flat_map(|service| &service.endpoints).map(|endpoint| &*endpoint.address).collect();
    assert_eq!(addresses, ["10.0.0.1:80"]);
    cluster.shutdown().await;
}

fn document_with_ephemeral_port(rest: &str) -> Arc<str> {
    format!("listeners: {{ web: {{ address: '127.0.0.1:0' }} }}\n{rest}").into()
}

async fn wait_for_endpoints(proxy: &Proxy, expected: &[&str]) {
    let addresses = || {
        let endpoints = proxy.backends().into_iter().flat_map(|service| service.endpoints);
        endpoints.map(|endpoint| endpoint.address.to_string()).collect::<Vec<_>>()
    };
    let deadline = Instant::now() + 6 * TIMEOUT;
    while addresses() != expected {
        assert!(Instant::now() < deadline, "{:?}, not {expected:?}", addresses());
        tokio::time::sleep(ENDPOINT_UPDATE_INTERVAL_MIN).await;
    }
}

#[test]
fn endpoints_change_while_a_document_is_compiled() {
    // Give the publisher a runtime with a single blocking thread, which the test can occupy to stall
    // compilation.
    let mut control = tokio::runtime::Builder::new_multi_thread();
    let control = control.worker_threads(1).max_blocking_threads(1).enable_all().build().unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let folder = tempfile::tempdir().unwrap();
        let cluster = cluster_of_one(&folder).await;
        let (proxy, publisher) = new_proxy_and_publisher(&cluster);
        control.spawn(publisher.run(cluster.changes()));
        let stage = async |content: &str| {
            let document = NewDocument {
                expected: None,
                content: document_with_ephemeral_port(content),
                by: String::new(),
                at_ms: 0,
            };
            cluster.propose(Command::PutDocument(document), TIMEOUT).await.unwrap()
        };
        let register = async |name: &str, address: &str| {
            let registration = Registration {
                id: name.into(),
                name: name.into(),
                address: address.into(),
                ttl_ms: 0,
                weight: 1,
                metadata: BTreeMap::new(),
                tags: Vec::new(),
            };
            cluster.propose(Command::Register(registration), TIMEOUT).await.unwrap();
        };
        stage("services: { a: {} }").await;
        register("a", "127.0.0.1:1").await;
        wait_for_endpoints(&proxy, &["127.0.0.1:1"]).await;

        let (release, released) = std::sync::mpsc::channel::<()>();
        control.spawn_blocking(move || released.recv());
        assert_eq!(stage("services: { a: {}, b: {} }").await, Outcome::Staged { version: 2 });
        register("b", "127.0.0.1:2").await;
        register("a", "127.0.0.1:3").await;
        wait_for_endpoints(&proxy, &["127.0.0.1:3"]).await;
        drop(release);
        wait_for_endpoints(&proxy, &["127.0.0.1:3", "127.0.0.1:2"]).await;
        cluster.shutdown().await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_document_reuses_unchanged_services_and_keeps_the_instances_of_changed_ones() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = cluster_of_one(&folder).await;
    let (proxy, mut publisher) = new_proxy_and_publisher(&cluster);
    for (name, address) in [("a", "127.0.0.1:1"), ("b", "127.0.0.1:2")] {
        let registration = Registration {
            id: name.into(),
            name: name.into(),
            address: address.into(),
            ttl_ms: 0,
            weight: 1,
            metadata: BTreeMap::new(),
            tags: Vec::new(),
        };
        cluster.propose(Command::Register(registration), TIMEOUT).await.unwrap();
    }
    let mut plans = Vec::new();
    for (version, b) in [(1, "{}"), (2, "{ balance: least_connections }"), (3, "{}")] {
        let content = document_with_ephemeral_port(&format!("services: {{ a: {{}}, b: {b} }}"));
        let document = NewDocument { expected: None, content, by: String::new(), at_ms: 0 };
        cluster.propose(Command::PutDocument(document), TIMEOUT).await.unwrap();
        publisher
            .process_document_changes(DocumentChanges { staged: true, ..DocumentChanges::default() })
            .await;
        assert_eq!(cluster.activation_status(version, TIMEOUT).await, ActivationStatus::Activated);
        publisher
            .process_document_changes(DocumentChanges { active: true, ..DocumentChanges::default() })
            .await;
        wait_for_endpoints(&proxy, &["127.0.0.1:1", "127.0.0.1:2"]).await;
        plans.push(proxy.table().upstreams[0].clone());
    }
    assert!(plans.iter().all(|plan| Arc::ptr_eq(plan, &plans[0])));
    cluster.shutdown().await;
}

#[test]
fn a_refusal_matches_only_its_own_version() {
    let error = refusal(12, "address in use");
    assert_eq!(refusal_of(12, &error), Some("address in use"));
    assert_eq!(refusal_of(1, &error), None);
    assert_eq!(refusal_of(12, ""), None);
}
