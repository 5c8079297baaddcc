//! Divides the process's file descriptor limit, so that a flood of clients cannot starve the admin API,
//! peers, storage or endpoint connections.
//!
//! The proxy counts its sockets and pipes with [`UsedDescriptors`] and stays within its share. Health checks use the
//! reserve, and admin API watchers may borrow what the proxy does not use.

use std::{
    cell::Cell,
    io,
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use rustix::{
    io::Errno,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

use crate::{
    memory::{Kind, add_to_ledger, memory_max},
    worker::warnings::WarningLimiter,
};

/// Maximum number of descriptors reserved for the admin API.
const ADMIN_DESCRIPTORS_MAX: usize = 12_288;
/// The worst-case memory of an admin connection whose client does not read its responses.
const ADMIN_CONNECTION_MEMORY_BYTES: usize = 256 << 10;
const ADMIN_MEMORY_DIVISOR: usize = 2;
/// Maximum number of descriptors reserved for storage, logs, peers and health checks.
const RESERVED_DESCRIPTORS_MAX: usize = 1_024;
/// The open-file limit below which a warning is logged, because clients could easily use up all file
/// descriptors.
const RECOMMENDED_OPEN_FILE_LIMIT: usize = 4_096;
/// The number of descriptors that UDP sessions leave to the rest of the proxy. The reserve is larger if this is less than a
/// fifth of the proxy's descriptors, and smaller if this is more than half of them.
const DESCRIPTORS_RESERVED_FROM_UDP: usize = 2_048;
const UDP_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The kernel's memory for a socket without queued data: its TCP state, inode, file and entry in epoll.
const KERNEL_BYTES_PER_DESCRIPTOR: usize = 4 << 10;

static DESCRIPTOR_LIMITS: OnceLock<Descriptors> = OnceLock::new();
/// The number of descriptors that the proxy uses, across all workers.
static USED_DESCRIPTORS: AtomicUsize = AtomicUsize::new(0);
/// The number of [`UdpSessionSlot`]s, across all workers.
static UDP_SESSIONS: AtomicUsize = AtomicUsize::new(0);
static UDP_WARNINGS: WarningLimiter = WarningLimiter::new();

/// The connection limits derived from the process's open-file limit.
#[derive(Debug, Clone, Copy)]
pub struct Descriptors {
    /// Maximum number of client connections to the proxy, without UDP sessions.
    pub clients: usize,
    /// Maximum number of UDP sessions, each of which has one socket.
    pub udp_sessions: usize,
    /// Maximum number of admin API connections. Long-lived watch requests may exceed it, up to
    /// [`Self::watchers_max`].
    pub admin: usize,
    /// Admin API watch requests may use the proxy's unused file descriptors until both together use this
    /// many.
    watched_max: usize,
    /// Maximum number of unauthenticated connections on the peer port.
    pub strangers: usize,
    /// The number of open file descriptors above which idle client and backend connections are closed.
    idle_max: usize,
    /// The hard limit on the proxy's descriptors.
    proxy_max: usize,
}

/// Counts file descriptors against the proxy's limit, and their state in the kernel against the memory limit, until it is dropped.
#[derive(Debug, Default)]
pub struct UsedDescriptors(Cell<usize>);

/// Counts a UDP session against the sessions' share of the descriptors until it is dropped.
#[derive(Debug)]
pub struct UdpSessionSlot(());

impl Descriptors {
    /// Raises the open-file limit to its hard limit, and logs the resulting connection limits.
    pub fn take_all() {
        let limit = getrlimit(Resource::Nofile);
        let all = Rlimit { current: limit.maximum, maximum: limit.maximum };
        if let Err(error) = setrlimit(Resource::Nofile, all) {
            tracing::warn!(%error, "the limit of open files could not be raised: the current limit caps the number of connections");
        }
        let open_file_limit = getrlimit(Resource::Nofile)
            .current
            .and_then(|open_file_limit| usize::try_from(open_file_limit).ok());
        let open_file_limit = open_file_limit.unwrap_or(usize::MAX);
        let Self { clients, udp_sessions, admin, .. } =
            *DESCRIPTOR_LIMITS.get_or_init(|| Self::from_limits(open_file_limit, memory_max()));
        tracing::info!(
            open_files = open_file_limit,
            client_connections = clients,
            admin_connections = admin,
            udp_sessions,
            "connection limits derived from the open-file and memory limits"
        );
        if open_file_limit < RECOMMENDED_OPEN_FILE_LIMIT {
            tracing::warn!(
                open_files = open_file_limit,
                "the limit of open files is low: raise it (ulimit -n, LimitNOFILE) to {RECOMMENDED_OPEN_FILE_LIMIT} or more"
            );
        }
    }

    /// Returns this process's limits. Without an earlier [`Self::take_all`], descriptors are assumed to be
    /// unlimited.
    #[must_use]
    pub fn get() -> &'static Self {
        DESCRIPTOR_LIMITS.get_or_init(|| Self::from_limits(usize::MAX, usize::MAX))
    }

    fn from_limits(open_file_limit: usize, memory: usize) -> Self {
        let own = (open_file_limit / 8).min(RESERVED_DESCRIPTORS_MAX);
        let memory_max = memory / ADMIN_MEMORY_DIVISOR / ADMIN_CONNECTION_MEMORY_BYTES;
        let admin = (open_file_limit / 16 * 5).min(ADMIN_DESCRIPTORS_MAX).min(memory_max);
        let proxy_max = open_file_limit - own - admin;
        // Give clients four fifths of the proxy's file descriptors, and reserve the rest for backend
        // connections. Idle connections are closed once half of that reserve is used.
        let clients = proxy_max / 5 * 4;
        let watched_max = (open_file_limit / 10 * 9).min(memory_max);
        Self {
            clients,
            udp_sessions: proxy_max - DESCRIPTORS_RESERVED_FROM_UDP.clamp(proxy_max / 5, proxy_max / 2),
            admin,
            watched_max,
            strangers: own / 2,
            idle_max: proxy_max - proxy_max / 10,
            proxy_max,
        }
    }

    /// Returns the maximum number of concurrent watch requests on the admin API. The limit leaves some
    /// connections free for other admin requests.
    #[must_use]
    pub fn watchers_max(&self) -> usize {
        let unused = self.watched_max.saturating_sub(USED_DESCRIPTORS.load(Ordering::Relaxed));
        unused.max(self.admin / 8 * 7)
    }

    /// Returns whether there are no descriptors for another client, given the node's `connections` including UDP sessions.
    pub fn is_client_limit_reached(connections: usize) -> bool {
        connections.saturating_sub(UDP_SESSIONS.load(Ordering::Relaxed)) >= Self::get().clients
    }

    /// Returns whether descriptors are so scarce that idle connections should be closed.
    pub fn are_scarce() -> bool {
        USED_DESCRIPTORS.load(Ordering::Relaxed) > Self::get().idle_max
    }

    /// Returns whether the proxy has exceeded its descriptor limit.
    pub fn are_exhausted() -> bool {
        USED_DESCRIPTORS.load(Ordering::Relaxed) > Self::get().proxy_max
    }

    /// Returns whether `error` means that the process or system has run out of descriptors.
    pub fn is_exhaustion_error(error: &io::Error) -> bool {
        matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
    }
}

impl UdpSessionSlot {
    /// Returns `None` if UDP sessions have used up their share.
    pub fn acquire() -> Option<Self> {
        let (sessions, slot) = (UDP_SESSIONS.fetch_add(1, Ordering::Relaxed), Self(()));
        let has_capacity = sessions < Descriptors::get().udp_sessions;
        if !has_capacity && UDP_WARNINGS.admit(UDP_WARNING_INTERVAL) {
            tracing::warn!(
                sessions,
                "UDP sessions have used up their share of the open files, so datagrams of new clients are dropped: raise the limit (ulimit -n, LimitNOFILE), or lower the listener's `idle_timeout`"
            );
        }
        has_capacity.then_some(slot)
    }
}

impl Drop for UdpSessionSlot {
    fn drop(&mut self) {
        UDP_SESSIONS.fetch_sub(1, Ordering::Relaxed);
    }
}

impl UsedDescriptors {
    /// Counts `count` file descriptors as used until the value is dropped.
    pub fn new(count: usize) -> Self {
        let used = Self::default();
        used.add(count);
        used
    }

    /// Returns the number of descriptors that this value counts.
    pub fn get(&self) -> usize {
        self.0.get()
    }

    /// Counts further descriptors as used.
    pub fn add(&self, count: usize) {
        self.0.set(self.0.get() + count);
        USED_DESCRIPTORS.fetch_add(count, Ordering::Relaxed);
        add_to_ledger(Kind::Sockets, (count * KERNEL_BYTES_PER_DESCRIPTOR).cast_signed());
    }

    /// Releases some of the descriptors that this value counts.
    pub fn remove(&self, count: usize) {
        self.0.set(self.0.get() - count);
        USED_DESCRIPTORS.fetch_sub(count, Ordering::Relaxed);
        add_to_ledger(Kind::Sockets, -(count * KERNEL_BYTES_PER_DESCRIPTOR).cast_signed());
    }
}

impl Drop for UsedDescriptors {
    fn drop(&mut self) {
        self.remove(self.get());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_subsystem_gets_descriptors_at_any_limit() {
        for open_file_limit in [256, 1_024, 4_096, 20_000, 1 << 20, usize::MAX] {
            let Descriptors { clients, udp_sessions, admin, strangers, idle_max, proxy_max, .. } =
                Descriptors::from_limits(open_file_limit, usize::MAX);
            assert!(clients < idle_max && idle_max < proxy_max, "{open_file_limit}: endpoints");
            assert!(
                proxy_max / 2 <= udp_sessions && udp_sessions < idle_max,
                "{open_file_limit}: UDP sessions"
            );
            assert!(
                admin >= open_file_limit.min(ADMIN_DESCRIPTORS_MAX) / 4,
                "{open_file_limit}: the admin API"
            );
            assert!(
                open_file_limit - proxy_max - admin - strangers
                    >= open_file_limit.min(RESERVED_DESCRIPTORS_MAX) / 16,
                "{open_file_limit}: the store"
            );
        }
        assert_eq!(
            Descriptors::from_limits(1 << 20, 512 << 20).admin,
            1_024,
            "admin connections may use half of the memory"
        );
    }
}
