//! Upgrades the binary without losing connections, by passing the listening sockets to a new process.
//!
//! 1. On SIGHUP, if the [`Binary`] was replaced and the supervisor can follow a new process, the old process
//!    starts a [`Successor`] with its own arguments and `--take-over`.
//! 2. The new process reads its node file and reports that over the Unix socket on its standard input.
//!    Nothing has changed until then.
//! 3. The old process closes the store, keeps proxying and sends its listening sockets
//!    ([`Predecessor::meet`]).
//! 4. The new process reports that it is serving ([`Predecessor::dismiss`]). The old process stops accepting,
//!    finishes its requests and exits.
//!
//! Both processes share the same sockets, so no queued connection is lost. Only one process has the store
//! open at a time.

use std::{
    collections::HashMap,
    io::{self, IoSlice, IoSliceMut, Read, Write},
    mem::MaybeUninit,
    net::{SocketAddr, TcpListener, UdpSocket},
    os::{
        fd::{AsFd, OwnedFd},
        unix::{fs::MetadataExt, net::UnixStream, process::CommandExt},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::{
    cmsg_space,
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, SocketType, recvmsg, sendmsg, sockopt::socket_type,
    },
    process::{Pid, Signal, kill_process},
};
use tokio::{io::AsyncReadExt, signal};
use tracing::{error, info};

use crate::memory::Claim;

/// The flag that makes a new process receive listening sockets over its standard input.
const TAKE_OVER_FLAG: &str = "--take-over";

/// The bit in a new process's first byte that announces support for UDP sockets. Release 0.5 ignores the byte and sends 0. It must
/// not receive UDP sockets in a downgrade, because it would use them as TCP listeners.
const ACCEPTS_UDP_SOCKETS: u8 = 1;

/// The path of the running executable, which works even after its file was replaced or deleted.
const RUNNING_EXECUTABLE_PATH: &str = "/proc/self/exe";

/// Timeout for the new process to read its node file.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for sending one socket to the new process.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for the new process to open the store and start serving.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for the new process to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay between attempts to start a new process.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Inherited listening sockets by address, one for each worker of the previous process. They are retained
/// until this process serves, so that they remain available if activating a routing table fails.
#[derive(Debug, Default)]
pub struct Sockets {
    tcp: HashMap<SocketAddr, Vec<TcpListener>>,
    udp: HashMap<SocketAddr, Vec<UdpSocket>>,
}

/// The connection to the old process during a binary upgrade.
#[derive(Debug)]
pub struct Predecessor(UnixStream);

/// The new process during a binary upgrade.
#[derive(Debug)]
pub struct Successor {
    process: Child,
    /// The memory that is kept free until the new process serves.
    memory: Option<Claim>,
    link: UnixStream,
    accepts_udp_sockets: bool,
}

/// The executable that this process was started from, which an upgrade may replace.
#[derive(Debug)]
pub struct Binary {
    file: PathBuf,
    /// Whether the supervisor can follow a change of the main process id, as systemd can.
    is_followed: bool,
}

/// Passes the listening sockets to a new process during a binary upgrade. If that process fails, starts
/// another, alternating between the old and the new binary until one serves.
#[derive(Debug)]
pub struct Handover<'a> {
    binary: &'a Binary,
    successor: io::Result<Successor>,
    /// These sockets are closed as soon as the handover ends, because a socket that nobody reads still receives datagrams.
    udp_sockets: Vec<UdpSocket>,
}

impl Binary {
    /// Returns the executable of this process, by its path at startup. Returns `None` with `--die-with`,
    /// because a process that is tied to its parent cannot be replaced.
    #[must_use]
    pub fn own(is_followed: bool) -> Option<Self> {
        let mut arguments = std::env::args_os();
        let named = arguments.next().and_then(|name| std::path::absolute(name).ok());
        let arguments: Vec<_> = arguments.collect();
        if arguments.iter().any(|argument| argument == "--die-with") {
            return None;
        }
        // A process started by an upgrade always trusts `argv[0]`, because its parent set it to the installed
        // binary's path, even when falling back to the old binary.
        let is_successor = arguments.iter().any(|argument| argument == TAKE_OVER_FLAG);
        // If a shell found the program in `PATH`, `argv[0]` is not a usable path.
        let named = named.filter(|named| is_successor || file_identity(named) == running_binary_identity());
        let file = named.or_else(|| std::env::current_exe().ok())?;
        Some(Self { file, is_followed })
    }

    /// Returns whether the file on disk differs from the running executable.
    fn is_replaced(&self) -> bool {
        file_identity(&self.file).is_some_and(|there| Some(there) != running_binary_identity())
    }
}

/// Returns the device, inode and modification time of a file.
fn file_identity(file: &Path) -> Option<(u64, u64, i64)> {
    std::fs::metadata(file).map(|file| (file.dev(), file.ino(), file.mtime())).ok()
}

fn running_binary_identity() -> Option<(u64, u64, i64)> {
    file_identity(Path::new(RUNNING_EXECUTABLE_PATH))
}

impl Sockets {
    /// Returns whether there are no inherited sockets.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tcp.is_empty() && self.udp.is_empty()
    }

    /// Returns duplicates of the inherited sockets that listen on `address`.
    #[must_use]
    pub fn at(&self, address: SocketAddr) -> Vec<TcpListener> {
        // Skip a socket that cannot be duplicated. The caller then tries to bind the port and reports that it
        // is in use.
        self.tcp.get(&address).into_iter().flatten().filter_map(|socket| socket.try_clone().ok()).collect()
    }

    /// Returns duplicates of the inherited UDP sockets that are bound to `address`.
    #[doc(hidden)]
    #[must_use]
    pub fn udp_at(&self, address: SocketAddr) -> Vec<UdpSocket> {
        self.udp.get(&address).into_iter().flatten().filter_map(|socket| socket.try_clone().ok()).collect()
    }
}

impl Predecessor {
    /// Receives the listening sockets of the old process over standard input.
    ///
    /// # Errors
    /// Fails if standard input is not a Unix socket, or if the old process has exited.
    pub fn meet() -> io::Result<(Self, Sockets)> {
        let mut link = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        link.write_all(&[ACCEPTS_UDP_SOCKETS])?;
        let mut count = [0; 4];
        link.read_exact(&mut count)?;
        let mut sockets = Sockets::default();
        for _ in 0..u32::from_be_bytes(count) {
            let socket = receive_socket(&link)?;
            if socket_type(&socket)? == SocketType::DGRAM {
                let socket = UdpSocket::from(socket);
                sockets.udp.entry(socket.local_addr()?).or_default().push(socket);
            } else {
                let socket = TcpListener::from(socket);
                sockets.tcp.entry(socket.local_addr()?).or_default().push(socket);
            }
        }
        Ok((Self(link), sockets))
    }

    /// Notifies the old process that this process is serving.
    pub fn dismiss(mut self) {
        // The old process may already have exited.
        let _ = self.0.write_all(&[1]);
    }
}

fn receive_socket(link: &UnixStream) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(link, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let mut received = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut sockets) => sockets.next(),
        _ => None,
    });
    received.next().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

impl Successor {
    /// Waits for a SIGHUP after the binary was replaced, and returns the new process once it has started.
    pub async fn replaces(hangup: &mut signal::unix::Signal, binary: Option<&Binary>) -> Self {
        Self::replaces_if_it_fits(hangup, binary, || 0).await
    }

    /// Like [`Self::replaces`], but starts the new process only if the memory limit leaves room for its `needed_bytes`.
    #[doc(hidden)]
    pub async fn replaces_if_it_fits(
        hangup: &mut signal::unix::Signal,
        binary: Option<&Binary>,
        needed_bytes: impl Fn() -> usize,
    ) -> Self {
        while hangup.recv().await.is_some() {
            let Some(binary) = binary.filter(|binary| binary.is_replaced()) else { continue };
            if !binary.is_followed {
                // Do not upgrade in place, because this supervisor would treat the exit of the old process as
                // the exit of the node.
                info!(
                    "the binary was replaced: restart the node to run it (with systemd's Type=notify, SIGHUP upgrades in place)"
                );
                continue;
            }
            let started = async {
                let memory = Claim::new(needed_bytes())
                    .await
                    .map_err(|error| io::Error::new(io::ErrorKind::OutOfMemory, error))?;
                let mut successor = Self::start(&binary.file, &binary.file).await?;
                successor.memory = Some(memory);
                io::Result::Ok(successor)
            };
            match started.await {
                Ok(successor) => return successor,
                Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                    error!(%error, "the upgrade is refused, because a second process does not fit; restart the node to run the new binary");
                }
                Err(error) => {
                    let binary = binary.file.display();
                    error!(%binary, %error, "the new binary does not start; the old process keeps serving");
                }
            }
        }
        std::future::pending().await
    }

    /// Starts `program` with this process's arguments and `binary` as `argv[0]`, and waits until it has read
    /// its node file. Kills the new process if it does not report in time.
    async fn start(program: &Path, binary: &Path) -> io::Result<Self> {
        let (link, theirs) = UnixStream::pair()?;
        let arguments = std::env::args_os().skip(1).filter(|argument| argument != TAKE_OVER_FLAG);
        let process = Command::new(program)
            .arg0(binary)
            .args(arguments)
            .arg(TAKE_OVER_FLAG)
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .spawn()?;
        let mut successor = Self { process, link, memory: None, accepts_udp_sockets: false };
        match successor.wait_for_startup_step(START_TIMEOUT).await {
            Ok(features) => {
                successor.accepts_udp_sockets = features & ACCEPTS_UDP_SOCKETS != 0;
                Ok(successor)
            }
            Err(error) => Err(successor.kill_after_error(error)),
        }
    }

    /// Returns the process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.process.id()
    }

    /// Sends the sockets to the new process and waits until it serves. Kills the new process on failure or
    /// timeout.
    async fn send_sockets_and_await_ready(
        &mut self,
        sockets: &[TcpListener],
        udp: &[UdpSocket],
    ) -> io::Result<()> {
        let served = match self.send_sockets(sockets, udp) {
            Ok(()) => self.wait_for_startup_step(READY_TIMEOUT).await.map(drop),
            Err(error) => Err(error),
        };
        drop(self.memory.take());
        served.map_err(|error| self.kill_after_error(error))
    }

    fn send_sockets(&mut self, sockets: &[TcpListener], udp: &[UdpSocket]) -> io::Result<()> {
        self.link.set_nonblocking(false)?;
        self.link.set_write_timeout(Some(SEND_TIMEOUT))?;
        let udp = if self.accepts_udp_sockets { udp } else { &[] };
        let count = u32::try_from(sockets.len() + udp.len()).map_err(io::Error::other)?;
        self.link.write_all(&count.to_be_bytes())?;
        for socket in sockets.iter().map(AsFd::as_fd).chain(udp.iter().map(AsFd::as_fd)) {
            let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            let socket = [socket];
            control.push(SendAncillaryMessage::ScmRights(&socket));
            sendmsg(&self.link, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
        }
        Ok(())
    }

    /// Waits for the byte that the new process sends after each step of its startup.
    async fn wait_for_startup_step(&self, timeout: Duration) -> io::Result<u8> {
        let link = self.link.try_clone()?;
        link.set_nonblocking(true)?;
        let mut link = tokio::net::UnixStream::from_std(link)?;
        match tokio::time::timeout(timeout, link.read_u8()).await {
            Ok(Ok(byte)) => Ok(byte),
            Ok(Err(_)) => Err(io::Error::other("the new process exited; see its log lines above")),
            Err(_) => Err(io::Error::other(format!(
                "the new process did not report ready within {} s",
                timeout.as_secs()
            ))),
        }
    }

    fn kill_after_error(&mut self, error: io::Error) -> io::Error {
        // The new process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
        error
    }

    /// Stops the new process, by force if necessary, so that it does not hold the ports when the node
    /// restarts.
    async fn stop(&mut self) {
        if let Some(pid) = Pid::from_raw(self.process.id().cast_signed()) {
            // The new process may already have exited.
            let _ = kill_process(pid, Signal::TERM);
        }
        // Wait until the new process exits, which closes its Unix socket. Discard any readiness message that
        // arrives first.
        while self.wait_for_startup_step(STOP_TIMEOUT).await.is_ok() {}
        let _ = self.process.kill();
    }
}

impl<'a> Handover<'a> {
    /// Begins handing the listening sockets over to a new process. `successor` is the first process to try.
    #[must_use]
    pub fn new(successor: Successor, binary: &'a Binary) -> Self {
        Self { binary, successor: Ok(successor), udp_sockets: Vec::new() }
    }

    /// Also passes the sockets of `udp` listeners, if the new process supports that.
    #[doc(hidden)]
    #[must_use]
    pub fn with_udp_sockets(self, udp_sockets: Vec<UdpSocket>) -> Self {
        Self { udp_sockets, ..self }
    }

    /// Waits until a new process serves on `sockets`, and returns its process id.
    pub async fn serves(&mut self, sockets: &[TcpListener]) -> u32 {
        let mut is_own_next = true;
        loop {
            if let Ok(successor) = &mut self.successor {
                match successor.send_sockets_and_await_ready(sockets, &self.udp_sockets).await {
                    Ok(()) => {
                        self.udp_sockets.clear();
                        return successor.id();
                    }
                    Err(error) => self.successor = Err(error),
                }
            }
            if let Err(error) = &self.successor {
                error!(%error, "new process failed to start; still serving, retrying");
            }
            tokio::time::sleep(RETRY_DELAY).await;
            let program = if is_own_next { Path::new(RUNNING_EXECUTABLE_PATH) } else { &self.binary.file };
            is_own_next = !is_own_next;
            self.successor = Successor::start(program, &self.binary.file).await;
        }
    }

    /// Stops the most recently started replacement process.
    pub async fn stop(&mut self) {
        self.udp_sockets.clear();
        if let Ok(successor) = &mut self.successor {
            successor.stop().await;
        }
    }
}
