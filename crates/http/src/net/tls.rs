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
use rustix::net::{Shutdown, shutdown, sockopt::set_tcp_cork};
use tokio::{net::TcpStream, sync::Semaphore};
use tokio_rustls::rustls::{Connection, ProtocolVersion};

use crate::{
    memory::{Kind, Reservation, SMALL_BUFFER_BYTES},
    net::{socket, tls_records::RecordPosition},
    worker::reuse::Reusable,
};

/// Maximum number of bytes that are encrypted in one write.
const UNSENT_BYTES_MAX: usize = 128 << 10;
/// The estimated memory of an idle TLS session.
const SESSION_MEMORY_BYTES: usize = 8_448;
/// The estimated memory that a session needs in addition until its handshake is complete, apart from received messages.
const HANDSHAKE_MEMORY_BYTES: usize = 1 << 10;
/// The size of the largest TLS record (RFC 8446, section 5.2).
const RECORD_BYTES_MAX: usize = (16 << 10) + 256 + 5;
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
    /// The ciphertext that rustls buffers, in both directions.
    buffers: RefCell<Reservation>,
    /// The part of `buffers` that is input.
    input_bytes: Cell<u32>,
    /// The ciphertext that a client has sent since its last application data.
    bytes_since_plaintext: Cell<u16>,
    _session_memory: Reservation,
}

/// Adapts the socket to the `Read` and `Write` traits for rustls.
struct SocketAdapter<'a>(&'a TlsStream);

/// A reader that never has data.
struct EmptySocket;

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
            buffers: RefCell::new(Reservation::new(Kind::Handshakes, HANDSHAKE_MEMORY_BYTES)),
            input_bytes: Cell::new(0),
            bytes_since_plaintext: Cell::new(0),
            _session_memory: Reservation::new(Kind::Connections, SESSION_MEMORY_BYTES),
        }
    }

    /// Processes the first handshake bytes, which the caller has already read from the socket.
    pub async fn process_received(&self, mut bytes: &[u8], turns: &Semaphore) -> io::Result<()> {
        let _turn = turns.acquire().await;
        self.received.set(self.received.get().advanced_by(bytes));
        self.reserve_handshake_input(bytes.len());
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
                *self.buffers.borrow_mut() = Reservation::empty(Kind::Bodies);
                self.input_bytes.set(0);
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

    /// Counts received bytes until the end of the handshake, because rustls retains an incomplete message of up to 64 KiB.
    fn reserve_handshake_input(&self, bytes: usize) {
        let mut memory = self.buffers.borrow_mut();
        let received = self.input_bytes.get() as usize + bytes;
        self.input_bytes.set(received as u32);
        // rustls doubles its buffer as it fills.
        memory.resize(HANDSHAKE_MEMORY_BYTES + received.next_power_of_two());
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
        let flushed = self.poll_flush(cx, &mut session);
        let unsent = if flushed.is_pending() { self.taken.get() } else { 0 };
        self.buffers.borrow_mut().resize(self.input_bytes.get() as usize + unsent);
        ready!(flushed)?;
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

    /// Sends `close_notify`, if that is possible without blocking, and shuts down the write half.
    pub fn send_close_notify(&self) {
        let mut session = self.session.borrow_mut();
        session.send_close_notify();
        // The cork makes the alert and the FIN share a packet. Errors are ignored, because they mean that the peer has left.
        let _ = set_tcp_cork(&self.tcp, true);
        while session.wants_write() && matches!(session.write_tls(&mut SocketAdapter(self)), Ok(1..)) {}
        let _ = shutdown(&self.tcp, Shutdown::Write);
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
            // Read no more ciphertext than `buffer` can hold. If an earlier read ended within a record, the plaintext can
            // still exceed `buffer` by up to one record, which waits in rustls until the next call.
            let length_max = buffer.remaining_mut().min(READ_BYTES_MAX);
            let polled = socket::poll_read(&self.tcp, cx, &mut &mut read[..length_max])?;
            self.update_input_memory(session, polled);
            let length = ready!(polled);
            let (mut left, mut taken, mut waiting) = (&read[..length], None, 0);
            self.received.set(self.received.get().advanced_by(left));
            loop {
                let passed = session.read_tls(&mut left)?;
                let decrypted = self.process_records(cx, session)?;
                let more = take_plaintext(session, buffer).transpose()?;
                self.limit_handshake_messages(session, passed, decrypted > waiting)?;
                waiting = decrypted.saturating_sub(more.unwrap_or_default());
                taken = taken.map(|taken| taken + more.unwrap_or_default()).or(more);
                if passed == 0 || left.is_empty() {
                    return Poll::Ready(Ok(taken));
                }
            }
        })
    }

    /// Fails if a client sends more than a record without application data. A client has no large handshake message to send
    /// after the handshake, and rustls would buffer up to 64 KiB of one.
    #[inline]
    fn limit_handshake_messages(
        &self,
        session: &Connection,
        received: usize,
        has_plaintext: bool,
    ) -> io::Result<()> {
        let is_exempt = has_plaintext || matches!(session, Connection::Client(_));
        let bytes = if is_exempt { 0 } else { usize::from(self.bytes_since_plaintext.get()) + received };
        if bytes > RECORD_BYTES_MAX + SMALL_BUFFER_BYTES {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                "the client sends handshake messages instead of data",
            ));
        }
        self.bytes_since_plaintext.set(bytes as u16);
        Ok(())
    }

    /// Counts rustls's input buffer, which grows to the size of a record, before `read` is passed to rustls.
    #[inline]
    fn update_input_memory(&self, session: &mut Connection, read: Poll<usize>) {
        let (before, is_empty) = (self.input_bytes.get() as usize, self.received.get().is_between_records());
        let (read, after) = match read {
            Poll::Ready(length) if is_empty && before == 0 && length < SMALL_BUFFER_BYTES => return,
            Poll::Ready(length) => (length, (before + length).min(RECORD_BYTES_MAX)),
            Poll::Pending if is_empty && before > 0 => {
                // rustls shrinks its empty buffer only when it is about to read, so an idle connection would retain it.
                let _ = session.read_tls(&mut EmptySocket);
                (0, 0)
            }
            Poll::Pending => return,
        };
        let mut memory = self.buffers.borrow_mut();
        let unsent = memory.bytes() - before;
        // Release the replaced bytes first, so that the read counts as the connection's progress.
        memory.resize(unsent + before.saturating_sub(read));
        memory.resize(unsent + after);
        self.input_bytes.set(after as u32);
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
                    self.reserve_handshake_input(read);
                    // Read the rest of a large ClientHello now. If many sessions grew their buffers in turn, the allocator
                    // could not reuse the outgrown buffers.
                    if read == 0 || !awaits_client_hello(session) {
                        return Poll::Ready(Ok(read));
                    }
                }
            }
        }
    }

    /// Returns the number of decrypted bytes that have not been taken from `session` yet.
    fn process_records(&self, cx: &mut Context<'_>, session: &mut Connection) -> io::Result<usize> {
        let processed = session.process_new_packets();
        // Try to send the alerts and replies that rustls generated. The next write flushes any remainder.
        let _ = self.poll_flush(cx, session);
        let state = processed.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        Ok(state.plaintext_bytes_to_read())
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
        let Self {
            tcp: _,
            session,
            taken: unfinished_write,
            made_progress: _,
            received,
            buffers,
            input_bytes,
            bytes_since_plaintext: _,
            _session_memory,
        } = self;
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
                    // This read has also made rustls shrink its input buffer.
                    buffers.borrow_mut().resize(0);
                    input_bytes.set(0);
                    return received.get().is_between_records() && unfinished_write.get() == 0;
                }
                Ok(0) | Err(_) => break,
            }
        }
        false
    }
}

fn awaits_client_hello(session: &Connection) -> bool {
    matches!(session, Connection::Server(_)) && session.protocol_version().is_none()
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

impl Read for EmptySocket {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(ErrorKind::WouldBlock.into())
    }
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
