//! Runs a client connection as a task that can be closed to free its memory.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use pin_project_lite::pin_project;

use super::{
    accounts::{ACCOUNTS, AccountId, RUNNING_TASK, RunningTask},
    ledger::Kind,
    pressure::refuses_growth,
    reservation::Reservation,
    worker::{CLOSED_CONNECTIONS, relieve_critical_pressure},
};

/// The estimated memory of a connection in addition to its future. It covers tokio's task, the socket's registration,
/// the client's state and its timer.
const STATE_BYTES: usize = 1_280;

pin_project! {
    struct ConnectionTask<F> {
        // It is `None` once the connection has been closed for its memory.
        #[pin]
        connection: Option<F>,
        registration: Registration,
    }
}

/// Reserves a connection's state, and removes its account on drop.
struct Registration {
    _state: Reservation,
    account: Option<AccountId>,
}

/// Ends a poll even if the connection panics, and stores the account that the poll may have opened.
struct RunningGuard<'a>(&'a mut Registration);

/// Spawns the task of a client connection. The buffers that the task reserves belong to this connection. If the node needs
/// their memory, the future is dropped, and [`is_closing_connection`](super::is_closing_connection) is true meanwhile.
#[inline]
pub fn spawn_connection<F: Future<Output = ()> + 'static>(connection: F) {
    let state = Reservation::new(Kind::Connections, size_of::<F>() + STATE_BYTES);
    let registration = Registration { _state: state, account: None };
    tokio::task::spawn_local(ConnectionTask { connection: Some(connection), registration });
}

impl<F: Future<Output = ()>> Future for ConnectionTask<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut this = self.project();
        let before = this.registration.account.map_or(Some(0), buffered_bytes);
        if let (Some(before), Some(connection)) = (before, this.connection.as_mut().as_pin_mut()) {
            let polled = {
                let _running = this.registration.run_as(RunningTask::Connection(this.registration.account));
                connection.poll(cx)
            };
            let may_continue = this.registration.account.is_none_or(|id| record_poll(id, before, cx));
            if may_continue || polled.is_ready() {
                relieve_critical_pressure();
                return polled;
            }
        }
        let _closing = this.registration.run_as(RunningTask::ClosingConnection);
        this.connection.set(None);
        CLOSED_CONNECTIONS.set(CLOSED_CONNECTIONS.get() + 1);
        Poll::Ready(())
    }
}

/// Returns `None` if the connection must close.
fn buffered_bytes(id: AccountId) -> Option<usize> {
    ACCOUNTS.with_borrow_mut(|accounts| {
        accounts.get(id).filter(|own| !own.must_close).map(|own| own.total_bytes())
    })
}

/// Stores the task's waker in its account. Returns `false` if the connection has buffered more than `before` although memory
/// is exhausted. Closing other connections is too slow then, because their tasks must run first.
fn record_poll(id: AccountId, before: usize, cx: &Context<'_>) -> bool {
    ACCOUNTS.with_borrow_mut(|accounts| {
        accounts.get(id).is_none_or(|account| {
            account.waker.get_or_insert_with(|| cx.waker().clone());
            account.total_bytes() <= before || !refuses_growth()
        })
    })
}

impl Registration {
    #[inline]
    fn run_as(&mut self, task: RunningTask) -> RunningGuard<'_> {
        RUNNING_TASK.set(task);
        RunningGuard(self)
    }
}

impl Drop for RunningGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        if let RunningTask::Connection(account) = RUNNING_TASK.replace(RunningTask::Shared) {
            self.0.account = account;
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(id) = self.account {
            // The accounts no longer exist while the thread exits.
            let _ = ACCOUNTS.try_with(|accounts| accounts.borrow_mut().remove(id));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, future::pending, rc::Rc, task::Waker, time::Duration};

    use tokio::task::{LocalSet, yield_now};

    use super::*;
    use crate::memory::accounts::is_closing_connection;

    /// Records on drop whether its connection was closed for memory.
    struct Witness(Kind, Rc<RefCell<Vec<(Kind, bool)>>>);

    impl Drop for Witness {
        fn drop(&mut self) {
            self.1.borrow_mut().push((self.0, is_closing_connection()));
        }
    }

    #[tokio::test]
    async fn only_connections_that_buffer_client_data_are_closed() {
        let dropped = Rc::new(RefCell::new(Vec::new()));
        let test = async {
            for kind in [Kind::Requests, Kind::Bodies, Kind::Cache] {
                let witness = Witness(kind, Rc::clone(&dropped));
                spawn_connection(async move {
                    let _held = (witness, Reservation::new(kind, 64 << 10));
                    pending::<()>().await;
                });
            }
            yield_now().await;
            let wakers = ACCOUNTS.with_borrow_mut(|all| all.select_for_closing(usize::MAX, Duration::ZERO));
            wakers.into_iter().for_each(Waker::wake);
            yield_now().await;
            assert_eq!(*dropped.borrow(), [(Kind::Bodies, true)]);
            assert_eq!(ACCOUNTS.with_borrow(|all| all.total_bytes()), 0);
            assert!(!is_closing_connection());
        };
        LocalSet::new().run_until(test).await;
    }
}
