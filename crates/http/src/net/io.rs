//! One read and write interface for plain TCP and TLS connections.

use std::{
    io::{self, IoSlice},
    task::{Context, Poll},
};

use bytes::BufMut;
use rustix::net::{Shutdown, shutdown};
use tokio::net::TcpStream;

use crate::{
    memory,
    net::{socket, tls::TlsStream},
    worker::{
        buffers::ByteSource,
        reuse::{Reusable, SharedBuffer},
    },
};

/// A plain or TLS-encrypted connection.
#[derive(Debug)]
pub enum Io {
    /// A connection without encryption.
    Tcp(TcpStream),
    /// A connection with TLS.
    Tls(Box<TlsStream>),
}

impl Io {
    /// Returns the underlying socket, for socket options and addresses.
    pub fn tcp(&self) -> &TcpStream {
        match self {
            Self::Tcp(tcp) => tcp,
            Self::Tls(stream) => &stream.tcp,
        }
    }

    /// Writes a prefix of `bytes`. After `Pending`, the next call must start with the same bytes.
    pub fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self {
            Self::Tcp(tcp) => socket::poll_write(tcp, cx, bytes),
            Self::Tls(stream) => stream.poll_write(cx, &[IoSlice::new(bytes)]),
        }
    }

    /// The vectored form of [`Self::poll_write`]. Small slices may be joined in `scratch`.
    pub(crate) fn poll_write_vectored(
        &self,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
        scratch: &SharedBuffer,
    ) -> Poll<io::Result<usize>> {
        match self {
            Self::Tcp(tcp) => socket::poll_write_vectored(tcp, cx, pieces, scratch),
            Self::Tls(stream) => stream.poll_write(cx, pieces),
        }
    }

    /// Returns whether a TLS write is incomplete and must be repeated with the same bytes.
    pub fn is_writing(&self) -> bool {
        match self {
            Self::Tcp(_) => false,
            Self::Tls(stream) => stream.is_writing(),
        }
    }

    /// Returns whether a pending TLS write has made progress since the last call.
    pub fn made_progress(&self) -> bool {
        match self {
            Self::Tcp(_) => false,
            Self::Tls(stream) => stream.made_progress(),
        }
    }

    /// Sends the TLS `close_notify` alert and shuts down the write half. Does nothing on plain TCP.
    pub fn send_close_notify(&self) {
        if let Self::Tls(stream) = self {
            stream.send_close_notify();
        }
    }

    /// Sends `close_notify` and shuts down the write half. All earlier writes must be complete.
    pub fn end(&self) -> io::Result<()> {
        self.send_close_notify();
        Ok(shutdown(self.tcp(), Shutdown::Write)?)
    }
}

impl Drop for Io {
    /// Resets the sockets of a connection that is closed for its memory. A reset frees the kernel's queues too, and a
    /// message that ends with its connection then cannot look complete.
    fn drop(&mut self) {
        if memory::is_closing_connection() {
            // An error means that the socket is already disconnected.
            let _ = self.tcp().set_zero_linger();
        }
    }
}

impl ByteSource for Io {
    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut impl BufMut) -> Poll<io::Result<usize>> {
        match self {
            Self::Tcp(tcp) => socket::poll_read(tcp, cx, buffer),
            Self::Tls(stream) => stream.poll_read(cx, buffer),
        }
    }
}

impl Reusable for Io {
    fn is_reusable(&self) -> bool {
        match self {
            Self::Tcp(tcp) => tcp.is_reusable(),
            Self::Tls(stream) => stream.is_reusable(),
        }
    }
}
