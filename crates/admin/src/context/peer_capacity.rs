//! Keeps a node from accepting more replicated state than a peer with a lower memory limit can hold.
//!
//! The peers are queried in the background while the state grows. A write waits for a query only if the writes since the last query
//! may have filled a peer.

use std::time::Duration;

use bytes::Bytes;
use gogate_cluster::Cluster;
use gogate_control::state_memory;
use gogate_http::memory::memory_max;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

pub(crate) const TOPIC: &str = "state-capacity";
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two rounds of queries grows with the cluster, so that the rate of calls does not.
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(200);
/// Below this capacity, the queries continue without writes, so that an outdated result does not refuse a write.
const LOW_CAPACITY_BYTES: usize = 64 << 20;
/// A peer that is short of memory responds slowly, so its last report counts for this long. A dead peer must not block writes for ever.
const REPORT_AGE_MAX: Duration = Duration::from_secs(30);
/// A change needs this multiple of its size until the next report, because it is also in the received message, in the log and in the
/// next snapshot.
const PEAK_FACTOR: usize = 4;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Capacity {
    pub(crate) limit_bytes: usize,
    pub(crate) free_bytes: usize,
}

#[derive(Debug)]
struct Report {
    peer: String,
    capacity: Capacity,
    received_at: Instant,
}

#[derive(Debug, Default)]
struct Estimate {
    /// The report of the peer that has the least free memory, less the bytes that were reserved since.
    fullest: Option<Report>,
    /// The bytes that were reserved since the last round of queries began, which the replies may not include.
    unreported_bytes: usize,
}

/// The capacity of the peers whose memory limit is below this node's.
#[derive(Debug, Default)]
pub(crate) struct PeerCapacity {
    estimate: Mutex<Estimate>,
    has_grown: Notify,
    /// Is held during a round of queries, so that concurrent writes share one round.
    querying: tokio::sync::Mutex<()>,
}

impl PeerCapacity {
    /// Takes `bytes` from the capacity of the fullest peer, or returns why they do not fit.
    pub(crate) async fn reserve(&self, cluster: &Cluster, bytes: usize) -> Result<(), String> {
        self.has_grown.notify_one();
        let is_estimated = || self.estimate.lock().unreported_bytes > 0;
        let result = self.try_reserve(bytes);
        if result.is_ok() || !is_estimated() && self.querying.try_lock().is_ok() {
            return result;
        }
        let _querying = self.querying.lock().await;
        if self.try_reserve(bytes).is_ok() {
            return Ok(());
        }
        if is_estimated() {
            self.query(cluster).await;
        }
        self.try_reserve(bytes)
    }

    fn try_reserve(&self, bytes: usize) -> Result<(), String> {
        let bytes = bytes * PEAK_FACTOR;
        let mut estimate = self.estimate.lock();
        if let Some(Report { peer, capacity, .. }) = &mut estimate.fullest {
            if capacity.free_bytes < bytes {
                return Err(format!(
                    "not enough memory: the cluster's state fills the {} MiB of node `{peer}`; raise that node's memory limit, or remove \
                     instances, consumers, secrets or sites; nothing was changed",
                    capacity.limit_bytes >> 20
                ));
            }
            capacity.free_bytes -= bytes;
        }
        estimate.unreported_bytes += bytes;
        Ok(())
    }

    /// Records the reply of each member, by its name. Returns whether the capacity is low.
    fn update(&self, replies: impl IntoIterator<Item = (String, Option<Capacity>)>) -> bool {
        let Estimate { fullest, unreported_bytes } = &mut *self.estimate.lock();
        let mut previous = fullest.take().filter(|report| report.received_at.elapsed() < REPORT_AGE_MAX);
        let reports = replies.into_iter().filter_map(|(peer, capacity)| {
            let Some(mut capacity) = capacity else { return previous.take_if(|report| report.peer == peer) };
            capacity.free_bytes = capacity.free_bytes.saturating_sub(*unreported_bytes);
            (capacity.limit_bytes < memory_max()).then(|| Report {
                peer,
                capacity,
                received_at: Instant::now(),
            })
        });
        *fullest = reports.min_by_key(|report| report.capacity.free_bytes);
        fullest.as_ref().is_some_and(|report| report.capacity.free_bytes < LOW_CAPACITY_BYTES)
    }

    /// Queries all members. Returns their number, and whether the capacity is low.
    async fn query(&self, cluster: &Cluster) -> (usize, bool) {
        self.estimate.lock().unreported_bytes = 0;
        let replies = query_members(cluster).await;
        (replies.len(), self.update(replies))
    }

    /// Follows the capacity of the peers. Never returns.
    pub(crate) async fn run(&self, cluster: &Cluster) {
        loop {
            let querying = self.querying.lock().await;
            let (members, is_low) = self.query(cluster).await;
            drop(querying);
            sleep(PAUSE_PER_MEMBER * members.max(1) as u32).await;
            if !is_low {
                self.has_grown.notified().await;
            }
        }
    }
}

/// Returns the name of each live member, with its capacity if it has responded.
async fn query_members(cluster: &Cluster) -> Vec<(String, Option<Capacity>)> {
    let replies = cluster.call_live_members(TOPIC, Bytes::new(), QUERY_TIMEOUT).await.into_iter();
    replies
        .map(|(member, reply)| (member.name, reply.and_then(|json| serde_json::from_slice(&json).ok())))
        .collect()
}

/// Returns the name and the capacity of the live member that has the least free memory, which may be this node.
pub(crate) async fn of_fullest_member(cluster: &Cluster) -> Option<(String, Capacity)> {
    let reports =
        query_members(cluster).await.into_iter().filter_map(|(name, capacity)| Some((name, capacity?)));
    reports.min_by_key(|(_, capacity)| capacity.free_bytes)
}

/// Returns this node's reply to a call with [`TOPIC`].
pub(crate) fn report(cluster: &Cluster) -> Bytes {
    let capacity = Capacity { limit_bytes: memory_max(), free_bytes: state_memory::free_capacity(cluster) };
    serde_json::to_vec(&capacity).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(free_bytes: Option<usize>) -> [(String, Option<Capacity>); 1] {
        [("small".to_owned(), free_bytes.map(|free_bytes| Capacity { limit_bytes: 1, free_bytes }))]
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_peer_that_stops_responding_counts_as_full_for_a_while() {
        let peers = PeerCapacity::default();
        peers.update(reply(Some(0)));
        peers.update(reply(None));
        assert!(peers.try_reserve(1).is_err());
        tokio::time::advance(REPORT_AGE_MAX).await;
        peers.update(reply(None));
        assert!(peers.try_reserve(1).is_ok());
    }

    #[test]
    fn a_change_during_a_query_is_subtracted_from_the_reply() {
        let peers = PeerCapacity::default();
        peers.try_reserve(900 / PEAK_FACTOR).unwrap();
        peers.update(reply(Some(1_000)));
        assert!(peers.try_reserve(100).is_err() && peers.try_reserve(10).is_ok());
    }
}
