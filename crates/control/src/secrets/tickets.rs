//! Shares TLS session ticket keys between nodes, so that a session can resume on any node.
//!
//! The leader rotates the keys while the configuration has a TLS listener. Nodes encrypt tickets with the
//! current key, and also accept the previous and the next key. If rotation stops, the keys expire, so that a
//! stolen key exposes at most a day of sessions.

use std::{sync::Arc, time::Duration};

use gogate_cluster::Cluster;
use gogate_proxy::{Proxy, TICKET_LIFETIME, TicketKeys};
use gogate_telemetry::clock::wall_clock_ms;
use tracing::debug;

use super::store::Secrets;
use crate::records::{RecordValue, Stored};

/// The name of the cluster secret that stores the ticket keys.
const SECRET_NAME: &str = "tickets";

/// Interval between checks of whether the keys must be rotated.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long each key is used to encrypt new tickets.
const ROTATION_INTERVAL: Duration = TICKET_LIFETIME;

/// Session ticket keys that have not been rotated for this long are no longer used.
const KEY_AGE_MAX: Duration = ROTATION_INTERVAL.saturating_mul(3);

#[derive(Clone, Copy)]
struct RotatingTicketKeys {
    /// The time of the last rotation, by the leader's wall clock.
    rotated_ms: u64,
    previous: [u8; 32],
    current: [u8; 32],
    next: [u8; 32],
}

/// Passes the current ticket keys to the proxy and, on the leader, rotates them. Runs until dropped.
pub async fn keep(cluster: Cluster, secrets: Secrets, proxy: Arc<Proxy>) {
    let mut changes = secrets.changes();
    let mut in_use = None;
    loop {
        let (expected, keys) = match secrets.read::<RotatingTicketKeys>(SECRET_NAME) {
            Ok(Some(Stored { revision, value })) => (revision, Some(value)),
            Ok(None) => (0, None),
            // The keys are disposable, so unreadable keys are replaced like expired keys.
            Err(unreadable) => (unreadable.revision, None),
        };
        let now_ms = wall_clock_ms();
        let fresh = keys.filter(|keys| keys.age(now_ms) < KEY_AGE_MAX);
        if fresh.map(|keys| keys.next) != in_use {
            in_use = fresh.map(|keys| keys.next);
            proxy.use_ticket_keys(
                fresh.map(|keys| TicketKeys::new(&keys.current, &[keys.previous, keys.next])),
            );
        }
        if let Some(rotated) = RotatingTicketKeys::rotate_if_due(fresh, now_ms)
            && proxy.has_tls()
            && cluster.leads()
            && secrets.problem().is_none()
            && let Err(error) = secrets.put_transient(SECRET_NAME, &rotated.encode(), Some(expected)).await
        {
            debug!(%error, "cannot rotate the session ticket keys; retrying");
        }
        tokio::select! {
            _ = changes.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

impl RotatingTicketKeys {
    /// Returns the next set of keys, or `None` if no rotation is due.
    fn rotate_if_due(keys: Option<Self>, now_ms: u64) -> Option<Self> {
        let (previous, current) = match keys {
            Some(keys) if keys.age(now_ms) < ROTATION_INTERVAL => return None,
            Some(keys) => (keys.current, keys.next),
            None => (rand::random(), rand::random()),
        };
        Some(Self { rotated_ms: now_ms, previous, current, next: rand::random() })
    }

    /// Returns the absolute difference between now and the last key rotation. It is absolute so that a future
    /// timestamp, written by a leader with a wrong clock, cannot block rotation.
    fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.abs_diff(self.rotated_ms))
    }
}

impl RecordValue for RotatingTicketKeys {
    fn encode(&self) -> Vec<u8> {
        [&self.rotated_ms.to_be_bytes()[..], &self.previous, &self.current, &self.next].concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (rotated_ms, keys) = bytes.split_first_chunk()?;
        let (&[previous, current, next], []) = keys.as_chunks() else { return None };
        Some(Self { rotated_ms: u64::from_be_bytes(*rotated_ms), previous, current, next })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_is_known_for_a_period_before_and_after_it_encrypts() {
        let period_ms = u64::try_from(ROTATION_INTERVAL.as_millis()).unwrap();
        let first = RotatingTicketKeys::decode(
            &RotatingTicketKeys::rotate_if_due(None, 10 * period_ms).unwrap().encode(),
        )
        .unwrap();
        assert!(RotatingTicketKeys::rotate_if_due(Some(first), 11 * period_ms - 1).is_none());
        let second = RotatingTicketKeys::rotate_if_due(Some(first), 11 * period_ms).unwrap();
        assert_eq!([second.previous, second.current], [first.current, first.next]);
        assert!(![first.previous, first.current, first.next].contains(&second.next));
        assert!(
            RotatingTicketKeys::rotate_if_due(Some(second), 10 * period_ms).is_some(),
            "the clock was set back"
        );
    }
}
