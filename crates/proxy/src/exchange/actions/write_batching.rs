//! Lets a worker's other ready requests run before a request writes to a socket.
//!
//! A busy worker then runs the policies of many requests, followed by their writes, instead of alternating between its own
//! code and the kernel's. That takes more instructions but less CPU time. A request that is alone continues immediately,
//! without a system call.

use std::{
    future::{Future, poll_fn},
    task::Poll,
};

/// Moves the task to the end of the run queue. Unlike `tokio::task::yield_now`, this does not wait for a poll of the sockets.
pub(crate) fn yield_to_ready_tasks() -> impl Future<Output = ()> {
    let mut has_yielded = false;
    poll_fn(move |cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}
