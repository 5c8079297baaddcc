//! One attempt by the leader to keep a certificate current. It decides whether a new certificate is needed,
//! obtains it, and records the outcome with the time of the next attempt.
//!
//! A new certificate replaces the old one only if it is valid and matches the ordered key and domains.
//! Renewal time and validity are evaluated by the CA's clock, so that a wrong local clock causes neither
//! repeated orders nor an expiry.

use std::{sync::Arc, time::Duration};

use tracing::{info, warn};

use super::{
    account::Accounts,
    client::Client,
    dns01::Dns01,
    failure::{FailureKind, OrderFailure, refused_order_backoff_seconds},
    imported::{self, ImportedCertificate},
    internal,
    order::OrderContext,
    record::{
        ATTEMPT_DELAY_SECONDS_MAX, IssuedCertificate, Order, RENEWAL_REQUEST_PREFIX, Record, StoredRecord,
        fingerprint,
    },
    renewal::{self, ARI_POLL_SECONDS_DEFAULT},
    serving::Certificates,
};
use crate::control::secrets::SecretError;
use crate::{
    clock::wall_clock_s,
    config::{
        certificates::ValidatedCertificate,
        document::{Acme, Challenge, Directory},
    },
};

/// How long the leader waits for an ACME order to complete. After the first timeout, the retry resumes the
/// same order.
const ORDER_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of times that an ACME order is tried while the CA responds with `badNonce`.
const BAD_NONCE_TRIES_MAX: usize = 50;
/// Maximum number of seconds by which a new certificate's `notBefore` may lie in the future.
const CLOCK_SKEW_SECONDS_MAX: i64 = 300;

/// One attempt to obtain or renew a certificate.
pub(super) struct Attempt {
    pub(super) certificates: Certificates,
    pub(super) accounts: Arc<Accounts>,
    pub(super) dns01: Dns01,
    pub(super) name: String,
    pub(super) acme: Acme,
    /// The ACME challenge types that the configuration allows, in order of preference.
    pub(super) challenges: Vec<Challenge>,
}

impl Attempt {
    /// Obtains or renews the certificate if necessary, and saves the outcome in the cluster. Returns an error
    /// only if saving fails.
    pub(super) async fn run(&self, mut stored: StoredRecord) -> Result<(), OrderFailure> {
        self.reschedule_if_reconfigured_or_renewal_requested(&mut stored).await?;
        if !stored.record.is_due(&stored.record.settings, wall_clock_s()) {
            return Ok(());
        }
        let current = stored
            .record
            .issued
            .as_ref()
            .and_then(|issued| ValidatedCertificate::new(&issued.chain, &issued.key).ok());
        let is_served =
            current.as_ref().is_some_and(|current| imported::is_valid_for(current, &self.acme.domains));
        if !is_served
            && let Some(imported) =
                imported::find_certificate_for_domains(self.certificates.secrets(), &self.acme.domains)
        {
            return self.use_imported_certificate(imported, stored).await;
        }
        let record = &mut stored.record;
        if let Some(current) = current.as_ref().filter(|current| self.can_keep_certificate(record, current))
            && let Some(seconds) = self.seconds_until_renewal_check(record, current).await
        {
            record.reset_failures();
            record.next_step = wall_clock_s() + seconds;
            return Ok(stored.save().await?);
        }
        let all = self.acme.directories();
        let directory = select_ca(&stored.record, &all, wall_clock_s());
        let mut client = None;
        let got = self.obtain_certificate(directory, current.as_ref(), &mut client, &mut stored).await;
        let checked = got.and_then(|(chain, key)| {
            self.validate_issued_certificate(
                &chain,
                &key,
                client.as_ref().map_or_else(wall_clock_s, Client::now),
            )
            .map(|new| (new, chain, key))
        });
        let order = stored.record.order.clone();
        match checked {
            Ok((new, chain, key)) => {
                let short_lived = count_short_lived_certificates(&stored.record, current.as_ref());
                let issued = IssuedCertificate {
                    chain,
                    key,
                    directory: Some(directory.to_string()),
                    domains: self.acme.domains.clone(),
                    at: wall_clock_s(),
                    after_revision: stored.revision,
                    short_lived,
                };
                // Store the new certificate, and clear the order, the failure counts and the retry time.
                // Without a retry time, the next renewal check runs immediately and fetches the CA's
                // suggested renewal time.
                let (settings, renew_at) =
                    (stored.record.settings.clone(), Some(renewal::due_at(&new, None)));
                stored.record = Record { issued: Some(issued), settings, renew_at, ..Record::default() };
                self.remove_txt_records(order).await;
                stored.save().await?;
                self.certificates.count_order_outcome(&self.name, true);
                info!(certificate = self.name, %directory, "a certificate was issued");
            }
            Err(failure) if failure.kind == FailureKind::NotSaved => return Err(failure),
            Err(failure) => {
                let retry_after = client.as_ref().and_then(Client::retry_after);
                stored.record.order.take_if(|order| order.url.is_empty());
                failure.record_and_reschedule(
                    &mut stored.record,
                    (directory, &all),
                    retry_after,
                    wall_clock_s(),
                );
                self.certificates.count_order_outcome(&self.name, false);
                let retry_in_s = stored.record.next_step - wall_clock_s();
                warn!(certificate = self.name, %directory, reason = failure.reason, retry_in_s, "certificate order failed; retrying later");
                self.remove_txt_records(order.filter(|_| stored.record.order.is_none())).await;
                stored.save().await?;
            }
        }
        Ok(())
    }

    async fn use_imported_certificate(
        &self,
        ImportedCertificate { chain, key }: ImportedCertificate,
        mut stored: StoredRecord,
    ) -> Result<(), OrderFailure> {
        let issued = IssuedCertificate {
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
        self.remove_txt_records(order).await;
        stored.save().await?;
        info!(certificate = self.name, "using an imported certificate instead of ordering a new one");
        Ok(())
    }

    /// Removes the dns-01 TXT records of a finished ACME order. Call this while the order is still stored in
    /// the cluster, so that the next leader can repeat the cleanup after a crash.
    async fn remove_txt_records(&self, ended: Option<Order>) {
        if let (Some(solver), Some(order)) = (&self.acme.dns, ended) {
            self.dns01.clean_up(solver, &order.txt_records()).await;
        }
    }

    /// Schedules an immediate attempt for the certificate if its ACME settings have changed or an operator
    /// has requested a renewal.
    async fn reschedule_if_reconfigured_or_renewal_requested(
        &self,
        stored: &mut StoredRecord,
    ) -> Result<(), OrderFailure> {
        let (record, settings) = (&mut stored.record, fingerprint(&self.acme));
        if record.settings != settings {
            let directories = self.acme.directories();
            let ended = record.order.take_if(|order| {
                order.domains != self.acme.domains
                    || !directories.contains(&Directory::Url(order.directory.clone()))
            });
            self.remove_txt_records(ended).await;
            record.reset_failures();
            (record.settings, record.next_step) = (settings, 0);
        }
        let (secrets, name) = (self.certificates.secrets(), format!("{RENEWAL_REQUEST_PREFIX}{}", self.name));
        let Some((revision, replaced)) = secrets.get(&name) else { return Ok(()) };
        // Ignore a renewal request for a certificate that has already been replaced.
        if replaced == record.issued_fingerprint() {
            (record.is_requested, record.next_step) = (true, 0);
            stored.save().await?;
        }
        match secrets.remove(&name, Some(revision)).await {
            // Ignore a conflict. It means that an operator has requested another renewal, which is handled
            // the next time the certificate is checked.
            Ok(()) | Err(SecretError::Conflict { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether the current certificate can be kept until its renewal time.
    fn can_keep_certificate(&self, record: &Record, current: &ValidatedCertificate) -> bool {
        let issuer = record.issued.as_ref().and_then(|issued| issued.directory.as_ref());
        let is_named =
            |issuer: &String| self.acme.directories().iter().any(|named| named.to_string() == *issuer);
        // A certificate must be replaced if it lists a domain that has since been removed from the
        // configuration.
        let mut ordered = record.issued.iter().flat_map(|issued| &issued.domains);
        let has_removed_domain = ordered.any(|domain| !self.acme.domains.contains(domain));
        record.order.is_none()
            && !record.is_requested
            && self.acme.domains.iter().all(|domain| current.covers(domain))
            && !has_removed_domain
            && issuer.is_none_or(is_named)
    }

    /// Returns the seconds until the next renewal check, or `None` if the certificate must be renewed now.
    async fn seconds_until_renewal_check(
        &self,
        record: &mut Record,
        current: &ValidatedCertificate,
    ) -> Option<i64> {
        let issued = record.issued.as_ref()?;
        let issuer = issued.directory.clone().unwrap_or_else(|| self.acme.directories()[0].to_string());
        let is_rate_limited = is_rate_limited(record, &issuer, wall_clock_s());
        let (mut advice, mut ca_now) = (None, wall_clock_s());
        if issuer != Directory::Internal.to_string()
            && !is_rate_limited
            && let Ok(client) = Client::new(&issuer, &self.acme).await
        {
            advice = renewal::fetch_renewal_advice(&client, current).await;
            ca_now = client.now();
        }
        let (window, refetch_after) =
            advice.map_or((None, ARI_POLL_SECONDS_DEFAULT), |advice| (advice.window, advice.refetch_after));
        let mut due_at = renewal::due_at(current, window);
        if window.is_none() {
            // The CA suggested no renewal window this time. Do not postpone the stored renewal time, because
            // the CA may previously have requested an early renewal of a revoked certificate.
            due_at = due_at.min(record.renew_at.unwrap_or(due_at));
        }
        if issuer == Directory::Internal.to_string() && current.not_before() > ca_now + CLOCK_SKEW_SECONDS_MAX
        {
            // The certificate is not valid yet, because the internal CA issued it on a node whose clock was
            // ahead. Renew it now.
            due_at = ca_now;
        }
        record.renew_at = Some(due_at);
        // Enforce a growing minimum delay between issuance and renewal. Otherwise, a CA whose new
        // certificates are immediately due for renewal would receive orders in a tight loop.
        let rest = Some(issued.at + refused_order_backoff_seconds(issued.short_lived + 1) - wall_clock_s())
            .filter(|rest| *rest <= ATTEMPT_DELAY_SECONDS_MAX);
        let left = (due_at - ca_now).max(rest.unwrap_or(0));
        (left > 0).then(|| left.min(refetch_after))
    }

    /// Obtains a chain and its key in PEM. Stores the ACME client in `client`, so that the caller can read
    /// the CA's clock and `Retry-After`.
    async fn obtain_certificate(
        &self,
        directory: &Directory,
        current: Option<&ValidatedCertificate>,
        client: &mut Option<Client>,
        stored: &mut StoredRecord,
    ) -> Result<(String, String), OrderFailure> {
        let Directory::Url(url) = directory else {
            return internal::issue(self.certificates.secrets(), &self.acme.domains).await;
        };
        let client = &*client.insert(Client::new(url, &self.acme).await?);
        let tries = async {
            for _ in 1..BAD_NONCE_TRIES_MAX {
                match self.run_acme_order(client, current, stored).await {
                    Err(failure) if failure.kind == FailureKind::BadNonce => {}
                    ended => return ended,
                }
            }
            self.run_acme_order(client, current, stored).await
        };
        let time = ORDER_TIMEOUT + self.acme.dns.as_ref().map_or(Duration::ZERO, |dns| dns.wait);
        let late = || format!("the CA has not finished the order within {} s", time.as_secs());
        let ended = tokio::time::timeout(time, tries).await;
        // A timed-out ACME order is resumed if this is the first failure, and abandoned otherwise, because a
        // stuck order would take days to expire.
        let kind = if stored.record.failures == 0 { FailureKind::Interrupted } else { FailureKind::Refused };
        ended.map_err(|_| OrderFailure::new(kind, late()))?
    }

    async fn run_acme_order(
        &self,
        client: &Client,
        current: Option<&ValidatedCertificate>,
        stored: &mut StoredRecord,
    ) -> Result<(String, String), OrderFailure> {
        let secrets = self.certificates.secrets();
        let directory_info = client.directory_info().await?;
        let opened =
            self.accounts.load_or_create_account(secrets, client, &directory_info, &self.acme).await?;
        let issuer = stored.record.issued.as_ref().and_then(|issued| issued.directory.as_ref());
        let replaced =
            current.filter(|_| directory_info.renewal_info.is_some() && issuer == Some(&client.url));
        // Try one challenge type with every CA before moving on to the next type.
        let mut challenges = self.challenges.clone();
        let turn = stored.record.refusals as usize / self.acme.directories().len();
        challenges.rotate_left(turn % self.challenges.len().max(1));
        let ordering = OrderContext {
            certificates: &self.certificates,
            dns01: &self.dns01,
            name: &self.name,
            acme: &self.acme,
            client,
            account: &opened.account,
            challenges: &challenges,
            replaces: replaced.and_then(renewal::ari_identifier),
            is_urgent: current.is_some_and(|current| current.life_left() < 1.0 / 6.0),
            stored,
        };
        let ended = ordering.finish().await;
        if ended.as_ref().is_err_and(|failure| failure.kind == FailureKind::NoAccount) {
            opened.delete_credentials(secrets).await;
        }
        ended
    }

    fn validate_issued_certificate(
        &self,
        chain: &str,
        key: &str,
        now: i64,
    ) -> Result<ValidatedCertificate, OrderFailure> {
        let unusable =
            |reason: &str| OrderFailure::refused(format!("the CA's certificate is not used: {reason}"));
        if chain.len() > 24 << 10 {
            return Err(unusable("its chain is too long"));
        }
        let new = ValidatedCertificate::new(chain, key).map_err(|(problem, _)| unusable(&problem))?;
        if let Some(domain) = self.acme.domains.iter().find(|domain| !new.covers(domain)) {
            return Err(unusable(&format!("it is not for {domain}")));
        }
        if !(new.not_before() - CLOCK_SKEW_SECONDS_MAX..new.not_after()).contains(&now) {
            return Err(unusable("it has expired or is not valid yet"));
        }
        Ok(new)
    }
}

/// Selects the CA of the pending order. Without an order, rotates through the CAs and skips those that are
/// rate limiting us.
fn select_ca<'a>(record: &Record, all: &'a [Directory], now: i64) -> &'a Directory {
    let ordered = record.order.as_ref().map(|order| Directory::Url(order.directory.clone()));
    let turns = || all.iter().cycle().skip(record.failures as usize % all.len()).take(all.len());
    let ordered = all.iter().find(|directory| Some(*directory) == ordered.as_ref());
    let free = || turns().find(|directory| !is_rate_limited(record, &directory.to_string(), now));
    ordered.or_else(free).unwrap_or(&all[0])
}

fn is_rate_limited(record: &Record, directory: &str, now: i64) -> bool {
    record
        .limited
        .get(directory)
        .is_some_and(|until| (now + 1..=now + ATTEMPT_DELAY_SECONDS_MAX).contains(until))
}

/// Counts the consecutive certificates, including the current one, that were due for renewal soon after
/// issuance.
fn count_short_lived_certificates(record: &Record, current: Option<&ValidatedCertificate>) -> u32 {
    let (Some(issued), Some(current)) = (&record.issued, current) else { return 0 };
    let soon = ATTEMPT_DELAY_SECONDS_MAX.min((current.not_after() - current.not_before()) / 4);
    let was_due = record.renew_at.is_some_and(|due_at| due_at < issued.at + soon);
    if was_due && !record.is_requested { issued.short_lived.saturating_add(1) } else { 0 }
}
