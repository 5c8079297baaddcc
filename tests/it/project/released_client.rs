//! A program that uses every public item of the Rust client of releases 0.3.0 to 0.5.0.
//!
//! If a change stops this file from compiling, it breaks the programs of users as well. Never adapt the file to a renamed
//! or changed item; only add the items of later releases. Structs are built and destructured without `..`, and enums are
//! matched without `_`, because users may do so too, and a new field or variant would break them.

use std::{collections::BTreeMap, fmt::Debug, sync::Arc, time::Duration};

// The gateway's library exports the same client, which is where programs for 0.1.0 import it from.
use gogate::client::Client;
use gogate_client::{
    Call, Error, Event, Instance, Registration, Reply, Watch,
    bytes::Bytes,
    encode,
    http::{HeaderName, Method, StatusCode},
    instance_path,
    rustls::{ClientConfig, RootCertStore},
    serde_json::{Value, json},
    tokio,
};
use serde::{Serialize, de::DeserializeOwned};

use crate::harness::TestCluster;

#[test]
fn types_of_the_released_client_keep_their_traits() {
    fn is_send<T: Send + Unpin + 'static>() {}
    fn is_debug<T: Debug + Send + Sync + Unpin + 'static>() {}
    fn is_clone<T: Clone + Debug + Send + Sync + Unpin + 'static>() {}
    fn is_data<T: Clone + Debug + Eq + Serialize + DeserializeOwned + Send + Sync + Unpin + 'static>() {}
    fn is_error<T: Clone + Eq + std::error::Error + Send + Sync + Unpin + 'static>() {}

    is_send::<Watch>();
    is_debug::<Registration>();
    is_debug::<Reply>();
    is_clone::<Client>();
    is_clone::<Call>();
    is_data::<Instance>();
    is_data::<Event>();
    is_error::<Error>();
}

#[test]
fn a_program_for_the_released_client_runs() {
    let cluster = TestCluster::start(1);
    let client = connect(&cluster.admin(0).to_string());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(register_and_watch(&client)).unwrap();
    // Spawning requires that the futures of calls are `Send`. Those of a watch are not.
    let calls = runtime.spawn(async move { make_calls(&client).await });
    runtime.block_on(calls).unwrap().unwrap();
}

#[expect(deprecated, reason = "programs for earlier releases build their TLS configuration in this way")]
fn connect(address: &str) -> Client {
    let tls = ClientConfig::builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    let secure: Result<Client, Error> =
        Client::with_tls([format!("https://{address}")], Some(String::from("token")), Arc::new(tls));
    assert!(secure.is_ok());
    assert!(describe(Client::new(Vec::<String>::new(), None).unwrap_err()).contains("no node"));

    let client: Result<Client, Error> = Client::new([address], None);
    let client: Client = client.unwrap().with_timeout(Duration::from_secs(60));
    let nodes: &[String] = client.nodes();
    assert_eq!(nodes, [address]);
    let per_node: Vec<Client> = client.per_node().collect();
    assert_eq!(per_node[0].nodes(), [address]);
    client
}

async fn make_calls(client: &Client) -> Result<(), Error> {
    let call = Call {
        method: Method::GET,
        path: String::from("/v1/services"),
        headers: Vec::<(HeaderName, String)>::new(),
        body: Bytes::new(),
        repeatable: true,
    };
    let Reply { status, body } = client.send(&call).await?;
    let (status, body): (StatusCode, Bytes) = (status, body);
    assert_eq!(status, StatusCode::OK);
    let _: Value = Reply { status, body }.json()?;

    let document = json!({ "routes": [{ "name": "hello", "respond": { "status": 200 } }] });
    let put: Call =
        Call::new(Method::PUT, "/v1/config").json(&document).if_version(0_u64).once().repeatable();
    let applied: Reply = client.call(&put).await?;
    assert_eq!(applied.json()?["version"], 1);

    let (encoded, path): (String, String) = (encode("a/b"), instance_path("a/b"));
    assert_eq!(path, format!("/v1/services/{encoded}"));
    assert!(describe(client.call(&Call::get(path)).await.unwrap_err()).starts_with("404 not-found"));
    Ok(())
}

async fn register_and_watch(client: &Client) -> Result<(), Error> {
    let mut watch: Watch = client.watch(Some("api")).await?;
    assert_eq!(summarize(watch.next().await?), "snapshot of 0");

    let instance = Instance {
        id: String::from("first"),
        name: String::from("api"),
        address: String::from("127.0.0.1:1"),
        ttl: Duration::from_secs(600),
        weight: 1_u32,
        metadata: BTreeMap::<String, String>::new(),
        tags: Vec::<String>::new(),
        epoch: 0_u64,
    };
    let registration: Registration = client.register(instance).await?;
    let registered: &Instance = registration.instance();
    assert_eq!(summarize(watch.next().await?), "registered first");
    let again: Call = registered.registration();
    let () = registration.status()?;
    let () = registration.close().await?;
    assert_eq!(summarize(watch.next().await?), "deregistered first");
    client.call(&again).await?;

    let in_zone: Instance = Instance::new("api", String::from("127.0.0.1:2")).with_zone("a");
    let mut second: Registration = client.keep_registered(in_zone);
    let () = second.changed().await?;
    second.close().await
}

fn describe(error: Error) -> String {
    match error {
        Error::Address(message)
        | Error::Unknown(message)
        | Error::Unreachable(message)
        | Error::InvalidResponse(message) => message,
        Error::Refused { status, kind, detail } => {
            let (status, kind, detail): (u16, String, String) = (status, kind, detail);
            format!("{status} {kind}: {detail}")
        }
    }
}

fn summarize(event: Event) -> String {
    let of_instance = |action: &str, instance: Instance| format!("{action} {}", instance.id);
    let expected_index: u64 = event.index();
    let (index, summary): (u64, String) = match event {
        Event::Snapshot { index, instances, config_version } => {
            let (instances, _): (Vec<Instance>, Option<u64>) = (instances, config_version);
            (index, format!("snapshot of {}", instances.len()))
        }
        Event::Registered { index, instance } => (index, of_instance("registered", instance)),
        Event::Updated { index, instance } => (index, of_instance("updated", instance)),
        Event::Deregistered { index, instance } => (index, of_instance("deregistered", instance)),
        Event::Expired { index, instance } => (index, of_instance("expired", instance)),
        Event::Config { index, version } => {
            let version: u64 = version;
            (index, format!("version {version}"))
        }
    };
    assert_eq!(index, expected_index);
    summary
}
