//! The owner of the node's memory.
//!
//! Everything that traffic makes the node allocate holds a [`Reservation`], directly or through a [`ReservedVec`]. A
//! reservation states what is allocated now, or the best estimate of that, and not what a limit would allow.
//! A chunk of a body
//! carries its own reservation ([`reserve_chunk`]), so the chunk stays counted in the queues of `h2` and `quinn-proto`.
//!
//! [`pressure`] compares the sum with the limit, and decides which new work is refused. If that is not enough,
//! [`WorkerMemory`] closes the connections whose buffers are largest and oldest. A buffer belongs to the connection whose
//! task has reserved it, so every client connection must be started with [`spawn_connection`].

mod accounts;
mod connection;
mod ledger;
mod limit;
pub mod pressure;
mod reservation;
mod worker;

pub(crate) use self::ledger::add as add_to_ledger;
pub use self::{
    accounts::is_closing_connection,
    connection::spawn_connection,
    ledger::Kind,
    limit::memory_max,
    reservation::{Reservation, ReservedVec, SMALL_BUFFER_BYTES, reserve_chunk},
    worker::{CLOSED_FOR_MEMORY_REASON, WorkerMemory},
};
