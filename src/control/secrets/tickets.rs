//! The keys of session tickets: made by the leader, kept among the cluster's secrets, used by every node.
//!
//! Job: [`keep`] rotates them while the document has a listener with TLS, and hands them to the proxy. Invariants: a key is
//! known to all nodes for a period before it encrypts, and for one after; keys that nobody rotates go out of use, so that a
//! stolen key opens no more than a day of sessions. Neighbours: the proxy's `routing::tickets` uses them.

use std::{sync::Arc, time::Duration};

use gogate_cluster::Cluster;
use tracing::debug;

use super::store::Secrets;
use crate::{
    control::clock::wall_clock_ms,
    proxy::{Proxy, TICKET_LIFETIME, TicketKeys},
};

/// Among the secrets.
const NAME: &str = "tickets";

/// Between two looks at who leads, at the document and at the clock.
const LOOK: Duration = Duration::from_secs(1);

/// For how long one key encrypts.
const PERIOD: Duration = TICKET_LIFETIME;

/// Keys of this age are no longer used.
const STALE: Duration = PERIOD.saturating_mul(3);

#[derive(Clone, Copy)]
struct Keys {
    /// By the wall clock of the leader that rotated them last.
    rotated_ms: u64,
    previous: [u8; 32],
    current: [u8; 32],
    next: [u8; 32],
}

/// Runs until it is dropped.
pub async fn keep(cluster: Cluster, secrets: Secrets, proxy: Arc<Proxy>) {
    let mut changes = secrets.changes();
    let mut in_use = None;
    loop {
        let (stored, now_ms) = (secrets.get(NAME), wall_clock_ms());
        let keys = stored.as_ref().and_then(|(_, bytes)| Keys::decode(bytes));
        let fresh = keys.filter(|keys| keys.age(now_ms) < STALE);
        if fresh.map(|keys| keys.next) != in_use {
            in_use = fresh.map(|keys| keys.next);
            proxy.use_ticket_keys(
                fresh.map(|keys| TicketKeys::new(&keys.current, &[keys.previous, keys.next])),
            );
        }
        if let Some(rotated) = Keys::rotated(fresh, now_ms)
            && proxy.has_tls()
            && cluster.leads()
            && secrets.problem().is_none()
        {
            let expected = stored.map_or(0, |(revision, _)| revision);
            if let Err(error) = secrets.put_transient(NAME, &rotated.encode(), Some(expected)).await {
                debug!(%error, "the keys of session tickets are not rotated yet");
            }
        }
        tokio::select! {
            _ = changes.changed() => {}
            () = tokio::time::sleep(LOOK) => {}
        }
    }
}

// === impl Keys ===

impl Keys {
    /// Those that follow `keys`; none: it is not time yet.
    fn rotated(keys: Option<Self>, now_ms: u64) -> Option<Self> {
        let (previous, current) = match keys {
            Some(keys) if keys.age(now_ms) < PERIOD => return None,
            Some(keys) => (keys.current, keys.next),
            None => (rand::random(), rand::random()),
        };
        Some(Self { rotated_ms: now_ms, previous, current, next: rand::random() })
    }

    /// A time in the future counts too, or a leader with a wrong clock would end all rotation.
    fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.abs_diff(self.rotated_ms))
    }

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
        let period_ms = u64::try_from(PERIOD.as_millis()).unwrap();
        let first = Keys::decode(&Keys::rotated(None, 10 * period_ms).unwrap().encode()).unwrap();
        assert!(Keys::rotated(Some(first), 11 * period_ms - 1).is_none());
        let second = Keys::rotated(Some(first), 11 * period_ms).unwrap();
        assert_eq!([second.previous, second.current], [first.current, first.next]);
        assert!(![first.previous, first.current, first.next].contains(&second.next));
        assert!(Keys::rotated(Some(second), 10 * period_ms).is_some(), "the clock was set back");
    }
}
