//! The calendar time by which quotas are reset and keys and bans expire.
//!
//! A node does not trust its own wall clock. It takes the median of the voters' clocks, and advances that time with its monotonic
//! clock. One wrong clock therefore has no effect, even on the leader, and a partitioned node keeps the right time.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use futures_util::future::{join, join_all};
use gogate_consumers::{Clock, Enforcer, Hour, PeriodUnit};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    handle::Cluster,
    platform,
    state::{CONSUMERS_SINCE, NodeId, State},
};

const TOPIC: &str = "clock";
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Learners are queried too if there are fewer voters than this, because it takes three clocks to outvote one.
const CLOCKS_MIN: usize = 3;

/// Clocks that differ by no more than this agree.
const TOLERANCE_MS: u64 = 1000;

/// The interval between queries until a majority has replied for the first time.
const FIRST_QUERY_INTERVAL: Duration = Duration::from_millis(100);

/// The interval at which the node checks its own wall clock for a jump, and queries the others while they disagree with it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between queries while the clocks agree and the cluster has consumers or bans.
const QUERY_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct ClockKeeper {
    cluster: Cluster,
    enforcer: Arc<Enforcer>,
    /// Whether a majority has confirmed the time since the process started. Every adjustment notifies the subscribers.
    is_confirmed: watch::Sender<bool>,
}

fn wall_clock_ms() -> u64 {
    platform::wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

impl ClockKeeper {
    pub(super) fn new(cluster: Cluster, enforcer: Arc<Enforcer>) -> Self {
        cluster.serve_calls(TOPIC, |_| async { Bytes::copy_from_slice(&wall_clock_ms().to_le_bytes()) });
        let keeper = Self { cluster, enforcer, is_confirmed: watch::Sender::new(false) };
        keeper.set_time(wall_clock_ms());
        // Stay in the last known period until the time is confirmed, so that a restart with a wrong clock resets no quota.
        let is_alone = keeper.cluster.read(|state| state.spenders(keeper.cluster.node_id())) == 1;
        let known = keeper.last_reported_hour().filter(|_| !is_alone);
        keeper.enforcer.correct_hour(known.unwrap_or_else(|| Hour::at(keeper.now_ms())));
        keeper
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.enforcer.view().clock.unix_ms_at(Instant::now().into_std())
    }

    pub(super) async fn wait_until_confirmed(&self) {
        // The sender is a field of `self`, so the channel cannot close.
        let _ = self.is_confirmed.subscribe().wait_for(|is_confirmed| *is_confirmed).await;
    }

    pub(super) async fn run(&self) {
        join(self.follow_other_clocks(), self.begin_hours()).await;
    }

    fn set_time(&self, unix_ms: u64) {
        self.enforcer.set_clock(Clock { at: Instant::now().into_std(), unix_ms });
    }

    fn last_reported_hour(&self) -> Option<Hour> {
        self.cluster.read(|state| state.consumers().last_reported_hour())
    }

    async fn begin_hours(&self) {
        self.wait_until_confirmed().await;
        let mut adjustments = self.is_confirmed.subscribe();
        loop {
            let now_ms = self.now_ms();
            let hour = Hour::at(now_ms);
            self.enforcer.begin_hour(hour);
            let rest = Duration::from_millis(hour.period(PeriodUnit::Hour).end_ms().abs_diff(now_ms));
            let _ = timeout(rest, adjustments.changed()).await;
        }
    }

    async fn follow_other_clocks(&self) {
        let mut agreed_at: Option<Instant> = None;
        loop {
            let is_in_use = !self.enforcer.view().catalog.is_empty();
            let is_due = agreed_at.is_none_or(|at| is_in_use && at.elapsed() >= QUERY_INTERVAL)
                || wall_clock_ms().abs_diff(self.now_ms()) > TOLERANCE_MS;
            if is_due && self.cluster.read(State::format) >= CONSUMERS_SINCE {
                agreed_at = self.adjust().await.then(Instant::now);
            }
            let is_confirmed = *self.is_confirmed.borrow();
            sleep(if is_confirmed { CHECK_INTERVAL } else { FIRST_QUERY_INTERVAL }).await;
        }
    }

    /// Sets the time to the median of the nodes' clocks. Returns whether enough nodes replied and their median is unambiguous.
    async fn adjust(&self) -> bool {
        let Some(times) = self.query_clocks().await else { return false };
        let was_confirmed = *self.is_confirmed.borrow();
        let expected = match was_confirmed {
            true => self.now_ms(),
            false => self.last_reported_hour().map_or(0, |hour| hour.period(PeriodUnit::Hour).start_ms()),
        };
        // An even number of clocks has two middle values, one of which may be wrong. The expected time decides between them.
        let (lower, upper) = (times[(times.len() - 1) / 2], times[times.len() / 2]);
        let now_ms = expected.clamp(lower, upper);
        self.set_time(now_ms);
        if !was_confirmed {
            self.enforcer.correct_hour(Hour::at(now_ms));
        }
        self.is_confirmed.send_replace(true);
        upper - lower <= TOLERANCE_MS
    }

    /// Returns the current times of the nodes in ascending order, or `None` if fewer nodes than a majority of the voters reply.
    async fn query_clocks(&self) -> Option<Vec<u64>> {
        let mut members = self.cluster.status().members;
        members.sort_by_key(|member| !member.voter);
        let voters = members.iter().filter(|member| member.voter).count();
        members.truncate(voters.max(CLOCKS_MIN));
        let clocks = join_all(members.into_iter().map(|member| self.query_clock(member.id))).await;
        let now = Instant::now().into_std();
        let mut times: Vec<u64> = clocks.into_iter().flatten().map(|clock| clock.unix_ms_at(now)).collect();
        times.sort_unstable();
        (times.len() > voters / 2).then_some(times)
    }

    async fn query_clock(&self, member: NodeId) -> Option<Clock> {
        let sent = Instant::now();
        let reply = self.cluster.call_member(member, TOPIC, Bytes::new(), QUERY_TIMEOUT).await?;
        // A reply can be older than the timeout if this process was paused.
        let round_trip = Some(sent.elapsed()).filter(|round_trip| *round_trip <= QUERY_TIMEOUT)?;
        Some(Clock {
            at: (sent + round_trip / 2).into_std(),
            unix_ms: u64::from_le_bytes(reply[..].try_into().ok()?),
        })
    }
}
