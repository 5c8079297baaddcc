//! The owner of the node's memory.
//!
//! The node measures the memory that it uses, and [`pressure`] compares the result with the limit. Everything that traffic
//! makes the node allocate also holds a [`Reservation`], directly or through a [`ReservedVec`]. Reservations update the
//! result between two measurements, and show which connection holds the memory.
//!
//! A reservation states what is allocated now, or the best estimate of that, and not what a limit would allow. A chunk of a
//! body carries its own reservation ([`reserve_chunk`]), so the chunk stays counted in the queues of `h2` and `quinn-proto`.
//!
//! If cheaper relief is not enough, [`WorkerMemory`] closes the connections whose buffers are largest and oldest. A buffer
//! belongs to the connection whose task has reserved it, so every client connection must be started with [`spawn_connection`].

mod accounts;
mod allocator;
mod ceiling;
mod claim;
mod connection;
mod ledger;
mod limit;
mod meter;
mod monitor;
pub mod pressure;
mod reservation;
mod worker;

pub(crate) use self::ledger::add as add_to_ledger;
pub use self::{
    accounts::is_closing_connection,
    allocator::register_allocator,
    ceiling::{Ceiling, WorkError},
    claim::{Claim, MemoryShortage},
    connection::spawn_connection,
    ledger::{Kind, used_bytes},
    limit::memory_max,
    reservation::{Reservation, ReservedVec, SMALL_BUFFER_BYTES, reserve_chunk},
    worker::{CLOSED_FOR_MEMORY_REASON, WorkerMemory, is_full_of_quiet_requests, worker_part},
};
