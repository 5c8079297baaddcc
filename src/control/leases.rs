//! Gives the limiters this node's leases of the cluster-wide budgets.
//!
//! Job: of budgets that all clients share, [`LeaseKeeper`] gives each limiter the node's share as the replicated state
//! has it, and tells the leader how much the node has use for, some five times a second; of those that every client has
//! for itself, [`share_keys`] tells other nodes what was spent; for those too small to be divided, [`ask_owners`] asks
//! the node that has them. [`FirstLeases`] lets a document come into force only once its new budgets are leased. Invariants:
//! no request waits for any of it but those of small budgets, and these for a bounded time; a share is in force before
//! the leader is asked again, which is how the state knows what this node may be spending; without a leader nothing
//! changes but that leases end. Neighbours: `gogate_cluster`'s `Leases` asks, `proxy::limiter` spends, `activation`
//! waits.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use gogate_cluster::{BudgetReport, Cluster, Lease, Leases, state::LEASE};
use tokio::sync::{Notify, mpsc, watch};
use tracing::{info, warn};

use crate::proxy::{BudgetShare, ClusterBudget, OwnerQuestion, Proxy, RoutingTable, WeakBudget};

/// Between two looks at what is spent.
const PERIOD: Duration = Duration::from_millis(200);

/// Between two tellings of what keys spent.
const KEYS_PERIOD: Duration = Duration::from_millis(100);

/// Requests that wait to be admitted by other nodes; one more is refused, or as the budget's `on_partition` says.
pub const OWNER_QUEUE: usize = 4096;

/// How long a document waits for the leases of its new budgets: a tick, if a member is away. Without a leader it would
/// not be there.
const FIRST_LEASE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Budgets of documents that are not in force yet, until they have a lease.
#[derive(Debug)]
pub struct FirstLeases {
    staged: Mutex<Vec<WeakBudget>>,
    wanted: Notify,
    /// Counts the looks.
    rounds: watch::Sender<u64>,
}

/// The task that keeps them.
pub struct LeaseKeeper {
    cluster: Cluster,
    leases: Leases,
    proxy: Arc<Proxy>,
    first_leases: Arc<FirstLeases>,
    owners: mpsc::Sender<OwnerQuestion>,
    weight: u32,
    seen: BTreeMap<Arc<str>, Seen>,
    looked: Instant,
    /// Since when it has no lease.
    on_floor: Option<Instant>,
    /// Whether that was said.
    told: bool,
    /// Whether it ever had one.
    was_leased: bool,
}

/// Tells the other nodes what keys spent here, and learns what they spent there. Ends never by itself.
pub async fn share_keys(cluster: Cluster, proxy: Arc<Proxy>) {
    let counting = proxy.clone();
    cluster.count_with(move |name, spent| {
        let budgets = counting.table().cluster_budgets();
        let Some(budget) = budgets.iter().find(|budget| *budget.name == *name) else { return Vec::new() };
        let now = Instant::now();
        spent.iter().map(|(key, requests)| budget.count(*key, *requests, now)).collect()
    });
    loop {
        tokio::time::sleep(KEYS_PERIOD).await;
        for budget in proxy.table().cluster_budgets() {
            let spent = budget.take_recent();
            if spent.is_empty() {
                continue;
            }
            let now = Instant::now();
            for (key, used) in cluster.tell_spent(&budget.name, spent).await {
                budget.learn(key, used, now);
            }
        }
    }
}

/// Has requests of small budgets admitted by the nodes that have those for all. Those that come while one question is on
/// its way share the next one. Ends with the proxy.
pub async fn ask_owners(cluster: Cluster, proxy: Arc<Proxy>, mut questions: mpsc::Receiver<OwnerQuestion>) {
    cluster.admit_with(move |name, requests| {
        let budgets = proxy.table().cluster_budgets();
        let budget = budgets.iter().find(|budget| *budget.name == *name);
        budget.and_then(|budget| budget.admit(requests, Instant::now()))
    });
    while let Some(first) = questions.recv().await {
        let mut waiting: BTreeMap<Arc<str>, Vec<OwnerQuestion>> = BTreeMap::new();
        waiting.entry(first.budget.clone()).or_default().push(first);
        while let Ok(next) = questions.try_recv() {
            waiting.entry(next.budget.clone()).or_default().push(next);
        }
        let asked = waiting.into_iter().map(|(budget, mut waiting)| {
            waiting.retain(|question| !question.reply.is_closed());
            let cluster = &cluster;
            async move {
                if waiting.is_empty() {
                    return;
                }
                let requests = u32::try_from(waiting.len()).unwrap_or(u32::MAX);
                let admitted = cluster.ask_owner(&budget, requests).await;
                for (place, question) in (0..).zip(waiting) {
                    // Its client may have gone: what was admitted for it is spent.
                    let _ = question.reply.send(admitted.map(|admitted| place < admitted));
                }
            }
        });
        join_all(asked).await;
    }
}

/// By budget, parts of the whole.
type Parts = BTreeMap<Arc<str>, u32>;

/// What one budget was asked for.
#[derive(Debug, Clone, Copy, Default)]
struct Seen {
    requests: u64,
    /// Parts of the whole, in the last look and the one before.
    parts: [u32; 2],
}

// === impl FirstLeases ===

impl Default for FirstLeases {
    fn default() -> Self {
        Self { staged: Mutex::default(), wanted: Notify::new(), rounds: watch::Sender::new(0) }
    }
}

impl FirstLeases {
    fn staged(&self) -> MutexGuard<'_, Vec<WeakBudget>> {
        self.staged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns once this node has leases of what `table` has in common with other nodes and what ran before did not
    /// have, or after a moment without them. Of a document that `is_staged` nobody can have spent anything yet.
    pub async fn wait(&self, table: &RoutingTable, before: &RoutingTable, is_staged: bool) {
        let before = before.cluster_budgets();
        let mut new = table.cluster_budgets();
        new.retain(|budget| !before.iter().any(|known| known.is_same(budget)));
        if new.is_empty() {
            return;
        }
        if is_staged {
            new.iter().for_each(|budget| budget.set_unspent(true));
        }
        *self.staged() = new.iter().map(ClusterBudget::downgrade).collect();
        self.wanted.notify_one();
        let mut rounds = self.rounds.subscribe();
        let leased = rounds.wait_for(|_| new.iter().all(ClusterBudget::was_leased));
        let _ = tokio::time::timeout(FIRST_LEASE_TIMEOUT, leased).await;
        // Others may spend it from here on.
        new.iter().for_each(|budget| budget.set_unspent(false));
    }
}

// === impl LeaseKeeper ===

impl LeaseKeeper {
    /// `owners`: where [`ask_owners`] takes its questions; `weight`: this node's beside the others', where there is not
    /// enough for all.
    #[must_use]
    pub fn new(
        cluster: Cluster,
        proxy: Arc<Proxy>,
        first_leases: Arc<FirstLeases>,
        owners: mpsc::Sender<OwnerQuestion>,
        weight: u32,
    ) -> Self {
        let (leases, seen, looked) = (cluster.leases(), BTreeMap::new(), Instant::now());
        Self {
            cluster,
            leases,
            proxy,
            first_leases,
            owners,
            weight,
            seen,
            looked,
            on_floor: None,
            told: false,
            was_leased: false,
        }
    }

    /// Never ends by itself.
    pub async fn run(mut self) {
        loop {
            let lease = self.leases.held();
            let budgets = self.budgets();
            let now = Instant::now();
            for budget in &budgets {
                budget.ask_at(&self.owners);
                budget.share(share(&lease, &budget.name), now);
            }
            self.first_leases.rounds.send_modify(|rounds| *rounds += 1);
            self.tell_floor(&lease, &budgets, now);
            let (wanted, held) = self.wanted(&budgets, lease.places, now);
            self.report(&budgets, now);
            if !budgets.is_empty() {
                self.leases.ask(wanted, held, self.weight).await;
            }
            tokio::select! {
                () = tokio::time::sleep(PERIOD) => {}
                () = self.first_leases.wanted.notified() => {}
                // Asked of the state after each entry of the log: not in vain.
                () = self.leases.changed(), if !budgets.is_empty() => {}
            }
        }
    }

    /// Those in force, and those that are to be.
    fn budgets(&self) -> Vec<ClusterBudget> {
        let mut budgets = self.proxy.table().cluster_budgets();
        let mut staged = self.first_leases.staged();
        staged.retain(|budget| match budget.upgrade() {
            Some(budget) if budgets.iter().any(|known| known.is_same(&budget)) => false,
            Some(budget) => {
                budgets.push(budget);
                true
            }
            None => false,
        });
        budgets
    }

    /// What there is use for, a little more than was asked for lately so that it can grow, and what is held.
    fn wanted(&mut self, budgets: &[ClusterBudget], places: u32, now: Instant) -> (Parts, Parts) {
        let time = now.saturating_duration_since(self.looked);
        // Too short to tell a rate by: what was seen before goes on.
        let is_long = time >= PERIOD / 4;
        let (mut wanted, mut held) = (Parts::new(), Parts::new());
        for budget in budgets.iter().filter(|budget| !budget.is_by_key() && !budget.budget().is_small()) {
            if wanted.contains_key(&budget.name) {
                // The same as it is to be, which nobody uses yet.
                continue;
            }
            let (admitted, refused) = budget.counts();
            let requests = admitted + refused;
            let seen = self.seen.entry(budget.name.clone()).or_insert(Seen { requests, parts: [0; 2] });
            // A budget that was changed counts from 0 again.
            let more = requests.saturating_sub(seen.requests);
            let under_way = budget.under_way(places);
            if let Some((_, part @ 1..)) = under_way {
                held.insert(budget.name.clone(), part);
            }
            if is_long || under_way.is_some() {
                let part = under_way.map_or_else(|| budget.part_of(more, time), |(part, _)| part);
                *seen = Seen { requests, parts: [part, seen.parts[0]] };
            }
            let part = seen.parts[0].max(seen.parts[1]);
            wanted.insert(budget.name.clone(), part.saturating_add(part / 8));
        }
        if is_long {
            self.looked = now;
            self.seen.retain(|name, _| wanted.contains_key(name));
        }
        (wanted, held)
    }

    /// Says once when the leases end without others, and once when there are some again.
    fn tell_floor(&mut self, lease: &Lease, budgets: &[ClusterBudget], now: Instant) {
        let is_leased = lease.places == 1 || lease.until.is_some_and(|until| until > now);
        if budgets.is_empty() || is_leased {
            if self.told {
                info!("this node has leases of cluster-wide budgets again");
            }
            (self.on_floor, self.told) = (None, false);
            self.was_leased |= is_leased && !budgets.is_empty();
            return;
        }
        let since = *self.on_floor.get_or_insert(now);
        // A node that has just started is given the time to find the leader.
        if !self.told && (self.was_leased || now.saturating_duration_since(since) >= LEASE) {
            self.told = true;
            warn!(
                "no leases of cluster-wide budgets, because the leader cannot be reached: each budget's `on_partition` applies"
            );
        }
    }

    /// What other nodes are told when they ask.
    fn report(&self, budgets: &[ClusterBudget], now: Instant) {
        let floor_ms = self.on_floor.map(|since| now.saturating_duration_since(since).as_millis() as u64);
        let report = budgets.iter().map(|budget| {
            let (admitted, refused) = budget.counts();
            BudgetReport {
                name: budget.name.to_string(),
                part: budget.part(now),
                wanted: self.seen.get(&budget.name).map_or(0, |seen| seen.parts[0]),
                admitted,
                refused,
                floor_ms,
            }
        });
        self.cluster.report_budgets(report.collect());
    }
}

fn share(lease: &Lease, budget: &str) -> BudgetShare {
    let part = lease.parts.get(budget).copied().unwrap_or(0);
    BudgetShare { part, until: lease.until, floor: lease.floor, places: lease.places }
}
