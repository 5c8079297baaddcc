//! The socket of a FastCGI connection.
//!
//! A Unix socket reports that it is writable each time the application reads from it, which wakes the worker for nothing. A socket that
//! has accepted the whole request at once is therefore registered only for reading.

use std::{
    io::{self, ErrorKind},
    mem,
    os::fd::OwnedFd,
    task::{Context, Poll, ready},
};

use bytes::BufMut;
use gogate_http::{net::io::Io, worker::buffers::ByteSource};
use rustix::net::{SendFlags, send};
use tokio::net::{TcpStream, unix::pipe};

#[derive(Debug)]
pub(crate) enum FastCgiSocket {
    /// A connected Unix socket that is not registered with the runtime yet.
    Unregistered(OwnedFd),
    /// A Unix socket to which the whole request has been written. tokio's only stream that waits just for input is a pipe's.
    ReadOnly(pipe::Receiver),
    ReadWrite(Io),
    /// The registration has failed.
    Closed,
}

impl FastCgiSocket {
    /// Registers a new Unix socket. If `head` is the whole request, this first writes as much of it as possible. Returns the number of
    /// bytes written.
    pub(super) fn begin(&mut self, head: &[u8], has_body: bool) -> usize {
        let socket = match mem::replace(self, Self::Closed) {
            Self::Unregistered(socket) => socket,
            registered => {
                *self = registered;
                return 0;
            }
        };
        // After an error, the writer of the remaining bytes meets the same error and reports it.
        let written = if has_body { 0 } else { send(&socket, head, SendFlags::NOSIGNAL).unwrap_or(0) };
        let registered = if written == head.len() {
            pipe::Receiver::from_owned_fd_unchecked(socket).map(Self::ReadOnly)
        } else {
            TcpStream::from_std(socket.into()).map(|stream| Self::ReadWrite(Io::Tcp(stream)))
        };
        *self = registered.unwrap_or(Self::Closed);
        written
    }
}

impl ByteSource for FastCgiSocket {
    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut impl BufMut) -> Poll<io::Result<usize>> {
        match self {
            Self::ReadWrite(io) => io.poll_read(cx, buffer),
            Self::ReadOnly(receiver) => loop {
                ready!(receiver.poll_read_ready(cx))?;
                let capacity = buffer.chunk_mut().len();
                match receiver.try_read_buf(buffer) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Ok(read) if (1..capacity).contains(&read) => {
                        // A short read has emptied the socket. Clearing its readiness saves a read that would block.
                        let _ = receiver.try_io(|| io::Result::<()>::Err(ErrorKind::WouldBlock.into()));
                        return Poll::Ready(Ok(read));
                    }
                    result => return Poll::Ready(result),
                }
            },
            Self::Unregistered(_) | Self::Closed => Poll::Ready(Err(ErrorKind::NotConnected.into())),
        }
    }
}
