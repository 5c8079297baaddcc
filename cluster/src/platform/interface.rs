//! The traits that the operating system and the simulation implement.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    task::{Context, Poll},
    time::{Duration, SystemTime},
};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The services of an operating system that a node uses, apart from the disk and the monotonic clock.
pub trait Platform: Send + Sync {
    /// Returns the time of day.
    fn wall_clock(&self) -> SystemTime;

    /// Fills `bytes` with random data. The peer handshake uses it for nonces, so it must be unpredictable in production.
    fn fill_random(&self, bytes: &mut [u8]);

    /// Opens a TCP connection to `address`, a `host:port`, within `timeout`.
    fn connect(&self, address: &str, timeout: Duration) -> BoxFuture<'static, io::Result<Box<dyn Socket>>>;

    /// Returns whether `ip` is an address of this machine.
    fn is_local_address(&self, ip: IpAddr) -> bool;

    /// Starts work that may block. The returned future completes when the work has ended, and dropping it cancels nothing.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()>;

    /// Runs `work` on a dedicated thread named `name`, so that the future may block.
    fn spawn_thread(&self, name: &str, work: BoxFuture<'static, ()>) -> io::Result<()>;
}

/// A TCP connection.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {
    /// Reads received bytes without consuming them, and returns their number.
    fn poll_peek(&self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>>;

    /// Returns the local address of the connection.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Returns the remote address of the connection.
    fn peer_addr(&self) -> io::Result<SocketAddr>;
}

/// A listening TCP socket.
pub trait Listener: Send + Sync {
    /// Accepts a connection, and returns it with the address of the other end.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>>;
}
