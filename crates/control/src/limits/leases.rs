//! Supplies the rate limiters with this node's share of each cluster-wide rate limit (budget). The leader
//! grants shares for a limited time, as leases.
//!
//! [`LeaseKeeper`] applies the node's shares from the replicated state, and reports its request rates to the
//! leader about five times per second. Idle rate limits are left out of the report. [`FirstLeases`] delays
//! the activation of a configuration until the node has a share of each new rate limit.
//!
//! Requests never wait for this module. A share is applied before the next lease is requested, so that the
//! cluster knows how many requests this node may be admitting. Without a leader, leases simply expire.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use gogate_cluster::{BudgetReport, Cluster, Lease, Leases, state::LEASE};
use gogate_proxy::{BudgetShare, ClusterBudget, ClusterBudgets, OwnerQuestion, Proxy, RoutingTable};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tracing::{info, warn};

use super::demand::Demand;

/// Interval between measurements of this node's request rate for each cluster-wide rate limit.
const DEMAND_SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// How long activation of a configuration waits for the leader to grant this node a share of each new
/// cluster-wide rate limit. It allows for the leader's delay in granting shares while a member is
/// unreachable.
const FIRST_LEASE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Delays the activation of a gateway document until this node has its share of each new cluster-wide rate
/// limit.
#[derive(Debug)]
pub struct FirstLeases {
    /// The cluster-wide rate limits of the routing table that awaits activation. The reference is weak, so
    /// that they are dropped with the table.
    staged: Mutex<Weak<ClusterBudgets>>,
    wanted: Notify,
    /// Incremented whenever the rate limiters are updated with this node's leased shares.
    rounds: watch::Sender<u64>,
}

/// The task that renews this node's shares of the cluster-wide rate limits and applies them to the proxy's
/// rate limiters.
pub struct LeaseKeeper {
    leases: Leases,
    proxy: Arc<Proxy>,
    first_leases: Arc<FirstLeases>,
    owners: mpsc::Sender<OwnerQuestion>,
    weight: u32,
    /// The measured request rates, shared with the callback that reports rate limit usage.
    usage: Arc<Mutex<RateLimitUsageTable>>,
    in_use: watch::Sender<bool>,
    /// The rate limits of the active routing table and of the table that awaits activation. `usage` is
    /// rebuilt when either changes.
    sources: [Weak<ClusterBudgets>; 2],
    /// The rate limit shares and the number of nodes that were last applied to the proxy's rate limiters.
    applied: Option<(Lease, u32)>,
    /// Whether the warning that this node has no share of the cluster-wide rate limits has been logged.
    has_warned: bool,
    /// Whether the leader has ever granted this node a share of the cluster-wide rate limits.
    was_leased: bool,
}

/// The measured demand for each cluster-wide rate limit of the active configuration, followed by those of the
/// configuration that awaits activation.
struct RateLimitUsageTable {
    budgets: Vec<RateLimitUsage>,
    measured_at: Instant,
    /// The time since which this node has had no valid share of the cluster-wide rate limits.
    unleased_since: Option<Instant>,
}

struct RateLimitUsage {
    budget: ClusterBudget,
    /// Whether this node requests a share of this rate limit from the leader. It does not for per-client
    /// limits, very small limits, or the not yet active replacement of an active limit.
    is_divided: bool,
    limits_concurrency: bool,
    /// The number of admitted and refused requests at the last measurement.
    requests: u64,
    /// The number of refused requests at the last two measurements, newest first.
    refused: [u64; 2],
    /// This node's last two measured request rates, newest first, each as a fraction of the cluster-wide
    /// limit.
    parts: [u32; 2],
}

/// This node's share of each cluster-wide rate limit, by the limit's name.
type SharesByRateLimit = BTreeMap<Arc<str>, u32>;

fn is_divided_among_nodes(budget: &ClusterBudget) -> bool {
    !budget.is_by_key() && !budget.budget().is_small()
}

impl Default for FirstLeases {
    fn default() -> Self {
        Self { staged: Mutex::default(), wanted: Notify::new(), rounds: watch::Sender::new(0) }
    }
}

impl FirstLeases {
    /// Waits, with a timeout, until this node has a share of each cluster-wide rate limit that is in `table`
    /// but not in `before`. `is_staged` means that no node runs `table` yet, so the new limits start with
    /// their full burst allowance.
    pub async fn wait(&self, table: &RoutingTable, before: &RoutingTable, is_staged: bool) {
        let budgets = table.cluster_budgets();
        if Arc::ptr_eq(budgets, before.cluster_budgets()) {
            return;
        }
        let new: Vec<_> =
            budgets.all().iter().filter(|own| !before.cluster_budgets().contains(own)).collect();
        if new.is_empty() {
            return;
        }
        if is_staged {
            new.iter().for_each(|budget| budget.set_unspent(true));
        }
        *self.staged.lock() = Arc::downgrade(budgets);
        self.wanted.notify_one();
        let mut rounds = self.rounds.subscribe();
        let leased = rounds.wait_for(|_| new.iter().all(|budget| budget.was_leased()));
        let _ = tokio::time::timeout(FIRST_LEASE_TIMEOUT, leased).await;
        // A share that is granted after this point must not start with a full burst allowance, because other
        // nodes may already be admitting requests under the new rate limits.
        new.iter().for_each(|budget| budget.set_unspent(false));
    }
}

impl LeaseKeeper {
    /// Creates the task. `owners` queues the requests that another node must admit because their rate limit
    /// is too small to divide. `weight` sets this node's relative share when the cluster's traffic exceeds a
    /// rate limit.
    #[must_use]
    pub fn new(
        cluster: &Cluster,
        proxy: Arc<Proxy>,
        first_leases: Arc<FirstLeases>,
        owners: mpsc::Sender<OwnerQuestion>,
        weight: u32,
    ) -> Self {
        let usage = Arc::new(Mutex::new(RateLimitUsageTable {
            budgets: Vec::new(),
            measured_at: Instant::now(),
            unleased_since: None,
        }));
        let reported = Arc::downgrade(&usage);
        cluster.report_budgets_with(move || {
            reported.upgrade().map_or_else(Vec::new, |usage| usage.lock().report(Instant::now()))
        });
        Self {
            leases: cluster.leases(),
            proxy,
            first_leases,
            owners,
            weight,
            usage,
            in_use: watch::Sender::new(false),
            sources: Default::default(),
            applied: None,
            has_warned: false,
            was_leased: false,
        }
    }

    /// Returns a channel that reports whether this node's configuration has any cluster-wide rate limit.
    #[must_use]
    pub fn in_use(&self) -> watch::Receiver<bool> {
        self.in_use.subscribe()
    }

    /// Renews this node's rate limit shares until the future is dropped.
    pub async fn run(mut self) {
        loop {
            self.sync_with_routing_tables();
            let lease = self.leases.held();
            let now = Instant::now();
            self.apply_lease_to_rate_limiters(&lease, now);
            self.log_lease_status(&lease, now);
            if !*self.in_use.borrow() {
                self.first_leases.wanted.notified().await;
                continue;
            }
            let (wanted, held) =
                self.usage.lock().requested_and_held_shares(&lease, self.leases.node_count(), now);
            self.leases.ask(wanted, held, self.weight).await;
            tokio::select! {
                () = tokio::time::sleep(DEMAND_SAMPLE_INTERVAL) => {}
                () = self.first_leases.wanted.notified() => {}
                () = self.leases.changed() => {}
            }
        }
    }

    fn sync_with_routing_tables(&mut self) {
        // Read the routing table that awaits activation before the active table. In the opposite order, a
        // table that is activated between the two reads would be missed.
        let staged = self.first_leases.staged.lock().upgrade();
        let running = self.proxy.table().cluster_budgets().clone();
        let sources = [Arc::downgrade(&running), staged.as_ref().map_or_else(Weak::new, Arc::downgrade)];
        if sources.iter().zip(&self.sources).all(|(new, old)| new.ptr_eq(old)) {
            return;
        }
        let mut usage = self.usage.lock();
        usage.rebuild_rate_limit_list(&running, &staged.unwrap_or_default());
        usage.budgets.iter().for_each(|watched| watched.budget.ask_at(&self.owners));
        self.in_use.send_replace(!usage.budgets.is_empty());
        (self.sources, self.applied) = (sources, None);
    }

    fn apply_lease_to_rate_limiters(&mut self, lease: &Lease, now: Instant) {
        let nodes = self.leases.node_count();
        if self.applied.as_ref().is_some_and(|applied| (&applied.0, applied.1) == (lease, nodes)) {
            return;
        }
        let Lease { until, floor, places, .. } = *lease;
        for RateLimitUsage { budget, .. } in &self.usage.lock().budgets {
            budget.set_node_count(nodes);
            budget.share(BudgetShare { part: lease.part(&budget.name), until, floor, places }, now);
        }
        self.applied = Some((lease.clone(), nodes));
        self.first_leases.rounds.send_modify(|rounds| *rounds += 1);
    }

    /// Logs once when this node's rate limit shares expire without renewal, and once when they are granted
    /// again.
    fn log_lease_status(&mut self, lease: &Lease, now: Instant) {
        let mut usage = self.usage.lock();
        let is_leased = lease.places == 1 || lease.until.is_some_and(|until| until > now);
        if usage.budgets.is_empty() || is_leased {
            if self.has_warned {
                info!("rate limiting recovered: this node has its share of cluster-wide rate limits again");
            }
            (usage.unleased_since, self.has_warned) = (None, false);
            self.was_leased |= is_leased && !usage.budgets.is_empty();
            return;
        }
        let since = *usage.unleased_since.get_or_insert(now);
        // Give a node that has just started time to find the leader before warning.
        if !self.has_warned && (self.was_leased || now.saturating_duration_since(since) >= LEASE) {
            self.has_warned = true;
            warn!(
                "cannot reach the leader to renew this node's share of cluster-wide rate limits; requests are allowed or rejected according to each budget's `on_partition` setting"
            );
        }
    }
}

impl RateLimitUsageTable {
    /// Rebuilds the list of rate limits after a configuration change. A limit whose name is unchanged keeps
    /// its measured request rates.
    fn rebuild_rate_limit_list(&mut self, running: &ClusterBudgets, staged: &ClusterBudgets) {
        let before = std::mem::take(&mut self.budgets);
        let before = before.iter().filter(|watched| watched.is_divided);
        let before: BTreeMap<&str, &RateLimitUsage> =
            before.map(|watched| (&*watched.budget.name, watched)).collect();
        let watch = |budget: &ClusterBudget, is_first: bool| {
            let (admitted, refused) = budget.counts();
            let seen = before.get(&*budget.name).filter(|_| is_first);
            RateLimitUsage {
                budget: budget.clone(),
                is_divided: is_first && is_divided_among_nodes(budget),
                limits_concurrency: budget.budget().in_flight.is_some(),
                requests: seen.map_or(admitted + refused, |seen| seen.requests),
                refused: seen.map_or([refused; 2], |seen| seen.refused),
                parts: seen.map_or([0; 2], |seen| seen.parts),
            }
        };
        self.budgets.extend(running.all().iter().map(|budget| watch(budget, true)));
        let new = staged.all().iter().filter(|budget| !running.contains(budget));
        self.budgets.extend(
            new.map(|budget| watch(budget, !running.get(&budget.name).is_some_and(is_divided_among_nodes))),
        );
    }

    /// Returns the share of each limit that this node requests from the leader, and the share of each concurrency limit that its
    /// running requests occupy.
    fn requested_and_held_shares(
        &mut self,
        lease: &Lease,
        nodes: u32,
        now: Instant,
    ) -> (SharesByRateLimit, SharesByRateLimit) {
        let time = now.saturating_duration_since(self.measured_at);
        // If the interval is too short to measure a rate, the previous measurement is reused.
        let is_long = time >= DEMAND_SAMPLE_INTERVAL / 4;
        let (mut wanted, mut held) = (SharesByRateLimit::new(), SharesByRateLimit::new());
        for seen in &mut self.budgets {
            let budget = &seen.budget;
            let (admitted, refused) = budget.counts();
            let requests = admitted + refused;
            if seen.limits_concurrency && !seen.is_divided {
                continue;
            }
            let under_way = if seen.limits_concurrency { budget.under_way(lease.places) } else { None };
            if let Some((_, part @ 1..)) = under_way {
                held.insert(budget.name.clone(), part);
            }
            if is_long || under_way.is_some() {
                // Compute the fraction of the limit that this node has needed since the last measurement. The
                // subtraction saturates because reconfiguring a limit resets its request counter.
                let part = match (under_way, requests.saturating_sub(seen.requests)) {
                    (Some((part, _)), _) => part,
                    (None, 0) => 0,
                    (None, more) => budget.part_of(more, time),
                };
                (seen.requests, seen.parts) = (requests, [part, seen.parts[0]]);
                seen.refused = [refused, seen.refused[0]];
            }
            let part = seen.parts[0].max(seen.parts[1]);
            // The demand for a limit that is not divided among the nodes is measured only to be reported.
            if seen.is_divided && (part > 0 || lease.needs_all_names) {
                let (credit, size) = budget.stored_requests(now);
                let demand = Demand {
                    rates: seen.parts,
                    // A concurrency limit has no credit from which to serve a batch.
                    has_refused: refused != seen.refused[1] || seen.limits_concurrency,
                    share: lease.part(&budget.name),
                    credit: budget.part_of(credit, DEMAND_SAMPLE_INTERVAL).into(),
                    is_half_full: credit >= size / 2,
                };
                wanted.insert(budget.name.clone(), demand.requested_share(nodes));
            }
        }
        if is_long {
            self.measured_at = now;
        }
        (wanted, held)
    }

    fn report(&self, now: Instant) -> Vec<BudgetReport> {
        let floor_ms =
            self.unleased_since.map(|since| now.saturating_duration_since(since).as_millis() as u64);
        let report = self.budgets.iter().map(|RateLimitUsage { budget, parts, .. }| {
            let (admitted, refused) = budget.counts();
            let name = budget.name.to_string();
            BudgetReport { name, part: budget.part(now), wanted: parts[0], admitted, refused, floor_ms }
        });
        report.collect()
    }
}
