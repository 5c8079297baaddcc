//! Configures, starts, signals and inspects real gogate processes.
//!
//! Nodes never outlive the harness. Each is started through this program ([`exec_node_if_child`]), which requests
//! SIGKILL on its parent's death and then executes gogate. For the kernel, the parent is the *thread* that
//! started the child, so the thread that owns a [`Processes`] must start all of its nodes and outlive them.
//!
//! Each run uses its own loopback addresses (127.x.y.z), so that neither another run nor an outgoing
//! connection takes a node's port while the node is down.

mod clocks;
mod disks;

use std::{
    ffi::OsString,
    fs::{self, File, OpenOptions},
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    os::{
        fd::OwnedFd,
        unix::{
            net::UnixStream,
            process::{CommandExt, ExitStatusExt},
        },
    },
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use rand::RngExt;
use rustix::process::{
    Pid, Resource, Rlimit, Signal, getppid, getrlimit, kill_process, prlimit, set_parent_process_death_signal,
};

pub use self::disks::DiskCopy;
use self::{clocks::FakeClock, disks::NodeDisk};
use crate::{
    client::Nodes,
    disk::{Disk, mount},
};

/// The hidden first argument that makes this program execute a gogate node.
const AS_CHILD_FLAG: &str = "--as-child";

const CLUSTER_NAME: &str = "jepsen-lite";

/// The number of lines from the end of a node's log that a violation report includes.
const LOG_TAIL_LINES: usize = 20;

/// The offsets of the proxy's plaintext and TLS ports from the admin port. The peer port has offset 1.
const WEB_PORT_OFFSET: u16 = 2;
const TLS_PORT_OFFSET: u16 = 3;

/// Maximum number of attempts to find free addresses for a cluster.
const BIND_ATTEMPTS_MAX: usize = 100;

/// How long to wait for SIGSTOP or SIGCONT to take effect.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The nodes of one cluster.
pub struct Processes {
    /// The initial members, followed by spare nodes that may join later.
    nodes: Vec<Node>,
    initial_members: usize,
    secret: PathBuf,
}

/// The way in which a new node joins a running cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinMode {
    /// The node waits until it is added as a voter through the admin API.
    AsVoter,
    /// The node waits until it is added as a learner through the admin API.
    AsLearner,
    /// The node contacts its peers to join, replacing any dead member with the same name.
    Automatic,
}

/// A process resource that a fault can exhaust.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitedResource {
    /// The maximum file size. A limit of zero makes every disk write fail.
    FileSize,
    /// The number of file descriptors. Descriptors that are already open keep working.
    Descriptors,
}

struct Node {
    name: String,
    /// The build of gogate that the node runs from its next start on.
    program: PathBuf,
    dir: PathBuf,
    admin: SocketAddr,
    peer: SocketAddr,
    /// The address advertised to peers. It is the relay's address if links are simulated, and otherwise
    /// `peer`.
    advertise: SocketAddr,
    /// The relay's listener on the advertised address, if links are simulated.
    link: Option<TcpListener>,
    child: Option<Child>,
    clock: Option<FakeClock>,
    disk: NodeDisk,
}

impl Processes {
    /// Creates directories and configuration files under `dir` for the initial members, and reserves
    /// addresses for `spares` more nodes. If `links` is true, nodes advertise relay addresses.
    pub fn create(
        program: &Path,
        dir: &Path,
        initial_members: u8,
        spares: u8,
        links: bool,
    ) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let secret = dir.join("secret");
        fs::write(&secret, "jepsen-lite\n")?;
        let mut nodes: Vec<Node> = free_addresses(initial_members + spares)?
            .into_iter()
            .enumerate()
            .map(|(index, (admin, peer, link))| {
                let name = format!("n{}", index + 1);
                let link = links.then_some(link);
                let advertise = link.as_ref().map_or(Ok(peer), TcpListener::local_addr)?;
                Ok(Node {
                    dir: dir.join(&name),
                    disk: NodeDisk::new(&dir.join(&name)),
                    name,
                    program: program.to_owned(),
                    admin,
                    peer,
                    advertise,
                    link,
                    child: None,
                    clock: None,
                })
            })
            .collect::<io::Result<_>>()?;
        for node in &mut nodes {
            fs::create_dir_all(&node.dir)?;
        }
        let processes = Self { nodes, initial_members: initial_members.into(), secret };
        for node in &processes.nodes[..processes.initial_members] {
            node.write_config(&processes.secret, &processes.bootstrap_settings())?;
        }
        Ok(processes)
    }

    /// Returns the number of nodes, including spares that have never run.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the indexes of the nodes that bootstrap the cluster.
    pub fn initial_members(&self) -> Vec<usize> {
        (0..self.initial_members).collect()
    }

    /// Returns the indexes of the nodes that have been started and not killed.
    pub fn running_nodes(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].child.is_some()).collect()
    }

    /// Wipes the disk of a stopped node, and configures it to join the cluster as a new member.
    pub fn reset_node(&mut self, node: usize, joins: JoinMode) -> io::Result<()> {
        self.nodes[node].disk.wipe()?;
        let node = &self.nodes[node];
        let cluster = match joins {
            JoinMode::AsVoter => "join: true, role: voter".to_owned(),
            JoinMode::AsLearner => "join: true, role: learner".to_owned(),
            // List every node as a peer. With a shorter list, this node and other nodes with empty disks
            // could bootstrap a second cluster.
            JoinMode::Automatic => format!("peers: {:?}", peer_addresses(&self.nodes)),
        };
        node.write_config(&self.secret, &cluster)
    }

    /// Configures a node that has never run to form a cluster of one, without knowing any peers.
    pub fn make_standalone(&self, node: usize) -> io::Result<()> {
        self.nodes[node].write_config(&self.secret, "expect: 1")
    }

    /// Returns the build of gogate that a node runs.
    pub fn program(&self, node: usize) -> &Path {
        &self.nodes[node].program
    }

    /// Makes a node run another build of gogate from its next start on.
    pub fn set_program(&mut self, node: usize, program: &Path) {
        program.clone_into(&mut self.nodes[node].program);
    }

    /// Returns the directory that contains a node's configuration file, log and data directory.
    pub fn dir(&self, node: usize) -> &Path {
        &self.nodes[node].dir
    }

    /// Turns the disk of a stopped node into a new cluster of one, with `gogate cluster recover`.
    pub fn recover(&self, node: usize) -> io::Result<()> {
        let node = &self.nodes[node];
        let mut command = Command::new(&node.program);
        run_to_completion(
            command
                .args(["cluster", "recover", "--confirm", CLUSTER_NAME, "--data-dir"])
                .arg(node.disk.data_dir()),
        )
    }

    /// Replaces the state of a node's cluster with a backup, with `gogate cluster restore`.
    pub fn restore(&self, node: usize, backup: &Path) -> io::Result<()> {
        let Node { program, admin, .. } = &self.nodes[node];
        let mut command = Command::new(program);
        command.args(["cluster", "restore", "--force", "--without-secrets", "--admin"]);
        run_to_completion(command.arg(format!("http://{admin}")).arg(backup))
    }

    /// Confirms a voter's new address as an operator would, with `gogate cluster add`. Waits for at most a second.
    pub fn confirm_address_change(&self, node: usize) -> io::Result<()> {
        let Node { program, admin, advertise, .. } = &self.nodes[node];
        let mut command = Command::new("timeout");
        command.arg("1").arg(program).args(["cluster", "add", "--admin"]);
        run_to_completion(command.arg(format!("http://{admin}")).arg(advertise.to_string()))
    }

    /// Returns the contents of the files in a node's data directory whose names begin with `prefix`.
    pub fn read_files(&self, node: usize, prefix: &str) -> io::Result<Vec<Vec<u8>>> {
        self.nodes[node].disk.read_files(prefix)
    }

    /// Returns whether a node has stored a snapshot.
    pub fn has_snapshot(&self, node: usize) -> bool {
        self.nodes[node].disk.has_snapshot()
    }

    pub fn name(&self, node: usize) -> &str {
        &self.nodes[node].name
    }

    /// Returns the index of the node with this name.
    pub fn node_index_by_name(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.name == name)
    }

    /// Returns the admin API address of each node.
    pub fn admin_addresses(&self) -> Nodes {
        self.nodes.iter().map(|node| (node.name.clone(), node.admin)).collect()
    }

    /// Returns the plaintext proxy address of each node.
    pub fn http_proxy_addresses(&self) -> Nodes {
        self.nodes.iter().map(|node| (node.name.clone(), node.listener_address(WEB_PORT_OFFSET))).collect()
    }

    /// Returns the TLS proxy address of each node, for a listener named `secure`.
    pub fn tls_proxy_addresses(&self) -> Nodes {
        self.nodes.iter().map(|node| (node.name.clone(), node.listener_address(TLS_PORT_OFFSET))).collect()
    }

    /// Returns a node's real peer address and its advertised address.
    pub fn peer_and_advertised_address(&self, node: usize) -> (SocketAddr, SocketAddr) {
        (self.nodes[node].peer, self.nodes[node].advertise)
    }

    /// Returns the relay listener that is bound to a node's advertised address.
    pub fn relay_listener(&self, node: usize) -> io::Result<TcpListener> {
        let link = self.nodes[node].link.as_ref();
        link.ok_or_else(|| io::Error::other("these nodes have no links"))?.try_clone()
    }

    /// Saves a copy of the disk of a stopped or paused node.
    pub fn copy_disk(&self, node: usize, copy: DiskCopy) -> io::Result<()> {
        self.nodes[node].disk.save(copy)
    }

    /// Replaces a stopped node's disk with a copy that [`Self::copy_disk`] saved.
    pub fn restore_disk(&mut self, node: usize, copy: DiskCopy) -> io::Result<()> {
        self.nodes[node].disk.restore(copy)
    }

    /// Adds a node with the name and the recent disk copy of `original`, but with new addresses. Returns its
    /// index.
    pub fn add_clone(&mut self, original: usize) -> io::Result<usize> {
        let original = &self.nodes[original];
        let (admin, peer, link) = free_addresses(1)?.remove(0);
        let (name, dir) = (original.name.clone(), original.dir.join("clone"));
        let clone = Node {
            name,
            program: original.program.clone(),
            disk: original.disk.clone_recent_copy(&dir)?,
            dir,
            admin,
            peer,
            advertise: link.local_addr()?,
            link: Some(link),
            child: None,
            clock: None,
        };
        clone.write_config(&self.secret, &self.bootstrap_settings())?;
        self.nodes.push(clone);
        Ok(self.nodes.len() - 1)
    }

    /// Kills and removes the node that [`Self::add_clone`] added.
    pub fn remove_clone(&mut self) -> io::Result<()> {
        let clone = [self.nodes.len() - 1];
        self.kill(&clone)?;
        self.reap(&clone)?;
        self.nodes.pop();
        Ok(())
    }

    /// Gives the nodes, before their first start, disks that can be slowed down or lose their power.
    pub fn enable_simulated_disks(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.disk.simulated = Some(Disk::default()));
    }

    pub fn disk(&self, node: usize) -> io::Result<&Disk> {
        self.nodes[node]
            .disk
            .simulated
            .as_ref()
            .ok_or_else(|| io::Error::other("this node has no simulated disk"))
    }

    /// Returns the `cluster` settings of an initial member, as YAML.
    fn bootstrap_settings(&self) -> String {
        format!(
            "expect: {}, peers: {:?}",
            self.initial_members,
            peer_addresses(&self.nodes[..self.initial_members])
        )
    }

    /// Gives a node a new advertised address from its next start on, without notifying its peers. Returns the
    /// relay listener for that address.
    pub fn move_node(&mut self, node: usize) -> io::Result<TcpListener> {
        let link = TcpListener::bind((self.nodes[node].advertise.ip(), 0))?;
        self.nodes[node].advertise = link.local_addr()?;
        self.nodes[node].link = Some(link.try_clone()?);
        self.nodes[node].write_config(&self.secret, &self.bootstrap_settings())?;
        Ok(link)
    }

    /// Starts a node, appending to its log file, and returns its process id.
    pub fn start(&mut self, node: usize) -> io::Result<u32> {
        let node = &mut self.nodes[node];
        let log = OpenOptions::new().create(true).append(true).open(node.log_path())?;
        let harness = std::env::current_exe()?;
        let (mut command, mounted) = match node.disk.simulated {
            Some(_) => (mount::in_namespace(&harness), node.disk.data_dir()),
            None => (Command::new(harness), PathBuf::new()),
        };
        if let Some(clock) = &node.clock {
            clock.preload(&mut command);
        }
        command
            .arg(AS_CHILD_FLAG)
            .arg(std::process::id().to_string())
            .arg(mounted)
            .arg(&node.program)
            .args(["serve", "--config"])
            .arg(node.dir.join("node.yaml"))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Use a separate process group, so that Ctrl-C does not make the nodes drain. They are killed
            // when the harness exits.
            .process_group(0);
        let child = node.spawn(command)?;
        let pid = child.id();
        node.child = Some(child);
        Ok(pid)
    }

    /// Preloads libfaketime at every later start, so that clocks can be skewed. Returns false if the library
    /// is not installed.
    pub fn enable_fake_clocks(&mut self) -> io::Result<bool> {
        for node in &mut self.nodes {
            node.clock = FakeClock::create(&node.dir)?;
        }
        Ok(self.nodes.iter().all(|node| node.clock.is_some()))
    }

    /// Skews a node's wall clock by `offset_s` seconds. Its monotonic clock is not affected.
    pub fn set_clock(&self, node: usize, offset_s: i64) -> io::Result<()> {
        let clock = self.nodes[node].clock.as_ref();
        clock.ok_or_else(|| io::Error::other("this node's clock cannot be set"))?.set(offset_s)
    }

    /// Returns whether libfaketime is loaded in the node, so that [`Self::set_clock`] takes effect. The
    /// node's `Date` header cannot show this, because it is cached and never moves backwards.
    pub fn has_faketime_loaded(&self, node: usize) -> io::Result<bool> {
        let Node { clock: Some(clock), child: Some(child), .. } = &self.nodes[node] else {
            return Ok(false);
        };
        clock.is_loaded_in(child.id())
    }

    /// Sets a resource limit of a node, to zero if `limit` is `None`. Returns the previous limit.
    pub fn set_resource_limit(
        &self,
        node: usize,
        limited: LimitedResource,
        limit: Option<Rlimit>,
    ) -> io::Result<Rlimit> {
        let child = self.nodes[node]
            .child
            .as_ref()
            .ok_or_else(|| io::Error::other("cannot set a resource limit: the node is not running"))?;
        let resource = match limited {
            LimitedResource::FileSize => Resource::Fsize,
            LimitedResource::Descriptors => Resource::Nofile,
        };
        // By default, set the soft limit to zero and keep the hard limit, which the node inherited from this
        // process.
        let limit = limit.unwrap_or_else(|| Rlimit { current: Some(0), ..getrlimit(resource) });
        Ok(prlimit(Some(Pid::from_child(child)), resource, limit)?)
    }

    /// Sends SIGSTOP to a node, or SIGCONT if `stop` is false. Returns whether the process reached the
    /// requested state.
    pub fn pause(&self, node: usize, stop: bool) -> io::Result<bool> {
        let Some(child) = &self.nodes[node].child else { return Ok(false) };
        let pid = Pid::from_child(child);
        kill_process(pid, if stop { Signal::STOP } else { Signal::CONT })?;
        // Poll the process state, because signals are delivered asynchronously.
        let deadline = Instant::now() + SIGNAL_TIMEOUT;
        while is_stopped(child.id())? != stop {
            if Instant::now() > deadline {
                return Ok(false);
            }
            thread::sleep(Duration::from_millis(1));
        }
        Ok(true)
    }

    /// Stops a node with SIGTERM and waits for its exit. Returns false if it fails, or has to be killed after `timeout`.
    pub fn terminate(&mut self, node: usize, timeout: Duration) -> io::Result<bool> {
        let Some(child) = &self.nodes[node].child else { return Ok(false) };
        kill_process(Pid::from_child(child), Signal::TERM)?;
        let deadline = Instant::now() + timeout;
        while self.exit_status(node).is_none() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(5));
        }
        let succeeded = self.exit_status(node).is_some_and(|status| status.success());
        self.kill(&[node])?;
        self.reap(&[node])?;
        Ok(succeeded)
    }

    /// Sends SIGKILL to the nodes. The caller must then call [`Self::reap`].
    pub fn kill(&mut self, nodes: &[usize]) -> io::Result<()> {
        for &node in nodes {
            if let Some(child) = &mut self.nodes[node].child {
                child.kill()?;
            }
            if let Some(disk) = &mut self.nodes[node].disk.simulated {
                disk.detach()?;
            }
        }
        Ok(())
    }

    /// Waits for the nodes to exit. Returns whether SIGKILL was the cause for all of them.
    pub fn reap(&mut self, nodes: &[usize]) -> io::Result<bool> {
        let mut killed = true;
        for &node in nodes {
            killed &= match self.nodes[node].child.take() {
                Some(mut child) => child.wait()?.signal() == Some(Signal::KILL.as_raw()),
                None => false,
            };
        }
        Ok(killed)
    }

    /// Returns the exit status if the node has exited and [`Self::reap`] has not been called for it.
    pub fn exit_status(&mut self, node: usize) -> Option<ExitStatus> {
        self.nodes[node].child.as_mut()?.try_wait().ok().flatten()
    }

    /// Counts the occurrences of `text` in a node's log, across all restarts.
    pub fn times_logged(&self, node: usize, text: &str) -> usize {
        self.nodes[node].read_log().matches(text).count()
    }

    /// Returns the last lines of a node's log.
    pub fn log_tail(&self, node: usize) -> String {
        let log = self.nodes[node].read_log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        // Ignore errors, because `drop` cannot report or recover from them.
        let _ = self.kill(&all).and_then(|()| self.reap(&all));
        // Write the simulated disks to real directories, so that a failed run can be inspected.
        let _ = self.nodes.iter().try_for_each(|node| node.disk.store_simulated());
    }
}

impl Node {
    fn log_path(&self) -> PathBuf {
        self.dir.join("log")
    }

    fn read_log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.log_path()).unwrap_or_default()).into_owned()
    }

    /// Spawns the node's process and attaches its simulated disk, if it has one.
    fn spawn(&mut self, mut command: Command) -> io::Result<Child> {
        let data = self.disk.data_dir();
        let Some(disk) = &mut self.disk.simulated else { return command.spawn() };
        fs::create_dir_all(data)?;
        let (ours, theirs) = UnixStream::pair()?;
        let child = command.stdin(OwnedFd::from(theirs)).spawn();
        let mut child = child.map_err(|error| mount::fuse_unavailable_error(&format!("unshare: {error}")))?;
        // Drop the command's copy of the child's socket, so that `receive` sees EOF if the child exits.
        drop(command);
        let Some(device) = mount::receive(&ours)? else {
            child.wait()?;
            return Err(mount::fuse_unavailable_error(self.read_log().trim()));
        };
        disk.attach(device);
        Ok(child)
    }

    fn listener_address(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.admin.ip(), self.admin.port() + port)
    }

    /// Writes `node.yaml`. `cluster` contains the keys of the `cluster` section other than `name`.
    fn write_config(&self, secret: &Path, cluster: &str) -> io::Result<()> {
        let Self { name, dir, admin, peer, advertise, .. } = self;
        let (data, secret) = (self.disk.data_dir(), secret.display());
        // Override the listener addresses with `bind`, because the gateway document has the same addresses
        // for all nodes.
        let (web, secure) = (self.listener_address(WEB_PORT_OFFSET), self.listener_address(TLS_PORT_OFFSET));
        let file = format!(
            "node: {{ name: {name}, data_dir: {data:?} }}\n\
             admin: {{ listen: \"{admin}\" }}\n\
             peer: {{ listen: \"{peer}\", advertise: \"{advertise}\", secret_file: \"{secret}\" }}\n\
             cluster: {{ name: {CLUSTER_NAME}, {cluster} }}\n\
             bind: {{ web: \"{web}\", secure: \"{secure}\" }}\n\
             drain: {{ wait: 0s, deadline: 1s }}\n",
        );
        fs::write(dir.join("node.yaml"), file)
    }
}

/// Returns the advertised peer addresses of the nodes.
fn peer_addresses(nodes: &[Node]) -> Vec<String> {
    nodes.iter().map(|node| node.advertise.to_string()).collect()
}

/// Runs a command to its end. If the command fails, the error contains its standard error.
fn run_to_completion(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// Returns whether a signal has stopped the process, according to the state field of `/proc/PID/stat`.
fn is_stopped(pid: u32) -> io::Result<bool> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let state = stat.rsplit_once(") ").and_then(|(_, fields)| fields.chars().next());
    Ok(state == Some('T'))
}

/// Finds a free admin address, peer address and relay listener on loopback for each of `count` nodes.
///
/// The relay listener is kept open, because binding it again could fail. A child that another thread forks
/// holds copies of all sockets until it calls `exec`.
fn free_addresses(count: u8) -> io::Result<Vec<(SocketAddr, SocketAddr, TcpListener)>> {
    // Choose addresses independently of `--seed`, so that concurrent runs with the same seed do not collide.
    let mut rng = rand::rng();
    for _ in 0..BIND_ATTEMPTS_MAX {
        let (a, b) = (rng.random_range(64..=254), rng.random_range(0..=255));
        // Stay below the ephemeral port range.
        let port = rng.random_range(10_000..30_000);
        let address = |last: u8, port: u16| SocketAddr::from((Ipv4Addr::new(127, a, b, last), port));
        let addresses = (1..=count).map(|node| {
            let (admin, peer) = (address(node, port), address(node, port + 1));
            TcpListener::bind(admin).and(TcpListener::bind(peer))?;
            Ok((admin, peer, TcpListener::bind(address(100 + node, port + 1))?))
        });
        if let Ok(addresses) = addresses.collect::<io::Result<_>>() {
            return Ok(addresses);
        }
    }
    Err(io::Error::other("no free loopback addresses (127.x.y.z) were found"))
}

/// Replaces this process with a gogate node if it was started with [`AS_CHILD_FLAG`]. Returns `None` otherwise,
/// and an error if the node cannot be executed.
pub fn exec_node_if_child() -> Option<io::Error> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next()? != AS_CHILD_FLAG {
        return None;
    }
    let parent = arguments.next()?.into_string().ok()?.parse::<i32>().ok()?;
    // The mount point of the simulated disk, or an empty string if there is none.
    let mounted = arguments.next()?;
    let program: OsString = arguments.next()?;
    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        return Some(error.into());
    }
    // The parent may have exited before the parent-death signal was set.
    if getppid().is_none_or(|pid| pid.as_raw_nonzero().get() != parent) {
        return Some(io::Error::other("the parent process has exited"));
    }
    if !mounted.is_empty()
        && let Err(error) = mount::mount_and_send(Path::new(&mounted))
    {
        return Some(error);
    }
    Some(Command::new(program).args(arguments).stdin(Stdio::null()).exec())
}

/// Checks that `program` exists and is readable, and returns its canonical path.
pub fn check_program(flag: &str, program: &Path) -> io::Result<PathBuf> {
    let problem = |error: io::Error| io::Error::other(format!("{flag} {}: {error}", program.display()));
    let program = program.canonicalize().map_err(problem)?;
    File::open(&program).map_err(problem)?;
    Ok(program)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_node_config_has_addresses_secret_and_cluster_settings() {
        let dir = tempfile::tempdir().unwrap();
        let mut processes = Processes::create(Path::new("/bin/true"), dir.path(), 3, 1, true).unwrap();
        let file = fs::read_to_string(dir.path().join("n2/node.yaml")).unwrap();
        let (peer, advertise) = processes.peer_and_advertised_address(1);
        assert_ne!(peer, advertise);
        for part in ["name: n2", "expect: 3", &peer.to_string(), &advertise.to_string(), "secret_file"] {
            assert!(file.contains(part), "{part} is not in {file}");
        }
        let (_, spare) = processes.peer_and_advertised_address(3);
        assert!(!file.contains(&spare.to_string()), "a spare must not be listed as an initial peer: {file}");
        processes.reset_node(3, JoinMode::AsLearner).unwrap();
        let file = fs::read_to_string(dir.path().join("n4/node.yaml")).unwrap();
        assert!(file.contains("name: n4") && file.contains("join: true, role: learner"), "{file}");
    }

    #[test]
    fn reap_returns_false_for_a_process_that_exited_before_the_kill() {
        // The child is the test binary itself, which exits because it does not know `--as-child`.
        let dir = tempfile::tempdir().unwrap();
        let mut processes = Processes::create(Path::new("/bin/true"), dir.path(), 1, 0, false).unwrap();
        assert!(!processes.reap(&[0]).unwrap());
        processes.start(0).unwrap();
        let deadline = Instant::now() + Duration::from_secs(10);
        while processes.exit_status(0).is_none() {
            assert!(Instant::now() < deadline, "the child never ended");
            thread::yield_now();
        }
        processes.kill(&[0]).unwrap();
        assert!(!processes.reap(&[0]).unwrap());
    }
}
