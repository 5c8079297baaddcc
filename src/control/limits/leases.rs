//! Gives the limiters this node's leases of the cluster-wide budgets.
//!
//! Job: [`LeaseKeeper`] gives each limiter the node's share as the replicated state has it, and tells the leader how much the
//! node has use for, some five times a second. [`FirstLeases`] lets a document come into force only once its new budgets are
//! leased. Invariants: no request waits for any of it; a share is in force before the leader is asked again, which is how the
//! state knows what this node may be spending; without a leader nothing changes but that leases end; an idle budget is named
//! to nobody. Neighbours: `gogate_cluster`'s `Leases` asks, `proxy::limiter` spends, `publish` waits, `owners` has the
//! budgets that are not divided.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use gogate_cluster::{BudgetReport, Cluster, Lease, Leases, state::LEASE};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tracing::{info, warn};

use crate::proxy::{BudgetShare, ClusterBudget, ClusterBudgets, OwnerQuestion, Proxy, RoutingTable};

/// Between two looks at what is spent.
const PERIOD: Duration = Duration::from_millis(200);

/// How long a document waits for the leases of its new budgets: a tick, if a member is away. Without a leader it would
/// not be there.
const FIRST_LEASE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Budgets of documents that are not in force yet, until they have a lease.
#[derive(Debug)]
pub struct FirstLeases {
    /// They end with their table.
    staged: Mutex<Weak<ClusterBudgets>>,
    wanted: Notify,
    /// Counts the times that shares were given.
    rounds: watch::Sender<u64>,
}

/// The task that keeps them.
pub struct LeaseKeeper {
    leases: Leases,
    proxy: Arc<Proxy>,
    first_leases: Arc<FirstLeases>,
    owners: mpsc::Sender<OwnerQuestion>,
    weight: u32,
    /// Shared with whoever asks for a report.
    usage: Arc<Mutex<Usage>>,
    in_use: watch::Sender<bool>,
    /// Of the table in force and of the staged one, from which `usage` was made.
    sources: [Weak<ClusterBudgets>; 2],
    /// What the limiters go by.
    given: Option<Lease>,
    /// Whether it was logged that there is no lease.
    told: bool,
    /// Whether it ever had one.
    was_leased: bool,
}

/// The budgets in force, then those that are to be, and how they are used.
struct Usage {
    budgets: Vec<Watched>,
    looked: Instant,
    /// Since when this node has no lease.
    on_floor: Option<Instant>,
}

struct Watched {
    budget: ClusterBudget,
    /// Whether nodes have parts of it. False, too, of a staged budget whose name is in force: nobody uses it yet.
    is_divided: bool,
    /// Whether it is of concurrent requests.
    is_at_a_time: bool,
    /// How often it was asked, until the last look.
    requests: u64,
    /// Parts of the whole, in the last look and the one before.
    parts: [u32; 2],
}

/// By budget, parts of the whole.
type Parts = BTreeMap<Arc<str>, u32>;

fn is_divided(budget: &ClusterBudget) -> bool {
    !budget.is_by_key() && !budget.budget().is_small()
}

// === impl FirstLeases ===

impl Default for FirstLeases {
    fn default() -> Self {
        Self { staged: Mutex::default(), wanted: Notify::new(), rounds: watch::Sender::new(0) }
    }
}

impl FirstLeases {
    /// Returns once this node has leases of what `table` has in common with other nodes and what ran before did not
    /// have, or after a moment without them. Of a document that `is_staged` nobody can have spent anything yet.
    pub async fn wait(&self, table: &RoutingTable, before: &RoutingTable, is_staged: bool) {
        let budgets = table.cluster_budgets();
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
        // Others may spend it from here on.
        new.iter().for_each(|budget| budget.set_unspent(false));
    }
}

// === impl LeaseKeeper ===

impl LeaseKeeper {
    /// `owners`: where `ask_owners` takes its questions; `weight`: this node's beside the others', where there is not
    /// enough for all.
    #[must_use]
    pub fn new(
        cluster: &Cluster,
        proxy: Arc<Proxy>,
        first_leases: Arc<FirstLeases>,
        owners: mpsc::Sender<OwnerQuestion>,
        weight: u32,
    ) -> Self {
        let usage =
            Arc::new(Mutex::new(Usage { budgets: Vec::new(), looked: Instant::now(), on_floor: None }));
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
            given: None,
            told: false,
            was_leased: false,
        }
    }

    /// Tells whether this node has any cluster-wide budget.
    #[must_use]
    pub fn in_use(&self) -> watch::Receiver<bool> {
        self.in_use.subscribe()
    }

    /// Never ends by itself.
    pub async fn run(mut self) {
        loop {
            self.follow_tables();
            let lease = self.leases.held();
            let now = Instant::now();
            self.give(&lease, now);
            self.tell_floor(&lease, now);
            if !*self.in_use.borrow() {
                self.first_leases.wanted.notified().await;
                continue;
            }
            let (wanted, held) = self.usage.lock().wanted(&lease, now);
            self.leases.ask(wanted, held, self.weight).await;
            tokio::select! {
                () = tokio::time::sleep(PERIOD) => {}
                () = self.first_leases.wanted.notified() => {}
                () = self.leases.changed() => {}
            }
        }
    }

    fn follow_tables(&mut self) {
        // In this order, or a table that comes into force in between could be in neither.
        let staged = self.first_leases.staged.lock().upgrade();
        let running = self.proxy.table().cluster_budgets().clone();
        let sources = [Arc::downgrade(&running), staged.as_ref().map_or_else(Weak::new, Arc::downgrade)];
        if sources.iter().zip(&self.sources).all(|(new, old)| new.ptr_eq(old)) {
            return;
        }
        let mut usage = self.usage.lock();
        usage.follow(&running, &staged.unwrap_or_default());
        usage.budgets.iter().for_each(|watched| watched.budget.ask_at(&self.owners));
        self.in_use.send_replace(!usage.budgets.is_empty());
        (self.sources, self.given) = (sources, None);
    }

    fn give(&mut self, lease: &Lease, now: Instant) {
        if self.given.as_ref() == Some(lease) {
            return;
        }
        let Lease { until, floor, places, .. } = *lease;
        for Watched { budget, .. } in &self.usage.lock().budgets {
            budget.share(BudgetShare { part: lease.part(&budget.name), until, floor, places }, now);
        }
        self.given = Some(lease.clone());
        self.first_leases.rounds.send_modify(|rounds| *rounds += 1);
    }

    /// Says once when the leases end without others, and once when there are some again.
    fn tell_floor(&mut self, lease: &Lease, now: Instant) {
        let mut usage = self.usage.lock();
        let is_leased = lease.places == 1 || lease.until.is_some_and(|until| until > now);
        if usage.budgets.is_empty() || is_leased {
            if self.told {
                info!("this node has leases of cluster-wide budgets again");
            }
            (usage.on_floor, self.told) = (None, false);
            self.was_leased |= is_leased && !usage.budgets.is_empty();
            return;
        }
        let since = *usage.on_floor.get_or_insert(now);
        // A node that has just started is given the time to find the leader.
        if !self.told && (self.was_leased || now.saturating_duration_since(since) >= LEASE) {
            self.told = true;
            warn!(
                "no leases of cluster-wide budgets, because the leader cannot be reached: each budget's `on_partition` applies"
            );
        }
    }
}

// === impl Usage ===

impl Usage {
    /// What was seen of a name goes on.
    fn follow(&mut self, running: &ClusterBudgets, staged: &ClusterBudgets) {
        let before = std::mem::take(&mut self.budgets);
        let before = before.iter().filter(|watched| watched.is_divided);
        let before: BTreeMap<&str, &Watched> =
            before.map(|watched| (&*watched.budget.name, watched)).collect();
        let watch = |budget: &ClusterBudget, is_first: bool| {
            let (admitted, refused) = budget.counts();
            let seen = before.get(&*budget.name).filter(|_| is_first);
            Watched {
                budget: budget.clone(),
                is_divided: is_first && is_divided(budget),
                is_at_a_time: budget.budget().in_flight.is_some(),
                requests: seen.map_or(admitted + refused, |seen| seen.requests),
                parts: seen.map_or([0; 2], |seen| seen.parts),
            }
        };
        self.budgets.extend(running.all().iter().map(|budget| watch(budget, true)));
        let new = staged.all().iter().filter(|budget| !running.contains(budget));
        self.budgets
            .extend(new.map(|budget| watch(budget, !running.get(&budget.name).is_some_and(is_divided))));
    }

    /// What there is use for, a little more than was asked for lately so that it can grow, and what is held.
    fn wanted(&mut self, lease: &Lease, now: Instant) -> (Parts, Parts) {
        let time = now.saturating_duration_since(self.looked);
        // Too short to tell a rate by: what was seen before goes on.
        let is_long = time >= PERIOD / 4;
        let (mut wanted, mut held) = (Parts::new(), Parts::new());
        for seen in self.budgets.iter_mut().filter(|watched| watched.is_divided) {
            let budget = &seen.budget;
            let (admitted, refused) = budget.counts();
            let requests = admitted + refused;
            let under_way = if seen.is_at_a_time { budget.under_way(lease.places) } else { None };
            if let Some((_, part @ 1..)) = under_way {
                held.insert(budget.name.clone(), part);
            }
            if is_long || under_way.is_some() {
                // A budget that was changed counts from 0 again.
                let part = match (under_way, requests.saturating_sub(seen.requests)) {
                    (Some((part, _)), _) => part,
                    (None, 0) => 0,
                    (None, more) => budget.part_of(more, time),
                };
                (seen.requests, seen.parts) = (requests, [part, seen.parts[0]]);
            }
            let part = seen.parts[0].max(seen.parts[1]);
            if part > 0 || lease.needs_all_names {
                wanted.insert(budget.name.clone(), part.saturating_add(part / 8));
            }
        }
        if is_long {
            self.looked = now;
        }
        (wanted, held)
    }

    fn report(&self, now: Instant) -> Vec<BudgetReport> {
        let floor_ms = self.on_floor.map(|since| now.saturating_duration_since(since).as_millis() as u64);
        let report = self.budgets.iter().map(|Watched { budget, parts, .. }| {
            let (admitted, refused) = budget.counts();
            let name = budget.name.to_string();
            BudgetReport { name, part: budget.part(now), wanted: parts[0], admitted, refused, floor_ms }
        });
        report.collect()
    }
}
