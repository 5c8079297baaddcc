//! A read-only client of the Docker Engine API.
//!
//! It requires only `/containers` and `/events`, which socket proxies allow. Every response except the event
//! stream is limited in time and size.

use std::time::Duration;

use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
    sync::mpsc,
    task::JoinSet,
    time::timeout,
};

use super::{container::Container, names::short_hash};
use crate::{config::docker::DockerEndpoint, http_client::send_over};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response, enough to list 10,000 containers with many labels.
const BODY_BYTES_MAX: usize = 64 << 20;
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
pub(super) struct Engine(pub(super) DockerEndpoint);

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
    /// Returns an id for the engine that is the same on all nodes. It includes the engine's name, because
    /// cloned machines share Docker's id. If a socket proxy blocks `/info`, the id is derived from the node's
    /// name.
    pub(super) async fn fetch_engine_id(&self, node: &str) -> Result<String, String> {
        match self.get_json::<Value>("/info").await? {
            Ok(info) if info["ID"].is_string() => Ok(short_hash(&format!("{} {}", info["ID"], info["Name"]))),
            Err(status) if !matches!(status.as_u16(), 401 | 403..=405) => Err(format!("GET /info: {status}")),
            Ok(_) | Err(_) => Ok(short_hash(node)),
        }
    }

    /// Returns the ids of the running containers.
    pub(super) async fn list_running_container_ids(&self) -> Result<Vec<String>, String> {
        #[derive(Deserialize)]
        struct ContainerSummary {
            #[serde(rename = "Id")]
            id: String,
        }
        let listed = self.get_json::<Vec<ContainerSummary>>("/containers/json").await?;
        let listed = listed.map_err(|status| format!("GET /containers/json: {status}"))?;
        Ok(listed.into_iter().map(|listed| listed.id).collect())
    }

    /// Inspects a container. Returns `None` if it does not exist.
    pub(super) async fn inspect(&self, id: &str) -> Result<Option<Container>, String> {
        let Some(mut container) = self.fetch_container(id).await? else { return Ok(None) };
        if let Some(other) = container.network_mode.strip_prefix("container:")
            && let Some(other) = self.fetch_container(other).await?
        {
            container.network_mode = other.network_mode;
            container.networks = other.networks;
            container.ports.extend(other.ports);
        }
        Ok(Some(container))
    }

    async fn fetch_container(&self, id: &str) -> Result<Option<Container>, String> {
        if crate::config::check_name(id).is_err() {
            return Ok(None);
        }
        match self.get_json::<Value>(&format!("/containers/{id}/json")).await? {
            Ok(json) if json["State"].is_object() => Ok(Some(Container::from_inspect_json(id, &json))),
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
        match &self.0 {
            DockerEndpoint::Unix(file) => {
                send(UnixStream::connect(file).await.map_err(failed)?, "docker", path, tasks).await
            }
            DockerEndpoint::Tcp(address) => {
                send(TcpStream::connect(address.as_str()).await.map_err(failed)?, address, path, tasks).await
            }
        }
    }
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
            "kill" => EventKind::Signalled(attribute("signal").unwrap_or_default().to_owned()),
            "die" | "stop" | "destroy" => EventKind::Ended,
            "health_status" | "pause" | "unpause" | "rename" => EventKind::Changed,
            _ => return None,
        };
        Some(Self { container: actor["ID"].as_str().or(json["id"].as_str())?.to_owned(), kind })
    }
}
