//! A TLS connection that several parts look at, as they do at a socket.
//!
//! Job: [`TlsStream`] is a socket and the session on it, of either side. Invariants: what was encrypted leaves before more
//! is, so a slow receiver has at most [`UNSENT_MAX`] bytes waiting here; a write counts once its bytes have left, and is
//! repeated with the same bytes until then. Neighbours: `io` chooses between this and a bare socket, `handshake` begins
//! it.

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    io::{self, BufRead, ErrorKind, IoSlice, Read, Write},
    task::{Context, Poll, ready},
};

use bytes::BufMut;
use tokio::{net::TcpStream, sync::Semaphore};
use tokio_rustls::rustls::{Connection, ProtocolVersion};

use crate::proxy::{
    net::{socket, tls_records::RecordPosition},
    worker::{memory::UsedMemory, reuse::Reusable},
};

/// Bytes that are encrypted at once.
const UNSENT_MAX: usize = 128 << 10;
/// What a session takes while nothing happens.
const SESSION_BYTES: usize = 8 << 10;
/// Bytes that are read at once: the session itself would ask the system for 4 KiB at a time.
const READ_MAX: usize = 48 << 10;

thread_local! {
    /// Where these are put before the session has them: one block for all connections of a thread, and empty between two reads.
    static READ: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_MAX]);
}

/// A socket with a TLS session on it.
#[derive(Debug)]
pub(crate) struct TlsStream {
    pub(crate) tcp: TcpStream,
    session: RefCell<Connection>,
    /// Bytes of the write under way: they are encrypted, and have not all left.
    taken: Cell<usize>,
    /// The receiver has taken something since somebody asked.
    has_moved: Cell<bool>,
    received: Cell<RecordPosition>,
    _memory: UsedMemory,
}

/// The socket as the session reads and writes it.
struct Wire<'a>(&'a TlsStream);

// === impl TlsStream ===

impl TlsStream {
    pub(crate) fn new(tcp: TcpStream, mut session: Connection) -> Self {
        session.set_buffer_limit(Some(UNSENT_MAX));
        Self {
            tcp,
            session: RefCell::new(session),
            taken: Cell::new(0),
            has_moved: Cell::new(false),
            received: Cell::default(),
            _memory: UsedMemory::new(SESSION_BYTES),
        }
    }

    /// Shakes hands. What costs time is done by one at a time: what else the thread has to do has its turn in between,
    /// however many clients come at once.
    pub(crate) async fn handshake(&self, turns: &Semaphore) -> io::Result<()> {
        loop {
            poll_fn(|cx| self.poll_flush(cx, &mut self.session.borrow_mut())).await?;
            if !self.session.borrow().is_handshaking() {
                return Ok(());
            }
            self.tcp.readable().await?;
            let _turn = turns.acquire().await;
            let filled = poll_fn(|cx| Poll::Ready(self.poll_fill(cx, &mut self.session.borrow_mut()))).await;
            if let Poll::Ready(read) = filled
                && read? == 0
            {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            // The next one's turn comes after everybody else's.
            tokio::task::yield_now().await;
        }
    }

    /// What the two ends agreed on, once the handshake is done.
    pub(crate) fn with_session<T>(&self, look: impl FnOnce(&Connection) -> T) -> T {
        look(&self.session.borrow())
    }

    /// The version as metrics name it.
    pub(crate) fn version(&self) -> &'static str {
        match self.session.borrow().protocol_version() {
            Some(ProtocolVersion::TLSv1_3) => "1.3",
            Some(ProtocolVersion::TLSv1_2) => "1.2",
            _ => "",
        }
    }

    /// Reads some of what is there; 0: the other side has said that nothing more comes.
    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut impl BufMut,
    ) -> Poll<io::Result<usize>> {
        let mut session = self.session.borrow_mut();
        let mut taken = take(&mut session, buffer).transpose()?;
        while taken.is_none() {
            taken = ready!(self.poll_wire(cx, &mut session, buffer))?;
        }
        Poll::Ready(Ok(taken.unwrap_or_default()))
    }

    /// Writes some of these pieces. Until it is ready, the next call must begin with the same bytes.
    pub(crate) fn poll_write(&self, cx: &mut Context<'_>, pieces: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let mut session = self.session.borrow_mut();
        if self.taken.get() == 0 {
            // What was left of something else may have the room.
            ready!(self.poll_flush(cx, &mut session))?;
            self.taken.set(session.writer().write_vectored(pieces)?);
        }
        ready!(self.poll_flush(cx, &mut session))?;
        Poll::Ready(Ok(self.taken.take()))
    }

    /// Whether a write is not done.
    pub(crate) fn is_writing(&self) -> bool {
        self.taken.get() != 0
    }

    /// Whether the receiver took anything since the last call.
    pub(crate) fn has_moved(&self) -> bool {
        self.has_moved.take()
    }

    /// Says that nothing more comes, if the socket takes it at once.
    pub(crate) fn say_end(&self) {
        let mut session = self.session.borrow_mut();
        session.send_close_notify();
        while session.wants_write() && matches!(session.write_tls(&mut Wire(self)), Ok(1..)) {}
    }

    /// Reads the wire once, and takes what that brings as it is understood: the session holds little more than a record.
    fn poll_wire(
        &self,
        cx: &mut Context<'_>,
        session: &mut Connection,
        buffer: &mut impl BufMut,
    ) -> Poll<io::Result<Option<usize>>> {
        READ.with_borrow_mut(|read| {
            // Encrypted it is no shorter, so it has room.
            let length_max = buffer.remaining_mut().min(READ_MAX);
            let length = ready!(socket::poll_read(&self.tcp, cx, &mut &mut read[..length_max]))?;
            let (mut left, mut taken) = (&read[..length], None);
            self.received.set(self.received.get().after(left));
            loop {
                let is_over = session.read_tls(&mut left)? == 0;
                self.understand(cx, session)?;
                let more = take(session, buffer).transpose()?;
                taken = taken.map(|taken| taken + more.unwrap_or_default()).or(more);
                if is_over || left.is_empty() {
                    return Poll::Ready(Ok(taken));
                }
            }
        })
    }

    /// Reads some of the wire, and understands it.
    fn poll_fill(&self, cx: &mut Context<'_>, session: &mut Connection) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.tcp.poll_read_ready(cx))?;
            match session.read_tls(&mut Wire(self)) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                read => {
                    let read = read?;
                    self.understand(cx, session)?;
                    return Poll::Ready(Ok(read));
                }
            }
        }
    }

    fn understand(&self, cx: &mut Context<'_>, session: &mut Connection) -> io::Result<()> {
        let understood = session.process_new_packets();
        // Replies of the session's own, also why it ends. The next write takes what does not leave now.
        let _ = self.poll_flush(cx, session);
        understood.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        Ok(())
    }

    fn poll_flush(&self, cx: &mut Context<'_>, session: &mut Connection) -> Poll<io::Result<()>> {
        while session.wants_write() {
            ready!(self.tcp.poll_write_ready(cx))?;
            match session.write_tls(&mut Wire(self)) {
                Ok(0) => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                Ok(_) => self.has_moved.set(true),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl Reusable for TlsStream {
    /// Consumes records that concern only the session, such as session tickets.
    fn is_reusable(&self) -> bool {
        let Self { tcp: _, session, taken: unfinished_write, has_moved: _, received, _memory } = self;
        let mut session = session.borrow_mut();
        // The session is checked before the socket, because a read may have decrypted more than its caller had room for.
        while session
            .process_new_packets()
            .is_ok_and(|state| state.plaintext_bytes_to_read() == 0 && !state.peer_has_closed())
        {
            match session.read_tls(&mut Wire(self)) {
                Ok(1..) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return received.get().is_between_records() && unfinished_write.get() == 0;
                }
                Ok(0) | Err(_) => break,
            }
        }
        false
    }
}

/// Takes what the session has decrypted, as far as there is room; none: nothing is there yet.
fn take(session: &mut Connection, buffer: &mut impl BufMut) -> Option<io::Result<usize>> {
    let mut reader = session.reader();
    let mut taken = 0;
    while buffer.has_remaining_mut() {
        let length = match reader.fill_buf() {
            Ok(bytes) => {
                let length = bytes.len().min(buffer.remaining_mut());
                buffer.put_slice(&bytes[..length]);
                length
            }
            Err(error) if taken == 0 && error.kind() != ErrorKind::WouldBlock => return Some(Err(error)),
            Err(_) => break,
        };
        if length == 0 {
            return Some(Ok(taken));
        }
        reader.consume(length);
        taken += length;
    }
    (taken > 0).then_some(Ok(taken))
}

// === impl Wire ===

impl Read for Wire<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.tcp.try_read(buffer)?;
        self.0.received.set(self.0.received.get().after(&buffer[..length]));
        Ok(length)
    }
}

impl Write for Wire<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.tcp.try_write(bytes)
    }

    fn write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.tcp.try_write_vectored(pieces)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
