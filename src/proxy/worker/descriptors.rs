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
};

use rustix::{
    io::Errno,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

use crate::proxy::worker::memory::memory_max;

/// Maximum number of descriptors reserved for the admin API.
const ADMIN_DESCRIPTORS_MAX: usize = 12_288;
/// The worst-case memory of an admin connection whose client does not read its responses.
const ADMIN_CONNECTION_MEMORY_BYTES: usize = 256 << 10;
const ADMIN_MEMORY_DIVISOR: usize = 2;
/// Maximum number of descriptors reserved for storage, logs, peers and health checks.
const RESERVED_DESCRIPTORS_MAX: usize = 1_024;
/// A lower open-file limit causes a warning, because the node would be easy to exhaust.
const RECOMMENDED_LIMIT: usize = 4_096;

static DESCRIPTORS: OnceLock<Descriptors> = OnceLock::new();
/// The number of descriptors that the proxy uses, across all workers.
static USED_DESCRIPTORS: AtomicUsize = AtomicUsize::new(0);

/// The connection limits derived from the process's open-file limit.
#[derive(Debug, Clone, Copy)]
pub struct Descriptors {
    /// Maximum number of client connections to the proxy.
    pub clients: usize,
    /// Maximum number of admin API connections. Watchers may exceed it.
    pub admin: usize,
    /// Maximum number of descriptors for the proxy and the admin API's watch streams together, when the watch
    /// streams borrow from the proxy's share.
    watched_max: usize,
    /// Maximum number of unauthenticated connections on the peer port.
    pub strangers: usize,
    /// The usage above which idle client and endpoint connections are closed.
    idle_max: usize,
    /// The hard limit on the proxy's descriptors.
    proxy_max: usize,
}

/// Counts file descriptors against the proxy's limit until it is dropped.
#[derive(Debug, Default)]
pub(crate) struct UsedDescriptors(Cell<usize>);

impl Descriptors {
    /// Raises the open-file limit to its hard limit, and logs the resulting connection limits.
    pub fn take_all() {
        let limit = getrlimit(Resource::Nofile);
        let all = Rlimit { current: limit.maximum, maximum: limit.maximum };
        if let Err(error) = setrlimit(Resource::Nofile, all) {
            tracing::warn!(%error, "the limit of open files could not be raised");
        }
        let found = getrlimit(Resource::Nofile).current.and_then(|found| usize::try_from(found).ok());
        let found = found.unwrap_or(usize::MAX);
        let Self { clients, admin, .. } = *DESCRIPTORS.get_or_init(|| Self::from_limits(found, memory_max()));
        tracing::info!(
            open_files = found,
            client_connections = clients,
            admin_connections = admin,
            "connection limits derived from the open-file and memory limits"
        );
        if found < RECOMMENDED_LIMIT {
            tracing::warn!(
                open_files = found,
                "the limit of open files is low: raise it (ulimit -n, LimitNOFILE) to {RECOMMENDED_LIMIT} or more"
            );
        }
    }

    /// Returns this process's limits. Without an earlier [`Self::take_all`], descriptors are assumed to be
    /// unlimited.
    #[must_use]
    pub fn get() -> &'static Self {
        DESCRIPTORS.get_or_init(|| Self::from_limits(usize::MAX, usize::MAX))
    }

    fn from_limits(found: usize, memory: usize) -> Self {
        let own = (found / 8).min(RESERVED_DESCRIPTORS_MAX);
        let memory_max = memory / ADMIN_MEMORY_DIVISOR / ADMIN_CONNECTION_MEMORY_BYTES;
        let admin = (found / 16 * 5).min(ADMIN_DESCRIPTORS_MAX).min(memory_max);
        let proxy_max = found - own - admin;
        // Reserve a fifth for endpoint connections. Idle connections may use only half of that reserve.
        let clients = proxy_max / 5 * 4;
        let watched_max = (found / 10 * 9).min(memory_max);
        Self {
            clients,
            admin,
            watched_max,
            strangers: own / 2,
            idle_max: proxy_max - proxy_max / 10,
            proxy_max,
        }
    }

    /// Returns the maximum number of admin API watchers, which leaves connections for other admin calls.
    #[must_use]
    pub fn watchers_max(&self) -> usize {
        let unused = self.watched_max.saturating_sub(USED_DESCRIPTORS.load(Ordering::Relaxed));
        unused.max(self.admin / 8 * 7)
    }

    /// Returns whether descriptors are so scarce that idle connections should be closed.
    pub(crate) fn are_scarce() -> bool {
        USED_DESCRIPTORS.load(Ordering::Relaxed) > Self::get().idle_max
    }

    /// Returns whether the proxy has exceeded its descriptor limit.
    pub(crate) fn are_exhausted() -> bool {
        USED_DESCRIPTORS.load(Ordering::Relaxed) > Self::get().proxy_max
    }

    /// Returns whether `error` means that the process or system has run out of descriptors.
    pub(crate) fn is_exhaustion_error(error: &io::Error) -> bool {
        matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
    }
}

impl UsedDescriptors {
    pub(crate) fn new(count: usize) -> Self {
        let used = Self::default();
        used.add(count);
        used
    }

    pub(crate) fn get(&self) -> usize {
        self.0.get()
    }

    pub(crate) fn add(&self, count: usize) {
        self.0.set(self.0.get() + count);
        USED_DESCRIPTORS.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn remove(&self, count: usize) {
        self.0.set(self.0.get() - count);
        USED_DESCRIPTORS.fetch_sub(count, Ordering::Relaxed);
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
        for found in [256, 1_024, 4_096, 20_000, 1 << 20, usize::MAX] {
            let Descriptors { clients, admin, strangers, idle_max, proxy_max, .. } =
                Descriptors::from_limits(found, usize::MAX);
            assert!(clients < idle_max && idle_max < proxy_max, "{found}: endpoints");
            assert!(admin >= found.min(ADMIN_DESCRIPTORS_MAX) / 4, "{found}: the admin API");
            assert!(
                found - proxy_max - admin - strangers >= found.min(RESERVED_DESCRIPTORS_MAX) / 16,
                "{found}: the store"
            );
        }
        assert_eq!(
            Descriptors::from_limits(1 << 20, 512 << 20).admin,
            1_024,
            "admin connections may use half of the memory"
        );
    }
}
