//! Keeps a node from accepting more replicated state than a peer with a lower memory limit can hold.
//!
//! The peers are queried in the background while the state grows, so that no write waits for them.

use std::time::Duration;

use bytes::Bytes;
use gogate_cluster::Cluster;
use gogate_control::state_memory;
use gogate_http::memory::memory_max;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::sleep};

pub(crate) const TOPIC: &str = "state-capacity";
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two rounds of queries grows with the cluster, so that the rate of calls does not.
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(200);
/// Below this capacity, the queries continue without writes, so that an outdated result does not refuse a write.
const LOW_CAPACITY_BYTES: usize = 64 << 20;

#[derive(Debug, Serialize, Deserialize)]
struct Capacity {
    limit_bytes: usize,
    free_bytes: usize,
}

/// The capacity of the peers whose memory limit is below this node's.
#[derive(Debug, Default)]
pub(crate) struct PeerCapacity {
    /// The name and the capacity of the peer that has the least free memory.
    fullest: Mutex<Option<(String, Capacity)>>,
    has_grown: Notify,
}

impl PeerCapacity {
    /// Takes `bytes` from the capacity of the fullest peer, or returns why they do not fit.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<(), String> {
        self.has_grown.notify_one();
        let Some((name, capacity)) = &mut *self.fullest.lock() else { return Ok(()) };
        capacity.free_bytes = capacity.free_bytes.checked_sub(bytes).ok_or_else(|| {
            format!(
                "not enough memory: the cluster's state fills the {} MiB of node `{name}`; raise that node's memory limit, or remove \
                 instances, consumers, secrets or sites; nothing was changed",
                capacity.limit_bytes >> 20
            )
        })?;
        Ok(())
    }

    /// Follows the capacity of the peers. Never returns.
    pub(crate) async fn run(&self, cluster: &Cluster) {
        loop {
            let replies = cluster.call_live_members(TOPIC, Bytes::new(), QUERY_TIMEOUT).await;
            let pause = PAUSE_PER_MEMBER * replies.len().max(1) as u32;
            let fullest = replies
                .into_iter()
                .filter_map(|(member, reply)| {
                    Some((member.name, serde_json::from_slice::<Capacity>(&reply?).ok()?))
                })
                .filter(|(_, capacity)| capacity.limit_bytes < memory_max())
                .min_by_key(|(_, capacity)| capacity.free_bytes);
            let is_low =
                fullest.as_ref().is_some_and(|(_, capacity)| capacity.free_bytes < LOW_CAPACITY_BYTES);
            *self.fullest.lock() = fullest;
            sleep(pause).await;
            if !is_low {
                self.has_grown.notified().await;
            }
        }
    }
}

/// Returns this node's reply to a call with [`TOPIC`].
pub(crate) fn report(cluster: &Cluster) -> Bytes {
    let capacity = Capacity { limit_bytes: memory_max(), free_bytes: state_memory::free_capacity(cluster) };
    serde_json::to_vec(&capacity).unwrap_or_default().into()
}
