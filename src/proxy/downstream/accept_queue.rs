//! The connections that wait at a listening socket.
//!
//! Job: [`AcceptQueue`] hands them out without an accept(2) that finds none: the kernel allocates a socket for that one, too, and frees it
//! again. A new connection is first read when the runtime says that something has come. Neighbours: `thread` owns it, `listener` accepts.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
    net::{SocketAddr, TcpListener},
    os::fd::{AsFd, OwnedFd},
    task::{Context, Poll, ready},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    net::{SocketFlags, acceptfrom_with},
};
use tokio::{io::Interest, net::TcpStream};

use crate::proxy::worker::socket;

/// To tokio it is a stream: its listener cannot be told that the queue is empty, and `AsyncFd` needs `unsafe`.
#[derive(Debug)]
pub(super) struct AcceptQueue(TcpStream);

impl AcceptQueue {
    /// `socket` listens, and does not block.
    pub(super) fn new(socket: TcpListener) -> io::Result<Self> {
        TcpStream::from_std(OwnedFd::from(socket).into()).map(Self)
    }

    /// Waits for the next connection.
    pub(super) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        poll_fn(|cx| self.poll_accept(cx)).await
    }

    /// The next connection if one waits, whether or not the runtime has heard of it.
    pub(super) fn try_accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (socket, peer) = acceptfrom_with(&self.0, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC)?;
        let peer = peer.ok_or(ErrorKind::ConnectionAborted)?.try_into()?;
        Ok((TcpStream::from_std(socket.into())?, peer))
    }

    /// Another descriptor of the socket, if there is one left.
    pub(super) fn duplicate(&self) -> Option<OwnedFd> {
        self.0.as_fd().try_clone_to_owned().ok()
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        loop {
            ready!(self.0.poll_read_ready(cx))?;
            match self.0.try_io(Interest::READABLE, || self.try_accept()) {
                // Another process that has the socket was faster.
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                accepted => {
                    if self.is_empty() {
                        socket::mark_spent(&self.0, Interest::READABLE);
                    }
                    return Poll::Ready(accepted);
                }
            }
        }
    }

    fn is_empty(&self) -> bool {
        poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&Timespec::default())) == Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn queue() -> (AcceptQueue, impl Fn() -> std::net::TcpStream) {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        let address = socket.local_addr().unwrap();
        (AcceptQueue::new(socket).unwrap(), move || std::net::TcpStream::connect(address).unwrap())
    }

    async fn next(queue: &AcceptQueue) -> SocketAddr {
        tokio::time::timeout(std::time::Duration::from_secs(60), queue.accept()).await.unwrap().unwrap().1
    }

    #[tokio::test]
    async fn every_client_is_accepted_whether_it_comes_alone_or_with_others() {
        let (queue, connect) = queue();
        for together in [1, 5, 1, 1, 3] {
            let clients: Vec<_> = (0..together).map(|_| connect()).collect();
            for client in &clients {
                assert_eq!(next(&queue).await, client.local_addr().unwrap());
            }
            assert!(queue.0.readable().now_or_never().is_none(), "no accept is tried in vain");
            assert!(queue.accept().now_or_never().is_none());
        }
    }

    #[tokio::test]
    async fn a_client_that_somebody_else_has_accepted_is_no_error() {
        let (queue, connect) = queue();
        let _taken = connect();
        queue.0.readable().await.unwrap();
        queue.try_accept().unwrap();
        assert!(queue.accept().now_or_never().is_none());
        let client = connect();
        assert_eq!(next(&queue).await, client.local_addr().unwrap());
    }
}
