//! One turn of the leader at one certificate: see whether a new one is needed, get it, and note how that went.
//!
//! Invariants: it ends with the record saying when the next turn is; a new certificate takes the old one's place only if it
//! is for the key and the domains that were ordered, and valid; whether one is due or valid is judged by the CA's clock, so
//! that a wrong one here neither orders over and over nor lets a certificate end.

use std::{sync::Arc, time::Duration};

use tracing::{info, warn};

use super::{
    account::Accounts,
    client::Client,
    dns01::Dns01,
    failure::{FailureKind, OrderFailure, pause_after},
    imported::{self, Imported},
    internal,
    order::Ordering,
    record::{Issued, Order, REQUESTS, Record, Stored, WAIT_MAX, fingerprint},
    renewal::{self, ASK_AGAIN},
    serving::Certificates,
};
use crate::control::secrets::SecretError;
use crate::{
    clock::wall_clock_s,
    config::{
        certificates::Certified,
        document::{Acme, Challenge, Directory},
    },
};

/// How long one turn at an order may take; after the first failure, the next one goes on with it.
const ORDER_TIMEOUT: Duration = Duration::from_secs(300);
/// How often it is taken up again at once because the CA did not accept a nonce.
const NONCE_TRIES: usize = 50;
/// Seconds by which a new certificate may begin in the future.
const EARLY_MAX: i64 = 300;

/// One turn at one certificate.
pub(super) struct Attempt {
    pub(super) certificates: Certificates,
    pub(super) accounts: Arc<Accounts>,
    pub(super) dns01: Dns01,
    pub(super) name: String,
    pub(super) acme: Acme,
    /// Those that the document allows, the likeliest to succeed first.
    pub(super) challenges: Vec<Challenge>,
}

// === impl Attempt ===

impl Attempt {
    /// An error says that the record could not be written.
    pub(super) async fn run(&self, mut stored: Stored) -> Result<(), OrderFailure> {
        self.take_up_changes(&mut stored).await?;
        if !stored.record.is_due(&stored.record.settings, wall_clock_s()) {
            return Ok(());
        }
        let current =
            stored.record.issued.as_ref().and_then(|issued| Certified::new(&issued.chain, &issued.key).ok());
        let is_served = current.as_ref().is_some_and(|current| imported::serves(current, &self.acme.domains));
        if !is_served && let Some(imported) = imported::find(self.certificates.secrets(), &self.acme.domains)
        {
            return self.take_over(imported, stored).await;
        }
        let record = &mut stored.record;
        if let Some(current) = current.as_ref().filter(|current| self.may_stay(record, current))
            && let Some(seconds) = self.time_left(record, current).await
        {
            record.forget_failures();
            record.next_step = wall_clock_s() + seconds;
            return Ok(stored.save().await?);
        }
        let all = self.acme.directories();
        let directory = choose(&stored.record, &all, wall_clock_s());
        let mut client = None;
        let got = self.get(directory, current.as_ref(), &mut client, &mut stored).await;
        let checked = got.and_then(|(chain, key)| {
            self.check(&chain, &key, client.as_ref().map_or_else(wall_clock_s, Client::now))
                .map(|new| (new, chain, key))
        });
        let order = stored.record.order.clone();
        match checked {
            Ok((new, chain, key)) => {
                let short_lived = short_lived(&stored.record, current.as_ref());
                let issued = Issued {
                    chain,
                    key,
                    directory: Some(directory.to_string()),
                    domains: self.acme.domains.clone(),
                    at: wall_clock_s(),
                    after_revision: stored.revision,
                    short_lived,
                };
                // The next turn is at once, and asks the CA for its advice.
                let (settings, renew_at) =
                    (stored.record.settings.clone(), Some(renewal::due_at(&new, None)));
                stored.record = Record { issued: Some(issued), settings, renew_at, ..Record::default() };
                self.clean_up(order).await;
                stored.save().await?;
                self.certificates.count(&self.name, true);
                info!(certificate = self.name, %directory, "a certificate was issued");
            }
            Err(failure) if failure.kind == FailureKind::NotSaved => return Err(failure),
            Err(failure) => {
                let retry_after = client.as_ref().and_then(Client::retry_after);
                stored.record.order.take_if(|order| order.url.is_empty());
                failure.note(&mut stored.record, (directory, &all), retry_after, wall_clock_s());
                self.certificates.count(&self.name, false);
                let retry_in_s = stored.record.next_step - wall_clock_s();
                warn!(certificate = self.name, %directory, reason = failure.reason, retry_in_s, "no certificate was issued");
                self.clean_up(order.filter(|_| stored.record.order.is_none())).await;
                stored.save().await?;
            }
        }
        Ok(())
    }

    async fn take_over(
        &self,
        Imported { chain, key }: Imported,
        mut stored: Stored,
    ) -> Result<(), OrderFailure> {
        let issued = Issued {
            chain,
            key,
            directory: None,
            domains: Vec::new(),
            at: wall_clock_s(),
            after_revision: stored.revision,
            short_lived: 0,
        };
        let Record { settings, order, .. } = std::mem::take(&mut stored.record);
        stored.record = Record { issued: Some(issued), settings, ..Record::default() };
        self.clean_up(order).await;
        stored.save().await?;
        info!(certificate = self.name, "an imported certificate is served");
        Ok(())
    }

    /// Takes out of DNS what an order that has ended has put there, before the record forgets it: the next leader may have to.
    async fn clean_up(&self, ended: Option<Order>) {
        if let (Some(solver), Some(order)) = (&self.acme.dns, ended) {
            self.dns01.clean_up(solver, &order.txt_records()).await;
        }
    }

    /// Other settings, and an operator's wish to renew, end the wait.
    async fn take_up_changes(&self, stored: &mut Stored) -> Result<(), OrderFailure> {
        let (record, settings) = (&mut stored.record, fingerprint(&self.acme));
        if record.settings != settings {
            let directories = self.acme.directories();
            let ended = record.order.take_if(|order| {
                order.domains != self.acme.domains
                    || !directories.contains(&Directory::Url(order.directory.clone()))
            });
            self.clean_up(ended).await;
            record.forget_failures();
            (record.settings, record.next_step) = (settings, 0);
        }
        let (secrets, name) = (self.certificates.secrets(), format!("{REQUESTS}{}", self.name));
        let Some((revision, replaced)) = secrets.get(&name) else { return Ok(()) };
        // Else it is about one that has been replaced since.
        if replaced == record.issued_fingerprint() {
            (record.is_requested, record.next_step) = (true, 0);
            stored.save().await?;
        }
        match secrets.remove(&name, Some(revision)).await {
            // Another wish came meanwhile: the next turn sees whether this one has fulfilled it.
            Ok(()) | Err(SecretError::Conflict { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether nothing but its age speaks for a new one.
    fn may_stay(&self, record: &Record, current: &Certified) -> bool {
        let issuer = record.issued.as_ref().and_then(|issued| issued.directory.as_ref());
        let is_named =
            |issuer: &String| self.acme.directories().iter().any(|named| named.to_string() == *issuer);
        // The cluster shows no name that it has ordered and that was taken out since.
        let mut ordered = record.issued.iter().flat_map(|issued| &issued.domains);
        let is_for_more = ordered.any(|domain| !self.acme.domains.contains(domain));
        record.order.is_none()
            && !record.is_requested
            && self.acme.domains.iter().all(|domain| current.covers(domain))
            && !is_for_more
            && issuer.is_none_or(is_named)
    }

    /// Seconds until the next look; none: it is to be replaced now.
    async fn time_left(&self, record: &mut Record, current: &Certified) -> Option<i64> {
        let issued = record.issued.as_ref()?;
        let issuer = issued.directory.clone().unwrap_or_else(|| self.acme.directories()[0].to_string());
        let is_limited = is_limited(record, &issuer, wall_clock_s());
        let (mut advice, mut there) = (None, wall_clock_s());
        if issuer != Directory::Internal.to_string()
            && !is_limited
            && let Ok(client) = Client::new(&issuer, &self.acme).await
        {
            advice = renewal::advice(&client, current).await;
            there = client.now();
        }
        let (window, again) = advice.map_or((None, ASK_AGAIN), |advice| (advice.window, advice.again));
        let mut due_at = renewal::due_at(current, window);
        if window.is_none() {
            // What the CA advised before holds while it is silent: it may have revoked the certificate.
            due_at = due_at.min(record.renew_at.unwrap_or(due_at));
        }
        if issuer == Directory::Internal.to_string() && current.not_before() > there + EARLY_MAX {
            // A leader issued it whose clock was ahead.
            due_at = there;
        }
        record.renew_at = Some(due_at);
        // A CA whose certificates are due at once gets no more orders than one that refuses.
        let rest = Some(issued.at + pause_after(issued.short_lived + 1) - wall_clock_s())
            .filter(|rest| *rest <= WAIT_MAX);
        let left = (due_at - there).max(rest.unwrap_or(0));
        (left > 0).then(|| left.min(again))
    }

    /// A chain and its key. `client` is left with the one that spoke to the CA.
    async fn get(
        &self,
        directory: &Directory,
        current: Option<&Certified>,
        client: &mut Option<Client>,
        stored: &mut Stored,
    ) -> Result<(String, String), OrderFailure> {
        let Directory::Url(url) = directory else {
            return internal::issue(self.certificates.secrets(), &self.acme.domains).await;
        };
        let client = &*client.insert(Client::new(url, &self.acme).await?);
        let tries = async {
            for _ in 1..NONCE_TRIES {
                match self.order(client, current, stored).await {
                    Err(failure) if failure.kind == FailureKind::BadNonce => {}
                    ended => return ended,
                }
            }
            self.order(client, current, stored).await
        };
        let time = ORDER_TIMEOUT + self.acme.dns.as_ref().map_or(Duration::ZERO, |dns| dns.wait);
        let late = || format!("the CA has not finished the order within {} s", time.as_secs());
        let ended = tokio::time::timeout(time, tries).await;
        // An order that hangs would otherwise be kept until it expires, which takes days.
        let kind = if stored.record.failures == 0 { FailureKind::Interrupted } else { FailureKind::Refused };
        ended.map_err(|_| OrderFailure::new(kind, late()))?
    }

    async fn order(
        &self,
        client: &Client,
        current: Option<&Certified>,
        stored: &mut Stored,
    ) -> Result<(String, String), OrderFailure> {
        let secrets = self.certificates.secrets();
        let offers = client.offers().await?;
        let opened = self.accounts.open(secrets, client, &offers, &self.acme).await?;
        let issuer = stored.record.issued.as_ref().and_then(|issued| issued.directory.as_ref());
        let replaced = current.filter(|_| offers.renewal_info.is_some() && issuer == Some(&client.url));
        // Each CA is tried with one challenge before the next challenge has its turn.
        let mut challenges = self.challenges.clone();
        let turn = stored.record.refusals as usize / self.acme.directories().len();
        challenges.rotate_left(turn % self.challenges.len().max(1));
        let ordering = Ordering {
            certificates: &self.certificates,
            dns01: &self.dns01,
            name: &self.name,
            acme: &self.acme,
            client,
            account: &opened.account,
            challenges: &challenges,
            replaces: replaced.and_then(renewal::identifier),
            is_urgent: current.is_some_and(|current| current.life_left() < 1.0 / 6.0),
            stored,
        };
        let ended = ordering.finish().await;
        if ended.as_ref().is_err_and(|failure| failure.kind == FailureKind::NoAccount) {
            opened.forget(secrets).await;
        }
        ended
    }

    fn check(&self, chain: &str, key: &str, now: i64) -> Result<Certified, OrderFailure> {
        let unusable =
            |reason: &str| OrderFailure::refused(format!("the CA's certificate is not used: {reason}"));
        if chain.len() > 24 << 10 {
            return Err(unusable("its chain is too long"));
        }
        let new = Certified::new(chain, key).map_err(|(problem, _)| unusable(&problem))?;
        if let Some(domain) = self.acme.domains.iter().find(|domain| !new.covers(domain)) {
            return Err(unusable(&format!("it is not for {domain}")));
        }
        if !(new.not_before() - EARLY_MAX..new.not_after()).contains(&now) {
            return Err(unusable("it has expired or is not valid yet"));
        }
        Ok(new)
    }
}

/// The CA of the order under way; else they take turns, but for one that wants to be left alone.
fn choose<'a>(record: &Record, all: &'a [Directory], now: i64) -> &'a Directory {
    let ordered = record.order.as_ref().map(|order| Directory::Url(order.directory.clone()));
    let turns = || all.iter().cycle().skip(record.failures as usize % all.len()).take(all.len());
    let ordered = all.iter().find(|directory| Some(*directory) == ordered.as_ref());
    let free = || turns().find(|directory| !is_limited(record, &directory.to_string(), now));
    ordered.or_else(free).unwrap_or(&all[0])
}

fn is_limited(record: &Record, directory: &str, now: i64) -> bool {
    record.limited.get(directory).is_some_and(|until| (now + 1..=now + WAIT_MAX).contains(until))
}

/// How many certificates in a row were due as soon as they were issued, with the one that is being replaced.
fn short_lived(record: &Record, current: Option<&Certified>) -> u32 {
    let (Some(issued), Some(current)) = (&record.issued, current) else { return 0 };
    let soon = WAIT_MAX.min((current.not_after() - current.not_before()) / 4);
    let was_due = record.renew_at.is_some_and(|due_at| due_at < issued.at + soon);
    if was_due && !record.is_requested { issued.short_lived.saturating_add(1) } else { 0 }
}
