//! Rate limits that cannot be divided into leases, and are counted by one owner node instead.
//!
//! For per-client budgets, [`RateLimitOwners::report_usage`] reports this node's admitted requests to the owner of each key,
//! and receives the cluster-wide usage. For budgets that are too small for leases, [`RateLimitOwners::request_admission`] calls the
//! budget's owner for each request. The counters themselves are in the data plane.
//!
//! The owner is chosen by rendezvous hashing (Thaler and Ravishankar, 1998), so all nodes agree on it without
//! communication, and only its own keys move when a node leaves. Nothing here needs a quorum. An unresponsive
//! owner is skipped for a while, and its successor counts only the usage reported from then on.
//! docs/design/rate-limits.md describes the resulting inaccuracy.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::OnceLock,
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use gogate_proto::v1;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::{
    consensus::group::RaftGroup,
    raft::Membership,
    state::{NodeId, State},
};

/// Timeout for reporting the usage of a rate-limit key to the node that counts that key.
const USAGE_REPORT_TIMEOUT: Duration = Duration::from_millis(200);

/// Timeout for asking the node that counts a rate limit whether a request is allowed. The client's request
/// waits meanwhile.
const ADMISSION_CALL_TIMEOUT: Duration = Duration::from_millis(100);

/// The timeouts of calls to an owner are extended by twice its round trip, up to this round trip. Otherwise, each of several distant
/// nodes would consider the others unresponsive, and admit the whole limit.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// Maximum number of nodes that are called to decide whether one request is within its rate limit.
const OWNER_ATTEMPTS_MAX: usize = 2;

/// How long an unresponsive node is skipped when choosing the node that counts a rate limit.
const UNRESPONSIVE_BACKOFF: Duration = Duration::from_secs(1);

/// Maximum number of keys in one usage report.
pub(crate) const KEYS_PER_REPORT_MAX: usize = 65_536;

/// The hash of a rate-limit key and the number of requests that were admitted for it.
pub type Spent = (u64, u32);

/// A callback that adds a peer's request counts to the keys of a rate limit, and returns the total usage of
/// each key.
type RecordUsageCallback = Box<dyn Fn(&str, &[Spent]) -> Vec<u64> + Send + Sync>;

/// A callback that returns how many of the given requests a rate limit allows, or `None` if this node cannot
/// decide.
type AdmitCallback = Box<dyn Fn(&str, u32) -> Option<u32> + Send + Sync>;

/// Finds and calls the node that keeps the counter of a rate limit or a rate-limit key, and serves such calls
/// from peers.
#[derive(Default)]
pub(crate) struct RateLimitOwners {
    count: OnceLock<RecordUsageCallback>,
    admit: OnceLock<AdmitCallback>,
    unresponsive: Mutex<BTreeMap<NodeId, Instant>>,
    /// The round trips to the owners that have missed a timeout. Consensus does not measure those between two followers.
    round_trips: Mutex<BTreeMap<NodeId, Duration>>,
    has_failed_call: Notify,
}

impl fmt::Debug for RateLimitOwners {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("RateLimitOwners")
            .field("unresponsive", &self.unresponsive)
            .finish_non_exhaustive()
    }
}

impl RateLimitOwners {
    /// Installs the callback that counts the rate-limit usage that peers report. Only the first call has an
    /// effect.
    pub(crate) fn count_with(&self, count: RecordUsageCallback) {
        let _ = self.count.set(count);
    }

    /// Installs the callback that checks requests against the rate limits that this node counts. Only the
    /// first call has an effect.
    pub(crate) fn admit_with(&self, admit: AdmitCallback) {
        let _ = self.admit.set(admit);
    }

    /// Returns how many of `requests` are allowed by the rate limit `budget`, whose counter is on this node.
    pub(crate) fn admit(&self, budget: &str, requests: u32) -> Option<u32> {
        self.admit.get().and_then(|admit| admit(budget, requests))
    }

    /// Calls the node that counts the rate limit `budget`, and returns how many of `requests` it allows.
    /// Returns `None` if neither that node nor its fallback responds.
    pub(crate) fn request_admission<'a>(
        &'a self,
        group: &'a RaftGroup<State>,
        budget: &'a str,
        requests: u32,
    ) -> BoxFuture<'a, Option<u32>> {
        Box::pin(async move {
            let key = key_of_small_budget(budget);
            let membership = group.core.state_watcher().membership();
            for _ in 0..OWNER_ATTEMPTS_MAX {
                let owner = self
                    .responsive_members(&membership)
                    .into_iter()
                    .max_by_key(|id| rendezvous_score(*id, key))?;
                if owner == group.id() {
                    match self.admit(budget, requests) {
                        Some(admitted) => return Some(admitted),
                        None => self.unresponsive.lock().insert(owner, Instant::now()),
                    };
                    continue;
                }
                let link = group.links.member(owner, membership.nodes.get(&owner)?);
                let request = v1::AdmitRequest { budget: budget.to_owned(), requests };
                let mut client = link.client();
                let timeout = self.extend_timeout(group, owner, ADMISSION_CALL_TIMEOUT);
                let call = client.admit(link.request(request, Some(timeout)));
                match tokio::time::timeout(timeout, call).await {
                    Ok(Ok(reply)) => return Some(reply.into_inner().admitted),
                    Ok(Err(_)) | Err(_) => self.record_failed_call(owner),
                }
            }
            None
        })
    }

    /// Returns refunded tokens to the owner of the small rate limit `budget`. They are sent as a usage report, which earlier
    /// releases ignore for such a limit. A failed call is not repeated, so that no token is returned twice.
    pub(crate) async fn refund(&self, group: &RaftGroup<State>, budget: &str, tokens: u32) {
        let key = key_of_small_budget(budget);
        let members = self.responsive_members(&group.core.state_watcher().membership());
        if members.into_iter().max_by_key(|id| rendezvous_score(*id, key)) != Some(group.id()) {
            self.report_usage(group, budget, vec![(key, tokens)]).await;
        } else if let Some(count) = self.count.get() {
            count(budget, &[(key, tokens)]);
        }
    }

    fn extend_timeout(&self, group: &RaftGroup<State>, owner: NodeId, timeout: Duration) -> Duration {
        let measured = self.round_trips.lock().get(&owner).copied().unwrap_or_default();
        timeout + 2 * measured.max(group.latency().max_round_trip()).min(ROUND_TRIP_MAX)
    }

    fn record_failed_call(&self, owner: NodeId) {
        self.unresponsive.lock().insert(owner, Instant::now());
        self.has_failed_call.notify_one();
    }

    /// Measures the round trip to each owner whose call has failed. No client waits for that, so a hanging owner keeps its short timeout.
    pub(crate) async fn measure_slow_owners(&self, group: &RaftGroup<State>) {
        loop {
            self.has_failed_call.notified().await;
            self.round_trips.lock().retain(|id, _| group.link_to_member(*id).is_some());
            let owners: BTreeSet<_> =
                self.unresponsive.lock().keys().copied().filter(|id| *id != group.id()).collect();
            join_all(owners.into_iter().map(|owner| async move {
                // The first call may include connecting, or the end of a pause.
                measure_round_trip(group, owner).await?;
                let round_trip = measure_round_trip(group, owner).await?;
                self.round_trips.lock().insert(owner, round_trip)
            }))
            .await;
        }
    }

    fn responsive_members(&self, membership: &Membership) -> Vec<NodeId> {
        let now = Instant::now();
        let mut unresponsive = self.unresponsive.lock();
        unresponsive.retain(|_, since| now.saturating_duration_since(*since) < UNRESPONSIVE_BACKOFF);
        membership.nodes.keys().copied().filter(|id| !unresponsive.contains_key(id)).collect()
    }

    /// Adds a peer's request counts to this node's rate-limit counters, and replies with the totals.
    pub(crate) fn handle_usage_report(&self, request: v1::SpendRequest) -> v1::SpendReply {
        let v1::SpendRequest { budget, keys, requests } = request;
        let spent: Vec<Spent> = keys.into_iter().zip(requests).take(KEYS_PER_REPORT_MAX).collect();
        v1::SpendReply { used: self.count.get().map(|count| count(&budget, &spent)).unwrap_or_default() }
    }

    /// Sends this node's request count for each rate-limit key to the node that counts that key (its owner).
    /// Returns the cluster-wide usage of each key whose owner responded. Keys that this node owns are left
    /// out.
    pub(crate) fn report_usage<'a>(
        &'a self,
        group: &'a RaftGroup<State>,
        budget: &'a str,
        spent: Vec<Spent>,
    ) -> BoxFuture<'a, Vec<(u64, u64)>> {
        Box::pin(async move {
            let membership = group.core.state_watcher().membership();
            let responsive_members = self.responsive_members(&membership);
            let mut by_owner: BTreeMap<NodeId, Vec<Spent>> = BTreeMap::new();
            for (key, requests) in spent {
                let owner = responsive_members
                    .iter()
                    .copied()
                    .max_by_key(|id| rendezvous_score(*id, key))
                    .unwrap_or(group.id());
                by_owner.entry(owner).or_default().push((key, requests));
            }
            by_owner.remove(&group.id());
            let reports = by_owner.into_iter().filter_map(|(owner, spent)| {
                let link = group.links.member(owner, membership.nodes.get(&owner)?);
                Some(async move {
                    let (keys, requests) = spent.iter().copied().unzip();
                    let request = v1::SpendRequest { budget: budget.to_owned(), keys, requests };
                    let mut client = link.client();
                    let timeout = self.extend_timeout(group, owner, USAGE_REPORT_TIMEOUT);
                    let call = client.spend(link.request(request, Some(timeout)));
                    match tokio::time::timeout(timeout, call).await {
                        Ok(Ok(reply)) => {
                            spent.into_iter().map(|(key, _)| key).zip(reply.into_inner().used).collect()
                        }
                        Ok(Err(_)) | Err(_) => {
                            self.record_failed_call(owner);
                            Vec::new()
                        }
                    }
                })
            });
            join_all(reports).await.concat()
        })
    }
}

/// Returns the key that selects the owner of a small rate limit, which is the FNV-1a hash of its name.
fn key_of_small_budget(budget: &str) -> u64 {
    budget.bytes().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Times an empty usage report. Returns `None` if the owner does not respond.
async fn measure_round_trip(group: &RaftGroup<State>, owner: NodeId) -> Option<Duration> {
    let (link, started) = (group.link_to_member(owner)?, Instant::now());
    let request = link.request(v1::SpendRequest::default(), None);
    tokio::time::timeout(4 * ROUND_TRIP_MAX, link.client().spend(request)).await.ok()?.ok()?;
    Some(started.elapsed())
}

/// Returns the rendezvous score of `node` for `key`, mixed by the finalizer of MurmurHash3.
fn rendezvous_score(node: NodeId, key: u64) -> u64 {
    let mut hash = key ^ node.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ (hash >> 33)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner_of_key(nodes: &[NodeId], key: u64) -> NodeId {
        nodes.iter().copied().max_by_key(|node| rendezvous_score(*node, key)).unwrap()
    }

    #[test]
    fn keys_are_spread_evenly_and_only_a_removed_nodes_keys_move() {
        let mut counts = BTreeMap::new();
        for key in 0..30_000 {
            let before = owner_of_key(&[1, 2, 3], key);
            *counts.entry(before).or_insert(0) += 1;
            if before != 2 {
                assert_eq!(owner_of_key(&[1, 3], key), before);
            }
        }
        assert!(counts.values().all(|count| (9_500..10_500).contains(count)), "{counts:?}");
    }
}
