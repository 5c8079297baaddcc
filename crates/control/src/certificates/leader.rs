//! Schedules certificate orders and renewals, and deletes unused certificates.
//!
//! Orders start only while this node is the Raft leader and runs the current configuration. Their concurrency
//! is limited, and no two running orders share a domain. A certificate that is removed from the configuration
//! is kept until it expires, so that a rollback needs no new order.

use std::{
    collections::{HashMap, HashSet},
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use gogate_cluster::Cluster;
use gogate_config::document::{Acme, Challenge, Listener};
use gogate_proxy::{Proxy, RoutingTable};
use gogate_telemetry::clock::wall_clock_s;
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::{Instant, MissedTickBehavior},
};

use super::{
    account::Accounts,
    attempt::Attempt,
    dns01::Dns01,
    handover, imported,
    inventory::{CachedRecord, Inventory},
    job,
    node_environment::NodeEnvironment,
    on_demand,
    record::{CERTIFICATE_RECORD_PREFIX, RENEWAL_REQUEST_PREFIX, Record, fingerprint},
    serving::Certificates,
};

/// Maximum number of running tasks that started less than `SLOW_TASK_AGE` ago.
const RECENT_TASKS_MAX: usize = 16;
/// A task of this age is waiting for a CA or for DNS. It no longer holds up other tasks, and a renewal
/// request cancels it.
const SLOW_TASK_AGE: Duration = Duration::from_secs(3);
/// Maximum number of running tasks. Retries may use only half of them, so that failing certificates cannot
/// block new ones.
const TASKS_MAX: usize = 256;
/// Interval for checking the leadership and which certificates are due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for deleting unused certificates.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// How long an on-demand host may lack a valid certificate before it is deleted. Its next handshake starts
/// over.
const FAILING_ON_DEMAND_SECONDS_MAX: i64 = 24 * 3600;

/// The scheduler for certificate orders. It runs on every node, but is idle except on the leader.
pub struct Leader {
    certificates: Certificates,
    cluster: Cluster,
    proxy: Arc<Proxy>,
    accounts: Arc<Accounts>,
    dns01: Dns01,
    tasks: JoinSet<()>,
    /// The running tasks, by certificate name.
    running: HashMap<String, RunningTask>,
    /// The certificates that have been attempted or reported since this node became the leader.
    visited: HashSet<String>,
    /// Receives the name of each certificate whose CA this node could not use.
    unavailable: watch::Sender<String>,
    swept_at: Instant,
}

struct RunningTask {
    /// The certificate's settings when the task started, or `None` if the certificate was no longer needed.
    acme: Option<Acme>,
    /// The revision of the renewal request that existed when the task started.
    request: Option<u64>,
    started_at: Instant,
    handle: AbortHandle,
}

/// The order in which due certificates are attempted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    Requested,
    FirstAttempt,
    Retry,
}

impl Leader {
    /// Creates the scheduler. `dns_commands` lists the programs that this node may run for dns-01.
    #[must_use]
    pub fn new(
        certificates: Certificates,
        cluster: Cluster,
        proxy: Arc<Proxy>,
        dns_commands: Vec<PathBuf>,
    ) -> Self {
        let (accounts, tasks, running, visited, unavailable) = Default::default();
        let mut dns01 = Dns01::default();
        dns01.allowed_commands = dns_commands;
        Self {
            certificates,
            cluster,
            proxy,
            accounts,
            dns01,
            tasks,
            running,
            visited,
            unavailable,
            swept_at: Instant::now(),
        }
    }

    /// Makes dns-01 use these resolvers instead of the system's, unless the list is empty.
    #[must_use]
    pub fn with_resolvers(mut self, resolvers: Vec<SocketAddr>) -> Self {
        self.dns01.resolvers = resolvers;
        self
    }

    /// Runs the scheduler and this node's approval of on-demand hosts forever. Dropping the future cancels
    /// the running attempts.
    pub async fn run(self) {
        let handover = handover::run(self.certificates.clone(), self.unavailable.subscribe());
        let approvals = on_demand::run(self.certificates.clone());
        tokio::join!(self.schedule(), handover, approvals);
    }

    async fn schedule(mut self) {
        let mut refreshes = self.certificates.subscribe_to_refreshes();
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_caught_up = false;
        loop {
            let mut ended = tokio::select! {
                _ = poll.tick() => None,
                Ok(()) = refreshes.changed() => None,
                Some(ended) = self.tasks.join_next() => Some(ended),
            };
            while let Some(result) = ended {
                if result.is_err_and(|error| error.is_panic()) {
                    // Pause after a panic, because the same attempt would otherwise restart in a tight loop.
                    tokio::time::sleep(CLEANUP_INTERVAL).await;
                }
                ended = self.tasks.try_join_next();
            }
            if self.cluster.leads() && self.certificates.secrets().problem().is_none() {
                has_caught_up = has_caught_up || self.catch_up().await;
                if has_caught_up {
                    self.lead().await;
                }
            } else {
                has_caught_up = false;
                self.tasks.abort_all();
                self.running.clear();
                self.visited.clear();
            }
        }
    }

    /// Brings the inventory of a new leader up to date, and returns whether that has succeeded. With an outdated record, a failed order
    /// would count as visited without being retried or logged.
    async fn catch_up(&self) -> bool {
        let is_current = self.cluster.linearizable(job::CLUSTER_CALL_TIMEOUT).await.is_ok();
        if is_current {
            self.certificates.refresh().await;
        }
        is_current
    }

    async fn lead(&mut self) {
        let (table, inventory) = (self.proxy.table(), self.certificates.inventory());
        let requests = self.certificates.secrets().names(RENEWAL_REQUEST_PREFIX);
        let requests: HashMap<&str, u64> = requests
            .iter()
            .map(|(secret, revision)| (&secret[RENEWAL_REQUEST_PREFIX.len()..], *revision))
            .collect();
        self.cancel_obsolete_tasks(&table, &inventory, &requests);
        if self.cluster.read(|state| state.documents().stored_current().map(|current| current.version))
            != Some(table.version())
        {
            return;
        }
        for (priority, _, name) in self.due_certificates(&table, &inventory, &requests) {
            if !self.has_capacity(priority) {
                break;
            }
            self.start_attempt(&table, &inventory, name, requests.get(name).copied());
        }
        self.start_cleanups(&table, &inventory);
        if self.swept_at.elapsed() >= CLEANUP_INTERVAL {
            self.swept_at = Instant::now();
            self.visited.retain(|name| inventory.0.contains_key(name));
            self.delete_unused_certificates(&table, &inventory, &requests).await;
            imported::remove_expired(self.certificates.secrets()).await;
        }
        tokio::time::sleep(inventory.pause_between_scans()).await;
    }

    /// Cancels each task whose certificate has been removed or reconfigured, and each slow task that holds up
    /// a renewal request.
    fn cancel_obsolete_tasks(
        &mut self,
        table: &RoutingTable,
        inventory: &Inventory,
        requests: &HashMap<&str, u64>,
    ) {
        self.running.retain(|name, task| {
            let is_overtaken = task.acme.is_some()
                && requests.get(name.as_str()).copied() > task.request
                && task.started_at.elapsed() >= SLOW_TASK_AGE;
            let is_wanted =
                !task.handle.is_finished() && !is_overtaken && inventory.settings(table, name) == task.acme;
            if !is_wanted {
                task.handle.abort();
            }
            is_wanted
        });
    }

    fn has_capacity(&self, priority: Priority) -> bool {
        let recent = self.running.values().filter(|task| task.started_at.elapsed() < SLOW_TASK_AGE);
        recent.count() < RECENT_TASKS_MAX
            && self.running.len() < if priority == Priority::Retry { TASKS_MAX / 2 } else { TASKS_MAX }
    }

    /// Returns the priority, the scheduled time and the name of each due certificate, the most urgent first.
    fn due_certificates<'a>(
        &mut self,
        table: &'a RoutingTable,
        inventory: &'a Inventory,
        requests: &HashMap<&str, u64>,
    ) -> Vec<(Priority, i64, &'a str)> {
        let certificates = &table.routing.certificates;
        let shared = certificates.on_demand().map(fingerprint).unwrap_or_default();
        let declared = certificates.managed().map(|(name, managed)| (name, fingerprint(&managed.acme)));
        let on_demand = inventory.on_demand(table).into_iter().map(|(host, _)| (host, shared.clone()));
        let (mut due, now) = (Vec::new(), wall_clock_s());
        for (name, settings) in declared.chain(on_demand) {
            let record = inventory.get(name).record;
            if requests.contains_key(name) {
                due.push((Priority::Requested, 0, name));
            } else if record.is_due(&settings, now) || self.skips_backoff(name, &record) {
                let is_retry =
                    record.failures > 0 || record.order.as_ref().is_some_and(|order| !order.is_finalized);
                let priority = if is_retry { Priority::Retry } else { Priority::FirstAttempt };
                due.push((priority, record.due_since(), name));
            } else if let Some(reason) = &record.error
                && self.visited.insert(name.to_owned())
            {
                tracing::warn!(
                    certificate = name,
                    reason,
                    retry_in_s = record.next_step - now,
                    "the latest certificate order failed; retrying later"
                );
            }
        }
        due.sort_unstable();
        due
    }

    /// A new leader retries each failed order once without backoff, because an operator may have restarted it
    /// after a repair.
    fn skips_backoff(&self, name: &str, record: &Record) -> bool {
        record.earliest_retry.is_some_and(|at| at <= wall_clock_s()) && !self.visited.contains(name)
    }

    fn start_attempt(
        &mut self,
        table: &RoutingTable,
        inventory: &Inventory,
        name: &str,
        request: Option<u64>,
    ) {
        let Some(acme) = inventory.settings(table, name).filter(|_| !self.running.contains_key(name)) else {
            return;
        };
        // Do not order two certificates with a common domain at once, because the proxy can serve only one
        // challenge response per domain.
        let mut busy = self.running.values().flat_map(|task| &task.acme).flat_map(|other| &other.domains);
        if busy.any(|domain| acme.domains.contains(domain)) {
            return;
        }
        self.dns01.remember(acme.dns.as_ref());
        let environment = Arc::new(NodeEnvironment::new(&self.certificates, acme.ca_file.clone()));
        let attempt = Attempt {
            accounts: Arc::clone(&self.accounts),
            dns01: self.dns01.clone(),
            challenges: usable_challenge_types(&acme, table.routing.listeners.values()),
            skips_backoff: self.skips_backoff(name, &inventory.get(name).record),
            ..Attempt::new(environment, name.to_owned(), acme.clone())
        };
        self.visited.insert(name.to_owned());
        let handle =
            self.tasks.spawn(job::attempt(self.certificates.clone(), attempt, self.unavailable.clone()));
        self.running.insert(
            name.to_owned(),
            RunningTask { acme: Some(acme), request, started_at: Instant::now(), handle },
        );
    }

    /// Removes the TXT records of orders that have ended, or whose certificate is no longer needed.
    fn start_cleanups(&mut self, table: &RoutingTable, inventory: &Inventory) {
        for (name, CachedRecord { revision, record, .. }) in &inventory.0 {
            if record.txt_records.is_empty()
                || record.cleanup_at > wall_clock_s()
                || self.running.contains_key(name)
            {
                continue;
            }
            let acme = inventory.settings(table, name);
            if (acme.is_none() || record.order.is_none()) && self.has_capacity(Priority::Retry) {
                // A new leader has never seen the settings of a removed certificate, but others may use the
                // same provider.
                for (_, other) in table.routing.certificates.managed_or_superseded() {
                    self.dns01.remember(other.acme.dns.as_ref());
                }
                self.dns01.remember(acme.as_ref().and_then(|acme| acme.dns.as_ref()));
                let handle = self.tasks.spawn(job::clean_up(
                    self.certificates.clone(),
                    self.dns01.clone(),
                    name.clone(),
                    *revision,
                ));
                self.running.insert(
                    name.clone(),
                    RunningTask { acme, request: None, started_at: Instant::now(), handle },
                );
            }
        }
    }

    /// Deletes the renewal requests and expired records of certificates that are no longer needed.
    async fn delete_unused_certificates(
        &self,
        table: &RoutingTable,
        inventory: &Inventory,
        requests: &HashMap<&str, u64>,
    ) {
        let (mut unused, now) = (Vec::new(), wall_clock_s());
        for (name, revision) in requests.iter().filter(|(name, _)| inventory.settings(table, name).is_none())
        {
            unused.push((format!("{RENEWAL_REQUEST_PREFIX}{name}"), *revision));
        }
        for (name, CachedRecord { revision, record, certified }) in &inventory.0 {
            let expiry = certified.as_ref().map(|certified| certified.not_after());
            let kept_until = match inventory.settings(table, name) {
                None => expiry.unwrap_or(record.next_step),
                Some(Acme { on_demand: Some(_), .. }) => {
                    expiry.max(record.approved_at).unwrap_or(now) + FAILING_ON_DEMAND_SECONDS_MAX
                }
                Some(_) => continue,
            };
            if *revision > 0 && kept_until < now && record.txt_records.is_empty() {
                unused.push((format!("{CERTIFICATE_RECORD_PREFIX}{name}"), *revision));
            }
        }
        for (secret, revision) in unused {
            if self.certificates.secrets().remove(&secret, Some(revision)).await.is_err() {
                return;
            }
        }
    }
}

/// Returns the configured challenge type, or else the types that the listeners can answer, preferring ports
/// 80 and 443.
fn usable_challenge_types<'a>(acme: &Acme, listeners: impl Iterator<Item = &'a Listener>) -> Vec<Challenge> {
    if let Some(challenge) = acme.challenge {
        return vec![challenge];
    }
    let of_listener = |listener: &Listener| match (&listener.tls, listener.address.port()) {
        (None, port) => listener.is_http().then_some((port != 80, false, Challenge::Http01)),
        (Some(_), port) => Some((port != 443, true, Challenge::TlsAlpn01)),
    };
    let mut possible: Vec<_> = listeners.filter_map(of_listener).collect();
    possible.sort_by_key(|(is_elsewhere, is_tls, _)| (*is_elsewhere, *is_tls));
    let mut challenges = Vec::new();
    for (.., challenge) in possible {
        if !challenges.contains(&challenge) {
            challenges.push(challenge);
        }
    }
    if challenges.is_empty() { vec![Challenge::Http01] } else { challenges }
}
