//! Sends the start of a file in memory from a pipe that references its pages.
//!
//! `sendfile` looks up every 4 KiB page of such a file for each response. `tee` only duplicates the pipe's page
//! references, which saves about a fifth of the CPU time of a 1 MiB response.

use std::{cell::Cell, fs::File, io, os::fd::OwnedFd};

use parking_lot::Mutex;
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice, tee};
use tokio::{
    io::Interest,
    net::TcpStream,
    sync::{Semaphore, SemaphorePermit},
};

use crate::worker::descriptors::UsedDescriptors;

/// The largest pipe that Linux grants to an unprivileged process by default.
const PIPE_BYTES: usize = 1 << 20;

/// Limits the pipes of all files and workers together. By default Linux allows a user 64 MiB of pipes, and TCP relays need
/// pipes too.
static PIPE_PERMITS: Semaphore = Semaphore::const_new(24);

/// Limits the pipes of files, so that permits remain for the workers.
static FILE_PERMITS: Semaphore = Semaphore::const_new(8);

thread_local! {
    /// The worker's pipe between a [`PagePipe`] and a socket. It is stored here only while it is empty, so that no client
    /// receives the rest of another response.
    static EMPTY_PIPE: Cell<Option<Pipe>> = const { Cell::new(None) };
}

/// A pipe that holds the start of a file, and is never consumed.
#[derive(Debug)]
pub(super) struct PagePipe {
    pipe: Pipe,
    _permit: SemaphorePermit<'static>,
}

#[derive(Debug)]
struct Pipe {
    reader: OwnedFd,
    writer: OwnedFd,
    /// The mutex is never locked. It only allows the guard to be shared between threads.
    _descriptors: Mutex<UsedDescriptors>,
    _permit: SemaphorePermit<'static>,
}

impl Pipe {
    fn new() -> Option<Self> {
        let _permit = PIPE_PERMITS.try_acquire().ok()?;
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).ok()?;
        fcntl_setpipe_size(&writer, PIPE_BYTES).ok()?;
        Some(Self { reader, writer, _descriptors: Mutex::new(UsedDescriptors::new(2)), _permit })
    }
}

impl PagePipe {
    /// Returns `None` if no pipe is available.
    pub(super) fn new(file: &File) -> Option<Self> {
        let (_permit, pipe) = (FILE_PERMITS.try_acquire().ok()?, Pipe::new()?);
        splice(file, Some(&mut 0), &pipe.writer, None, PIPE_BYTES, SpliceFlags::NONBLOCK).ok()?;
        Some(Self { pipe, _permit })
    }

    /// Sends up to `count` bytes from the start of the file. Returns `None` if no pipe is available to this worker.
    pub(super) fn try_send(&self, tcp: &TcpStream, count: usize) -> Option<io::Result<usize>> {
        let pipe = EMPTY_PIPE.take().or_else(Pipe::new)?;
        let queued = tee(&self.pipe.reader, &pipe.writer, count, SpliceFlags::NONBLOCK).ok()?;
        let sent = tcp.try_io(Interest::WRITABLE, || {
            Ok(splice(&pipe.reader, None, tcp, None, queued, SpliceFlags::NONBLOCK)?)
        });
        if matches!(sent, Ok(sent) if sent == queued) {
            EMPTY_PIPE.set(Some(pipe));
        }
        Some(sent)
    }
}
