//! How fast each client does something that is rarer than a request: opens connections, asks for changes.
//!
//! Job: a token bucket a client, kept as the moment at which it will be full again. Exact over the threads of a node.
//! Invariants: memory and time are bounded however many clients come: who has not come for longest makes room, which can
//! only be in its favour. It takes a lock for a few comparisons, which a request never does.

use std::{
    collections::hash_map::RandomState,
    hash::{BuildHasher, Hash},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Clients that a group remembers.
const GROUP_SIZE: usize = 8;

/// A rate of each client.
#[derive(Debug)]
pub(crate) struct ClientRates {
    started: Instant,
    hash: RandomState,
    /// A client always falls into the same one.
    groups: Box<[Mutex<[Client; GROUP_SIZE]>]>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Client {
    /// A hash that nobody outside can foresee.
    id: u64,
    /// When its bucket will be full, in nanoseconds since `started`.
    full_at_ns: u64,
}

impl ClientRates {
    /// Remembers `clients_max`, at least 8.
    pub(crate) fn new(clients_max: usize, now: Instant) -> Self {
        let groups = (0..(clients_max / GROUP_SIZE).max(1)).map(|_| Mutex::default()).collect();
        Self { started: now, hash: RandomState::new(), groups }
    }

    /// Counts one more, of which `client` may do `rate` a second and `burst` at once.
    ///
    /// # Errors
    /// It is one too many, until so much time has passed.
    pub(crate) fn take(
        &self,
        client: impl Hash,
        rate: u32,
        burst: u32,
        now: Instant,
    ) -> Result<(), Duration> {
        let id = self.hash.hash_one(client);
        let now_ns =
            u64::try_from(now.saturating_duration_since(self.started).as_nanos()).unwrap_or(u64::MAX);
        let token_ns = 1_000_000_000 / u64::from(rate.max(1));
        // A client is written whole, so a panic elsewhere cannot have left one half changed.
        let group = &self.groups[id as usize % self.groups.len()];
        let mut group = group.lock();
        let longest_idle = || group.iter().enumerate().min_by_key(|(_, client)| client.full_at_ns);
        let place = group.iter().position(|client| client.id == id);
        let place = place.or_else(|| longest_idle().map(|(place, _)| place)).unwrap_or(0);
        let known = if group[place].id == id { group[place].full_at_ns } else { 0 };
        let full_at_ns = known.max(now_ns) + token_ns;
        let wait_ns = (full_at_ns - now_ns).saturating_sub(token_ns * u64::from(burst));
        if wait_ns > 0 {
            return Err(Duration::from_nanos(wait_ns));
        }
        group[place] = Client { id, full_at_ns };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_has_its_burst_and_then_its_rate() {
        let now = Instant::now();
        let rates = ClientRates::new(4096, now);
        let taken = |client: &str, after_ms: u64| {
            let now = now + Duration::from_millis(after_ms);
            (0..9).filter(|_| rates.take(client, 10, 3, now).is_ok()).count()
        };
        assert_eq!(taken("a", 0), 3);
        assert_eq!(taken("a", 99), 0);
        assert_eq!(taken("a", 100), 1);
        assert_eq!(taken("a", 300), 2);
        assert_eq!(taken("b", 300), 3, "each has its own");
        assert_eq!(taken("a", 60_000), 3, "no more than the burst, however long it waited");
        let soon = now + Duration::from_millis(60_030);
        assert_eq!(rates.take("a", 10, 3, soon), Err(Duration::from_millis(70)));
    }

    #[test]
    fn who_is_forgotten_loses_nothing_and_who_is_busy_is_not_forgotten() {
        let now = Instant::now();
        let rates = ClientRates::new(64, now);
        for _ in 0..4 {
            assert_eq!(rates.take("busy", 1, 4, now), Ok(()));
        }
        for client in 0..10_000 {
            assert_eq!(rates.take(client, 1, 4, now), Ok(()));
        }
        assert!(rates.take("busy", 1, 4, now).is_err());
    }
}
