//! What a connection's bytes go through.
//!
//! Job: [`Io`] is a socket, encrypted or not, for everybody who reads and writes: none of them asks which. Neighbours:
//! `socket` and `tls` do the work.

use std::{
    io::{self, IoSlice},
    task::{Context, Poll},
};

use bytes::BufMut;
use rustix::net::{Shutdown, shutdown};
use tokio::net::TcpStream;

use crate::proxy::{
    net::{socket, tls::TlsStream},
    worker::{
        buffers::ByteSource,
        reuse::{Reusable, SharedBuffer},
    },
};

/// A connection, whatever protects it.
#[derive(Debug)]
pub(crate) enum Io {
    Tcp(TcpStream),
    Tls(Box<TlsStream>),
}

// === impl Io ===

impl Io {
    /// The socket, for what concerns the connection and not its bytes.
    pub(crate) fn tcp(&self) -> &TcpStream {
        match self {
            Self::Tcp(tcp) => tcp,
            Self::Tls(stream) => &stream.tcp,
        }
    }

    /// Writes some of these bytes. Until it is ready, the next call must begin with the same bytes.
    pub(crate) fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self {
            Self::Tcp(tcp) => socket::poll_write(tcp, cx, bytes),
            Self::Tls(stream) => stream.poll_write(cx, &[IoSlice::new(bytes)]),
        }
    }

    /// The same for pieces, of which a few small ones may be put together in `scratch`.
    pub(crate) fn poll_write_pieces(
        &self,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
        scratch: &SharedBuffer,
    ) -> Poll<io::Result<usize>> {
        match self {
            Self::Tcp(tcp) => socket::poll_write_pieces(tcp, cx, pieces, scratch),
            Self::Tls(stream) => stream.poll_write(cx, pieces),
        }
    }

    /// Whether a write is not done, and the next one has to begin with the same bytes.
    pub(crate) fn is_writing(&self) -> bool {
        match self {
            Self::Tcp(_) => false,
            Self::Tls(stream) => stream.is_writing(),
        }
    }

    /// Whether the receiver took some of a write that is not done.
    pub(crate) fn has_moved(&self) -> bool {
        match self {
            Self::Tcp(_) => false,
            Self::Tls(stream) => stream.has_moved(),
        }
    }

    /// Says in the protocol's own words that nothing more comes; a bare socket has none.
    pub(crate) fn say_end(&self) {
        if let Self::Tls(stream) = self {
            stream.say_end();
        }
    }

    /// Says so, and ends this direction. What was written must have left.
    pub(crate) fn end(&self) -> io::Result<()> {
        self.say_end();
        Ok(shutdown(self.tcp(), Shutdown::Write)?)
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
