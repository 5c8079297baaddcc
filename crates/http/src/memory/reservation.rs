//! The reservation, and the buffers that hold one.

use std::{
    ops::Deref,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use bytes::Bytes;

use super::{
    accounts::{self, AccountId, Purpose},
    ledger::{self, Kind},
    pressure::{self, Relief},
};

/// A request holds only a few buffers below this size, so they are part of the estimate of its state. This keeps
/// allocations and bookkeeping away from small requests.
pub const SMALL_BUFFER_BYTES: usize = 4 << 10;

/// The unused capacity of a large vector beyond this size is assumed to be untouched, and so not to occupy memory.
const TOUCHED_SPARE_BYTES_MAX: usize = 32 << 10;

/// A copy of a vector of at most this size cannot take the node from one step of relief past the next.
const UNCHECKED_VECTOR_BYTES_MAX: usize = 64 << 10;

/// The length of the large vectors that workers are extending right now, so that two workers do not count on the same free memory.
static GROWING_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Counts bytes against the node's memory limit until it is dropped.
#[derive(Debug)]
pub struct Reservation {
    bytes: usize,
    /// The connection that is closed to get this memory back.
    account: Option<AccountId>,
    kind: Kind,
    purpose: Purpose,
}

/// A vector of bytes whose reservation follows its size.
#[derive(Debug)]
pub struct ReservedVec {
    bytes: Vec<u8>,
    memory: Reservation,
}

struct ReservedChunk {
    bytes: Bytes,
    _memory: Reservation,
}

impl Reservation {
    /// Creates a reservation of no bytes.
    #[inline]
    pub const fn empty(kind: Kind) -> Self {
        Self { bytes: 0, account: None, kind, purpose: Purpose::Transfer }
    }

    /// Reserves memory that is already allocated, or that cannot be refused.
    #[inline]
    pub fn new(kind: Kind, bytes: usize) -> Self {
        let mut reservation = Self::empty(kind);
        reservation.resize(bytes);
        reservation
    }

    /// Like [`Self::new`], but reserves nothing for a buffer below [`SMALL_BUFFER_BYTES`].
    #[inline]
    pub fn unless_small(kind: Kind, bytes: usize) -> Self {
        Self::new(kind, if bytes < SMALL_BUFFER_BYTES { 0 } else { bytes })
    }

    /// Reserves the memory of a complete request head, unless the head is small. Only an unusually large head is a reason to
    /// close its connection, because an ordinary request may wait for its service for a long time.
    #[inline]
    pub fn for_head(bytes: usize) -> Self {
        let kind = if bytes >= accounts::CLOSED_STANDBY_BYTES_MIN { Kind::Heads } else { Kind::Requests };
        Self::unless_small(kind, bytes)
    }

    /// Returns the reserved bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the reserved bytes.
    #[inline]
    pub fn resize(&mut self, bytes: usize) {
        if bytes | self.bytes == 0 {
            return;
        }
        ledger::add(self.kind, bytes.wrapping_sub(self.bytes).cast_signed());
        if self.kind.is_client_data() {
            self.account = accounts::rebook(self.account, self.purpose, self.bytes, bytes);
        }
        self.bytes = bytes;
    }

    /// Records that the reserved memory now holds new data, so that its connection does not count as stalled.
    pub fn mark_progress(&mut self) {
        let bytes = self.bytes;
        self.resize(0);
        self.purpose = Purpose::Transfer;
        self.resize(bytes);
    }

    /// Records that the memory is only kept while a service works, so that the wait does not count as a stall. That holds until
    /// [`Self::mark_progress`].
    pub fn put_on_standby(&mut self) {
        if self.account.is_some() {
            accounts::rebook(self.account, self.purpose, self.bytes, 0);
            self.account = accounts::rebook(self.account, Purpose::Standby, 0, self.bytes);
        }
        self.purpose = Purpose::Standby;
    }

    /// Like [`Self::resize`], but reserves nothing for a buffer below [`SMALL_BUFFER_BYTES`].
    #[inline]
    pub fn resize_unless_small(&mut self, bytes: usize) {
        self.resize(if bytes < SMALL_BUFFER_BYTES { 0 } else { bytes });
    }

    /// Changes the reserved bytes. Returns `false`, and changes nothing, if the reservation's kind would exceed its share
    /// of the node's memory.
    #[must_use]
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes);
        let fits =
            more == 0 || self.kind.reserved_bytes().saturating_add(more) <= pressure::share_of(self.kind);
        if fits {
            self.resize(bytes);
        }
        fits
    }

    /// Reserves memory within the share of its kind, or else memory that the node can spare without needing `relief`.
    pub fn within_share_or_below(kind: Kind, bytes: usize, relief: Relief) -> Option<Self> {
        let mut reservation = Self::empty(kind);
        if reservation.try_resize(bytes) {
            return Some(reservation);
        }
        (bytes <= relief.bytes_until_needed()).then(|| Self::new(kind, bytes))
    }

    /// Returns `bytes` in a form that holds this reservation until its last slice is dropped.
    pub fn attach_to(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ReservedChunk { bytes, _memory: self })
    }
}

impl Drop for Reservation {
    #[inline]
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl ReservedVec {
    /// Creates an empty vector.
    #[inline]
    pub const fn new(kind: Kind) -> Self {
        Self { bytes: Vec::new(), memory: Reservation::empty(kind) }
    }

    /// Reserves the memory of an existing vector.
    #[inline]
    pub fn from_vec(kind: Kind, bytes: Vec<u8>) -> Self {
        Self { memory: Reservation::new(kind, occupied_bytes(&bytes)), bytes }
    }

    /// Applies [`Reservation::put_on_standby`] to the vector's memory.
    #[must_use]
    pub fn on_standby(mut self) -> Self {
        self.memory.put_on_standby();
        self
    }

    /// Appends bytes.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.edit(|own| own.extend_from_slice(bytes));
    }

    /// Appends bytes if the node has memory for them. Returns whether the bytes were appended.
    ///
    /// A second copy of the result must fit too, because a vector is copied when it grows, and often again when it is used.
    #[must_use]
    pub fn try_extend_from_slice(&mut self, bytes: &[u8]) -> bool {
        let length = self.bytes.len() + bytes.len();
        let is_within_share = self.memory.try_resize(self.memory.bytes.max(length));
        if is_within_share && length <= UNCHECKED_VECTOR_BYTES_MAX {
            self.extend_from_slice(bytes);
            return true;
        }
        let relief = if is_within_share { Relief::Refuse } else { Relief::Degrade };
        let fits = GROWING_BYTES.fetch_add(length, Relaxed) + length <= relief.bytes_until_needed();
        // Appending nothing takes back the reservation that was made above.
        self.extend_from_slice(if fits { bytes } else { &[] });
        GROWING_BYTES.fetch_sub(length, Relaxed);
        fits
    }

    /// Changes the vector in any way, and then adjusts the reservation.
    #[inline]
    pub fn edit<T>(&mut self, change: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        let result = change(&mut self.bytes);
        self.memory.resize(occupied_bytes(&self.bytes));
        result
    }

    /// Moves the bytes and their reservation out, and leaves an empty vector.
    #[inline]
    pub fn take(&mut self) -> Self {
        std::mem::replace(self, Self::new(self.memory.kind))
    }

    /// Returns the bytes, which stay reserved until their last clone is dropped.
    #[inline]
    pub fn freeze(self) -> Bytes {
        if self.bytes.is_empty() { Bytes::new() } else { Bytes::from_owner(self) }
    }
}

#[inline]
fn occupied_bytes(bytes: &Vec<u8>) -> usize {
    bytes.capacity().min(bytes.len() + TOUCHED_SPARE_BYTES_MAX)
}

impl Deref for ReservedVec {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl AsRef<[u8]> for ReservedVec {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Attaches a reservation to a newly allocated chunk of a body, unless the chunk is small. The memory stays reserved
/// until the last slice of the chunk is dropped.
#[inline]
pub fn reserve_chunk(chunk: impl Into<Bytes>) -> Bytes {
    let bytes = chunk.into();
    if bytes.len() < SMALL_BUFFER_BYTES {
        return bytes;
    }
    Reservation::new(Kind::Bodies, bytes.len()).attach_to(bytes)
}

impl AsRef<[u8]> for ReservedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
