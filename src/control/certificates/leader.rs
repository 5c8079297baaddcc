//! Schedules certificate orders and renewals, and deletes unused certificates.
//!
//! Orders start only while this node is the Raft leader and runs the current configuration. Their concurrency
//! is limited, and no two running orders share a domain. A certificate that is removed from the configuration
//! is kept until it expires, so that a rollback needs no new order.

use std::{collections::HashMap, path::PathBuf, sync::Arc, time::Duration};

use gogate_cluster::Cluster;
use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, MissedTickBehavior},
};

use super::{
    account::Accounts,
    attempt::Attempt,
    dns01::Dns01,
    imported,
    record::{CERTIFICATE_RECORD_PREFIX, RENEWAL_REQUEST_PREFIX, StoredRecord, fingerprint},
    serving::Certificates,
};
use crate::{
    clock::wall_clock_s,
    config::{
        certificates::ValidatedCertificate,
        document::{Acme, Challenge, Listener},
    },
    proxy::{Proxy, RoutingTable},
};

/// Maximum number of certificates that are ordered or checked for renewal concurrently.
const CONCURRENT_ATTEMPTS_MAX: usize = 16;
/// Interval for checking the leadership and which certificates are due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for deleting unused certificates.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// How long a leader may lack the key that decrypts secrets before it transfers the leadership.
const MISSING_ENCRYPTION_KEY_GRACE: Duration = Duration::from_secs(20);
const LEADERSHIP_TRANSFER_BACKOFF: Duration = Duration::from_secs(600);
const CLUSTER_CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The scheduler for certificate orders. It runs on every node, but is idle except on the leader.
pub struct Leader {
    certificates: Certificates,
    cluster: Cluster,
    proxy: Arc<Proxy>,
    accounts: Arc<Accounts>,
    dns_commands: Vec<PathBuf>,
    tasks: JoinSet<()>,
    /// The running tasks that order or renew a certificate, by certificate name.
    running: HashMap<String, (Acme, AbortHandle)>,
    swept_at: Instant,
    /// The time at which to transfer the leadership. Set only while this node cannot decrypt secrets.
    hands_over_at: Option<Instant>,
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
        let (accounts, tasks, running) = Default::default();
        Self {
            certificates,
            cluster,
            proxy,
            accounts,
            dns_commands,
            tasks,
            running,
            swept_at: Instant::now(),
            hands_over_at: None,
        }
    }

    /// Runs the scheduler forever. Dropping the future cancels the running attempts.
    pub async fn run(mut self) {
        let mut refreshes = self.certificates.subscribe_to_refreshes();
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = poll.tick() => {}
                Ok(()) = refreshes.changed() => {}
                Some(ended) = self.tasks.join_next() => {
                    if ended.is_err_and(|error| error.is_panic()) {
                        // Pause after a panic, because the same attempt would otherwise restart in a tight
                        // loop.
                        tokio::time::sleep(CLEANUP_INTERVAL).await;
                    }
                }
            }
            let table = self.proxy.table();
            let current =
                self.cluster.read(|state| state.documents().current().map(|current| current.version));
            let leads = self.cluster.leads() && self.certificates.secrets().problem().is_none();
            self.cancel_obsolete_attempts(leads.then_some(&*table));
            self.transfer_leadership_if_key_missing(&table).await;
            if leads && current == Some(table.version()) {
                self.start_due_orders_and_renewals(&table);
                if self.swept_at.elapsed() >= CLEANUP_INTERVAL {
                    self.swept_at = Instant::now();
                    self.delete_unused_certificates(&table).await;
                    imported::remove_expired(self.certificates.secrets()).await;
                }
            }
        }
    }

    /// Transfers the leadership if this node cannot decrypt the certificate records, because renewals would
    /// otherwise stop unnoticed.
    async fn transfer_leadership_if_key_missing(&mut self, table: &RoutingTable) {
        let is_needed = table.routing.certificates.managed().next().is_some();
        if !is_needed || self.certificates.secrets().problem().is_none() {
            self.hands_over_at = None;
            return;
        }
        let at = *self.hands_over_at.get_or_insert_with(|| Instant::now() + MISSING_ENCRYPTION_KEY_GRACE);
        if !self.cluster.leads() || Instant::now() < at {
            return;
        }
        let status = self.cluster.status();
        let to = self.cluster.read(|state| {
            let holders = state.sealed().holders();
            let mut others = status.members.iter().filter(|member| member.voter && member.id != status.node);
            others
                .find(|member| holders.get(&member.id).is_some_and(|holder| !holder.wraps.is_empty()))
                .map(|member| member.id)
        });
        let Some(to) = to else { return };
        tracing::warn!(
            to,
            "this node cannot decrypt the cluster's certificates, so another one is asked to lead and renew them"
        );
        let pause = if self.cluster.transfer_leader(Some(to), CLUSTER_CALL_TIMEOUT).await.is_ok() {
            LEADERSHIP_TRANSFER_BACKOFF
        } else {
            CLEANUP_INTERVAL
        };
        self.hands_over_at = Some(Instant::now() + pause);
    }

    /// Cancels the running order of each certificate that has been removed from the routing table, or whose
    /// ACME settings have changed.
    fn cancel_obsolete_attempts(&mut self, table: Option<&RoutingTable>) {
        let wanted: HashMap<_, _> =
            table.iter().flat_map(|table| table.routing.certificates.managed()).collect();
        self.running.retain(|name, (acme, task)| {
            let is_wanted =
                !task.is_finished() && wanted.get(name.as_str()).is_some_and(|now| now.acme == *acme);
            if !is_wanted {
                task.abort();
            }
            is_wanted
        });
    }

    fn start_due_orders_and_renewals(&mut self, table: &RoutingTable) {
        let secrets = self.certificates.secrets();
        for (name, managed) in table.routing.certificates.managed() {
            if self.running.len() >= CONCURRENT_ATTEMPTS_MAX {
                return;
            }
            let acme = &managed.acme;
            let is_due = self.certificates.record(name).is_due(&fingerprint(acme), wall_clock_s());
            if !is_due && secrets.revision(&format!("{RENEWAL_REQUEST_PREFIX}{name}")).is_none() {
                continue;
            }
            // Do not order two certificates with a common domain at once, because the proxy can serve only
            // one ACME challenge response per domain.
            let overlaps =
                |(other, _): &(Acme, _)| other.domains.iter().any(|domain| acme.domains.contains(domain));
            if self.running.values().any(overlaps) {
                continue;
            }
            let attempt = Attempt {
                certificates: self.certificates.clone(),
                accounts: Arc::clone(&self.accounts),
                dns01: Dns01::new(self.dns_commands.clone()),
                name: name.to_owned(),
                acme: acme.clone(),
                challenges: usable_challenge_types(acme, table.routing.listeners.values()),
            };
            let task = self.tasks.spawn(run_certificate_attempt(attempt, self.cluster.clone()));
            self.running.insert(name.to_owned(), (acme.clone(), task));
        }
    }

    /// Deletes the renewal requests and expired records of certificates that are no longer in the document.
    async fn delete_unused_certificates(&self, table: &RoutingTable) {
        let secrets = self.certificates.secrets();
        let wanted: HashMap<_, _> = table.routing.certificates.managed().collect();
        for (secret, revision) in
            secrets.names(CERTIFICATE_RECORD_PREFIX).into_iter().chain(secrets.names(RENEWAL_REQUEST_PREFIX))
        {
            let name = secret.split_once('/').map_or("", |(_, name)| name);
            if wanted.contains_key(name) {
                continue;
            }
            let Some(StoredRecord { record, .. }) = StoredRecord::read(secrets, name) else { continue };
            let issued =
                record.issued.and_then(|issued| ValidatedCertificate::new(&issued.chain, &issued.key).ok());
            let kept_until = issued.map_or(record.next_step, |issued| issued.not_after());
            let is_over = secret.starts_with(RENEWAL_REQUEST_PREFIX) || kept_until < wall_clock_s();
            if is_over && secrets.remove(&secret, Some(revision)).await.is_err() {
                return;
            }
        }
    }
}

async fn run_certificate_attempt(attempt: Attempt, cluster: Cluster) {
    // Catch up with the Raft log before reading the certificate's state, because a new leader may not yet
    // have applied its predecessor's writes.
    let is_current = cluster.linearizable(CLUSTER_CALL_TIMEOUT).await.is_ok();
    let stored =
        is_current.then(|| StoredRecord::read(attempt.certificates.secrets(), &attempt.name)).flatten();
    if let Some(stored) = stored {
        let revision = stored.revision;
        match attempt.run(stored).await {
            Ok(()) => return attempt.certificates.refresh().await,
            Err(failure) => {
                tracing::warn!(
                    certificate = attempt.name,
                    reason = failure.reason,
                    "cannot save the state of a certificate order in the cluster; retrying"
                );
            }
        }
        let secret = format!("{CERTIFICATE_RECORD_PREFIX}{}", attempt.name);
        if attempt.certificates.secrets().revision(&secret).unwrap_or(0) != revision {
            // Saving the certificate's record conflicted with another write, probably by the previous leader.
            // The cluster evidently accepts writes, so retry soon.
            return tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    // The retry time could not be saved in the certificate's record. Sleep here instead, so that retries do
    // not flood the CA.
    tokio::time::sleep(if is_current { CLEANUP_INTERVAL } else { POLL_INTERVAL }).await;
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
