//! `gogate dev`: a temporary cluster on this machine, with sample services behind it.
//!
//! Each node is a child process with its own node file and storage, connected over loopback. The children
//! exit with this process, even if it is killed. A clean exit deletes their data unless `--dir` was given. A
//! node that dies is reported but not restarted, so that users can try out a node failure.

use std::{
    collections::BTreeSet,
    fs::{DirBuilder, File, TryLockError},
    io::Write,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use clap::Args;
use gogate_api::{self as api, internal as operations};
use gogate_config::{check, node_file};
use http::StatusCode;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{process::Command, sync::mpsc, time::Instant};

use super::{
    CliError, Environment,
    client::{Call, Client},
    connection::CONTEXT_VARIABLE,
    context::file::DIRECTORY_VARIABLES,
    fetch::{self, Request},
    output::shell_word,
    stop::StopSignal,
};

/// Preferred ports. If a port is in use, the next free port is chosen.
const WEB_PORT: u16 = 8081;
const HTTPS_PORT: u16 = 8443;
const ADMIN_PORT: u16 = 7071;
const PEER_PORT: u16 = 7171;
const SAMPLE_PORT: u16 = 9101;
const EXTRA_SAMPLE_PORT: u16 = 9105;

/// The service name of each sample instance.
const SAMPLE_SERVICE_NAMES: [&str; 3] = ["hello", "hello", "time"];

/// Maximum time for the cluster to become ready.
const CLUSTER_START_TIMEOUT: Duration = Duration::from_secs(60);

const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Grace period between SIGTERM and SIGKILL.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(5);

const SAMPLE_GATEWAY_DOCUMENT: &str = "\
# The gateway document: one for the whole cluster. Change it, then: gogate config apply FILE
listeners:
  web: { address: \"127.0.0.1:8080\" }   # each node of `gogate dev` opens the address in its own node file instead
  secure: { address: \"127.0.0.1:SECURE\", tls: { certificates: [local] } }
certificates:
  local: { acme: { domains: [localhost], directory: internal } }
services:
  hello: {}                            # instances register themselves
  time: {}
routes:
  - name: hello
    match: { path_prefix: /hello }
    service: hello
  - name: time
    match: { path_prefix: /time }
    service: time
";

#[derive(Args)]
pub(super) struct Dev {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Keep the data in this directory; by default, the data is deleted on exit
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// One node's addresses.
struct Node {
    name: String,
    file: PathBuf,
    web: SocketAddr,
    admin: SocketAddr,
    peer: SocketAddr,
}

struct ChildProcess {
    name: String,
    pid: i32,
    is_node: bool,
}

/// The running child processes, and a channel that reports their exits.
struct Processes {
    running: Vec<ChildProcess>,
    ended: mpsc::Receiver<(i32, Option<ExitStatus>)>,
    end: mpsc::Sender<(i32, Option<ExitStatus>)>,
}

/// Allocates free ports, never returning the same port twice.
#[derive(Default)]
struct PortAllocator {
    allocated: BTreeSet<u16>,
}

impl Dev {
    pub(super) async fn run(self, environment: Environment) -> Result<(), CliError> {
        let mut stop = StopSignal::listen()?;
        let throw_away = self.dir.is_none();
        let dir = match &self.dir {
            Some(dir) => {
                let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
                made.map(|()| dir.clone()).map_err(|error| directory_error(dir, &error))
            }
            None => {
                let dir = std::env::temp_dir().join(format!("gogate-dev-{:016x}", rand::random::<u64>()));
                create_private_dir(&dir).map(|()| dir.clone()).map_err(|error| directory_error(&dir, &error))
            }
        }?;
        let dir = dir.canonicalize().map_err(|error| directory_error(&dir, &error))?;
        let _lock = lock_directory(&dir)?;

        let (end, ended) = mpsc::channel(16);
        let mut processes = Processes { running: Vec::new(), ended, end };
        let result = tokio::select! {
            result = self.start_and_monitor(&dir, &environment, &mut processes) => result,
            () = stop.received() => Ok(()),
        };
        if result.is_ok() {
            print_line("\nstopping");
        }
        processes.stop().await;
        if throw_away && result.is_ok() {
            let _ = std::fs::remove_dir_all(&dir);
        } else {
            print_line(&format!("data and logs are in {}", dir.display()));
        }
        result
    }

    /// Starts the nodes and sample services, prints the usage guide, and then reports each process that
    /// exits.
    async fn start_and_monitor(
        &self,
        dir: &Path,
        environment: &Environment,
        processes: &mut Processes,
    ) -> Result<(), CliError> {
        let mut ports = PortAllocator::default();
        let nodes = self.load_or_create_nodes(dir, &mut ports)?;
        if let Some(first) = nodes.first() {
            print_line(&format!("web console: http://{}/", first.admin));
        }
        print_line(&format!("starting {} nodes; data and logs in {}", nodes.len(), dir.display()));
        for node in &nodes {
            processes.start(&node.name, &node.arguments(), dir, environment, true)?;
        }
        let admin: Vec<String> = nodes.iter().map(|node| format!("http://{}", node.admin)).collect();
        let admin = admin.join(",");
        for (index, name) in SAMPLE_SERVICE_NAMES.iter().enumerate() {
            let listen = format!("127.0.0.1:{}", ports.allocate(SAMPLE_PORT)?);
            let args = ["sample", "--name", name, "--listen", &listen, "--admin", &admin].map(String::from);
            processes.start(&format!("{name}-{}", index + 1), &args, dir, environment, false)?;
        }
        self.wait_until_ready(&nodes, processes).await?;
        let secure = wait_for_https_port(&admin).await;
        print_line(&format!(
            "\n{}",
            startup_guide(
                &nodes,
                processes,
                &admin,
                ports.allocate(EXTRA_SAMPLE_PORT)?,
                secure,
                environment
            )?
        ));
        loop {
            let (running, status) = processes.next_exit().await;
            print_line(&exit_message(&running, status, &nodes));
        }
    }

    /// Loads the node files in `dir`, or creates them if any is missing.
    fn load_or_create_nodes(&self, dir: &Path, ports: &mut PortAllocator) -> Result<Vec<Node>, CliError> {
        let names: Vec<String> = (1..=self.nodes).map(|number| format!("n{number}")).collect();
        let file = |name: &str| dir.join(name).join("node.yaml");
        if names.iter().all(|name| file(name).exists()) {
            return names.into_iter().map(|name| Node::read(file(&name), name)).collect();
        }
        let gateway = dir.join("gateway.yaml");
        if !gateway.exists() {
            std::fs::write(
                &gateway,
                SAMPLE_GATEWAY_DOCUMENT.replace("SECURE", &ports.allocate(HTTPS_PORT)?.to_string()),
            )
            .map_err(|error| directory_error(&gateway, &error))?;
        }
        let mut nodes = Vec::new();
        for (name, number) in names.into_iter().zip(0..) {
            let mut address = |first: u16| {
                ports.allocate(first + number).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
            };
            let (web, admin, peer) = (address(WEB_PORT)?, address(ADMIN_PORT)?, address(PEER_PORT)?);
            nodes.push(Node { file: file(&name), name, web, admin, peer });
        }
        let peers: Vec<String> = nodes.iter().map(|node| node.peer.to_string()).collect();
        for node in &nodes {
            node.write(&gateway, &peers).map_err(|error| directory_error(&node.file, &error))?;
        }
        Ok(nodes)
    }

    /// Returns once every node is ready and requests through each of them reach both sample services.
    async fn wait_until_ready(&self, nodes: &[Node], processes: &mut Processes) -> Result<(), CliError> {
        let deadline = Instant::now() + CLUSTER_START_TIMEOUT;
        for node in nodes {
            for (address, path, what) in [
                (node.admin, "/readyz", "is ready"),
                (node.web, "/hello", "routes to hello"),
                (node.web, "/time", "routes to time"),
            ] {
                loop {
                    if let Ok((ended, status)) = processes.ended.try_recv() {
                        return Err(processes.early_exit_error(ended, status, node));
                    }
                    let client = Client::new([address.to_string()], None)?;
                    // Accept 404, because the document in a reused `--dir` may no longer have the sample
                    // routes.
                    let is_ready =
                        |status: StatusCode| status.is_success() || status == StatusCode::NOT_FOUND;
                    if client.send(&Call::get(path)).await.is_ok_and(|reply| is_ready(reply.status)) {
                        print_line(&format!("  {} {what}", node.name));
                        break;
                    }
                    if Instant::now() > deadline {
                        let seconds = CLUSTER_START_TIMEOUT.as_secs();
                        return Err(CliError::Failed(format!(
                            "timed out after {seconds} s, waiting until {} {what}: see its log, {0}.log in the folder named above",
                            node.name
                        )));
                    }
                    tokio::time::sleep(READINESS_POLL_INTERVAL).await;
                }
            }
        }
        Ok(())
    }
}

/// Waits for the `local` certificate and returns the port of the `secure` listener. Returns `None` on an
/// error or timeout, or if the document in a reused directory lacks either entry.
async fn wait_for_https_port(admin: &str) -> Option<u16> {
    let client = Client::new(admin.split(',').map(str::to_owned), None).ok()?;
    let document = client.call(&Request::new(operations::config::GET, [])).await.ok()?.body;
    let (document, _) = check::stored_document(&String::from_utf8_lossy(&document)).ok()?;
    let port = document.listeners.get("secure")?.address.port();
    let deadline = Instant::now() + CLUSTER_START_TIMEOUT / 3;
    while Instant::now() < deadline {
        let all: Vec<api::Certificate> =
            fetch::get(&client, &Request::new(operations::certificates::LIST, [])).await.ok()?;
        if all.iter().find(|one| one.name == "local")?.state == "active" {
            return Some(port);
        }
        tokio::time::sleep(READINESS_POLL_INTERVAL).await;
    }
    None
}

/// Prints a line and ignores write errors, so that a closed stdout does not stop the cluster.
fn print_line(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Creates a directory that only this user can access. Fails if the path exists, because another user could
/// have planted a symlink in the shared temporary directory.
fn create_private_dir(dir: &Path) -> std::io::Result<()> {
    DirBuilder::new().mode(0o700).create(dir)
}

/// Locks the directory until the returned file is dropped, so that two clusters cannot share ports and data.
fn lock_directory(dir: &Path) -> Result<File, CliError> {
    let path = dir.join("lock");
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.map_err(|error| directory_error(&path, &error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(CliError::Failed(format!(
            "{}: another `gogate dev` runs there: stop it, or choose another folder with --dir",
            dir.display()
        ))),
        Err(TryLockError::Error(error)) => Err(directory_error(&path, &error)),
    }
}

fn directory_error(path: &Path, error: &std::io::Error) -> CliError {
    CliError::Failed(format!("{}: {error}; choose another folder with --dir", path.display()))
}

fn exit_message(running: &ChildProcess, status: Option<ExitStatus>, nodes: &[Node]) -> String {
    let how = status.map_or_else(|| "ended".to_owned(), |status| format!("ended ({status})"));
    let ChildProcess { name, pid, .. } = running;
    match nodes.iter().find(|node| node.name == *name) {
        None => format!("{name} (pid {pid}) {how}"),
        Some(node) => {
            let back =
                format!("{} {}", executable_path(), node.arguments().map(|word| shell_word(&word)).join(" "));
            format!("{name} (pid {pid}) {how}; the others keep running. To restart it: {back}")
        }
    }
}

/// Returns the path of this executable, for use in suggested shell commands.
fn executable_path() -> String {
    std::env::current_exe().map_or_else(|_| "gogate".into(), |path| shell_word(&path.to_string_lossy()))
}

/// Builds the startup guide, with the node addresses and five example commands.
fn startup_guide(
    nodes: &[Node],
    processes: &Processes,
    admin: &str,
    sample: u16,
    secure: Option<u16>,
    environment: &Environment,
) -> Result<String, CliError> {
    let (Some(first), Some(last)) = (nodes.first(), nodes.last()) else {
        return Err(CliError::Usage("--nodes is at least 1".into()));
    };
    let second = nodes.get(1).unwrap_or(first);
    let gogate = executable_path();
    let mut text = format!(
        "See it in a browser: http://{}/\n\n{:<6}{:<9}{:<25}{:<25}{}\n",
        first.admin, "node", "pid", "web", "admin", "peer"
    );
    let pid_of = |name: &str| {
        processes.running.iter().find(|running| running.name == name).map_or(0, |running| running.pid)
    };
    for Node { name, web, admin, peer, .. } in nodes {
        text.push_str(&format!(
            "{name:<6}{:<9}{:<25}{:<25}{peer}\n",
            pid_of(name),
            format!("http://{web}"),
            format!("http://{admin}")
        ));
    }
    let https = secure.map_or_else(String::new, |port| {
        format!(
            "HTTPS, by the cluster's own CA:\n  {gogate} certificate root > gogate.crt; curl -s --cacert gogate.crt https://localhost:{port}/hello\n\n"
        )
    });
    // GOGATE_ADMIN overrides the current context, but commands refuse it together with GOGATE_CONTEXT.
    let unset = if environment.contains_key(CONTEXT_VARIABLE) {
        format!("  unset {CONTEXT_VARIABLE}\n")
    } else {
        String::new()
    };
    let requests: Vec<String> =
        nodes.iter().map(|node| format!("curl -s http://{}/hello", node.web)).collect();
    text.push_str(&format!(
        "\nTry this in another terminal:\n\n{unset}  export GOGATE_ADMIN={admin}\n\n\
         \x20 # 1. a request through each node\n  {}\n\
         \x20 # 2. one more instance, registered at {}; {} routes to it at once\n  {gogate} sample --name hello --listen 127.0.0.1:{sample} --admin http://{} &\n  until curl -s http://{}/hello | grep 127.0.0.1:{sample}; do sleep 0.1; done\n\
         \x20 # 3. change the routes once, at {}, for all nodes\n  {gogate} config get | sed 's#/hello#/greetings#' > gateway.yaml; {gogate} --admin http://{} config apply gateway.yaml; curl -s http://{}/greetings\n\
         \x20 # 4. kill a node: the others keep running\n  kill -9 {}; curl -s http://{}/greetings\n\
         \x20 # 5. the remaining nodes and their leader\n  {gogate} cluster status\n\n\
         {https}Ctrl-C stops all of this, but not what you started yourself.",
        requests.join("; "), last.name, first.name, last.admin, first.web, second.name, second.admin, last.web,
        pid_of(&second.name), last.web,
    ));
    Ok(text)
}

impl Node {
    fn arguments(&self) -> [String; 4] {
        // Share ports, because a listener that the user adds later has the same address on every node.
        ["serve", "--config", &self.file.to_string_lossy(), "--share-ports"].map(String::from)
    }

    fn read(file: PathBuf, name: String) -> Result<Self, CliError> {
        let config = node_file::load(Some(&file), [], &[], false).map_err(|problems| {
            let lines: Vec<String> =
                problems.iter().map(|problem| problem.in_file(&file.display().to_string())).collect();
            CliError::Failed(lines.join("\n"))
        })?;
        let web =
            config.bind.get("web").copied().unwrap_or_else(|| SocketAddr::from((Ipv4Addr::LOCALHOST, 8080)));
        Ok(Self { name, file, web, admin: config.admin_listen, peer: config.peer_listen })
    }

    fn write(&self, gateway: &Path, peers: &[String]) -> std::io::Result<()> {
        let Self { name, file, web, admin, peer } = self;
        let folder = file.parent().unwrap_or(Path::new("."));
        std::fs::create_dir_all(folder)?;
        let quoted = |path: &Path| serde_json::Value::from(path.display().to_string()).to_string();
        let (data, gateway) = (quoted(&folder.join("data")), quoted(gateway));
        let (expect, peers) = (peers.len(), peers.join(", "));
        let content = format!(
            "node:    {{ name: {name}, data_dir: {data} }}\n\
             admin:   {{ listen: \"{admin}\" }}\n\
             peer:    {{ listen: \"{peer}\" }}\n\
             cluster: {{ name: dev, expect: {expect}, peers: [{peers}] }}\n\
             bind:    {{ web: \"{web}\" }}\n\
             gateway: {{ file: {gateway}, watch: true }}\n\
             drain:   {{ wait: 0s, deadline: 2s }}\n"
        );
        std::fs::write(file, content)
    }
}

impl Processes {
    /// Starts this program with `args`, its output going to a file in `dir`.
    fn start(
        &mut self,
        name: &str,
        args: &[String],
        dir: &Path,
        environment: &Environment,
        is_node: bool,
    ) -> Result<(), CliError> {
        let failed = |error: std::io::Error| CliError::Failed(format!("{name} cannot be started: {error}"));
        let log = File::options()
            .create(true)
            .append(true)
            .open(dir.join(format!("{name}.log")))
            .map_err(failed)?;
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        command.args(args).arg("--die-with").arg(std::process::id().to_string());
        // The children must not inherit this command's settings from the environment. They also get their own
        // process group, so that Ctrl-C reaches only this process, which then stops them in order.
        let is_setting = |name: &&String| DIRECTORY_VARIABLES.iter().all(|(directory, _)| directory != name);
        for variable in environment.keys().filter(is_setting) {
            command.env_remove(variable);
        }
        command.process_group(0).stdin(Stdio::null()).stdout(log.try_clone().map_err(failed)?).stderr(log);
        let mut child = command.spawn().map_err(failed)?;
        let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) else {
            return Err(CliError::Failed(format!("{name} exited immediately")));
        };
        self.running.push(ChildProcess { name: name.to_owned(), pid, is_node });
        let end = self.end.clone();
        tokio::spawn(async move {
            let status = child.wait().await.ok();
            let _ = end.send((pid, status)).await;
        });
        Ok(())
    }

    /// Waits for the next child process to exit.
    async fn next_exit(&mut self) -> (ChildProcess, Option<ExitStatus>) {
        loop {
            // This struct holds a sender itself, so the channel is never closed.
            let Some((pid, status)) = self.ended.recv().await else { std::future::pending().await };
            if let Some(running) = self.remove_child(pid) {
                return (running, status);
            }
        }
    }

    fn remove_child(&mut self, pid: i32) -> Option<ChildProcess> {
        let index = self.running.iter().position(|running| running.pid == pid)?;
        Some(self.running.remove(index))
    }

    fn early_exit_error(&mut self, pid: i32, status: Option<ExitStatus>, node: &Node) -> CliError {
        let name = self.remove_child(pid).map_or_else(|| pid.to_string(), |running| running.name);
        let how = status.map_or_else(String::new, |status| format!(" ({status})"));
        let dir = node.file.parent().and_then(Path::parent).unwrap_or(Path::new("."));
        let log = dir.join(format!("{name}.log"));
        let log_text = std::fs::read_to_string(&log).unwrap_or_default();
        let last = log_text.lines().last().unwrap_or_default();
        CliError::Failed(format!("{name} ended{how}: {last}\nits log: {}", log.display()))
    }

    /// Stops the sample services first, so that they can deregister, and then the nodes. Kills any process
    /// that outlasts the grace period.
    async fn stop(&mut self) {
        for nodes in [false, true] {
            self.signal_children(Signal::TERM, nodes);
            let ended = async {
                while self.running.iter().any(|running| running.is_node == nodes) {
                    self.next_exit().await;
                }
            };
            if tokio::time::timeout(STOP_GRACE_PERIOD, ended).await.is_err() {
                self.signal_children(Signal::KILL, nodes);
            }
        }
    }

    fn signal_children(&self, signal: Signal, nodes: bool) {
        for running in self.running.iter().filter(|running| running.is_node == nodes) {
            if let Some(pid) = Pid::from_raw(running.pid) {
                let _ = kill_process(pid, signal);
            }
        }
    }
}

impl PortAllocator {
    /// Returns the lowest free port that is at least `first`.
    fn allocate(&mut self, first: u16) -> Result<u16, CliError> {
        let free = |port: &u16| {
            !self.allocated.contains(port) && TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok()
        };
        let Some(port) = (first..=first.saturating_add(900)).find(free) else {
            return Err(CliError::Failed(format!("no port from {first} on is free")));
        };
        if port != first && !self.allocated.contains(&first) {
            print_line(&format!("port {first} is taken: {port} is used instead"));
        }
        self.allocated.insert(port);
        Ok(port)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn creating_the_private_directory_fails_on_an_existing_path_or_symlink() {
        let temporary = tempfile::tempdir().unwrap();
        let (elsewhere, planted) = (temporary.path().join("elsewhere"), temporary.path().join("planted"));
        create_private_dir(&elsewhere).unwrap();
        assert_eq!(elsewhere.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        symlink(&elsewhere, &planted).unwrap();
        for taken in [&planted, &elsewhere] {
            assert_eq!(create_private_dir(taken).unwrap_err().kind(), std::io::ErrorKind::AlreadyExists);
        }
    }
}
