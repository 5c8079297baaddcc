//! The copy buffer and splice pipes that a worker's TCP relays and spliced bodies share.
//!
//! Neither the buffer nor a pooled pipe carries data from one use to the next.

use std::{
    cell::{Cell, RefCell},
    io::{self, ErrorKind},
    os::fd::OwnedFd,
    task::{Context, Poll, ready},
};

use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use tokio::{io::Interest, net::TcpStream};

use crate::{
    memory::{Kind, Reservation, pressure::Relief},
    worker::{
        descriptors::{Descriptors, UsedDescriptors},
        reuse::Reusable,
    },
};

/// The size of the shared copy buffer.
pub(crate) const COPY_BUFFER_BYTES: usize = 16 << 10;
/// The pipe capacity to request from the kernel.
pub(crate) const PIPE_CAPACITY_BYTES: usize = 256 << 10;
/// Maximum number of idle pipes per worker. Each pipe uses two file descriptors.
const IDLE_PIPES_MAX: usize = 16;
const SPLICE_FLAGS: SpliceFlags = SpliceFlags::NONBLOCK.union(SpliceFlags::MOVE);

/// The buffer and the pipe pool that a worker's relays share.
#[derive(Debug)]
pub(crate) struct RelayBuffers {
    pub(crate) buffer: RefCell<Box<[u8]>>,
    pipes: RefCell<Vec<Pipe>>,
    /// The number of pipes that HTTP bodies are using.
    pub(crate) spliced_bodies: Cell<usize>,
}

#[derive(Debug)]
pub(crate) struct Pipe {
    read: OwnedFd,
    write: OwnedFd,
    /// The number of bytes in the pipe.
    buffered: usize,
    /// Covers the bytes that a write has left in the pipe. Bytes that pass straight through are never reserved.
    memory: Reservation,
    _used: UsedDescriptors,
}

impl Pipe {
    fn open() -> io::Result<Self> {
        let used = UsedDescriptors::new(2);
        if Descriptors::are_scarce() || Relief::Shrink.is_needed() {
            // Open no pipe while descriptors or memory are scarce. The caller then copies through a buffer
            // instead of using splice(2).
            return Err(ErrorKind::QuotaExceeded.into());
        }
        let (read, write) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        // Ignore errors, because a smaller pipe only means more splice calls.
        let _ = fcntl_setpipe_size(&write, PIPE_CAPACITY_BYTES);
        Ok(Self { read, write, buffered: 0, memory: Reservation::empty(Kind::Pipes), _used: used })
    }

    /// Moves up to `bytes_max` bytes that a socket has received into the pipe, and returns their number. The caller must
    /// call [`Self::poll_splice_to_socket`] before it yields, so that the remaining bytes are reserved.
    pub(crate) fn splice_from_socket(&mut self, from: &TcpStream, bytes_max: usize) -> io::Result<usize> {
        let moved = from.try_io(Interest::READABLE, || {
            Ok(splice(from, None, &self.write, None, bytes_max, SPLICE_FLAGS)?)
        })?;
        self.buffered += moved;
        Ok(moved)
    }

    /// Moves some of the pipe's bytes to a socket, and returns their number.
    pub(crate) fn poll_splice_to_socket(
        &mut self,
        cx: &mut Context<'_>,
        to: &TcpStream,
    ) -> Poll<io::Result<usize>> {
        let moved = self.poll_splice(cx, to);
        if let Poll::Ready(Ok(moved)) = moved {
            self.buffered -= moved;
        }
        self.memory.resize(self.buffered);
        moved
    }

    fn poll_splice(&self, cx: &mut Context<'_>, to: &TcpStream) -> Poll<io::Result<usize>> {
        loop {
            let moved = to.try_io(Interest::WRITABLE, || {
                Ok(splice(&self.read, None, to, None, self.buffered, SPLICE_FLAGS)?)
            });
            match moved {
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    ready!(to.poll_write_ready(cx))?;
                }
                moved => return Poll::Ready(moved),
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.buffered == 0
    }
}

impl Reusable for Pipe {
    fn is_reusable(&self) -> bool {
        self.is_empty()
    }
}

impl RelayBuffers {
    pub(crate) fn new() -> Self {
        Self {
            buffer: RefCell::new(vec![0; COPY_BUFFER_BYTES].into()),
            pipes: RefCell::default(),
            spliced_bodies: Cell::new(0),
        }
    }

    /// Takes an empty pipe from the pool, or opens a new pipe.
    pub(crate) fn take_or_open_pipe(&self) -> io::Result<Pipe> {
        match self.pipes.borrow_mut().pop() {
            Some(pipe) => Ok(pipe),
            None => Pipe::open(),
        }
    }

    /// Closes the pooled pipes.
    pub(crate) fn close_idle_pipes(&self) {
        self.pipes.borrow_mut().clear();
    }

    /// Keeps a pipe for another transfer, or closes the pipe if it is not empty.
    pub(crate) fn return_pipe_to_pool(&self, pipe: Pipe) {
        let mut pipes = self.pipes.borrow_mut();
        if pipes.len() < IDLE_PIPES_MAX && pipe.is_reusable() {
            pipes.push(pipe);
        }
    }
}
