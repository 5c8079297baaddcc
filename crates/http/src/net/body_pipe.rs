//! Moves an HTTP body from one unencrypted connection to another with splice(2), so that it is not copied through the process.

use std::{
    io,
    task::{Context, Poll},
};

use tokio::net::TcpStream;

use crate::{
    memory::pressure,
    worker::{
        Worker,
        copying::{PIPE_CAPACITY_BYTES, Pipe, RelayBuffers},
    },
};

/// Maximum number of bodies that a worker splices at a time. Further bodies are copied, because thousands of slow downloads would
/// otherwise hold two more file descriptors each.
const SPLICED_BODIES_MAX: usize = 16;

/// A pipe that one body uses until it has been sent.
#[derive(Debug)]
pub struct BodyPipe<'a> {
    /// The pipe, which is taken only on drop.
    pipe: Option<Pipe>,
    pool: &'a RelayBuffers,
}

impl<'a> BodyPipe<'a> {
    /// Returns `None` if the worker has no pipe to spare.
    pub fn take(worker: &'a Worker) -> Option<Self> {
        let pool = &worker.copying;
        if pool.spliced_bodies.get() == SPLICED_BODIES_MAX {
            return None;
        }
        let pipe = pool.take_or_open_pipe().ok()?;
        pool.spliced_bodies.update(|count| count + 1);
        Some(Self { pipe: Some(pipe), pool })
    }

    /// Moves up to `bytes_max` received bytes into the pipe, and returns their number. The caller must then call
    /// [`Self::poll_write`] until the pipe is empty.
    ///
    /// Returns 0 if nothing has arrived, and also at EOF or after an error. An ordinary read of `from` shows which it is.
    pub fn fill(&mut self, cx: &mut Context<'_>, from: &TcpStream, bytes_max: u64) -> usize {
        let bytes_max = bytes_max.min(PIPE_CAPACITY_BYTES.min(pressure::read_bytes_max()) as u64) as usize;
        match (from.poll_read_ready(cx), &mut self.pipe) {
            (Poll::Ready(Ok(())), Some(pipe)) => pipe.splice_from_socket(from, bytes_max).unwrap_or(0),
            _ => 0,
        }
    }

    /// Writes some of the pipe's bytes, and returns their number.
    pub fn poll_write(&mut self, cx: &mut Context<'_>, to: &TcpStream) -> Poll<io::Result<usize>> {
        self.pipe.as_mut().map_or(Poll::Ready(Ok(0)), |pipe| pipe.poll_splice_to_socket(cx, to))
    }

    /// Returns whether all bytes have been written.
    pub fn is_empty(&self) -> bool {
        self.pipe.as_ref().is_none_or(Pipe::is_empty)
    }
}

impl Drop for BodyPipe<'_> {
    fn drop(&mut self) {
        self.pool.spliced_bodies.update(|count| count - 1);
        if let Some(pipe) = self.pipe.take() {
            self.pool.return_pipe_to_pool(pipe);
        }
    }
}
