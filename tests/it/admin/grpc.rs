//! Tests the gRPC admin API on the admin port, using tonic-generated clients.

use std::{collections::HashMap, net::SocketAddr, time::Duration};

use gogate_proto::v1::{
    self, BeatRequest, DeregisterRequest, HeartbeatRequest, ListRequest, RegisterRequest, WatchRequest,
    certificates_client::CertificatesClient, cluster_client::ClusterClient, config_client::ConfigClient,
    registry_client::RegistryClient, watch_event::Event,
};
use tonic::{Code, Request, Streaming, transport::Channel};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use tonic_reflection::pb::{
    v1::{
        ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
        server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
    },
    v1alpha,
};

use crate::harness::{Events, TestCluster, eventually, free_address, get, json};

/// How long an event may take, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn client(cluster: &TestCluster, node: usize) -> RegistryClient<Channel> {
    RegistryClient::connect(format!("http://{}", cluster.admin(node))).await.unwrap()
}

fn register_request(id: &str, name: &str) -> RegisterRequest {
    let (id, name, address) = (id.to_owned(), name.to_owned(), "10.0.0.1:9000".to_owned());
    RegisterRequest { id, name, address, ..RegisterRequest::default() }
}

async fn next_watch_event(watch: &mut Streaming<v1::WatchEvent>) -> (u64, Event) {
    let event = tokio::time::timeout(TIMEOUT, watch.message()).await.expect("it goes on").unwrap();
    let event = event.expect("the stream goes on");
    (event.index, event.event.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registry_rpcs_behave_like_their_http_endpoints() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let mut client = client(&cluster, 0).await;
    let request = RegisterRequest {
        ttl_ms: Some(600_500),
        weight: Some(3),
        metadata: HashMap::from([("zone".to_owned(), "x".to_owned())]),
        tags: vec!["blue".to_owned()],
        ..register_request("a/1", "api")
    };
    let reply = client.register(request.clone()).await.unwrap().into_inner();
    let registered = reply.instance.unwrap();
    assert!(reply.created && registered.epoch == reply.index);
    assert_eq!((registered.ttl_ms, registered.expires_in_ms), (600_500, Some(600_500)));
    let (_, seen) = json(admin, "GET", "/v1/services/a%2F1", "");
    assert_eq!(
        (&seen["weight"], &seen["metadata"]["zone"], &seen["ttl"]),
        (&3.into(), &"x".into(), &"600500ms".into())
    );
    assert!(!client.register(request).await.unwrap().into_inner().created, "the same id replaces");

    let heartbeat = |epoch| HeartbeatRequest { id: "a/1".to_owned(), epoch };
    let replaced = client.heartbeat(heartbeat(Some(registered.epoch))).await.unwrap_err();
    assert_eq!(replaced.code(), Code::FailedPrecondition, "{}", replaced.message());
    let heartbeat = client.heartbeat(heartbeat(None)).await.unwrap().into_inner();
    assert_eq!(heartbeat.expires_in_ms, Some(600_500));
    let as_before = client.beat(BeatRequest { id: "a/1".to_owned() }).await.unwrap().into_inner();
    assert_eq!((as_before.epoch, as_before.expires_in_ms), (heartbeat.epoch, Some(600_500)));
    let list =
        |tag: &str| ListRequest { name: "api".to_owned(), tag: tag.to_owned(), ..ListRequest::default() };
    let listed = client.list(list("blue")).await.unwrap().into_inner();
    assert_eq!((listed.instances.len(), listed.index), (1, heartbeat.index));
    assert_eq!(client.list(list("red")).await.unwrap().into_inner().instances.len(), 0);
    for (after, count) in [("a", 1), ("a/1", 0)] {
        let page = ListRequest {
            search: "AP".into(),
            after: after.into(),
            limit: Some(1),
            ..ListRequest::default()
        };
        let page = client.list(page).await.unwrap().into_inner();
        assert_eq!((page.instances.len(), page.total), (count, 1));
    }
    let blocking = ListRequest { index: Some(listed.index), wait_ms: Some(50), ..list("") };
    assert_eq!(client.list(blocking).await.unwrap().into_inner().index, listed.index);

    let gone = DeregisterRequest { id: "a/1".to_owned(), epoch: Some(heartbeat.epoch) };
    assert!(client.deregister(gone.clone()).await.unwrap().into_inner().index > listed.index);
    let unknown = client.deregister(gone).await.unwrap_err();
    assert_eq!((unknown.code(), unknown.message().contains("a/1")), (Code::NotFound, true));
    let wrong = RegisterRequest { weight: Some(0), ..register_request("", "a b") };
    let wrong = client.register(wrong).await.unwrap_err();
    assert_eq!(wrong.code(), Code::InvalidArgument);
    assert!(wrong.message().contains("weight") && wrong.message().contains("a b"), "{}", wrong.message());
    // gRPC metadata acts as request headers, so an idempotency key deduplicates the write.
    let mut keyed = Request::new(register_request("", "once"));
    keyed.metadata_mut().insert("idempotency-key", "k".parse().unwrap());
    let (mut again, metadata) = (Request::new(register_request("", "once")), keyed.metadata().clone());
    *again.metadata_mut() = metadata;
    let first = client.register(keyed).await.unwrap().into_inner();
    assert_eq!(client.register(again).await.unwrap().into_inner().instance, first.instance);
    // The same port still serves HTTP/1.1.
    assert_eq!(get(admin, "/livez").unwrap().status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_watch_matches_server_sent_events_and_ends_on_shutdown() {
    let mut cluster = TestCluster::start(3);
    let mut client = client(&cluster, 1).await;
    let first = cluster.register(0, "a", "api", free_address())["index"].as_u64().unwrap();
    let mut all = client.watch(WatchRequest::default()).await.unwrap().into_inner();
    let resumed = WatchRequest { name: "api".to_owned(), since: Some(first), stale: false };
    let mut api = client.watch(resumed).await.unwrap().into_inner();
    let mut events = Events::open(cluster.admin(1), &format!("/v1/watch?since={first}"));

    let (index, Event::Snapshot(snapshot)) = next_watch_event(&mut all).await else {
        panic!("it begins with one")
    };
    assert_eq!((index, snapshot.instances.len(), snapshot.more), (first, 1, false));
    assert_eq!(snapshot.config_version, Some(0));
    cluster.register(0, "o", "other", free_address());
    cluster.register(2, "b", "api", free_address());
    cluster.register(0, "b", "api", free_address());
    assert_eq!(json(cluster.admin(2), "DELETE", "/v1/services/b", "").0, 204);
    let mut expected = Vec::new();
    for _ in 0..4 {
        let (index, event) = next_watch_event(&mut all).await;
        let (name, id) = match event {
            Event::Registered(now) => ("registered", now.id),
            Event::Updated(now) => ("updated", now.id),
            Event::Deregistered(was) => ("deregistered", was.id),
            other => panic!("{other:?}"),
        };
        expected.push(index);
        let reported = events.expect();
        assert_eq!(
            (reported.id, reported.name.as_str(), &reported.data["id"]),
            (Some(index), name, &id.into())
        );
    }
    for index in &expected[1..] {
        assert_eq!(next_watch_event(&mut api).await.0, *index);
    }
    cluster.stop(1);
    let ended = loop {
        match tokio::time::timeout(TIMEOUT, all.message()).await.expect("it ends") {
            Ok(Some(_)) => {}
            Ok(None) => panic!("it ended without a reason"),
            Err(status) => break status,
        }
    };
    assert_eq!(ended.code(), Code::Unavailable, "{ended:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_snapshot_is_split_into_several_messages() {
    let cluster = TestCluster::start(1);
    let mut client = client(&cluster, 0).await;
    let metadata: HashMap<_, _> = (0..60).map(|number| (format!("k{number}"), "x".repeat(250))).collect();
    for number in 0..200 {
        let request =
            RegisterRequest { metadata: metadata.clone(), ..register_request(&format!("i{number}"), "api") };
        client.register(request).await.unwrap();
    }
    let mut watch = client.watch(WatchRequest::default()).await.unwrap().into_inner();
    let (mut instances, mut messages) = (0, 0);
    loop {
        let (_, Event::Snapshot(part)) = next_watch_event(&mut watch).await else {
            panic!("the snapshot is not over")
        };
        instances += part.instances.len();
        messages += 1;
        if !part.more {
            break;
        }
    }
    assert_eq!(instances, 200);
    assert!(messages > 2, "3 MiB came in {messages} messages");
}

const DOCUMENT: &str = r#"{ "services": { "echo": {} } }"#;

fn apply_config_request(content: &str) -> v1::ApplyConfigRequest {
    v1::ApplyConfigRequest { content: content.to_owned(), ..v1::ApplyConfigRequest::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_document_is_applied_compared_and_rolled_back() {
    let cluster = TestCluster::start(1);
    let mut config = ConfigClient::connect(format!("http://{}", cluster.admin(0))).await.unwrap();
    let current = v1::GetConfigRequest::default();
    assert_eq!(config.get(current).await.unwrap_err().code(), Code::NotFound);

    let tried = v1::ApplyConfigRequest { dry_run: true, ..apply_config_request(DOCUMENT) };
    let tried = config.apply(tried).await.unwrap().into_inner();
    assert_eq!((tried.version, tried.changed, tried.dry_run), (0, true, true));
    let first = v1::ApplyConfigRequest { if_version: Some(0), ..apply_config_request(DOCUMENT) };
    let applied = config.apply(first.clone()).await.unwrap().into_inner();
    assert_eq!((applied.version, applied.changed, applied.dry_run), (1, true, false));
    assert_eq!(applied.nodes, HashMap::from([("n1".to_owned(), "active".to_owned())]));
    let read = config.get(current).await.unwrap().into_inner();
    assert_eq!((read.content.as_str(), read.version), (DOCUMENT, 1));
    let stale =
        config.apply(v1::ApplyConfigRequest { content: "routes: []".to_owned(), ..first }).await.unwrap_err();
    assert_eq!(stale.code(), Code::FailedPrecondition, "{stale:?}");

    let content = r#"{ "services": { "other": {} } }"#.to_owned();
    let patch = v1::PatchConfigRequest { content, if_version: Some(1), ..Default::default() };
    assert_eq!(config.patch(patch).await.unwrap().into_inner().version, 2);
    let diff = config.diff(v1::DiffConfigRequest::default()).await.unwrap().into_inner().content;
    assert!(diff.lines().any(|line| line.starts_with('+') && line.contains("other")), "{diff}");
    let back = v1::RollbackConfigRequest { version: 1, ..Default::default() };
    assert_eq!(config.rollback(back).await.unwrap().into_inner().version, 3);
    let versions =
        config.list_versions(v1::ListVersionsRequest::default()).await.unwrap().into_inner().versions;
    let reported: Vec<_> = versions.iter().map(|version| (version.version, version.current)).collect();
    assert_eq!(reported, [(3, true), (2, false), (1, false)]);
    assert_eq!(versions[0].sha256, versions[2].sha256);
    let status = config.status(v1::ConfigStatusRequest { wait: Some(3), stale: false });
    let status = status.await.unwrap().into_inner();
    assert_eq!((status.version, &*status.nodes["n1"].state), (3, "active"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applying_a_redacted_document_preserves_its_secrets() {
    let cluster = TestCluster::start(1);
    let mut config = ConfigClient::connect(format!("http://{}", cluster.admin(0))).await.unwrap();
    let content = "policies: { a: { request_headers: { set: { X-Sign-Key: hunter22 } } } }\n";
    config.apply(apply_config_request(content)).await.unwrap();
    let read = config.get(v1::GetConfigRequest::default()).await.unwrap().into_inner().content;
    assert!(read.contains("***") && !read.contains("hunter22"), "{read}");
    let same = config.apply(apply_config_request(&read)).await.unwrap().into_inner();
    assert_eq!((same.version, same.changed), (1, false));
    config.apply(apply_config_request(&format!("services: {{}}\n{read}"))).await.unwrap();
    let whole = v1::GetConfigRequest { secrets: true, ..v1::GetConfigRequest::default() };
    let whole = config.get(whole).await.unwrap().into_inner();
    assert_eq!((whole.content, whole.version), (format!("services: {{}}\n{content}"), 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_rpc_handles_large_documents_and_long_error_lists() {
    let cluster = TestCluster::start(1);
    let mut config = ConfigClient::connect(format!("http://{}", cluster.admin(0))).await.unwrap();
    let large = format!("services: {{ echo: {{}} }}\n#{}\n", "x".repeat(3 << 20));
    let mut request = Request::new(apply_config_request(&large));
    request.set_timeout(Duration::from_secs(60));
    config.apply(request).await.unwrap();
    let read = config.get(v1::GetConfigRequest::default()).await.unwrap().into_inner();
    assert!(read.content == large);
    let wrong: String = (0..500).map(|number| format!("unknown{number}: 1\n")).collect();
    let wrong = config.apply(apply_config_request(&wrong)).await.unwrap_err();
    assert_eq!(wrong.code(), Code::InvalidArgument);
    assert!(wrong.message().contains("unknown0") && wrong.message().ends_with("and more"), "{wrong}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_rpcs_are_safe_to_repeat() {
    let mut cluster = TestCluster::start(3);
    let mut client = ClusterClient::connect(format!("http://{}", cluster.admin(0))).await.unwrap();
    let status = client.status(v1::ClusterStatusRequest {}).await.unwrap().into_inner();
    assert_eq!((&*status.cluster, status.nodes.len()), ("test", 3));
    let to = status.nodes.iter().map(|node| node.id).find(|id| Some(*id) != status.leader);
    for _ in 0..2 {
        let moved = client.transfer_leader(v1::TransferLeaderRequest { to }).await.unwrap().into_inner();
        assert_eq!(Some(moved.leader), to);
    }
    let written = client.snapshot(v1::ClusterSnapshotRequest {}).await.unwrap().into_inner();
    assert_eq!(written.nodes.len(), 3);

    let fourth = cluster.prepare_joining_node("voter");
    let invitation = v1::AddMemberRequest { address: cluster.peer(fourth).to_owned(), role: String::new() };
    let early = client.add_member(invitation.clone()).await.unwrap_err();
    assert_eq!(early.code(), Code::FailedPrecondition, "{early:?}");
    cluster.start_node(fourth);
    eventually(TIMEOUT, "it waits", || {
        get(cluster.admin(fourth), "/livez").map_err(|error| error.to_string())
    });
    let mut added = Vec::new();
    for _ in 0..2 {
        added.push(client.add_member(invitation.clone()).await.unwrap().into_inner());
    }
    let id = added[0].id;
    assert_eq!((added[1].id, &*added[1].role), (id, "voter"));
    let promoted = client.promote_member(v1::PromoteMemberRequest { id }).await.unwrap().into_inner();
    assert_eq!(promoted, added[1]);

    client.remove_member(v1::RemoveMemberRequest { id }).await.unwrap();
    let gone = client.remove_member(v1::RemoveMemberRequest { id }).await.unwrap_err();
    assert_eq!((gone.code(), gone.message().contains("no longer a member")), (Code::NotFound, true));

    for _ in 0..2 {
        let drained = client.drain(v1::DrainRequest {}).await.unwrap().into_inner();
        assert_eq!((&*drained.node, &*drained.state), ("n1", "drained"));
    }
}

async fn channel(admin: SocketAddr) -> Channel {
    Channel::from_shared(format!("http://{admin}")).unwrap().connect().await.unwrap()
}

/// Returns the gRPC health status that a node reports for `service`.
pub async fn health(admin: SocketAddr, service: &str) -> Result<ServingStatus, Code> {
    let mut client = HealthClient::new(channel(admin).await);
    let response = client.check(HealthCheckRequest { service: service.to_owned() }).await;
    response.map(|response| response.into_inner().status()).map_err(|status| status.code())
}

/// Sends one reflection request and returns its response.
async fn send_reflection_request(
    admin: SocketAddr,
    token: Option<&str>,
    question: MessageRequest,
) -> Result<MessageResponse, Code> {
    let mut client = ServerReflectionClient::new(channel(admin).await);
    let question = ServerReflectionRequest { message_request: Some(question), ..Default::default() };
    let mut request = Request::new(futures_util::stream::iter([question]));
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    }
    let mut responses =
        client.server_reflection_info(request).await.map_err(|status| status.code())?.into_inner();
    let response =
        responses.message().await.map_err(|status| status.code())?.expect("a question has a response");
    assert!(responses.message().await.unwrap().is_none(), "it ends with the questions");
    Ok(response.message_response.unwrap())
}

/// Returns the service names that a node lists through gRPC reflection.
pub async fn list_services_by_reflection(
    admin: SocketAddr,
    token: Option<&str>,
) -> Result<Vec<String>, Code> {
    match send_reflection_request(admin, token, MessageRequest::ListServices(String::new())).await? {
        MessageResponse::ListServicesResponse(list) => {
            Ok(list.service.into_iter().map(|service| service.name).collect())
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reflection_lists_the_admin_services() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let services = list_services_by_reflection(admin, None).await.unwrap();
    for name in ["gogate.v1.Registry", "gogate.v1.Certificates", "grpc.health.v1.Health"] {
        assert!(services.iter().any(|service| service == name), "{services:?}");
    }
    assert!(!services.iter().any(|service| service == "gogate.v1.Peer"), "nodes have a port of their own");

    let question = MessageRequest::FileContainingSymbol("gogate.v1.Registry".to_owned());
    let MessageResponse::FileDescriptorResponse(files) =
        send_reflection_request(admin, None, question).await.unwrap()
    else {
        panic!("a symbol is in a file");
    };
    let file = String::from_utf8_lossy(&files.file_descriptor_proto[0]);
    assert!(file.contains("gogate/v1/control.proto"), "{file}");

    let mut older = v1alpha::server_reflection_client::ServerReflectionClient::new(channel(admin).await);
    let question = v1alpha::server_reflection_request::MessageRequest::ListServices(String::new());
    let question = v1alpha::ServerReflectionRequest { message_request: Some(question), ..Default::default() };
    let responses = older.server_reflection_info(futures_util::stream::iter([question])).await.unwrap();
    assert!(responses.into_inner().message().await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_service_reports_readiness_and_notifies_watchers_on_shutdown() {
    let mut cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    for service in ["", "gogate.v1.Registry"] {
        assert_eq!(health(admin, service).await, Ok(ServingStatus::Serving));
    }
    assert_eq!(health(admin, "gogate.v1.Peer").await, Err(Code::NotFound));

    let mut client = HealthClient::new(channel(admin).await);
    let unknown = client.watch(HealthCheckRequest { service: "none".to_owned() }).await.unwrap();
    let first = unknown.into_inner().message().await.unwrap().unwrap();
    assert_eq!(first.status(), ServingStatus::ServiceUnknown);
    let mut watch = client.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(watch.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    cluster.stop(0);
    assert_eq!(watch.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
    assert_eq!(watch.message().await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_certificates_are_listed() {
    let cluster = TestCluster::start(1);
    let mut client = CertificatesClient::connect(format!("http://{}", cluster.admin(0))).await.unwrap();
    let listed = client.list(v1::ListCertificatesRequest {}).await.unwrap().into_inner();
    assert_eq!(listed.certificates, []);
    let pair = rcgen::generate_simple_self_signed(["shop.example".to_owned()]).unwrap();
    let (cert, key) = (pair.cert.pem(), pair.signing_key.serialize_pem());
    let document = serde_json::json!({ "certificates": { "shop": { "cert": cert, "key": key } } });
    cluster.apply(0, &document.to_string());
    let listed = client.list(v1::ListCertificatesRequest {}).await.unwrap().into_inner();
    let [shop] = &*listed.certificates else { panic!("{listed:?}") };
    assert_eq!(
        (&*shop.name, &*shop.source, &*shop.domains),
        ("shop", "inline", &["shop.example".into()][..])
    );
    assert_eq!(shop.nodes["n1"].not_after, shop.not_after);
    assert!(shop.not_after.is_some() && shop.nodes["n1"].problem.is_empty(), "{shop:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_have_the_limits_of_the_http_api() {
    let cluster = TestCluster::start(1);
    let mut registry = client(&cluster, 0).await;
    let mut config = ConfigClient::new(channel(cluster.admin(0)).await);
    let mut members = ClusterClient::new(channel(cluster.admin(0)).await);
    let too_large = "#".repeat(gogate::config::TEXT_BYTES_MAX + 1);
    for (error, expected) in [
        (registry.register(register_request("a", "")).await.err(), "missing"),
        (registry.enable(v1::EnableRequest::default()).await.err(), "empty"),
        (registry.enable(v1::EnableRequest { id: "a".repeat(256) }).await.err(), "255 bytes"),
        (
            registry.disable(v1::DisableRequest { id: "a".into(), for_ms: Some(1 << 40) }).await.err(),
            "for_ms",
        ),
        (registry.list(ListRequest { wait_ms: Some(600_001), ..Default::default() }).await.err(), "wait_ms"),
        (registry.list(ListRequest { index: Some(u64::MAX), ..Default::default() }).await.err(), "index"),
        (config.apply(apply_config_request(&too_large)).await.err(), "exceeds the maximum"),
        (members.add_member(v1::AddMemberRequest::default()).await.err(), "missing"),
        (members.remove_member(v1::RemoveMemberRequest { id: 0 }).await.err(), "id of a node"),
    ] {
        let error = error.expect(expected);
        assert!(error.code() == Code::InvalidArgument && error.message().contains(expected), "{error:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idempotency_key_cannot_be_reused_for_another_instance() {
    let cluster = TestCluster::start(1);
    let mut client = client(&cluster, 0).await;
    client.register(register_request("a", "api")).await.unwrap();
    for (id, expected) in [("a", None), ("a", None), ("b", Some(Code::InvalidArgument))] {
        let mut request = Request::new(DeregisterRequest { id: id.into(), epoch: None });
        request.metadata_mut().insert("idempotency-key", "k".parse().unwrap());
        assert_eq!(client.deregister(request).await.err().map(|error| error.code()), expected, "{id}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_instance_set_has_at_most_ten_thousand_members() {
    let cluster = TestCluster::start(1);
    let mut client = client(&cluster, 0).await;
    let member = |port| v1::SetMember { address: format!("192.0.2.1:{port}"), ..Default::default() };
    let set = |count: u16| v1::ReplaceInstancesRequest {
        name: "api".into(),
        instances: (1..=count).map(member).collect(),
    };
    assert_eq!(client.replace_instances(set(10_000)).await.unwrap().into_inner().registered, 10_000);
    assert_eq!(client.replace_instances(set(10_001)).await.unwrap_err().code(), Code::InvalidArgument);
    assert_eq!(client.replace_instances(set(0)).await.unwrap().into_inner().removed, 10_000);
}
