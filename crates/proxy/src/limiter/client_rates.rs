//! Per-client rate limits for events that are rarer than requests, such as new connections and admin writes.
//!
//! Each client has a token bucket, stored as the time at which it will be full again. The table has a fixed
//! size and evicts the fullest bucket, which can only favour the evicted client. A short lock makes the limit
//! exact across threads, so do not use this on the request path.

use std::{
    collections::hash_map::RandomState,
    hash::{BuildHasher, Hash},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

const CLIENTS_PER_SHARD: usize = 8;

/// A fixed-size table of token buckets, one per client.
#[derive(Debug)]
pub struct ClientRates {
    started: Instant,
    hash: RandomState,
    /// The hash table of clients, divided into shards that each have their own lock.
    shards: Box<[Mutex<[ClientBucket; CLIENTS_PER_SHARD]>]>,
}

#[derive(Debug, Clone, Copy, Default)]
struct ClientBucket {
    /// A randomly keyed hash of the client, so that attackers cannot choose collisions.
    id: u64,
    /// The time at which the bucket will be full, in nanoseconds since `started`.
    full_at_ns: u64,
}

impl ClientRates {
    /// Creates a rate limit table with capacity for `clients_max` clients. The minimum capacity is 8.
    pub fn new(clients_max: usize, now: Instant) -> Self {
        let shards = (0..(clients_max / CLIENTS_PER_SHARD).max(1)).map(|_| Mutex::default()).collect();
        Self { started: now, hash: RandomState::new(), shards }
    }

    pub(crate) fn size_bytes(&self) -> usize {
        size_of_val(&*self.shards)
    }

    /// Takes a token from the client's bucket, which holds `burst` tokens and gains `rate` per second.
    ///
    /// # Errors
    /// Returns the time until the next token if the bucket is empty.
    pub fn take(&self, client: impl Hash, rate: u32, burst: u32, now: Instant) -> Result<(), Duration> {
        let id = self.hash.hash_one(client);
        let now_ns =
            u64::try_from(now.saturating_duration_since(self.started).as_nanos()).unwrap_or(u64::MAX);
        let token_ns = 1_000_000_000 / u64::from(rate.max(1));
        let shard = &self.shards[id as usize % self.shards.len()];
        let mut shard = shard.lock();
        let longest_idle = || shard.iter().enumerate().min_by_key(|(_, client)| client.full_at_ns);
        let index = shard.iter().position(|client| client.id == id);
        let index = index.or_else(|| longest_idle().map(|(index, _)| index)).unwrap_or(0);
        let previous_ns = if shard[index].id == id { shard[index].full_at_ns } else { 0 };
        let full_at_ns = previous_ns.max(now_ns) + token_ns;
        let wait_ns = (full_at_ns - now_ns).saturating_sub(token_ns * u64::from(burst));
        if wait_ns > 0 {
            return Err(Duration::from_nanos(wait_ns));
        }
        shard[index] = ClientBucket { id, full_at_ns };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_limited_to_the_rate_after_its_burst() {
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
        assert_eq!(taken("b", 300), 3, "each client has its own bucket");
        assert_eq!(taken("a", 60_000), 3, "no more than the burst, however long it waited");
        let soon = now + Duration::from_millis(60_030);
        assert_eq!(rates.take("a", 10, 3, soon), Err(Duration::from_millis(70)));
    }

    #[test]
    fn a_full_table_admits_new_clients_and_retains_busy_clients() {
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
