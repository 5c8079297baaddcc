//! The rule for connections and buffers that pass from one client to another: no byte of the earlier use may remain.
//!
//! A connection or a pipe is kept only if it is [`Reusable`]. A buffer that connections share is a [`SharedBuffer`], which can
//! only be borrowed empty. `upstream/reuse_tests.rs` tests both with random splits, errors, cancellations and memory limits.

use std::{
    cell::{RefCell, RefMut},
    io::ErrorKind,
};

use bytes::BytesMut;
use tokio::net::TcpStream;

/// A socket, protocol layer or pipe that can be checked for leftover bytes before another client uses it.
pub trait Reusable {
    /// Returns true if neither this value nor the connection that it wraps has buffered bytes, EOF or an
    /// error in either direction.
    ///
    /// The check may consume a leftover byte, so the caller must drop the value if the result is false.
    /// Implementations destructure `self` without `..`, so that adding a field fails to compile until the
    /// field is checked here.
    fn is_reusable(&self) -> bool;
}

impl Reusable for TcpStream {
    /// Checks that the socket has no unread data, EOF or error. Makes a system call only if the socket was
    /// reported as readable.
    fn is_reusable(&self) -> bool {
        matches!(self.try_read(&mut [0]), Err(error) if error.kind() == ErrorKind::WouldBlock)
    }
}

/// A buffer that all connections of a worker use in turn.
#[derive(Debug, Default)]
pub struct SharedBuffer<B = Vec<u8>>(RefCell<B>);

/// A buffer that can be emptied before another client uses it.
pub trait ClearableBuffer {
    /// Removes all content, and keeps the allocation.
    fn clear(&mut self);
}

impl ClearableBuffer for Vec<u8> {
    fn clear(&mut self) {
        self.clear();
    }
}

impl ClearableBuffer for BytesMut {
    fn clear(&mut self) {
        self.clear();
    }
}

impl<B: ClearableBuffer> SharedBuffer<B> {
    /// Borrows the buffer, which is empty. It is cleared here and not after each use, because a use that fails or panics
    /// leaves another connection's bytes behind.
    pub fn borrow_empty(&self) -> RefMut<'_, B> {
        let mut buffer = self.0.borrow_mut();
        buffer.clear();
        buffer
    }
}
