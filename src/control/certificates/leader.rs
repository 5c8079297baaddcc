//! The leader's duty: start an attempt for each certificate that is due, and forget those that are gone.
//!
//! Invariants: attempts run only while this node leads and runs the current document, at most [`ATTEMPTS_MAX`] at a time and
//! one for a domain; a certificate that no document names is kept until it ends, so that a rollback orders nothing.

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
    record::{RECORDS, REQUESTS, Stored, fingerprint},
    serving::Certificates,
};
use crate::{
    clock::wall_clock_s,
    config::{
        certificates::Certified,
        document::{Acme, Challenge, Listener},
    },
    proxy::{Proxy, RoutingTable},
};

/// Others that are due wait for their turn.
const ATTEMPTS_MAX: usize = 16;
/// Between two looks at who leads and what is due, if nothing changes.
const LOOK: Duration = Duration::from_secs(1);
/// Between two looks at what is gone.
const SWEEP: Duration = Duration::from_secs(60);
/// How long a leader may lack the key of the secrets before another node is to lead, and until it asks for that again.
const KEY_WAIT: Duration = Duration::from_secs(20);
const HANDOVER_PAUSE: Duration = Duration::from_secs(600);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Idle on every node but the leader.
pub struct Leader {
    certificates: Certificates,
    cluster: Cluster,
    proxy: Arc<Proxy>,
    accounts: Arc<Accounts>,
    dns_commands: Vec<PathBuf>,
    tasks: JoinSet<()>,
    /// By certificate.
    running: HashMap<String, (Acme, AbortHandle)>,
    swept_at: Instant,
    /// Set while this node cannot read the secrets.
    hands_over_at: Option<Instant>,
}

// === impl Leader ===

impl Leader {
    /// `dns_commands`: the programs that this node may run for dns-01.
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

    /// Ends by being dropped, and its attempts with it.
    pub async fn run(mut self) {
        let mut shown = self.certificates.shown();
        let mut look = tokio::time::interval(LOOK);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = look.tick() => {}
                Ok(()) = shown.changed() => {}
                Some(ended) = self.tasks.join_next() => {
                    if ended.is_err_and(|error| error.is_panic()) {
                        // It would be started again at once.
                        tokio::time::sleep(SWEEP).await;
                    }
                }
            }
            let table = self.proxy.table();
            let current =
                self.cluster.read(|state| state.documents().current().map(|current| current.version));
            let leads = self.cluster.leads() && self.certificates.secrets().problem().is_none();
            self.stop_others(leads.then_some(&*table));
            self.hand_over_without_key(&table).await;
            if leads && current == Some(table.version()) {
                self.start_due(&table);
                if self.swept_at.elapsed() >= SWEEP {
                    self.swept_at = Instant::now();
                    self.sweep(&table).await;
                    imported::sweep(self.certificates.secrets()).await;
                }
            }
        }
    }

    /// A leader that cannot read the records renews nothing, and the others would not know.
    async fn hand_over_without_key(&mut self, table: &RoutingTable) {
        let is_needed = table.routing.certificates.managed().next().is_some();
        if !is_needed || self.certificates.secrets().problem().is_none() {
            self.hands_over_at = None;
            return;
        }
        let at = *self.hands_over_at.get_or_insert_with(|| Instant::now() + KEY_WAIT);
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
        tracing::warn!(to, "this node cannot read the cluster's certificates: another one is asked to lead");
        let pause = if self.cluster.transfer_leader(Some(to), READ_TIMEOUT).await.is_ok() {
            HANDOVER_PAUSE
        } else {
            SWEEP
        };
        self.hands_over_at = Some(Instant::now() + pause);
    }

    /// Stops the attempts that are not for a certificate of `table` as it is there.
    fn stop_others(&mut self, table: Option<&RoutingTable>) {
        let wanted: HashMap<_, _> =
            table.iter().flat_map(|table| table.routing.certificates.managed()).collect();
        self.running.retain(|name, (acme, task)| {
            let goes_on =
                !task.is_finished() && wanted.get(name.as_str()).is_some_and(|now| now.acme == *acme);
            if !goes_on {
                task.abort();
            }
            goes_on
        });
    }

    fn start_due(&mut self, table: &RoutingTable) {
        let secrets = self.certificates.secrets();
        for (name, managed) in table.routing.certificates.managed() {
            if self.running.len() >= ATTEMPTS_MAX {
                return;
            }
            let acme = &managed.acme;
            let is_due = self.certificates.record(name).is_due(&fingerprint(acme), wall_clock_s());
            if !is_due && secrets.revision(&format!("{REQUESTS}{name}")).is_none() {
                continue;
            }
            // A domain has one answer at a time.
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
                challenges: challenges(acme, table.routing.listeners.values()),
            };
            let task = self.tasks.spawn(run(attempt, self.cluster.clone()));
            self.running.insert(name.to_owned(), (acme.clone(), task));
        }
    }

    /// Removes what no document names, once it is of no use to one that names it again.
    async fn sweep(&self, table: &RoutingTable) {
        let secrets = self.certificates.secrets();
        let wanted: HashMap<_, _> = table.routing.certificates.managed().collect();
        for (secret, revision) in secrets.names(RECORDS).into_iter().chain(secrets.names(REQUESTS)) {
            let name = secret.split_once('/').map_or("", |(_, name)| name);
            if wanted.contains_key(name) {
                continue;
            }
            let Some(Stored { record, .. }) = Stored::read(secrets, name) else { continue };
            let issued = record.issued.and_then(|issued| Certified::new(&issued.chain, &issued.key).ok());
            let kept_until = issued.map_or(record.next_step, |issued| issued.not_after());
            let is_over = secret.starts_with(REQUESTS) || kept_until < wall_clock_s();
            if is_over && secrets.remove(&secret, Some(revision)).await.is_err() {
                return;
            }
        }
    }
}

async fn run(attempt: Attempt, cluster: Cluster) {
    // A new leader may not have applied yet what the one before it wrote.
    let is_current = cluster.linearizable(READ_TIMEOUT).await.is_ok();
    let stored = is_current.then(|| Stored::read(attempt.certificates.secrets(), &attempt.name)).flatten();
    if let Some(stored) = stored {
        let revision = stored.revision;
        match attempt.run(stored).await {
            Ok(()) => return attempt.certificates.refresh().await,
            Err(failure) => {
                tracing::warn!(
                    certificate = attempt.name,
                    reason = failure.reason,
                    "the state of a certificate was not stored"
                );
            }
        }
        let secret = format!("{RECORDS}{}", attempt.name);
        if attempt.certificates.secrets().revision(&secret).unwrap_or(0) != revision {
            // The cluster takes writes: the leader before this one has written last.
            return tokio::time::sleep(LOOK).await;
        }
    }
    // The record does not say when to try again, and the CA may have been asked.
    tokio::time::sleep(if is_current { SWEEP } else { LOOK }).await;
}

/// The one that is set; else those that some listener can answer, by the ports that CAs use first.
fn challenges<'a>(acme: &Acme, listeners: impl Iterator<Item = &'a Listener>) -> Vec<Challenge> {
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
