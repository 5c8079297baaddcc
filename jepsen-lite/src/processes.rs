//! Real gogate processes: made, started, killed, watched, and gone when this process is gone.
//!
//! Invariants: a child dies with the harness, however that ends: it is started through this program itself
//! ([`become_child`]), which asks the kernel for SIGKILL on its parent's death before it becomes the node. The
//! kernel means the *thread* that started the child, so the thread that owns a [`Processes`] starts all of
//! its nodes and outlives them. Each run has loopback addresses of its own (127.x.y.z), so that neither
//! another run nor an outgoing connection takes a port while a node is down. Neighbours: `nemesis` decides
//! when, `links` may stand in front of the peers' ports.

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

use rand::Rng;
use rustix::process::{
    Pid, Resource, Rlimit, Signal, getppid, getrlimit, kill_process, prlimit, set_parent_process_death_signal,
};

use crate::{
    client::Nodes,
    disk::{Disk, mount},
};

/// The hidden first argument with which this program becomes a node.
const AS_CHILD: &str = "--as-child";

const CLUSTER_NAME: &str = "jepsen-lite";

/// How many lines of a node's log a finding shows.
const LOG_TAIL_LINES: usize = 20;

/// The data plane's ports, counted from the admin API's: in clear text, and with TLS. The peers' is the one between.
const WEB_PORT: u16 = 2;
const SECURE_PORT: u16 = 3;

/// How many places are tried for a cluster's addresses.
const PLACES_MAX: usize = 100;

/// Where Debian's package `faketime` has its library.
const FAKETIME: [&str; 2] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
];

/// How long the kernel may take to stop a process, or to let it go on.
const PAUSES_WITHIN: Duration = Duration::from_secs(1);

/// The nodes of one cluster.
pub struct Processes {
    /// Those that form the cluster, and then some that may come to it later.
    nodes: Vec<Node>,
    founders: usize,
    secret: PathBuf,
}

/// How a node comes to a cluster that runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Joins {
    /// It waits until somebody adds it, and votes then.
    AsVoter,
    /// The same, but it follows only.
    AsLearner,
    /// It asks the members by itself, and takes the place of the dead one of its name.
    ByItself,
}

/// What can run out for a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limited {
    /// Bytes of a file: with none of them every write to the disk fails.
    FileSize,
    /// Descriptors, beyond those that are open.
    Descriptors,
}

/// A copy of a node's disk. Each node can have one of each kind.
#[derive(Debug, Clone, Copy)]
pub enum DiskCopy {
    /// A copy that the current fault has made.
    Recent,
    /// A copy from the time when the node was a cluster of one.
    Standalone,
}

struct Node {
    name: String,
    /// The build of gogate that the node runs from its next start on.
    program: PathBuf,
    dir: PathBuf,
    admin: SocketAddr,
    peer: SocketAddr,
    /// Where the others are told to reach it: in front of `peer`, if there are links.
    advertise: SocketAddr,
    /// What listens there then.
    link: Option<TcpListener>,
    child: Option<Child>,
    /// A library that is loaded into it first, and the file that tells the library the time.
    clock: Option<(PathBuf, PathBuf)>,
    /// What it sees in place of its data folder.
    disk: Option<Disk>,
}

// === impl Processes ===

impl Processes {
    /// Lays out `founders` nodes under `dir`, each with its node file, and places for `spares` more. With `links`,
    /// the others reach a node through its address for links instead of its own.
    pub fn create(program: &Path, dir: &Path, founders: u8, spares: u8, links: bool) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let secret = dir.join("secret");
        fs::write(&secret, "jepsen-lite\n")?;
        let mut nodes: Vec<Node> = free_place(founders + spares)?
            .into_iter()
            .enumerate()
            .map(|(index, (admin, peer, link))| {
                let name = format!("n{}", index + 1);
                let link = Some(link).filter(|_| links);
                let advertise = link.as_ref().map_or(Ok(peer), TcpListener::local_addr)?;
                Ok(Node {
                    dir: dir.join(&name),
                    name,
                    program: program.to_owned(),
                    admin,
                    peer,
                    advertise,
                    link,
                    child: None,
                    clock: None,
                    disk: None,
                })
            })
            .collect::<io::Result<_>>()?;
        for node in &mut nodes {
            fs::create_dir_all(&node.dir)?;
        }
        let processes = Self { nodes, founders: founders.into(), secret };
        for node in &processes.nodes[..processes.founders] {
            node.write_file(&processes.secret, &processes.founding())?;
        }
        Ok(processes)
    }

    /// How many there are, those that never ran included.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Those that form the cluster.
    pub fn founders(&self) -> Vec<usize> {
        (0..self.founders).collect()
    }

    /// Those that were started and not killed.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].child.is_some()).collect()
    }

    /// Makes a node that does not run a new one, with an empty disk, that comes to the cluster like this.
    pub fn renew(&mut self, node: usize, joins: Joins) -> io::Result<()> {
        if let Some(disk) = &mut self.nodes[node].disk {
            *disk = Disk::default();
        }
        let node = &self.nodes[node];
        remove_folder(&node.data())?;
        let cluster = match joins {
            Joins::AsVoter => "join: true, role: voter".to_owned(),
            Joins::AsLearner => "join: true, role: learner".to_owned(),
            // It expects all of them, so it never forms a cluster with a few that wait.
            Joins::ByItself => format!("peers: {:?}", peers(&self.nodes)),
        };
        node.write_file(&self.secret, &cluster)
    }

    /// Configures a node that has never run to form a cluster of one, without knowing any peers.
    pub fn make_standalone(&self, node: usize) -> io::Result<()> {
        self.nodes[node].write_file(&self.secret, "expect: 1")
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
        run(command.args(["cluster", "recover", "--confirm", CLUSTER_NAME, "--data-dir"]).arg(node.data()))
    }

    /// Replaces the state of a node's cluster with a backup, with `gogate cluster restore`.
    pub fn restore(&self, node: usize, backup: &Path) -> io::Result<()> {
        let Node { program, admin, .. } = &self.nodes[node];
        let mut command = Command::new(program);
        command.args(["cluster", "restore", "--force", "--without-secrets", "--admin"]);
        run(command.arg(format!("http://{admin}")).arg(backup))
    }

    /// Confirms a voter's new address as an operator would, with `gogate cluster add`. Waits for at most a second.
    pub fn confirm_move(&self, node: usize) -> io::Result<()> {
        let Node { program, admin, advertise, .. } = &self.nodes[node];
        let mut command = Command::new("timeout");
        command.arg("1").arg(program).args(["cluster", "add", "--admin"]);
        run(command.arg(format!("http://{admin}")).arg(advertise.to_string()))
    }

    /// Returns the contents of the files in a node's data directory whose names begin with `prefix`.
    pub fn read_files(&self, node: usize, prefix: &str) -> io::Result<Vec<Vec<u8>>> {
        let node = &self.nodes[node];
        if let Some(disk) = &node.disk {
            return disk.read_files(prefix);
        }
        let entries = fs::read_dir(node.data())?.flatten();
        let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
        // A running node may rename or remove a file after it was listed.
        Ok(named.filter_map(|entry| fs::read(entry.path()).ok()).collect())
    }

    /// Returns whether a node has stored a snapshot.
    pub fn has_snapshot(&self, node: usize) -> bool {
        fs::read_dir(self.nodes[node].data().join("snapshots")).is_ok_and(|mut files| files.next().is_some())
    }

    /// A node's name.
    pub fn name(&self, node: usize) -> &str {
        &self.nodes[node].name
    }

    /// The node of this name.
    pub fn by_name(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.name == name)
    }

    /// Where clients ask.
    pub fn admin(&self) -> Nodes {
        self.nodes.iter().map(|node| (node.name.clone(), node.admin)).collect()
    }

    /// Where requests to be routed go.
    pub fn web(&self) -> Nodes {
        self.nodes.iter().map(|node| (node.name.clone(), node.listener(WEB_PORT))).collect()
    }

    /// The same, for a listener `secure`.
    pub fn secure(&self) -> Nodes {
        self.nodes.iter().map(|node| (node.name.clone(), node.listener(SECURE_PORT))).collect()
    }

    /// Where a node's peer port is, and where the others are told that it is.
    pub fn peer(&self, node: usize) -> (SocketAddr, SocketAddr) {
        (self.nodes[node].peer, self.nodes[node].advertise)
    }

    /// What listens where the others are told that a node's peer port is.
    pub fn link(&self, node: usize) -> io::Result<TcpListener> {
        let link = self.nodes[node].link.as_ref();
        link.ok_or_else(|| io::Error::other("these nodes have no links"))?.try_clone()
    }

    /// Keeps what the disk of a node has that does not run.
    pub fn copy_disk(&self, node: usize, copy: DiskCopy) -> io::Result<()> {
        self.nodes[node].store_disk()?;
        replace_folder(&self.nodes[node].data(), &self.nodes[node].copy(copy))
    }

    /// Gives it that disk back.
    pub fn put_disk_back(&mut self, node: usize, copy: DiskCopy) -> io::Result<()> {
        let node = &mut self.nodes[node];
        let copy = node.copy(copy);
        match &mut node.disk {
            Some(disk) => *disk = Disk::load(&copy)?,
            None => replace_folder(&copy, &node.data())?,
        }
        Ok(())
    }

    /// Lays out one more node, with the name of `original`, the copy of its disk, and addresses of its own.
    pub fn add_clone(&mut self, original: usize) -> io::Result<usize> {
        let original = &self.nodes[original];
        let (admin, peer, link) = free_place(1)?.remove(0);
        let (name, dir) = (original.name.clone(), original.dir.join("clone"));
        let clone = Node {
            name,
            program: original.program.clone(),
            dir,
            admin,
            peer,
            advertise: link.local_addr()?,
            link: Some(link),
            child: None,
            clock: None,
            disk: None,
        };
        replace_folder(&original.copy(DiskCopy::Recent), &clone.data())?;
        clone.write_file(&self.secret, &self.founding())?;
        self.nodes.push(clone);
        Ok(self.nodes.len() - 1)
    }

    /// Ends the node that [`Self::add_clone`] added.
    pub fn remove_clone(&mut self) -> io::Result<()> {
        let clone = [self.nodes.len() - 1];
        self.kill(&clone)?;
        self.reap(&clone)?;
        self.nodes.pop();
        Ok(())
    }

    /// Gives the nodes, before their first start, disks that can be slowed down or lose their power.
    pub fn make_disks(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.disk = Some(Disk::default()));
    }

    pub fn disk(&self, node: usize) -> io::Result<&Disk> {
        self.nodes[node].disk.as_ref().ok_or_else(|| io::Error::other("this node has no simulated disk"))
    }

    /// What a founder is told about the cluster.
    fn founding(&self) -> String {
        format!("expect: {}, peers: {:?}", self.founders, peers(&self.nodes[..self.founders]))
    }

    /// From its next start on the others reach a node elsewhere, which they are not told; returns what listens there.
    pub fn move_node(&mut self, node: usize) -> io::Result<TcpListener> {
        let link = TcpListener::bind((self.nodes[node].advertise.ip(), 0))?;
        self.nodes[node].advertise = link.local_addr()?;
        self.nodes[node].link = Some(link.try_clone()?);
        self.nodes[node].write_file(&self.secret, &self.founding())?;
        Ok(link)
    }

    /// Starts a node and tells its process id. Its log goes on where it ended.
    pub fn start(&mut self, node: usize) -> io::Result<u32> {
        let node = &mut self.nodes[node];
        let log = OpenOptions::new().create(true).append(true).open(node.log())?;
        let harness = std::env::current_exe()?;
        let (mut command, mounted) = match node.disk {
            Some(_) => (mount::in_namespace(&harness), node.data()),
            None => (Command::new(harness), PathBuf::new()),
        };
        if let Some((library, file)) = &node.clock {
            command
                .env("LD_PRELOAD", library)
                .env("FAKETIME_TIMESTAMP_FILE", file)
                .env("FAKETIME_NO_CACHE", "1")
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        command
            .arg(AS_CHILD)
            .arg(std::process::id().to_string())
            .arg(mounted)
            .arg(&node.program)
            .args(["serve", "--config"])
            .arg(node.dir.join("node.yaml"))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Ctrl-C in a terminal goes to the whole group: the nodes are not to drain, but to die with us.
            .process_group(0);
        let child = node.spawn(command)?;
        let pid = child.id();
        node.child = Some(child);
        Ok(pid)
    }

    /// From their next start on, the nodes' wall clocks can be set; false: libfaketime is not installed.
    pub fn make_clocks(&mut self) -> io::Result<bool> {
        let Some(library) = FAKETIME.iter().map(Path::new).find(|path| path.exists()) else {
            return Ok(false);
        };
        for node in &mut self.nodes {
            let file = node.dir.join("clock");
            fs::write(&file, "+0s\n")?;
            node.clock = Some((library.to_owned(), file));
        }
        Ok(true)
    }

    /// Sets a node's wall clock off by so many seconds. Its monotonic clock goes on as it does.
    pub fn set_clock(&self, node: usize, offset_s: i64) -> io::Result<()> {
        match &self.nodes[node].clock {
            Some((_, file)) => fs::write(file, format!("{offset_s:+}s\n")),
            None => Err(io::Error::other("this node's clock cannot be set")),
        }
    }

    /// Whether a node that runs is told the time by [`Self::set_clock`]: the library reads the file whenever it is
    /// asked. (What the node shows of its wall clock is no proof: a `Date` is cached, and then never goes back.)
    pub fn asks_our_clock(&self, node: usize) -> io::Result<bool> {
        let Node { clock: Some((library, _)), child: Some(child), .. } = &self.nodes[node] else {
            return Ok(false);
        };
        let maps = fs::read_to_string(format!("/proc/{}/maps", child.id()))?;
        Ok(maps.lines().any(|line| line.ends_with(&*library.to_string_lossy())))
    }

    /// Gives a process this limit, or none of it at all; returns the one that it had.
    pub fn limit(&self, node: usize, limited: Limited, limit: Option<Rlimit>) -> io::Result<Rlimit> {
        let child = self.nodes[node].child.as_ref().ok_or_else(|| io::Error::other("it does not run"))?;
        let resource = match limited {
            Limited::FileSize => Resource::Fsize,
            Limited::Descriptors => Resource::Nofile,
        };
        // It has the hard limit that this process has.
        let limit = limit.unwrap_or_else(|| Rlimit { current: Some(0), ..getrlimit(resource) });
        Ok(prlimit(Some(Pid::from_child(child)), resource, limit)?)
    }

    /// Stops a node where it stands (SIGSTOP), or lets it go on. True: the kernel says that it does.
    pub fn pause(&self, node: usize, stop: bool) -> io::Result<bool> {
        let Some(child) = &self.nodes[node].child else { return Ok(false) };
        let pid = Pid::from_child(child);
        kill_process(pid, if stop { Signal::STOP } else { Signal::CONT })?;
        // The signal is delivered soon, not at once.
        let deadline = Instant::now() + PAUSES_WITHIN;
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
        while self.ended(node).is_none() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(5));
        }
        let succeeded = self.ended(node).is_some_and(|status| status.success());
        self.kill(&[node])?;
        self.reap(&[node])?;
        Ok(succeeded)
    }

    /// Sends SIGKILL to all of them at once; [`Self::reap`] has to follow.
    pub fn kill(&mut self, nodes: &[usize]) -> io::Result<()> {
        for &node in nodes {
            if let Some(child) = &mut self.nodes[node].child {
                child.kill()?;
            }
            if let Some(disk) = &mut self.nodes[node].disk {
                disk.detach()?;
            }
        }
        Ok(())
    }

    /// Waits until they are gone. True: SIGKILL ended all of them; false: one had ended by itself before.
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

    /// How a node ended, if it ended by itself.
    pub fn ended(&mut self, node: usize) -> Option<ExitStatus> {
        self.nodes[node].child.as_mut()?.try_wait().ok().flatten()
    }

    /// How often a node has logged this, through all of its starts.
    pub fn times_logged(&self, node: usize, text: &str) -> usize {
        self.nodes[node].read_log().matches(text).count()
    }

    /// The end of a node's log.
    pub fn log_tail(&self, node: usize) -> String {
        let log = self.nodes[node].read_log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        // Nothing is left to be done about one that cannot be killed.
        let _ = self.kill(&all).and_then(|()| self.reap(&all));
        // For whoever looks into a run that failed.
        let _ = self.nodes.iter().try_for_each(Node::store_disk);
    }
}

// === impl Node ===

impl Node {
    fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    fn read_log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.log()).unwrap_or_default()).into_owned()
    }

    /// Starts its process, and serves its disk if it has one.
    fn spawn(&mut self, mut command: Command) -> io::Result<Child> {
        let data = self.data();
        let Some(disk) = &mut self.disk else { return command.spawn() };
        fs::create_dir_all(data)?;
        let (ours, theirs) = UnixStream::pair()?;
        let child = command.stdin(OwnedFd::from(theirs)).spawn();
        let mut child = child.map_err(|error| mount::unavailable(&format!("unshare: {error}")))?;
        // It holds the child's end of the socket, which has to close if the child ends.
        drop(command);
        let Some(device) = mount::receive(&ours)? else {
            child.wait()?;
            return Err(mount::unavailable(self.read_log().trim()));
        };
        disk.attach(device);
        Ok(child)
    }

    /// Makes its data folder show what its disk has.
    fn store_disk(&self) -> io::Result<()> {
        let Some(disk) = &self.disk else { return Ok(()) };
        remove_folder(&self.data())?;
        disk.store(&self.data())
    }

    fn listener(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.admin.ip(), self.admin.port() + port)
    }

    fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    fn copy(&self, copy: DiskCopy) -> PathBuf {
        self.dir.join(match copy {
            DiskCopy::Recent => "copy",
            DiskCopy::Standalone => "copy-standalone",
        })
    }

    /// Its node file; `cluster` is what it is told about the cluster besides the name.
    fn write_file(&self, secret: &Path, cluster: &str) -> io::Result<()> {
        let Self { name, dir, admin, peer, advertise, .. } = self;
        let (data, secret) = (self.data(), secret.display());
        // A document has its listeners at one address for all nodes, unless they say otherwise.
        let (web, secure) = (self.listener(WEB_PORT), self.listener(SECURE_PORT));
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

/// Where the others are told to reach these nodes.
fn peers(nodes: &[Node]) -> Vec<String> {
    nodes.iter().map(|node| node.advertise.to_string()).collect()
}

/// Runs a command to its end. If the command fails, the error contains its standard error.
fn run(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

fn remove_folder(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn replace_folder(from: &Path, to: &Path) -> io::Result<()> {
    remove_folder(to)?;
    copy_folder(from, to)
}

fn copy_folder(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_folder(&entry.path(), &to)?;
        } else {
            fs::copy(entry.path(), to)?;
        }
    }
    Ok(())
}

/// Whether a process stands still by a signal: proc(5), `/proc/PID/stat`, the first field after the name.
fn is_stopped(pid: u32) -> io::Result<bool> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let state = stat.rsplit_once(") ").and_then(|(_, fields)| fields.chars().next());
    Ok(state == Some('T'))
}

/// Admin and peer address of each node on loopback, on ports that nobody has, and what listens at its link's. That one is kept
/// open: a child that another thread starts holds every listener until it becomes its program, so what was closed may not be
/// free yet.
fn free_place(count: u8) -> io::Result<Vec<(SocketAddr, SocketAddr, TcpListener)>> {
    // Not from the seed: two runs of one seed may go on at the same time.
    let mut rng = rand::rng();
    for _ in 0..PLACES_MAX {
        let (a, b) = (rng.random_range(64..=254), rng.random_range(0..=255));
        // Below the ports that outgoing connections take.
        let port = rng.random_range(10_000..30_000);
        let address = |last: u8, port: u16| SocketAddr::from((Ipv4Addr::new(127, a, b, last), port));
        let place = (1..=count).map(|node| {
            let (admin, peer) = (address(node, port), address(node, port + 1));
            TcpListener::bind(admin).and(TcpListener::bind(peer))?;
            Ok((admin, peer, TcpListener::bind(address(100 + node, port + 1))?))
        });
        if let Ok(place) = place.collect::<io::Result<_>>() {
            return Ok(place);
        }
    }
    Err(io::Error::other("no free loopback addresses (127.x.y.z) were found"))
}

/// If this process was started as a child, becomes the node and never returns, but with an error.
pub fn become_child() -> Option<io::Error> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next()? != AS_CHILD {
        return None;
    }
    let parent = arguments.next()?.into_string().ok()?.parse::<i32>().ok()?;
    // Empty: it has no disk of the harness.
    let mounted = arguments.next()?;
    let program: OsString = arguments.next()?;
    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        return Some(error.into());
    }
    // It may have ended before we asked.
    if getppid().is_none_or(|pid| pid.as_raw_nonzero().get() != parent) {
        return Some(io::Error::other("the harness is gone"));
    }
    if !mounted.is_empty()
        && let Err(error) = mount::mount_and_send(Path::new(&mounted))
    {
        return Some(error);
    }
    Some(Command::new(program).args(arguments).stdin(Stdio::null()).exec())
}

/// Whether `program` can be started at all; said before anything else is done.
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
    fn a_node_file_names_everything_that_a_node_needs() {
        let dir = tempfile::tempdir().unwrap();
        let mut processes = Processes::create(Path::new("/bin/true"), dir.path(), 3, 1, true).unwrap();
        let file = fs::read_to_string(dir.path().join("n2/node.yaml")).unwrap();
        let (peer, advertise) = processes.peer(1);
        assert_ne!(peer, advertise);
        for part in ["name: n2", "expect: 3", &peer.to_string(), &advertise.to_string(), "secret_file"] {
            assert!(file.contains(part), "{part} is not in {file}");
        }
        let (_, spare) = processes.peer(3);
        assert!(!file.contains(&spare.to_string()), "a spare is no founder: {file}");
        processes.renew(3, Joins::AsLearner).unwrap();
        let file = fs::read_to_string(dir.path().join("n4/node.yaml")).unwrap();
        assert!(file.contains("name: n4") && file.contains("join: true, role: learner"), "{file}");
    }

    #[test]
    fn a_process_that_is_killed_is_told_from_one_that_ended() {
        // The child is this very test program, which does not know the hidden argument and ends.
        let dir = tempfile::tempdir().unwrap();
        let mut processes = Processes::create(Path::new("/bin/true"), dir.path(), 1, 0, false).unwrap();
        assert!(!processes.reap(&[0]).unwrap());
        processes.start(0).unwrap();
        let deadline = Instant::now() + Duration::from_secs(10);
        while processes.ended(0).is_none() {
            assert!(Instant::now() < deadline, "the child never ended");
            thread::yield_now();
        }
        processes.kill(&[0]).unwrap();
        assert!(!processes.reap(&[0]).unwrap());
    }
}
