//! A socket that several parts look at: one reads, one writes, one only wants to know whether the other side is gone.
//!
//! Job: tokio's own reading and writing by shared reference, and [`Watch`]. Invariants: a piece that did not fill the
//! buffer, or was not taken whole, costs no second system call to find that there is no more; whoever waits is woken
//! by the driver of its own thread, so nothing becomes ready between a call and the note that it did not suffice.
//! Neighbours: `buffers`, `sending` and `relay` read and write, `reader` and `relay` watch.

use std::{
    future::Future,
    io::{self, ErrorKind, IoSlice},
    os::fd::AsFd,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::BufMut;
use futures_util::FutureExt;
use rustix::net::{SendFlags, Shutdown, send, shutdown};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::Interest,
    net::{TcpSocket, TcpStream},
};

use crate::proxy::worker::{
    descriptors::{Descriptors, Used},
    reuse::SharedBuffer,
};

/// Several pieces of so many bytes together are copied into one: a copy of a few kilobytes costs less than the
/// kernel's work for a list of pieces.
const COPIED_MAX: usize = 4 << 10;

/// When a quiet connection shows that it lives. Load balancers on the way forget one after minutes: Azure's after four.
pub(crate) const KEEPALIVE: TcpKeepalive = TcpKeepalive::new().with_time(Duration::from_secs(120));

/// Whether the other side is gone for good: it reset the connection, or was silent for longer than the system waits.
/// For as long as nobody reads, which would tell as well; a mere end is only heard by reading. Nothing is registered
/// or allocated before the first question.
pub(crate) struct Watch<'a> {
    pub(crate) tcp: &'a TcpStream,
    state: WatchState<'a>,
}

enum WatchState<'a> {
    Asleep,
    Watching(Pin<Box<dyn Future<Output = ()> + 'a>>),
    Gone(ErrorKind),
}

// === impl Watch ===

impl<'a> Watch<'a> {
    pub(crate) fn new(tcp: &'a TcpStream) -> Self {
        Self { tcp, state: WatchState::Asleep }
    }

    /// Why it is gone; if it is not, the task is woken when it is. A broken pipe: its end came before that.
    pub(crate) fn gone(&mut self, cx: &mut Context<'_>) -> Option<ErrorKind> {
        let tcp = self.tcp;
        if matches!(self.state, WatchState::Asleep) {
            // An error of waiting would be the runtime's end.
            self.state = WatchState::Watching(Box::pin(async { drop(tcp.ready(Interest::ERROR).await) }));
        }
        if let WatchState::Watching(error) = &mut self.state
            && error.as_mut().poll(cx).is_ready()
        {
            // None is left if writing has met it, and told.
            let error = tcp.take_error().ok().flatten();
            self.state = WatchState::Gone(error.map_or(ErrorKind::BrokenPipe, |error| error.kind()));
        }
        match self.state {
            WatchState::Gone(reason) => Some(reason),
            WatchState::Asleep | WatchState::Watching(_) => None,
        }
    }
}

// === opening ===

/// Has the last packet of the handshake wait for the first bytes, up to 200 ms: a tenth of what a short connection costs.
pub(crate) fn defer_handshake(socket: &TcpSocket) {
    // Where the system does not know the option, the packet leaves at once.
    let _ = SockRef::from(socket).set_tcp_quickack(false);
}

/// Sends that packet now, unless bytes have taken it along: the server may speak first. Its first response is acknowledged at once.
pub(crate) fn finish_handshake(tcp: &TcpStream) {
    let _ = tcp.set_quickack(true);
}

/// Has the system probe a connection that this side has opened, see [`KEEPALIVE`].
pub(crate) fn keep_alive(tcp: &TcpStream) {
    // It fails for a connection that is gone, which its next use finds out.
    let _ = SockRef::from(tcp).set_tcp_keepalive(&KEEPALIVE);
}

// === reading and writing ===

/// Reads some of what is there; 0: the other side has ended.
pub(crate) fn poll_read(
    tcp: &TcpStream,
    cx: &mut Context<'_>,
    buffer: &mut impl BufMut,
) -> Poll<io::Result<usize>> {
    loop {
        ready!(tcp.poll_read_ready(cx))?;
        let room = buffer.chunk_mut().len();
        match tcp.try_read_buf(buffer) {
            Ok(read) => {
                if (1..room).contains(&read) {
                    mark_spent(tcp, Interest::READABLE);
                }
                return Poll::Ready(Ok(read));
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Poll::Ready(Err(error)),
        }
    }
}

/// Writes some of these bytes.
pub(crate) fn poll_write(tcp: &TcpStream, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
    poll_send(tcp, cx, bytes, SendFlags::empty())
}

/// Writes some of these pieces; a few small ones are put together in `scratch`.
pub(crate) fn poll_write_pieces(
    tcp: &TcpStream,
    cx: &mut Context<'_>,
    pieces: &[IoSlice<'_>],
    scratch: &SharedBuffer,
) -> Poll<io::Result<usize>> {
    let mut full = pieces.iter().filter(|piece| !piece.is_empty());
    if let (Some(only), None) = (full.next(), full.next()) {
        return poll_write(tcp, cx, only);
    }
    if pieces.iter().map(|piece| piece.len()).sum::<usize>() <= COPIED_MAX {
        let mut scratch = scratch.borrow_empty();
        pieces.iter().for_each(|piece| scratch.extend_from_slice(piece));
        return poll_write(tcp, cx, &scratch);
    }
    loop {
        ready!(tcp.poll_write_ready(cx))?;
        match tcp.try_write_vectored(pieces) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            written => return Poll::Ready(written),
        }
    }
}

/// Writes some of the last pieces, and ends this direction if that was all of a few: they and the end are one packet then.
pub(crate) fn poll_write_last(
    tcp: &TcpStream,
    cx: &mut Context<'_>,
    pieces: &[IoSlice<'_>],
    scratch: &SharedBuffer,
) -> Poll<io::Result<usize>> {
    if pieces.iter().map(|piece| piece.len()).sum::<usize>() > COPIED_MAX {
        return poll_write_pieces(tcp, cx, pieces, scratch);
    }
    let mut scratch = scratch.borrow_empty();
    pieces.iter().for_each(|piece| scratch.extend_from_slice(piece));
    let written = ready!(poll_write_before_end(tcp, cx, &scratch))?;
    if written == scratch.len() {
        // A receiver that is gone needs no end.
        let _ = shutdown(tcp, Shutdown::Write);
    }
    Poll::Ready(Ok(written))
}

/// Like [`poll_write`], but the bytes wait for the end of this direction, which must follow at once.
pub(crate) fn poll_write_before_end(
    tcp: &TcpStream,
    cx: &mut Context<'_>,
    bytes: &[u8],
) -> Poll<io::Result<usize>> {
    poll_send(tcp, cx, bytes, SendFlags::MORE)
}

fn poll_send(
    tcp: &TcpStream,
    cx: &mut Context<'_>,
    bytes: &[u8],
    flags: SendFlags,
) -> Poll<io::Result<usize>> {
    loop {
        ready!(tcp.poll_write_ready(cx))?;
        match tcp.try_io(Interest::WRITABLE, || Ok(send(tcp, bytes, flags | SendFlags::NOSIGNAL)?)) {
            Ok(written) => {
                if (1..bytes.len()).contains(&written) {
                    mark_spent(tcp, Interest::WRITABLE);
                }
                return Poll::Ready(Ok(written));
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Poll::Ready(Err(error)),
        }
    }
}

/// Waits until the system has sent all that was written, or cannot; not while descriptors are scarce. For the end of a connection:
/// writing is slow afterwards.
pub(crate) async fn all_sent(tcp: &TcpStream) {
    if Descriptors::are_scarce() {
        return;
    }
    let _counted = Used::new(1);
    // It is writable only then. A second descriptor, because the runtime believes the first one is already.
    let second = SockRef::from(tcp).set_tcp_notsent_lowat(1).and_then(|()| tcp.as_fd().try_clone_to_owned());
    if let Ok(second) = second.and_then(|second| TcpStream::from_std(second.into())) {
        drop(second.writable().await);
    }
}

/// Whether the other side is known to have ended in good order, behind what is still to be read. No system call.
pub(crate) fn has_ended(tcp: &TcpStream) -> bool {
    let ready = tcp.ready(Interest::READABLE | Interest::ERROR).now_or_never();
    matches!(ready, Some(Ok(ready)) if ready.is_read_closed() && !ready.is_error())
}

/// Notes that the system must tell of more before it is worth asking it.
fn mark_spent(tcp: &TcpStream, interest: Interest) {
    let _ = tcp.try_io(interest, || io::Result::<()>::Err(ErrorKind::WouldBlock.into()));
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::{io::AsyncReadExt, net::TcpListener};

    use super::*;

    #[tokio::test]
    async fn not_all_is_sent_until_the_other_side_has_room_for_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let receiver = TcpSocket::new_v4().unwrap();
        receiver.set_recv_buffer_size(4 << 10).unwrap();
        let mut receiver = receiver.connect(listener.local_addr().unwrap()).await.unwrap();
        let (sender, _) = listener.accept().await.unwrap();
        sender.writable().await.unwrap();
        // More than the receiver has room for, and less than the sender has.
        let written = sender.try_write(&[0; 64 << 10]).unwrap();
        let mut all_sent = pin!(all_sent(&sender));
        for _ in 0..10 {
            assert!(all_sent.as_mut().now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        receiver.read_exact(&mut vec![0; written]).await.unwrap();
        all_sent.await;
    }
}
