//! Runs real gogate processes, each with its own data directory and ports.

use std::{
    collections::BTreeSet,
    fs::File,
    net::{SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::{LazyLock, Mutex},
    time::Duration,
};

use gogate::config;
use gogate_cluster::state::FORMAT;
use serde_json::Value;
use tempfile::TempDir;

use super::{call, eventually, get, json, openapi};
use crate::json_schema::Schema;

/// How long a node may take to be ready, on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a process may take to end after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster of gogate processes on loopback.
pub struct TestCluster {
    pub dir: TempDir,
    nodes: Vec<Node>,
}

struct Node {
    name: String,
    admin: SocketAddr,
    web: SocketAddr,
    peer: String,
    file: PathBuf,
    process: Option<Program>,
}

/// A process that is killed when it is dropped.
pub struct Program {
    child: Child,
}

/// Validates a gateway document against the JSON schema. Returns `None` if it is valid.
fn schema_violation(document: &str) -> Option<String> {
    static SCHEMA: LazyLock<Schema> = LazyLock::new(|| Schema::new(config::check::schema()));
    let value = config::merge(document, &serde_json::json!({})).unwrap();
    SCHEMA.refusal(&serde_json::from_str(&value).unwrap())
}

/// Returns a command for the `gogate` binary under test.
pub fn gogate() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_gogate"));
    // A test must not reach the cluster of the developer's current context.
    command.stdin(Stdio::null()).env("XDG_CONFIG_HOME", "/nonexistent").env_remove("GOGATE_CONTEXT");
    command
}

/// Returns an unused loopback address, never the same one twice. The port is below the ephemeral range, so
/// that no outgoing connection takes it while a node restarts.
pub fn free_address() -> SocketAddr {
    static ALLOCATED_PORTS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    let mut given = ALLOCATED_PORTS.lock().unwrap();
    loop {
        let port = 12_000 + rand::random_range(0..18_000);
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        if given.insert(port) && TcpListener::bind(address).is_ok() {
            return address;
        }
    }
}

impl TestCluster {
    /// Starts `count` nodes, without a document, and waits until they are ready and have a leader.
    pub fn start(count: usize) -> Self {
        let mut cluster = Self::prepare(count);
        for node in 0..count {
            cluster.start_node(node);
        }
        cluster.wait_until_ready();
        // A new cluster raises its storage format only while all members respond, so a test must not stop a node before that.
        if count > 1 {
            eventually(READY_TIMEOUT, "the cluster has the newest storage format", || {
                let format = cluster.status(0)?["format"].clone();
                if format == FORMAT { Ok(()) } else { Err(format!("format {format}")) }
            });
        }
        cluster
    }

    /// Writes the configuration files of `count` nodes without starting them.
    pub fn prepare(count: usize) -> Self {
        let dir = TempDir::new().unwrap();
        let peers: Vec<String> = (0..count).map(|_| free_address().to_string()).collect();
        let nodes = (0..count).map(|index| Node::prepare(dir.path(), index, &peers)).collect();
        Self { dir, nodes }
    }

    /// Waits until every running node is ready and reports a quorum.
    pub fn wait_until_ready(&self) {
        for node in &self.nodes {
            if node.process.is_none() {
                continue;
            }
            eventually(READY_TIMEOUT, &format!("{} is ready", node.name), || {
                match get(node.admin, "/readyz?verbose") {
                    Ok(response) if response.status == 200 && response.text().contains("[+] quorum") => {
                        Ok(())
                    }
                    Ok(response) => Err(response.text()),
                    Err(error) => Err(error.to_string()),
                }
            });
        }
    }

    /// Writes the configuration file of a node that waits to be added to the cluster, and returns the node's
    /// index.
    pub fn prepare_joining_node(&mut self, role: &str) -> usize {
        let index = self.nodes.len();
        let cluster = format!("{{ name: test, join: true, role: {role} }}");
        self.nodes.push(Node::write(self.dir.path(), index, &free_address().to_string(), &cluster));
        index
    }

    /// Writes the configuration file of a non-voting node that leaves the cluster when it stops, and returns
    /// the node's index.
    pub fn prepare_temporary_learner(&mut self) -> usize {
        let index = self.nodes.len();
        let cluster =
            format!("{{ name: test, peers: [\"{}\"], role: learner, temporary: true }}", self.nodes[0].peer);
        self.nodes.push(Node::write(self.dir.path(), index, &free_address().to_string(), &cluster));
        index
    }

    pub fn start_node(&mut self, node: usize) {
        self.start_node_with_command(node, gogate());
    }

    /// Starts a node that can have no more than `count` descriptors.
    pub fn start_node_with_descriptors(&mut self, node: usize, count: usize) {
        let mut shell = Command::new("sh");
        let script = format!("ulimit -n {count}; exec \"$0\" \"$@\"");
        shell.args(["-c", &script, env!("CARGO_BIN_EXE_gogate")]).stdin(Stdio::null());
        self.start_node_with_command(node, shell);
    }

    /// Starts a node with its data directory mounted read-only. Returns `false` if the system does not permit
    /// private mount namespaces.
    pub fn start_node_on_a_read_only_disk(&mut self, node: usize) -> bool {
        let unshare = || {
            let mut command = Command::new("unshare");
            command.args(["--map-root-user", "--mount"]).stdin(Stdio::null());
            command
        };
        if !unshare().arg("true").status().is_ok_and(|status| status.success()) {
            return false;
        }
        let script = "mount --bind \"$0\" \"$0\" && mount -o remount,bind,ro \"$0\" && exec \"$@\"";
        let mut command = unshare();
        command.args(["sh", "-c", script]).arg(self.data_dir(node)).arg(env!("CARGO_BIN_EXE_gogate"));
        self.start_node_with_command(node, command);
        true
    }

    /// Remounts the read-only data directory of a node as writable.
    pub fn make_disk_writable(&self, node: usize) {
        let pid = self.nodes[node].process.as_ref().expect("the node is running").child.id().to_string();
        let mut command = Command::new("nsenter");
        command.args(["--target", &pid, "--user", "--mount", "--preserve-credentials"]);
        command.args(["mount", "-o", "remount,bind,rw"]).arg(self.data_dir(node));
        assert!(command.status().unwrap().success());
    }

    /// Starts a node with the given command, which may set environment variables or wrap the binary.
    pub fn start_node_with_command(&mut self, node: usize, mut gogate: Command) {
        let Node { name, file, process, .. } = &mut self.nodes[node];
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join(format!("{name}.log")))
            .unwrap();
        let child =
            gogate.args(["serve", "--config"]).arg(file).stderr(log).stdout(Stdio::null()).spawn().unwrap();
        *process = Some(Program { child });
    }

    /// Sends SIGKILL to a node and waits for it to exit.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].process.take().expect("the node is running");
    }

    /// Sends SIGTERM to a node and asserts that it exits successfully.
    pub fn stop(&mut self, node: usize) {
        let mut process = self.nodes[node].process.take().expect("the node is running");
        let status = process.terminate();
        assert!(status.success(), "{} ended with {status}", self.nodes[node].name);
    }

    /// Waits for a node to exit by itself and asserts that it succeeded.
    pub fn await_successful_exit(&mut self, node: usize) {
        let mut process = self.nodes[node].process.take().expect("the node is running");
        assert!(process.wait_for_exit().success());
    }

    pub fn signal(&self, node: usize, signal: rustix::process::Signal) {
        self.nodes[node].process.as_ref().expect("the node is running").signal(signal);
    }

    /// Sets the open-file limit of a running node.
    pub fn limit_descriptors(&self, node: usize, count: u64) {
        let process = self.nodes[node].process.as_ref().expect("the node is running");
        let process = rustix::process::Pid::from_child(&process.child);
        let limit = rustix::process::Rlimit { current: Some(count), maximum: Some(1024) };
        rustix::process::prlimit(Some(process), rustix::process::Resource::Nofile, limit).unwrap();
    }

    /// Returns the CPU time used by a node's threads.
    pub fn cpu_time(&self, node: usize) -> Duration {
        let process = self.nodes[node].process.as_ref().expect("the node is running").child.id();
        let threads = std::fs::read_dir(format!("/proc/{process}/task")).unwrap();
        let used =
            threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("schedstat")).ok());
        Duration::from_nanos(used.filter_map(|used| used.split(' ').next()?.parse::<u64>().ok()).sum())
    }

    /// Exhausts a node's file descriptors by lowering its limit and opening idle connections to `port`.
    pub fn exhaust_descriptors(&self, node: usize, port: SocketAddr) -> Vec<TcpStream> {
        const DESCRIPTOR_LIMIT: usize = 64;
        let process = self.nodes[node].process.as_ref().expect("the node is running").child.id();
        let is_used = |number: &usize| Path::new(&format!("/proc/{process}/fd/{number}")).is_symlink();
        self.limit_descriptors(node, DESCRIPTOR_LIMIT as u64);
        let mut idle = Vec::new();
        eventually(EXIT_TIMEOUT, "all descriptors are taken", || {
            let free = DESCRIPTOR_LIMIT - (0..DESCRIPTOR_LIMIT).filter(is_used).count();
            idle.extend((0..free).map(|_| TcpStream::connect(port).unwrap()));
            if free == 0 { Ok(()) } else { Err(format!("{free} are free")) }
        });
        idle
    }

    /// Simulates a full disk by setting the node's file size limit to zero. Lifts the limit if `full` is
    /// false.
    pub fn fill_disk(&self, node: usize, full: bool) {
        let process = self.nodes[node].process.as_ref().expect("the node is running");
        let process = rustix::process::Pid::from_child(&process.child);
        let limit = rustix::process::Rlimit { current: full.then_some(0), maximum: None };
        rustix::process::prlimit(Some(process), rustix::process::Resource::Fsize, limit).unwrap();
    }

    /// Deletes the data directory of a stopped node.
    pub fn wipe(&mut self, node: usize) {
        assert!(self.nodes[node].process.is_none(), "the node is still running");
        std::fs::remove_dir_all(self.data_dir(node)).unwrap();
    }

    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.dir.path().join(&self.nodes[node].name)
    }

    /// Returns the node's peer address.
    pub fn peer(&self, node: usize) -> &str {
        &self.nodes[node].peer
    }

    /// Waits until `times` lines of the node's log contain all of `texts`. Logging is asynchronous, so a line
    /// can appear after the response.
    #[track_caller]
    pub fn await_log(&self, node: usize, texts: &[&str], times: usize) {
        eventually(READY_TIMEOUT, &format!("{texts:?} is logged"), || {
            let log = self.log(node);
            let lines = log.lines().filter(|line| texts.iter().all(|text| line.contains(text)));
            if lines.count() >= times { Ok(()) } else { Err(log) }
        });
    }

    /// Returns the node's log so far.
    pub fn log(&self, node: usize) -> String {
        std::fs::read_to_string(self.dir.path().join(format!("{}.log", self.nodes[node].name))).unwrap()
    }

    /// Runs the CLI against one node, or against all nodes if `node` is `None`.
    pub fn cli(&self, node: Option<usize>, arguments: &[&str]) -> (Option<i32>, String, String) {
        let admins = node.map_or_else(|| self.admin_urls(), |node| format!("http://{}", self.admin(node)));
        run(gogate().args(["--admin", &admins]).args(arguments))
    }

    pub fn file(&self, node: usize) -> &Path {
        &self.nodes[node].file
    }

    pub fn admin(&self, node: usize) -> SocketAddr {
        self.nodes[node].admin
    }

    pub fn web(&self, node: usize) -> SocketAddr {
        self.nodes[node].web
    }

    /// Returns the admin URLs of all nodes in the format of `--admin`.
    pub fn admin_urls(&self) -> String {
        let urls: Vec<String> = self.nodes.iter().map(|node| format!("http://{}", node.admin)).collect();
        urls.join(",")
    }

    /// Applies a document at `node`. Panics unless all nodes activate it and it conforms to the JSON schema.
    #[track_caller]
    pub fn apply(&self, node: usize, document: &str) -> Value {
        let (status, response) = json(self.admin(node), "PUT", "/v1/config?timeout=55s", document);
        assert_eq!(status, 200, "{response}");
        assert_eq!(schema_violation(document), None, "{document:.1000}");
        response
    }

    /// Registers an instance at `node` that never expires; panics unless it is acknowledged.
    #[track_caller]
    pub fn register(&self, node: usize, id: &str, name: &str, address: SocketAddr) -> Value {
        let body = format!(r#"{{"id":"{id}","name":"{name}","address":"{address}","ttl":"0s"}}"#);
        self.register_from_json(node, &body)
    }

    /// Registers the instance in `body`. Retries on 503 and 504, because the leader may just have died.
    #[track_caller]
    pub fn register_from_json(&self, node: usize, body: &str) -> Value {
        eventually(READY_TIMEOUT, "the instance is registered", || {
            match json(self.admin(node), "POST", "/v1/services?timeout=20s", body) {
                (503 | 504, response) => Err(response.to_string()),
                (status, response) => {
                    assert!(matches!(status, 200 | 201), "{response}");
                    Ok(response)
                }
            }
        })
    }

    /// Performs a write exactly once, retrying with an idempotency key across leader changes. Panics unless
    /// the final status is one of `statuses`.
    #[track_caller]
    pub fn write_once(&self, node: usize, method: &str, path: &str, body: &str, statuses: &[u16]) -> Value {
        let key = rand::random::<u64>().to_string();
        let response = eventually(READY_TIMEOUT, "the outcome is known", || {
            let response = call(self.admin(node), method, path, &[("idempotency-key", &key)], body).unwrap();
            if matches!(response.status, 503 | 504) { Err(response.text()) } else { Ok(response) }
        });
        assert!(statuses.contains(&response.status), "{}: {}", response.status, response.text());
        response.json()
    }

    /// Returns the IDs of all instances, using a linearizable read at `node`.
    pub fn instances(&self, node: usize) -> Result<BTreeSet<String>, String> {
        let response =
            call(self.admin(node), "GET", "/v1/services", &[], "").map_err(|error| error.to_string())?;
        if response.status != 200 {
            return Err(response.text());
        }
        let reply = response.json();
        let ids = reply.as_array().into_iter().flatten().filter_map(|instance| instance["id"].as_str());
        Ok(ids.map(str::to_owned).collect())
    }

    /// Returns the response of `GET /v1/cluster` at `node`.
    pub fn status(&self, node: usize) -> Result<Value, String> {
        get(self.admin(node), "/v1/cluster")
            .map(|response| response.json())
            .map_err(|error| error.to_string())
    }

    /// Waits for a leader and returns its node index.
    pub fn leader(&self) -> usize {
        eventually(READY_TIMEOUT, "a leader is elected", || {
            let Some(node) = self.nodes.iter().position(|node| node.process.is_some()) else {
                return Err("no node runs".into());
            };
            let status = self.status(node)?;
            let leader =
                status["nodes"].as_array().into_iter().flatten().find(|node| node["id"] == status["leader"]);
            let name = leader.and_then(|leader| leader["name"].as_str());
            self.nodes
                .iter()
                .position(|node| Some(node.name.as_str()) == name)
                .ok_or_else(|| status.to_string())
        })
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for node in &self.nodes {
            let log = std::fs::read_to_string(self.dir.path().join(format!("{}.log", node.name)))
                .unwrap_or_default();
            let last: Vec<&str> = log.lines().rev().take(40).collect();
            eprintln!("--- the log of {}", node.name);
            for line in last.iter().rev() {
                eprintln!("{line}");
            }
        }
    }
}

impl Node {
    fn prepare(dir: &Path, index: usize, peers: &[String]) -> Self {
        let (expect, list) = (peers.len(), peers.join(", "));
        let cluster = format!("{{ name: test, expect: {expect}, peers: [{list}] }}");
        Self::write(dir, index, &peers[index], &cluster)
    }

    fn write(dir: &Path, index: usize, peer: &str, cluster: &str) -> Self {
        let name = format!("n{}", index + 1);
        let (admin, web, file) = (free_address(), free_address(), dir.join(format!("{name}.yaml")));
        openapi::enable_validation_for(admin);
        let data = dir.join(&name);
        let content = format!(
            "node:    {{ name: {name}, data_dir: \"{}\", workers: 1 }}\n\
             admin:   {{ listen: \"{admin}\" }}\n\
             peer:    {{ listen: \"{peer}\" }}\n\
             cluster: {cluster}\n\
             bind:    {{ web: \"{web}\" }}\n\
             drain:   {{ wait: 0s, deadline: 2s }}\n",
            data.display()
        );
        std::fs::write(&file, content).unwrap();
        Self { name, admin, web, peer: peer.to_owned(), file, process: None }
    }
}

impl Program {
    /// Starts `command` and owns the process.
    pub fn start(command: &mut Command) -> Self {
        Self { child: command.spawn().unwrap() }
    }

    pub fn signal(&self, signal: rustix::process::Signal) {
        rustix::process::kill_process(rustix::process::Pid::from_child(&self.child), signal).unwrap();
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(&mut self) -> std::process::ExitStatus {
        self.signal(rustix::process::Signal::TERM);
        self.wait_for_exit()
    }

    fn wait_for_exit(&mut self) -> std::process::ExitStatus {
        eventually(EXIT_TIMEOUT, "the process ends", || match self.child.try_wait() {
            Ok(Some(status)) => Ok(status),
            Ok(None) => Err("it runs".to_owned()),
            Err(error) => Err(error.to_string()),
        })
    }

    /// Takes the process's piped stdout. Panics if called twice.
    pub fn stdout(&mut self) -> std::process::ChildStdout {
        self.child.stdout.take().expect("stdout is piped")
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a command to completion and returns its exit code, stdout and stderr.
pub fn run(command: &mut Command) -> (Option<i32>, String, String) {
    let Output { status, stdout, stderr } = command.output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    (status.code(), text(stdout), text(stderr))
}
