//! Implements [`Platform`] with the operating system's clock, sockets and threads.

#![expect(
    clippy::disallowed_methods,
    reason = "this module makes the calls that the platform interface wraps"
)]

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    task::{Context, Poll},
    thread,
    time::{Duration, SystemTime},
};

use futures_util::{FutureExt, future::BoxFuture};
use hyper_util::client::legacy::connect::HttpConnector;
use tokio::{
    io::ReadBuf,
    net::{TcpListener, TcpStream},
    runtime::Handle,
};
use tonic::codegen::{Service, http::Uri};

use super::interface::{Listener, Platform, Socket};

pub(super) struct OsPlatform;

/// Registers a bound socket with the current runtime.
pub(crate) fn listener_from_std(listener: std::net::TcpListener) -> io::Result<Box<dyn Listener>> {
    listener.set_nonblocking(true)?;
    Ok(Box::new(TcpListener::from_std(listener)?))
}

impl Platform for OsPlatform {
    fn wall_clock(&self) -> SystemTime {
        SystemTime::now()
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        rand::fill(bytes);
    }

    fn connect(&self, address: &str, timeout: Duration) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
        let uri = Uri::try_from(format!("http://{address}"));
        Box::pin(async move {
            // Use hyper's connector, because it tries every IP address that the host name resolves to and
            // divides the timeout among them.
            let mut connector = HttpConnector::new();
            connector.set_nodelay(true);
            connector.set_connect_timeout(Some(timeout));
            let stream = connector.call(uri.map_err(io::Error::other)?).await.map_err(io::Error::other)?;
            Ok(Box::new(stream.into_inner()) as Box<dyn Socket>)
        })
    }

    fn is_local_address(&self, ip: IpAddr) -> bool {
        UdpSocket::bind((ip, 0))
            .map_or_else(|error| error.kind() != io::ErrorKind::AddrNotAvailable, |_| true)
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        Box::pin(tokio::task::spawn_blocking(work).map(drop))
    }

    fn spawn_thread(&self, name: &str, work: BoxFuture<'static, ()>) -> io::Result<()> {
        let runtime = Handle::current();
        thread::Builder::new().name(name.to_owned()).spawn(move || runtime.block_on(work)).map(drop)
    }
}

impl Socket for TcpStream {
    fn poll_peek(&self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        Self::poll_peek(self, context, buffer)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Self::local_addr(self)
    }

    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Self::peer_addr(self)
    }
}

impl Listener for TcpListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>> {
        Box::pin(async {
            let (stream, peer) = Self::accept(self).await?;
            // Ignore an error, because `set_nodelay` fails only on a closed connection, which the first read
            // reports.
            let _ = stream.set_nodelay(true);
            Ok((Box::new(stream) as Box<dyn Socket>, peer))
        })
    }
}
