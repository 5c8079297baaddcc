//! A simulated Docker engine on a Unix socket in a temporary directory.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Write},
    net::SocketAddr,
    os::unix::net::{UnixListener, UnixStream},
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard},
};

use serde_json::{Value, json};
use tempfile::TempDir;

/// A mock Docker API that serves until it is dropped.
pub struct TestEngine {
    folder: TempDir,
    state: Arc<Mutex<MockDockerState>>,
}

#[derive(Default)]
struct MockDockerState {
    id: String,
    /// Containers by ID. The ID of a test container equals its name.
    containers: BTreeMap<String, Value>,
    watchers: Vec<UnixStream>,
    inspections: usize,
    is_down: bool,
    is_dropped: bool,
}

/// Returns the inspect JSON of a container that listens on `address`. `labels` has one `KEY=VALUE` per line.
pub fn container(name: &str, address: SocketAddr, labels: &str) -> Value {
    let labels: BTreeMap<&str, &str> =
        labels.lines().filter_map(|line| line.trim().split_once('=')).collect();
    json!({
        "Id": name,
        "Name": format!("/{name}"),
        "State": { "Running": true },
        "Config": { "Image": "echo", "Labels": labels },
        "NetworkSettings": {
            "Networks": { "test": { "IPAddress": address.ip(), "IPPrefixLen": 8 } },
            "Ports": { format!("{}/tcp", address.port()): null },
        },
    })
}

impl TestEngine {
    /// Starts the engine. If `id` is empty, `/info` returns 403, as it does behind socket proxies.
    pub fn start(id: &str) -> Self {
        let state = Arc::new(Mutex::new(MockDockerState { id: id.to_owned(), ..MockDockerState::default() }));
        let engine = Self { folder: TempDir::new().unwrap(), state: state.clone() };
        let listener = UnixListener::bind(engine.socket()).unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = state.clone();
                if state.lock().unwrap().is_dropped {
                    return;
                }
                std::thread::spawn(move || respond(stream, &state));
            }
        });
        engine
    }

    fn socket(&self) -> PathBuf {
        self.folder.path().join("engine.sock")
    }

    fn state(&self) -> MutexGuard<'_, MockDockerState> {
        self.state.lock().unwrap()
    }

    pub fn endpoint(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    pub fn run(&self, container: Value) {
        let id = container["Id"].as_str().unwrap().to_owned();
        self.state().containers.insert(id.clone(), container);
        self.emit_event(&id, "start", "");
    }

    pub fn set_health(&self, id: &str, health: &str) {
        self.state().containers.get_mut(id).unwrap()["State"]["Health"] = json!({ "Status": health });
        self.emit_event(id, &format!("health_status: {health}"), "");
    }

    /// Emits a `kill` event and leaves the container running.
    pub fn signal(&self, id: &str, signal: &str) {
        self.emit_event(id, "kill", signal);
    }

    /// Stops a container without deleting it.
    pub fn stop(&self, id: &str) {
        self.state().containers.get_mut(id).unwrap()["State"]["Running"] = false.into();
        self.emit_event(id, "die", "");
    }

    pub fn remove(&self, id: &str) {
        self.state().containers.remove(id);
        self.emit_event(id, "die", "");
    }

    /// Starts or ends a simulated outage, and closes all event streams.
    pub fn set_down(&self, is_down: bool) {
        let mut state = self.state();
        state.is_down = is_down;
        state.watchers.clear();
    }

    /// Returns the total number of container inspect requests.
    pub fn inspect_request_count(&self) -> usize {
        self.state().inspections
    }

    fn emit_event(&self, id: &str, action: &str, signal: &str) {
        let event = json!({ "Type": "container", "Action": action, "Actor": { "ID": id, "Attributes": { "signal": signal } } });
        self.state()
            .watchers
            .retain_mut(|watcher| watcher.write_all(format!("{event}\n").as_bytes()).is_ok());
    }
}

impl Drop for TestEngine {
    fn drop(&mut self) {
        if let Ok(mut state) = self.state.lock() {
            state.is_dropped = true;
        }
        // Wake the accept loop so that it exits.
        let _ = UnixStream::connect(self.socket());
    }
}

fn respond(mut stream: UnixStream, state: &Mutex<MockDockerState>) {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let Some(path) = head.first().and_then(|line| line.strip_prefix("GET ")?.split([' ', '?']).next()) else {
        return;
    };
    let mut state = state.lock().unwrap();
    // Like common socket proxies, refuse paths without an API version.
    let (status, body) = match path.strip_prefix("/v1.50").unwrap_or_default() {
        _ if state.is_down => return,
        "" => (if path == "/_ping" { 200 } else { 403 }, json!({})),
        "/events" => {
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n");
            return state.watchers.push(stream);
        }
        "/info" if state.id.is_empty() => (403, json!({})),
        "/info" => (200, json!({ "ID": state.id })),
        "/containers/json" => (200, state.containers.keys().map(|id| json!({ "Id": id })).collect()),
        _ => {
            state.inspections += 1;
            let found = path.split('/').nth(3).and_then(|id| state.containers.get(id));
            found.map_or((404, json!({})), |found| (200, found.clone()))
        }
    };
    drop(state);
    let body = body.to_string();
    let _ = write!(
        stream,
        "HTTP/1.1 {status} -\r\napi-version: 1.50\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
}
