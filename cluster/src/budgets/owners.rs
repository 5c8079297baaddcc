//! What cannot be divided among nodes: one of them counts it for all.
//!
//! Job: of budgets that every client has for itself, [`Owners::tell`] brings what this node admitted of a key to the
//! key's owner, and back what all nodes together spent of it. Of budgets that are too small for leases, [`Owners::ask`]
//! asks the budget's owner for each request. The owner is the member with the highest hash of itself and the key
//! (rendezvous hashing, Thaler and Ravishankar 1998): all nodes find the same one without asking, and when one goes
//! only its keys move. Invariants: nothing here is agreed on, so nothing waits for a quorum; an owner that does not
//! respond is passed over for a while, and the next one begins with what it is told. What that costs in exactness is in
//! docs/limits.md. Neighbours: `peers` hands on what other nodes tell; the count itself is the data plane's.

use std::{collections::BTreeMap, fmt, sync::OnceLock, time::Duration};

use futures_util::future::join_all;
use gogate_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{consensus::group::Group, raft::Membership, state::NodeId};

/// How long an owner may take to respond.
const TELL_TIMEOUT: Duration = Duration::from_millis(200);

/// How long it may take to admit a request, which waits for it.
const ASK_TIMEOUT: Duration = Duration::from_millis(100);

/// Owners that are asked for one request.
const OWNERS_ASKED: usize = 2;

/// An owner that did not respond is not asked for so long.
const PASSED_OVER: Duration = Duration::from_secs(1);

/// Keys in one message.
pub(crate) const KEYS_MAX: usize = 65_536;

/// Requests of one key: its hash, and how many were admitted.
pub type Spent = (u64, u32);

/// What a key's owner does with what it is told: the budget, the keys; returns how much each has spent with that.
type Count = Box<dyn Fn(&str, &[Spent]) -> Vec<u64> + Send + Sync>;

/// What the owner of a whole budget does when it is asked for so many requests: how many it admits; none: it cannot say.
type Admit = Box<dyn Fn(&str, u32) -> Option<u32> + Send + Sync>;

/// Who counts what.
#[derive(Default)]
pub(crate) struct Owners {
    count: OnceLock<Count>,
    admit: OnceLock<Admit>,
    silent: Mutex<BTreeMap<NodeId, Instant>>,
}

// === impl Owners ===

impl fmt::Debug for Owners {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Owners").field("silent", &self.silent).finish_non_exhaustive()
    }
}

impl Owners {
    /// Says who counts at this node. The first one stays.
    pub(crate) fn count_with(&self, count: Count) {
        let _ = self.count.set(count);
    }

    /// Says who admits requests of whole budgets at this node. The first one stays.
    pub(crate) fn admit_with(&self, admit: Admit) {
        let _ = self.admit.set(admit);
    }

    /// Admits requests of a budget that this node owns.
    pub(crate) fn admit(&self, budget: &str, requests: u32) -> Option<u32> {
        self.admit.get().and_then(|admit| admit(budget, requests))
    }

    /// Asks the owner of a whole budget for so many requests: how many it admits. None: none of those that own it, the
    /// second one when the first is silent, responds.
    pub(crate) async fn ask(&self, group: &Group, budget: &str, requests: u32) -> Option<u32> {
        let key = budget.bytes().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
        });
        let membership = group.core.roles().membership();
        for _ in 0..OWNERS_ASKED {
            let owner = self.able(&membership).into_iter().max_by_key(|id| rank(*id, key))?;
            if owner == group.id() {
                match self.admit(budget, requests) {
                    Some(admitted) => return Some(admitted),
                    None => self.silent.lock().insert(owner, Instant::now()),
                };
                continue;
            }
            let link = group.links.member(owner, membership.nodes.get(&owner)?);
            let request = v1::AdmitRequest { budget: budget.to_owned(), requests };
            let mut client = link.client();
            let call = client.admit(link.request(request, Some(ASK_TIMEOUT)));
            match tokio::time::timeout(ASK_TIMEOUT, call).await {
                Ok(Ok(reply)) => return Some(reply.into_inner().admitted),
                Ok(Err(_)) | Err(_) => self.silent.lock().insert(owner, Instant::now()),
            };
        }
        None
    }

    /// The members that were not silent just now.
    fn able(&self, membership: &Membership) -> Vec<NodeId> {
        let now = Instant::now();
        let mut silent = self.silent.lock();
        silent.retain(|_, since| now.saturating_duration_since(*since) < PASSED_OVER);
        membership.nodes.keys().copied().filter(|id| !silent.contains_key(id)).collect()
    }

    /// Counts what another node admitted.
    pub(crate) fn take(&self, request: v1::SpendRequest) -> v1::SpendReply {
        let v1::SpendRequest { budget, keys, requests } = request;
        let spent: Vec<Spent> = keys.into_iter().zip(requests).take(KEYS_MAX).collect();
        v1::SpendReply { used: self.count.get().map(|count| count(&budget, &spent)).unwrap_or_default() }
    }

    /// Tells the owners of these keys what this node admitted. Returns the keys whose owner responded, with what all nodes
    /// spent of each; of its own keys this node knows that already.
    pub(crate) async fn tell(&self, group: &Group, budget: &str, spent: Vec<Spent>) -> Vec<(u64, u64)> {
        let membership = group.core.roles().membership();
        let able = self.able(&membership);
        let mut by_owner: BTreeMap<NodeId, Vec<Spent>> = BTreeMap::new();
        for (key, requests) in spent {
            let owner = able.iter().copied().max_by_key(|id| rank(*id, key)).unwrap_or(group.id());
            by_owner.entry(owner).or_default().push((key, requests));
        }
        by_owner.remove(&group.id());
        let told = by_owner.into_iter().filter_map(|(owner, spent)| {
            let link = group.links.member(owner, membership.nodes.get(&owner)?);
            Some(async move {
                let (keys, requests) = spent.iter().copied().unzip();
                let request = v1::SpendRequest { budget: budget.to_owned(), keys, requests };
                let mut client = link.client();
                let call = client.spend(link.request(request, Some(TELL_TIMEOUT)));
                match tokio::time::timeout(TELL_TIMEOUT, call).await {
                    Ok(Ok(reply)) => {
                        spent.into_iter().map(|(key, _)| key).zip(reply.into_inner().used).collect()
                    }
                    Ok(Err(_)) | Err(_) => {
                        self.silent.lock().insert(owner, Instant::now());
                        Vec::new()
                    }
                }
            })
        });
        join_all(told).await.concat()
    }
}

/// How well a node suits a key: the finalizer of MurmurHash3, which spreads every bit over all.
fn rank(node: NodeId, key: u64) -> u64 {
    let mut hash = key ^ node.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ (hash >> 33)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(nodes: &[NodeId], key: u64) -> NodeId {
        nodes.iter().copied().max_by_key(|node| rank(*node, key)).unwrap()
    }

    #[test]
    fn keys_are_spread_and_only_those_of_a_node_that_goes_move() {
        let mut counts = BTreeMap::new();
        for key in 0..30_000 {
            let before = owner(&[1, 2, 3], key);
            *counts.entry(before).or_insert(0) += 1;
            if before != 2 {
                assert_eq!(owner(&[1, 3], key), before);
            }
        }
        assert!(counts.values().all(|count| (9_500..10_500).contains(count)), "{counts:?}");
    }
}
