//! Ensures that the cluster sends a refresh token again only if the provider was unavailable the first time.
//!
//! A node becomes the owner of one refresh by a compare-and-set of the session's [`Ownership`] record, before
//! it calls the provider. All other nodes fetch the result from the owner. If the owner fails before it has
//! delivered the result, no other node repeats that refresh, because the provider would treat a second use of
//! the token as theft.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use gogate_cluster::{
    Cluster,
    state::{NodeId, Table},
};
use gogate_proxy::oidc::{
    RefreshError, RefreshRecovery, RelyingParty, Session, SessionEvent, SessionId, Sessions,
};
use gogate_telemetry::clock::wall_clock_ms;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::records::RecordTable;

const OWNERS: RecordTable<Ownership> = RecordTable::new(Table::Sessions);

/// The topic of calls to an owner. It is also the purpose for which the reply is encrypted.
const TOPIC: &str = "session-refresh";
/// The time for finding a refresh's owner, which is long enough for a leader election.
const OWNERSHIP_TIMEOUT: Duration = Duration::from_secs(5);
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed write, in which this node's replica catches up.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(20);
const OWNER_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the other requests of a session share a failure, instead of trying again.
const FAILURE_LIFETIME: Duration = Duration::from_secs(1);
/// Maximum number of sessions whose latest refresh a node retains for requests with an older cookie.
const SLOTS_MAX: usize = 4096;
/// No session gets its first refresh while the table has this many records, so that space for logouts remains.
const RECORDS_MAX: usize = 120_000;

pub(super) struct Refresher {
    cluster: Cluster,
    sessions: Arc<Sessions>,
    slots: Mutex<Slots>,
    leader_seen_at: Mutex<Instant>,
}

/// The replicated record of a session's latest refresh.
#[derive(Serialize, Deserialize)]
struct Ownership {
    /// A random number by which a node recognizes its write after an unknown outcome.
    attempt: u64,
    node: NodeId,
    /// The first generation whose refresh token no node has been allowed to use.
    unused_from: u64,
}

enum Owner {
    /// The caller owns the refresh. The value is the revision of its record.
    Caller(u64),
    /// An earlier attempt on this or another node owns the refresh.
    Node(NodeId),
}

#[derive(Default)]
struct Slots {
    by_session: HashMap<SessionId, Arc<tokio::sync::Mutex<Slot>>>,
    oldest_first: VecDeque<SessionId>,
}

/// This node's knowledge of one session. It is locked during a refresh, so that other requests wait for the result.
#[derive(Default)]
struct Slot {
    latest: Option<Session>,
    /// The generation whose refresh failed last, and the time of that failure.
    failure: Option<(u64, Instant)>,
}

impl Refresher {
    pub(super) fn start(cluster: Cluster, sessions: Arc<Sessions>) -> Arc<Self> {
        let refresher = Arc::new(Self {
            cluster,
            sessions,
            slots: Mutex::default(),
            leader_seen_at: Mutex::new(Instant::now()),
        });
        // A strong reference would form a cycle through the cluster's handlers.
        let weak = Arc::downgrade(&refresher);
        refresher.cluster.serve_calls(TOPIC, move |request| {
            let refresher = weak.upgrade();
            async move { async { refresher?.encrypted_result(&request).await }.await.unwrap_or_default() }
        });
        refresher
    }

    /// Returns how long this node has had no leader. It must be called regularly.
    pub(super) fn observe_leader(&self) -> Duration {
        let mut seen_at = self.leader_seen_at.lock();
        if self.cluster.leader().is_some() {
            *seen_at = Instant::now();
        }
        seen_at.elapsed()
    }

    /// Returns the latest generation of a session, after refreshing it if its tokens have expired.
    pub(super) async fn renew(&self, party: &RelyingParty, presented: Session) -> Option<Session> {
        let slot = self.slot(presented.id);
        let Slot { latest, failure } = &mut *slot.lock().await;
        latest.take_if(|latest| latest.generation < presented.generation);
        let session = latest.get_or_insert(presented);
        if failure.is_some_and(|(generation, at)| {
            generation == session.generation && at.elapsed() < FAILURE_LIFETIME
        }) {
            return None;
        }
        if let Err(cause) = self.advance(party, session).await {
            self.sessions.report_refresh_failure(party, &cause);
            *failure = Some((session.generation, Instant::now()));
            return None;
        }
        Some(session.clone())
    }

    async fn advance(&self, party: &RelyingParty, session: &mut Session) -> Result<(), String> {
        while session.expires_ms() <= wall_clock_ms() {
            match self.find_owner(session).await? {
                Owner::Caller(revision) => return self.refresh_as_owner(party, session, revision).await,
                // The fetched generation may have expired too, if the browser has missed a new cookie.
                Owner::Node(node) => *session = self.fetch_result(node, session).await?,
            }
        }
        Ok(())
    }

    /// Tries to become the owner of the session's next refresh, unless that refresh already has an owner.
    async fn find_owner(&self, session: &Session) -> Result<Owner, String> {
        let (key, attempt, deadline) =
            (key(&session.id), rand::random::<u64>(), Instant::now() + OWNERSHIP_TIMEOUT);
        loop {
            let (record, count) = self
                .cluster
                .read(|state| (OWNERS.get(state.records(), &key), state.records().count(Table::Sessions)));
            let record = record.map_err(|unreadable| unreadable.to_string())?;
            let revision = record.as_ref().map_or(0, |record| record.revision);
            match record.map(|record| record.value) {
                Some(owner) if owner.attempt == attempt => return Ok(Owner::Caller(revision)),
                Some(owner) if owner.unused_from > session.generation => {
                    return Ok(Owner::Node(owner.node));
                }
                None if count >= RECORDS_MAX => {
                    return Err(format!("the cluster already tracks {RECORDS_MAX} sessions"));
                }
                Some(_) | None => {}
            }
            if self.observe_leader() > OWNERSHIP_TIMEOUT {
                return Err("this node has no quorum".into());
            }
            match self.write_ownership(&session.id, session.generation + 1, attempt, revision).await {
                Ok(revision) => return Ok(Owner::Caller(revision)),
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(_) => sleep(WRITE_RETRY_DELAY).await,
            }
        }
    }

    async fn write_ownership(
        &self,
        id: &SessionId,
        unused_from: u64,
        attempt: u64,
        revision: u64,
    ) -> Result<u64, String> {
        let ownership = Ownership { attempt, node: self.cluster.node_id(), unused_from };
        let lifetime = id.time_left(wall_clock_ms()) + Sessions::RETENTION;
        let write = OWNERS.put(key(id), &ownership).if_revision(revision).expiring_in(lifetime);
        self.cluster.write_records(vec![write], WRITE_TIMEOUT).await.map_err(|error| error.to_string())
    }

    async fn refresh_as_owner(
        &self,
        party: &RelyingParty,
        session: &mut Session,
        revision: u64,
    ) -> Result<(), String> {
        let RefreshError { cause, recovery } = match party.refresh(session).await {
            Ok(successor) => {
                self.sessions.count(SessionEvent::Refresh);
                *session = successor;
                return Ok(());
            }
            Err(error) => error,
        };
        match recovery {
            RefreshRecovery::None => return Err(format!("{cause}; the user must log in again")),
            // Give up the ownership, so that any node can repeat the refresh.
            RefreshRecovery::SameToken => {
                self.write_ownership(&session.id, session.generation, rand::random(), revision).await?;
            }
            RefreshRecovery::Successor(successor) => *session = *successor,
        }
        Err(format!("{cause}; the session continues when the provider returns"))
    }

    async fn fetch_result(&self, owner: NodeId, session: &Session) -> Result<Session, String> {
        let no_result = || format!("the refresh by node {owner} has failed, or its result is lost");
        if owner == self.cluster.node_id() {
            return Err(no_result());
        }
        let request = Bytes::from(json!(session.id).to_string());
        let reply = self.cluster.call_member(owner, TOPIC, request, OWNER_CALL_TIMEOUT).await;
        let reply = reply.ok_or_else(|| format!("node {owner} owns the refresh and does not respond"))?;
        let latest = self.sessions.key().and_then(|key| key.decrypt::<Session>(TOPIC, &reply));
        latest
            .filter(|latest| latest.id == session.id && latest.generation > session.generation)
            .ok_or_else(no_result)
    }

    /// Serves [`Self::fetch_result`]. The reply is encrypted, because peer connections may have no TLS.
    async fn encrypted_result(&self, request: &[u8]) -> Option<Bytes> {
        let slot = self.slot(serde_json::from_slice(request).ok()?);
        let slot = slot.lock().await;
        Some(self.sessions.key()?.encrypt(TOPIC, slot.latest.as_ref()?).into())
    }

    /// Returns the slot of a session. At the limit, the least recently used slot is evicted.
    fn slot(&self, id: SessionId) -> Arc<tokio::sync::Mutex<Slot>> {
        let Slots { by_session, oldest_first } = &mut *self.slots.lock();
        oldest_first.retain(|other| *other != id);
        oldest_first.push_back(id);
        if oldest_first.len() > SLOTS_MAX
            && let Some(oldest) = oldest_first.pop_front()
        {
            by_session.remove(&oldest);
        }
        Arc::clone(by_session.entry(id).or_default())
    }
}

fn key(id: &SessionId) -> String {
    format!("owner/{id}")
}
