//! A client or server TLS stream that is read and written through shared references.
//!
//! Ciphertext is flushed before more is encrypted, so a slow receiver holds at most `UNSENT_BYTES_MAX` bytes
//! here. A write completes only when its ciphertext has reached the socket; until then, the caller must
//! repeat it with the same bytes.

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    io::{self, BufRead, ErrorKind, IoSlice, Read, Write},
    task::{Context, Poll, ready},
};

use bytes::BufMut;
use tokio::{net::TcpStream, sync::Semaphore};
use tokio_rustls::rustls::{Connection, ProtocolVersion};

use crate::{
    net::{socket, tls_records::RecordPosition},
    worker::{memory::UsedMemory, reuse::Reusable},
};

/// Maximum number of bytes that are encrypted in one write.
const UNSENT_BYTES_MAX: usize = 128 << 10;
/// The estimated memory of an idle TLS session.
const SESSION_MEMORY_BYTES: usize = 8 << 10;
/// Maximum size of one socket read. On its own, rustls would read only 4 KiB at a time.
const READ_BYTES_MAX: usize = 48 << 10;

thread_local! {
    /// The ciphertext buffer shared by all connections of a thread. No data is carried over between reads.
    static CIPHERTEXT_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES_MAX]);
}

/// A socket with a TLS session on it.
#[derive(Debug)]
pub struct TlsStream {
    /// The socket that carries the encrypted records.
    pub tcp: TcpStream,
    session: RefCell<Connection>,
    /// The plaintext length of the write that is encrypted but not completely flushed.
    taken: Cell<usize>,
    /// Whether bytes were written to the socket since the last call of `made_progress`.
    made_progress: Cell<bool>,
    received: Cell<RecordPosition>,
    _memory: UsedMemory,
}

/// Adapts the socket to the `Read` and `Write` traits for rustls.
struct SocketAdapter<'a>(&'a TlsStream);

impl TlsStream {
    /// Combines a socket with a TLS session.
    pub fn new(tcp: TcpStream, mut session: Connection) -> Self {
        session.set_buffer_limit(Some(UNSENT_BYTES_MAX));
        Self {
            tcp,
            session: RefCell::new(session),
            taken: Cell::new(0),
            made_progress: Cell::new(false),
            received: Cell::default(),
            _memory: UsedMemory::new(SESSION_MEMORY_BYTES),
        }
    }

    /// Processes the first handshake bytes, which the caller has already read from the socket.
    pub async fn process_received(&self, mut bytes: &[u8], turns: &Semaphore) -> io::Result<()> {
        let _turn = turns.acquire().await;
        self.received.set(self.received.get().advanced_by(bytes));
        while !bytes.is_empty() && self.session.borrow_mut().read_tls(&mut bytes)? > 0 {
            poll_fn(|cx| Poll::Ready(self.process_records(cx, &mut self.session.borrow_mut()))).await?;
        }
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Performs the TLS handshake. The semaphore `turns` serializes the expensive steps, so that many
    /// simultaneous handshakes cannot starve the thread's other tasks.
    pub async fn handshake(&self, turns: &Semaphore) -> io::Result<()> {
        loop {
            poll_fn(|cx| self.poll_flush(cx, &mut self.session.borrow_mut())).await?;
            if !self.session.borrow().is_handshaking() {
                return Ok(());
            }
            self.tcp.readable().await?;
            let _turn = turns.acquire().await;
            let filled =
                poll_fn(|cx| Poll::Ready(self.poll_read_records(cx, &mut self.session.borrow_mut()))).await;
            if let Poll::Ready(read) = filled
                && read? == 0
            {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            // Yield while holding the handshake semaphore, so that other tasks run before the next TLS
            // handshake step.
            tokio::task::yield_now().await;
        }
    }

    /// Gives access to the negotiated parameters of the TLS session.
    pub fn with_session<T>(&self, inspect: impl FnOnce(&Connection) -> T) -> T {
        inspect(&self.session.borrow())
    }

    /// Returns the TLS version as a metric label.
    pub fn version(&self) -> &'static str {
        match self.session.borrow().protocol_version() {
            Some(ProtocolVersion::TLSv1_3) => "1.3",
            Some(ProtocolVersion::TLSv1_2) => "1.2",
            _ => "",
        }
    }

    /// Reads available plaintext into `buffer`. Returns 0 after the peer's `close_notify`.
    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut impl BufMut,
    ) -> Poll<io::Result<usize>> {
        let mut session = self.session.borrow_mut();
        let mut taken = take_plaintext(&mut session, buffer).transpose()?;
        while taken.is_none() {
            taken = ready!(self.poll_read_and_decrypt(cx, &mut session, buffer))?;
        }
        Poll::Ready(Ok(taken.unwrap_or_default()))
    }

    /// Writes a prefix of `pieces`. After `Pending`, the next call must start with the same bytes.
    pub(crate) fn poll_write(&self, cx: &mut Context<'_>, pieces: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let mut session = self.session.borrow_mut();
        if self.taken.get() == 0 {
            // Flush pending TLS records before encrypting more, because they count against rustls's buffer
            // limit.
            ready!(self.poll_flush(cx, &mut session))?;
            self.taken.set(session.writer().write_vectored(pieces)?);
        }
        ready!(self.poll_flush(cx, &mut session))?;
        Poll::Ready(Ok(self.taken.take()))
    }

    /// Returns whether a write is still waiting to be flushed.
    pub(crate) fn is_writing(&self) -> bool {
        self.taken.get() != 0
    }

    /// Returns whether bytes were written to the socket since the last call.
    pub(crate) fn made_progress(&self) -> bool {
        self.made_progress.take()
    }

    /// Sends `close_notify`, if that is possible without blocking.
    pub fn send_close_notify(&self) {
        let mut session = self.session.borrow_mut();
        session.send_close_notify();
        while session.wants_write() && matches!(session.write_tls(&mut SocketAdapter(self)), Ok(1..)) {}
    }

    /// Reads the socket once and decrypts into `buffer` incrementally, so that rustls buffers little more
    /// than one record.
    fn poll_read_and_decrypt(
        &self,
        cx: &mut Context<'_>,
        session: &mut Connection,
        buffer: &mut impl BufMut,
    ) -> Poll<io::Result<Option<usize>>> {
        CIPHERTEXT_BUFFER.with_borrow_mut(|read| {
            // Read no more ciphertext than `buffer` can hold. Decryption never enlarges data, so its
            // plaintext fits too.
            let length_max = buffer.remaining_mut().min(READ_BYTES_MAX);
            let length = ready!(socket::poll_read(&self.tcp, cx, &mut &mut read[..length_max]))?;
            let (mut left, mut taken) = (&read[..length], None);
            self.received.set(self.received.get().advanced_by(left));
            loop {
                let is_over = session.read_tls(&mut left)? == 0;
                self.process_records(cx, session)?;
                let more = take_plaintext(session, buffer).transpose()?;
                taken = taken.map(|taken| taken + more.unwrap_or_default()).or(more);
                if is_over || left.is_empty() {
                    return Poll::Ready(Ok(taken));
                }
            }
        })
    }

    /// Reads TLS records from the socket and processes them.
    fn poll_read_records(&self, cx: &mut Context<'_>, session: &mut Connection) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.tcp.poll_read_ready(cx))?;
            match session.read_tls(&mut SocketAdapter(self)) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                read => {
                    let read = read?;
                    self.process_records(cx, session)?;
                    return Poll::Ready(Ok(read));
                }
            }
        }
    }

    fn process_records(&self, cx: &mut Context<'_>, session: &mut Connection) -> io::Result<()> {
        let processed = session.process_new_packets();
        // Try to send the alerts and replies that rustls generated. The next write flushes any remainder.
        let _ = self.poll_flush(cx, session);
        processed.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        Ok(())
    }

    fn poll_flush(&self, cx: &mut Context<'_>, session: &mut Connection) -> Poll<io::Result<()>> {
        while session.wants_write() {
            ready!(self.tcp.poll_write_ready(cx))?;
            match session.write_tls(&mut SocketAdapter(self)) {
                Ok(0) => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                Ok(_) => self.made_progress.set(true),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl Reusable for TlsStream {
    /// Checks that the stream holds no leftover data, after consuming TLS control records such as session
    /// tickets.
    fn is_reusable(&self) -> bool {
        let Self { tcp: _, session, taken: unfinished_write, made_progress: _, received, _memory } = self;
        let mut session = session.borrow_mut();
        // Process incoming TLS records until the socket is empty. Check rustls for leftover plaintext first,
        // because an earlier read may have decrypted more than it returned.
        while session
            .process_new_packets()
            .is_ok_and(|state| state.plaintext_bytes_to_read() == 0 && !state.peer_has_closed())
        {
            match session.read_tls(&mut SocketAdapter(self)) {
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

/// Moves decrypted bytes into `buffer`. Returns `None` if no plaintext is available yet.
fn take_plaintext(session: &mut Connection, buffer: &mut impl BufMut) -> Option<io::Result<usize>> {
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

impl Read for SocketAdapter<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.tcp.try_read(buffer)?;
        self.0.received.set(self.0.received.get().advanced_by(&buffer[..length]));
        Ok(length)
    }
}

impl Write for SocketAdapter<'_> {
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
