//! Checks that the nodes' shares of a cluster-wide rate limit never add up to more than the limit.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::{Rc, Weak},
    time::Duration,
};

use gogate_cluster::{
    Cluster,
    state::{LEASE, NodeId, WHOLE},
};
use rand::RngExt;
use tokio::{task::spawn_local, time::Instant};

use super::workload::{Client, SimulationView, Workload};
use crate::{
    machine::{CLOCK_DRIFT_MAX, Machine},
    timeline::{now, violation},
};

const BUDGET_NAME: &str = "requests";

const LEASE_REQUEST_PERIOD: Duration = Duration::from_millis(500);

/// How long a formerly single node may still use the whole rate limit after a second node joins. If it
/// restarts in that time, it may not know yet that the join is committed.
const OVERSHOOT_GRACE_AFTER_JOIN: Duration = Duration::from_secs(2);

/// A node's guaranteed minimum share of a rate limit in a cluster of two to four nodes. The limit may be
/// exceeded by this much for each node that was removed or has just joined (docs/design/rate-limits.md).
const GUARANTEED_SHARE_MAX: u32 = WHOLE / 128;

#[derive(Default)]
pub struct RateLimitWorkload {
    /// Each running machine's current share of the rate limit.
    shares: RefCell<BTreeMap<usize, Weak<RefCell<RateLimitShare>>>>,
    /// The id of each machine's node, at a time when all nodes knew each other.
    settled_members: RefCell<BTreeMap<usize, NodeId>>,
}

#[derive(Debug, Default, Clone, Copy)]
struct RateLimitShare {
    leased: u32,
    /// When the lease expires, in global simulation time.
    until: Duration,
    floor: u32,
    /// The cluster size, rounded up, from which this node computed its guaranteed minimum share of the rate
    /// limit.
    places: u32,
    /// The number of nodes by which this node would divide a limit with `on_partition: share`.
    nodes: u32,
}

impl RateLimitWorkload {
    /// Checks that the shares of `on_partition: share` add up to at most the limit, as they must if no node has a lease. `counts` has
    /// the divisor of each running node. The limit may be exceeded while nodes are added, replaced or removed.
    fn check_equal_shares(&self, view: &SimulationView<'_>, counts: &[u32]) {
        let running =
            view.machines.iter().filter(|machine| machine.inspect(Cluster::is_current) == Some(true));
        let running: BTreeMap<_, _> =
            running.filter_map(|machine| Some((machine.index, machine.inspect(Cluster::node_id)?))).collect();
        let (mut settled, all) = (self.settled_members.borrow_mut(), view.machines.len());
        if running.len() == all && counts.iter().all(|count| *count as usize == all) {
            settled.clone_from(&running);
        }
        let is_unchanged = settled.len() == all
            && running.len() == counts.len()
            && running.iter().all(|(machine, id)| settled.get(machine) == Some(id))
            && !view.machines.iter().any(|machine| {
                machine.is_retired || machine.last_change + OVERSHOOT_GRACE_AFTER_JOIN >= now()
            });
        if is_unchanged && counts.iter().map(|count| WHOLE / count.max(&1)).sum::<u32>() > WHOLE {
            violation(
                "P9, equal shares stay within their budget",
                format_args!("the nodes divide by {counts:?}"),
            );
        }
    }

    async fn request_leases_forever(self: Rc<Self>, mut client: Client) {
        let share = Rc::new(RefCell::default());
        self.shares.borrow_mut().insert(client.machine, Rc::downgrade(&share));
        let mut leases = client.cluster.leases();
        let (mut wanted, mut next_request) = (0, Instant::now());
        loop {
            let lease = leases.held();
            let left = lease.until.map_or(Duration::ZERO, |until| Instant::from_std(until) - Instant::now());
            // Shorten the lease by the maximum clock drift, because leases may overlap by that much if the
            // leader's clock is fast and this node's is slow.
            let until = (now() + left).saturating_sub(LEASE.mul_f64(2.0 * CLOCK_DRIFT_MAX));
            share.replace(RateLimitShare {
                leased: lease.part(BUDGET_NAME),
                until,
                floor: lease.floor,
                places: lease.places,
                nodes: leases.node_count(),
            });
            if next_request <= Instant::now() {
                next_request = Instant::now() + LEASE_REQUEST_PERIOD;
                if client.rng.random_bool(0.1) {
                    wanted = if client.rng.random() { 0 } else { client.rng.random_range(0..2 * WHOLE) };
                }
                leases.ask([(BUDGET_NAME.into(), wanted)].into(), BTreeMap::new(), 1).await;
            }
            let _ = tokio::time::timeout_at(next_request, leases.changed()).await;
        }
    }
}

impl Workload for RateLimitWorkload {
    fn start(self: Rc<Self>, client: Client) {
        spawn_local(self.request_leases_forever(client));
    }

    fn check_invariants(&self, view: &SimulationView<'_>) {
        let shares = self.shares.borrow();
        let shares =
            shares.iter().filter_map(|(machine, share)| Some((*machine, *share.upgrade()?.borrow())));
        let places = shares.clone().map(|(_, share)| share.places).min().unwrap_or(0);
        // Skip the check while a second node joins, because the first node uses the whole rate limit until it
        // learns of the join.
        let is_joining = |machine: &Machine| machine.last_change + OVERSHOOT_GRACE_AFTER_JOIN >= now();
        if (places == 1 && view.machines.iter().any(is_joining))
            || view.may_have_diverged_since(now().saturating_sub(LEASE))
        {
            return;
        }
        self.check_equal_shares(view, &shares.clone().map(|(_, share)| share.nodes).collect::<Vec<_>>());
        // Cap each node's share at the whole rate limit, as the real limiter does. A single node's guaranteed
        // minimum is already the whole limit.
        let spendable = |share: RateLimitShare| {
            WHOLE.min(share.floor + if now() < share.until { share.leased } else { 0 })
        };
        let uncounted = (shares.clone().count() as u32).saturating_sub(places);
        if shares.clone().map(|(_, share)| spendable(share)).sum::<u32>()
            > WHOLE + uncounted * GUARANTEED_SHARE_MAX
        {
            let percent = |(machine, share)| {
                format!("m{machine} {:.1} %", f64::from(spendable(share)) * 100.0 / f64::from(WHOLE))
            };
            violation(
                "P9, leases stay within their budget",
                shares.map(percent).collect::<Vec<_>>().join(", "),
            );
        }
    }
}
