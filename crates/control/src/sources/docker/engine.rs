//! A read-only client of the Docker Engine API.
//!
//! It requires only `/containers` and `/events`, which socket proxies allow. Every response except the event
//! stream is limited in time and size.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use gogate_config::docker::DockerEndpoint;
use gogate_tls::http_client::send_over;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
    sync::mpsc,
    task::JoinSet,
    time::timeout,
};

use super::{
    container::{Container, ContainerSummary},
    names::short_hash,
    network_namespace,
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response, enough to list 10,000 containers with many labels.
const BODY_BYTES_MAX: usize = 64 << 20;
/// Maximum number of concurrent "inspect container" requests to the Docker API.
const CONCURRENT_INSPECTIONS_MAX: usize = 8;
/// Maximum length of a chain of containers in which each joins the network namespace of the next.
const JOINED_CONTAINERS_MAX: usize = 8;
/// Maximum size of a response head.
const RESPONSE_HEAD_BYTES_MAX: usize = 408 << 10;
/// Maximum size of one event, which includes the container's labels.
const EVENT_BYTES_MAX: usize = 8 << 20;
/// Capacity of the queue of Docker events. If Docker drops events while the queue is full, the periodic
/// listing of all containers finds the missed changes.
const EVENT_QUEUE_CAPACITY: usize = 4096;
/// The path of the event stream, with the URL-encoded filter `{"type":["container","network"]}`.
const EVENTS_PATH: &str = "/events?filters=%7B%22type%22%3A%5B%22container%22%2C%22network%22%5D%7D";

#[derive(Debug)]
pub(super) struct Engine {
    endpoint: DockerEndpoint,
    /// The API version as a path prefix, such as `/v1.52`. It is empty if the engine reports no version.
    version_prefix: String,
    /// An id that is the same on all nodes. It includes the engine's name, because cloned machines share Docker's
    /// id. If a socket proxy blocks `/info`, the id is derived from the node's name.
    pub(super) id: String,
    pub(super) is_in_swarm: bool,
}

#[derive(Debug)]
pub(super) struct Event {
    pub(super) container: String,
    pub(super) kind: EventKind,
}

#[derive(Debug)]
pub(super) enum EventKind {
    Started,
    Signalled(String),
    Ended,
    /// The container's health, name or networks changed.
    Changed,
}

/// A subscription to the engine's events. An error ends the stream.
#[derive(Debug)]
pub(super) struct Events {
    pub(super) queue: mpsc::Receiver<Result<Event, String>>,
    _tasks: JoinSet<()>,
}

impl Engine {
    /// Determines the engine's API version and identity. `node` is the name of this node.
    pub(super) async fn connect(endpoint: DockerEndpoint, node: &str) -> Result<Self, String> {
        let mut engine =
            Self { endpoint, version_prefix: String::new(), id: short_hash(node), is_in_swarm: false };
        engine.version_prefix = engine.fetch_version_prefix().await?;
        match engine.get_json::<Value>("/info").await? {
            Ok(info) if info["ID"].is_string() => {
                engine.id = short_hash(&format!("{} {}", info["ID"], info["Name"]));
                engine.is_in_swarm = info["Swarm"]["LocalNodeState"] == "active";
            }
            Err(status) if !is_blocked(status) => return Err(format!("GET /info: {status}")),
            Ok(_) | Err(_) => {}
        }
        Ok(engine)
    }

    /// Reads the API version from the header that Docker adds to every response, even to one that rejects the
    /// requested version. The second path is for socket proxies that block `/_ping`.
    async fn fetch_version_prefix(&self) -> Result<String, String> {
        for path in ["/_ping", "/v1.44/version"] {
            let mut tasks = JoinSet::new();
            let response = timeout(REQUEST_TIMEOUT, self.get(path, &mut tasks)).await;
            let response = response.map_err(|_| format!("GET {path}: no response in time"))??;
            let version = response.headers().get("api-version").and_then(|value| value.to_str().ok());
            if let Some(minor) = version.and_then(|version| version.strip_prefix("1.")?.parse::<u16>().ok()) {
                return Ok(format!("/v1.{minor}"));
            }
        }
        Ok(String::new())
    }

    pub(super) async fn list_running_containers(&self) -> Result<Vec<ContainerSummary>, String> {
        self.get_json("/containers/json").await?.map_err(|status| format!("GET /containers/json: {status}"))
    }

    /// Returns the names of the networks whose addresses are unique across machines, or none if a socket proxy
    /// blocks `/networks`.
    pub(super) async fn list_multi_host_networks(&self) -> Result<Vec<String>, String> {
        let networks = match self.get_json::<Vec<Value>>("/networks").await? {
            Err(status) if !is_blocked(status) => return Err(format!("GET /networks: {status}")),
            listed => listed.unwrap_or_default(),
        };
        let spans_hosts =
            |network: &&Value| matches!(network["Driver"].as_str(), Some("overlay" | "macvlan" | "ipvlan"));
        Ok(networks
            .iter()
            .filter(spans_hosts)
            .filter_map(|network| network["Name"].as_str().map(str::to_owned))
            .collect())
    }

    /// Fetches the details of containers from Docker. Returns the details by container id (`None` if it
    /// does not exist), and the ids for which the request failed.
    pub(super) async fn inspect_containers(
        &self,
        ids: Vec<String>,
    ) -> (Vec<(String, Option<Container>)>, BTreeSet<String>) {
        let (mut read, mut failed_inspections) = (Vec::new(), BTreeSet::new());
        for ids in ids.chunks(CONCURRENT_INSPECTIONS_MAX) {
            let calls: Vec<_> = ids.iter().map(|id| self.inspect(id)).collect();
            for (found, id) in join_all(calls).await.into_iter().zip(ids) {
                match found {
                    Ok(found) => read.push((id.clone(), found)),
                    Err(_) => failed_inspections.extend([id.clone()]),
                }
            }
        }
        (read, failed_inspections)
    }

    /// Inspects a container. Returns `None` if it does not exist.
    async fn inspect(&self, id: &str) -> Result<Option<Container>, String> {
        let Some(json) = self.fetch_container(id).await? else { return Ok(None) };
        let mut container = Container::from_inspect_json(id, &json);
        if container.joined_container().is_some() {
            let chain = self.fetch_joined_containers(&container).await?;
            network_namespace::join(&mut container, &chain);
        }
        Ok(Some(container))
    }

    /// Follows `network_mode` from container to container. The result ends with the owner of the network
    /// namespace, unless a container no longer exists or the chain is too long.
    async fn fetch_joined_containers(&self, container: &Container) -> Result<Vec<Container>, String> {
        let mut chain = Vec::new();
        while chain.len() < JOINED_CONTAINERS_MAX
            && let Some(reference) = chain.last().unwrap_or(container).joined_container()
            && let Some(json) = self.fetch_container(reference).await?
        {
            // The reference may be a name, whereas events identify a container by its id.
            let joined = Container::from_inspect_json(json["Id"].as_str().unwrap_or(reference), &json);
            chain.push(joined);
        }
        Ok(chain)
    }

    async fn fetch_container(&self, id: &str) -> Result<Option<Value>, String> {
        if gogate_config::check_name(id).is_err() {
            return Ok(None);
        }
        match self.get_json::<Value>(&format!("/containers/{id}/json")).await? {
            Ok(json) if json["State"].is_object() => Ok(Some(json)),
            // A malformed response must not be mistaken for a stopped container, which would cut off its
            // traffic.
            Ok(_) => Err("GET /containers/ID/json: this is not Docker's API".to_owned()),
            Err(StatusCode::NOT_FOUND) => Ok(None),
            Err(status) => Err(format!("GET /containers/ID/json: {status}")),
        }
    }

    pub(super) async fn subscribe_to_events(&self) -> Result<Events, String> {
        let mut tasks = JoinSet::new();
        let response = timeout(REQUEST_TIMEOUT, self.get(EVENTS_PATH, &mut tasks)).await;
        let response = response.map_err(|_| "GET /events: no response in time".to_owned())??;
        if response.status() != StatusCode::OK {
            return Err(format!("GET /events: {}", response.status()));
        }
        let (sender, queue) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        tasks.spawn(async move {
            let end = forward_events(response.into_body(), &sender).await;
            let _ = sender.send(Err(end)).await;
        });
        Ok(Events { queue, _tasks: tasks })
    }

    /// Fetches and parses a JSON response. The inner error is an HTTP status other than 200.
    async fn get_json<T: DeserializeOwned>(&self, path: &str) -> Result<Result<T, StatusCode>, String> {
        let mut tasks = JoinSet::new();
        let read = async {
            let response = self.get(path, &mut tasks).await?;
            if response.status() != StatusCode::OK {
                return Ok(Err(response.status()));
            }
            let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await;
            let body = body.map_err(|error| error.to_string())?.to_bytes();
            serde_json::from_slice(&body).map(Ok).map_err(|_| format!("GET {path}: this is not Docker's API"))
        };
        timeout(REQUEST_TIMEOUT, read).await.map_err(|_| format!("GET {path}: no response in time"))?
    }

    /// Sends a GET request on a new connection, which is closed when `tasks` is dropped.
    async fn get(&self, path: &str, tasks: &mut JoinSet<()>) -> Result<Response<Incoming>, String> {
        let failed = |error: std::io::Error| error.to_string();
        let path = &format!("{}{path}", self.version_prefix);
        match &self.endpoint {
            DockerEndpoint::Unix(file) => {
                send(UnixStream::connect(file).await.map_err(failed)?, "docker", path, tasks).await
            }
            DockerEndpoint::Tcp(address) => {
                send(TcpStream::connect(address.as_str()).await.map_err(failed)?, address, path, tasks).await
            }
        }
    }
}

/// Returns whether `status` is one with which socket proxies refuse a path.
fn is_blocked(status: StatusCode) -> bool {
    matches!(status.as_u16(), 401 | 403..=405)
}

async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    host: &str,
    path: &str,
    tasks: &mut JoinSet<()>,
) -> Result<Response<Incoming>, String> {
    let request = Request::get(path).header(header::HOST, host).body(Full::default());
    let request = request.map_err(|error| error.to_string())?;
    send_over(stream, request, RESPONSE_HEAD_BYTES_MAX, tasks).await.map_err(|error| error.to_string())
}

/// Sends each line of the body as an event, and returns the reason why the stream ended.
async fn forward_events(mut body: Incoming, sender: &mpsc::Sender<Result<Event, String>>) -> String {
    let mut line = Vec::new();
    while let Some(Ok(frame)) = body.frame().await {
        let Ok(data) = frame.into_data() else { continue };
        for chunk in data.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(chunk);
            if line.len() > EVENT_BYTES_MAX {
                return "an event is too long".to_owned();
            } else if line.ends_with(b"\n") {
                let event = serde_json::from_slice(&line).ok().and_then(|json| Event::from_json(&json));
                line.clear();
                if let Some(event) = event {
                    let _ = sender.send(Ok(event)).await;
                }
            }
        }
    }
    "the stream of events has ended".to_owned()
}

impl Event {
    /// Parses an event. Returns `None` if it does not affect routing.
    fn from_json(json: &Value) -> Option<Self> {
        let (action, actor) = (json["Action"].as_str()?, &json["Actor"]);
        let attribute = |name: &str| actor["Attributes"][name].as_str();
        if json["Type"] == "network" {
            return Some(Self { container: attribute("container")?.to_owned(), kind: EventKind::Changed });
        }
        let kind = match action.split(':').next()? {
            "start" | "restart" => EventKind::Started,
            // Podman names no signal, so only an inspection shows whether the container stops.
            "kill" => attribute("signal")
                .filter(|signal| !signal.is_empty())
                .map_or(EventKind::Changed, |signal| EventKind::Signalled(signal.to_owned())),
            "die" | "died" | "stop" | "destroy" | "remove" => EventKind::Ended,
            "health_status" | "pause" | "unpause" | "rename" => EventKind::Changed,
            _ => return None,
        };
        Some(Self { container: actor["ID"].as_str().or(json["id"].as_str())?.to_owned(), kind })
    }
}
