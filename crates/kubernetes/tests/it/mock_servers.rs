//! Runs the controller against one HTTP server that imitates both the Kubernetes API and gogate's admin API.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    process::{Child, Command, Stdio},
    sync::{Arc, Condvar, Mutex},
    time::Duration,
};

use gogate_config::path_regex::Automaton;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The memory that a node needs to compile one byte of an ordinary part.
const MEMORY_PER_BYTE: usize = 60;

#[derive(Debug, Default)]
pub struct MockState {
    /// The Kubernetes objects, by the plural name of their kind.
    pub objects: BTreeMap<&'static str, Vec<Value>>,
    /// The plural names of the kinds for which requests receive 403.
    pub forbidden: BTreeSet<&'static str>,
    /// The plural names of the kinds for which only the next request receives 403.
    pub forbidden_once: BTreeSet<&'static str>,
    /// A namespace in which all requests receive 403.
    pub forbidden_namespace: Option<&'static str>,
    /// Raising this number ends all watches, so that a running controller lists the objects again.
    pub watch_generation: u64,
    /// The generation in which the controller has last listed each collection of objects.
    listed_in: BTreeMap<String, u64>,
    /// The `binaryData` of the ConfigMaps in which the controller may save objects, by name.
    pub saved_objects: BTreeMap<&'static str, Value>,
    /// The version of the gateway document.
    pub version: u64,
    /// Every part that a controller has applied, in order.
    pub parts: Vec<Value>,
    /// The latest instances of each service.
    pub instances: BTreeMap<String, Value>,
    /// The names of the stored secrets.
    pub secrets: BTreeSet<String>,
    /// The number of secrets at which the store refuses more, and the status and type of that refusal.
    pub secret_limit: Option<(usize, u16, &'static str)>,
    /// The number of further secrets that fit into the last 256 KiB, if their writes do not keep that space free.
    pub reserved_secrets: usize,
    /// The number of routes in one write beyond which the gateway lacks memory. With this limit, patches are accepted too.
    pub routes_per_write_max: Option<usize>,
    /// Whether a part is refused if its regular expressions are too large together.
    pub checks_expressions: bool,
    /// The number of server names in one write beyond which the gateway lacks memory.
    pub server_names_per_write_max: Option<usize>,
    /// The total number of instances beyond which the gateway lacks memory.
    pub instances_max: Option<usize>,
    /// The size in bytes of the largest part that the gateway can compile as a whole. Patches are accepted with this limit, and one that
    /// changes only routes and services fits in any case.
    pub compiled_bytes_max: Option<usize>,
    /// The size that the gateway reports in place of `compiled_bytes_max`. A real node reports less than it can compile.
    pub reported_bytes_max: Option<usize>,
    /// The messages of the events, each after the name of its object.
    pub events: Vec<String>,
    /// The status that was last written for each object, by the object's name.
    pub statuses: BTreeMap<String, Value>,
    /// The lines that the controllers have logged.
    pub log: Vec<String>,
}

#[derive(Clone)]
pub struct MockServers {
    address: SocketAddr,
    state: Arc<(Mutex<MockState>, Condvar)>,
}

/// A process of the controller, which is killed when it is dropped.
pub struct Controller {
    process: Child,
    _kubeconfig: NamedTempFile,
}

impl MockServers {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let servers = Self { address: listener.local_addr().unwrap(), state: Arc::default() };
        let shared = servers.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let servers = shared.clone();
                std::thread::spawn(move || servers.serve(&stream));
            }
        });
        servers
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut MockState) -> T) -> T {
        let result = change(&mut self.state.0.lock().unwrap());
        self.state.1.notify_all();
        result
    }

    #[track_caller]
    pub fn wait_until(&self, condition: impl Fn(&MockState) -> bool) {
        let (state, changed) = &*self.state;
        let (state, _) =
            changed.wait_timeout_while(state.lock().unwrap(), TIMEOUT, |state| !condition(state)).unwrap();
        assert!(condition(&state), "{state:#?}");
    }

    pub fn start_controller(&self) -> Controller {
        self.start_controller_with(&[])
    }

    pub fn start_controller_with(&self, arguments: &[&str]) -> Controller {
        let (url, mut kubeconfig) = (format!("http://{}", self.address), NamedTempFile::new().unwrap());
        let content = json!({
            "clusters": [{ "name": "mock", "cluster": { "server": url } }],
            "users": [{ "name": "mock", "user": {} }],
            "contexts": [{ "name": "mock", "context": { "cluster": "mock", "user": "mock" } }],
            "current-context": "mock",
        });
        write!(kubeconfig, "{content}").unwrap();
        let mut process = Command::new(env!("CARGO_BIN_EXE_gogate-kubernetes"))
            .args(["--admin", &url])
            .args(arguments)
            .env_clear()
            .env("KUBECONFIG", kubeconfig.path())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (servers, log) = (self.clone(), BufReader::new(process.stderr.take().unwrap()));
        std::thread::spawn(move || {
            for line in log.lines().map_while(Result::ok) {
                servers.update(|state| state.log.push(line));
            }
        });
        Controller { process, _kubeconfig: kubeconfig }
    }

    /// Returns the metrics of a controller that was started with `--status-listen`.
    pub fn controller_metrics(&self) -> String {
        let address = |state: &MockState| {
            let line = state.log.iter().rfind(|line| line.contains("serving health checks"))?;
            Some(line.rsplit_once("address=")?.1.to_owned())
        };
        self.wait_until(|state| address(state).is_some());
        let mut stream = TcpStream::connect(self.update(|state| address(state)).unwrap()).unwrap();
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: controller\r\n\r\n").unwrap();
        io::read_to_string(stream).unwrap()
    }

    fn serve(&self, mut stream: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        let head: Vec<String> =
            (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let length =
            head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        reader.read_exact(&mut body)?;
        let mut words = head.iter().flat_map(|line| line.split(' '));
        let (Some(method), Some(target)) = (words.next(), words.next()) else { return Ok(()) };
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let kind = path.rsplit('/').next().unwrap();
        let collection = format!("{path} {:?}", selected_name(query));
        let (state, changed) = &*self.state;
        if query.contains("watch=true") && !self.update(|state| state.forbidden.contains(kind)) {
            // A watch reports no events. It ends when its kind becomes forbidden, so that the controller must start another.
            stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")?;
            let listed_in =
                self.update(|state| state.listed_in.get(&collection).copied().unwrap_or_default());
            let is_current = |state: &MockState| state.watch_generation == listed_in;
            let is_open = |state: &mut MockState| is_current(state) && !state.forbidden.contains(kind);
            if is_current(&changed.wait_while(state.lock().unwrap(), is_open).unwrap()) {
                return Ok(());
            }
            let status =
                json!({ "status": "Failure", "code": 410, "reason": "Expired", "message": "Expired" });
            return writeln!(stream, "{}", json!({ "type": "ERROR", "object": status }));
        }
        let body = serde_json::from_slice(&body).unwrap_or_default();
        let (status, body) = self.update(|state| {
            if path.starts_with("/v1/") {
                state.respond_as_gateway(method, path, query, body)
            } else {
                state.listed_in.extend((method == "GET").then_some((collection, state.watch_generation)));
                state.respond_as_kubernetes(method, path, query, body)
            }
        });
        write!(
            stream,
            "HTTP/1.1 {status} Mock\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n{body}"
        )
    }
}

impl MockState {
    fn respond_as_kubernetes(&mut self, method: &str, path: &str, query: &str, body: Value) -> (u16, Value) {
        let failure = |code: u16, reason: &str| {
            (
                code,
                json!({ "kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": reason }),
            )
        };
        let kind = path.rsplit('/').next().unwrap();
        let namespace = path.split_once("/namespaces/").and_then(|(_, rest)| rest.split('/').next());
        match method {
            _ if self.forbidden.contains(kind) || self.forbidden_once.remove(kind) => {
                failure(403, "Forbidden")
            }
            _ if namespace.is_some() && namespace == self.forbidden_namespace => failure(403, "Forbidden"),
            _ if path.contains("/configmaps/") => match self.saved_objects.get_mut(kind) {
                Some(data) => {
                    if method == "PATCH" {
                        *data = body["binaryData"].clone();
                        data.as_object_mut().unwrap().retain(|_, value| !value.is_null());
                    }
                    (200, json!({ "metadata": { "name": kind }, "binaryData": data }))
                }
                None => failure(404, "NotFound"),
            },
            "GET" if path.contains("/leases/") => failure(404, "NotFound"),
            "GET" => {
                let name = selected_name(query);
                let is_selected = |object: &&Value| {
                    name.is_none_or(|name| object["metadata"]["name"] == name)
                        && namespace.is_none_or(|namespace| object["metadata"]["namespace"] == namespace)
                };
                let items: Vec<_> =
                    self.objects.get(kind).into_iter().flatten().filter(is_selected).collect();
                (200, json!({ "metadata": { "resourceVersion": "1" }, "items": items }))
            }
            "PATCH" if kind == "status" => {
                self.statuses.insert(path.rsplit('/').nth(1).unwrap().to_owned(), body["status"].clone());
                (200, body)
            }
            "POST" if kind == "events" => {
                self.events.push(format!("{} {}", body["involvedObject"]["name"], body["message"]));
                (200, body)
            }
            _ => (200, body),
        }
    }

    fn lacks_memory_for(&self, path: &str, written: &Value) -> bool {
        let count = |list: &Value| list.as_array().map_or(0, Vec::len);
        let listeners = written["listeners"].as_object().into_iter().flat_map(|all| all.values());
        let server_names = listeners.filter_map(|own| own["server_names"].as_object()).flatten().count();
        let of_others = self.instances.iter().filter(|(name, _)| !path.contains(*name)).map(|(_, set)| set);
        let instances = of_others.chain([&written["instances"]]).map(count).sum();
        let limits = [
            (self.routes_per_write_max, count(&written["routes"])),
            (self.server_names_per_write_max, server_names),
            (self.instances_max, instances),
        ];
        limits.into_iter().any(|(limit, used)| limit.is_some_and(|limit| used > limit))
    }

    /// Returns the size of the active part.
    pub fn active_bytes(&self) -> usize {
        self.parts.last().map_or(0, |part| part.to_string().len())
    }

    fn cannot_compile(&self, method: &str, part: &Value) -> bool {
        let changes = |section: &str| self.parts.last().is_none_or(|active| active[section] != part[section]);
        (method == "PUT" || changes("listeners") || changes("certificates"))
            && self.compiled_bytes_max.is_some_and(|bytes_max| part.to_string().len() > bytes_max)
    }

    /// Applies a patch to the active part, but ignores the positions of routes.
    fn patched_part(&self, patch: &Value) -> Value {
        let mut part = self.parts.last().unwrap().clone();
        for (section, removed) in patch["remove"].as_object().unwrap() {
            let (removed, set) = (removed.as_array().unwrap(), &patch["set"][section]);
            if let Some(routes) = part.get_mut(section).and_then(Value::as_array_mut) {
                let new = set.as_array().cloned().unwrap_or_default();
                routes.retain(|old| {
                    !removed.contains(&old["name"]) && new.iter().all(|own| own["name"] != old["name"])
                });
                routes.extend(new);
                continue;
            }
            for name in removed {
                part[section].as_object_mut().unwrap().remove(name.as_str().unwrap());
            }
            for (name, entry) in set.as_object().into_iter().flatten() {
                part[section][name] = entry.clone();
            }
        }
        part
    }

    fn activate(&mut self, part: Value) -> (u16, Value) {
        self.parts.push(part);
        self.version += 1;
        (200, json!({ "version": self.version, "changed": true }))
    }

    fn respond_as_gateway(&mut self, method: &str, path: &str, query: &str, body: Value) -> (u16, Value) {
        if let Some(name) = path.strip_prefix("/v1/secrets/") {
            let kept = query.strip_prefix("keep_free=").map_or(0, |bytes| bytes.parse().unwrap());
            let reserved = self.reserved_secrets.saturating_sub(self.reserved_secrets * kept / (256 << 10));
            match self.secret_limit {
                _ if method == "DELETE" => _ = self.secrets.remove(name),
                Some((limit, status, kind)) if self.secrets.len() >= limit + reserved => {
                    return (
                        status,
                        json!({ "type": format!("urn:gogate:problem:{kind}"), "detail": "no space" }),
                    );
                }
                _ => _ = self.secrets.insert(name.to_owned()),
            }
            return (200, json!({}));
        }
        let written = if method == "PATCH" { &body["set"] } else { &body };
        let patched = self.compiled_bytes_max.filter(|_| method == "PATCH").map(|_| self.patched_part(&body));
        if self.lacks_memory_for(path, written)
            || self.cannot_compile(method, patched.as_ref().unwrap_or(&body))
        {
            return (
                503,
                json!({ "refusals": [{ "path": "", "problem": "not enough memory", "code": "out-of-memory" }] }),
            );
        }
        if let Some(part) = patched {
            return self.activate(part);
        }
        if method == "PATCH" && self.routes_per_write_max.is_some() {
            return self.respond_as_gateway("PUT", path, query, written.clone());
        }
        match (method, path) {
            ("GET", "/v1/config/status") => (200, json!({ "version": self.version })),
            ("GET", "/v1/config/memory") => self.compiled_bytes_max.map_or((404, json!({})), |bytes_max| {
                let bytes_max = self.reported_bytes_max.unwrap_or(bytes_max);
                let (free, compile) = (bytes_max * MEMORY_PER_BYTE, self.active_bytes() * MEMORY_PER_BYTE);
                (200, json!({ "limit_bytes": free * 2, "free_bytes": free, "compile_bytes": compile }))
            }),
            ("GET", "/v1/cluster") => (200, json!({ "format": 9 })),
            ("GET", "/v1/secrets") => {
                (200, self.secrets.iter().map(|name| json!({ "name": name })).collect())
            }
            ("GET", "/v1/services") => (200, json!([])),
            ("GET", "/v1/config") if !self.parts.is_empty() => {
                (200, with_part_keys(self.parts.last().unwrap()))
            }
            ("GET", _) => self.parts.last().map_or((404, json!({})), |part| (200, part.clone())),
            ("PUT" | "DELETE", "/v1/config/parts/kubernetes") => {
                if let Some(index) =
                    self.checks_expressions.then(|| last_of_too_many_expressions(&body)).flatten()
                {
                    let problem =
                        json!({ "path": format!("routes[{index}]"), "problem": "too large together" });
                    return (422, json!({ "problems": [problem] }));
                }
                self.activate(body)
            }
            ("PUT", _) => {
                self.instances.insert(path.split('/').nth(3).unwrap().to_owned(), body["instances"].clone());
                (200, json!({}))
            }
            // After a refused patch, the controller sends the whole part.
            _ => (412, json!({})),
        }
    }
}

/// Returns the name that the field selector of a query selects.
fn selected_name(query: &str) -> Option<&str> {
    query.split_once("metadata.name%3D").and_then(|(_, rest)| rest.split('&').next())
}

/// Returns the index of the last route with an expression if the expressions are too large together. All routes must have one host.
fn last_of_too_many_expressions(part: &Value) -> Option<usize> {
    let regexes = part["routes"].as_array()?.iter().map(|route| route["match"]["path_regex"].as_str());
    let (indexes, regexes): (Vec<_>, Vec<_>) =
        regexes.enumerate().filter_map(|(index, regex)| Some((index, regex?))).unzip();
    Automaton::of(&regexes).err().and(indexes.last().copied())
}

/// Returns the whole document, in which each entry names its part.
fn with_part_keys(part: &Value) -> Value {
    let mut document = part.clone();
    for section in document.as_object_mut().into_iter().flat_map(|sections| sections.values_mut()) {
        let entries: Vec<_> = match section {
            Value::Array(routes) => routes.iter_mut().collect(),
            Value::Object(entries) => entries.values_mut().collect(),
            _ => continue,
        };
        for entry in entries {
            entry["part"] = json!("kubernetes");
        }
    }
    document
}

impl Drop for Controller {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}
