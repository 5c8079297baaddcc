//! One attempt by the leader to keep a certificate current. It decides whether a new certificate is needed,
//! obtains it, and records the outcome with the time of the next attempt.
//!
//! A new certificate replaces the old one only if it is valid and matches the ordered key and domains.
//! Renewal time and validity are evaluated by the CA's clock, so that a wrong local clock causes neither
//! repeated orders nor an expiry.

use std::{sync::Arc, time::Duration};

use gogate_backoff::Backoff;
use gogate_config::{
    certificates::ValidatedCertificate,
    document::{Acme, Challenge, Directory},
    sha256_hex,
};
use tracing::{info, warn};

use super::{
    account::{AccountSlot, Accounts},
    dns01::Dns01,
    environment::Environment,
    failure::{FailureKind, OrderFailure},
    internal,
    order::{OrderContext, OrderProgress},
    protocol::client::{Account, Client},
    record::{IssuedCertificate, RENEWAL_REQUEST_PREFIX, Record, StoredRecord, fingerprint},
    renewal::{self, CLOCK_SKEW_SECONDS_MAX},
    retry::RetryPolicy,
};
use crate::secrets::SecretError;

/// The delays between attempts to remove TXT records.
const CLEANUP_BACKOFF: Backoff = Backoff::unbounded(Duration::from_secs(2));

/// Maximum number of attempts to remove TXT records. With [`CLEANUP_BACKOFF`], they span about three days.
const CLEANUP_ATTEMPTS_MAX: u32 = 18;

/// One attempt to obtain or renew a certificate.
pub struct Attempt {
    pub(super) environment: Arc<dyn Environment>,
    pub(super) accounts: Arc<Accounts>,
    pub(super) dns01: Dns01,
    pub(super) name: String,
    pub(super) acme: Acme,
    /// The ACME challenge types that the configuration allows, in order of preference.
    pub(super) challenges: Vec<Challenge>,
    /// A stored or imported certificate that makes an order unnecessary.
    pub(super) reusable: Option<IssuedCertificate>,
    /// Whether to retry a failed order before its backoff has ended.
    pub(super) skips_backoff: bool,
}

/// The result of an [`Attempt`], which is saved in the certificate's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// No order was necessary, or the CA is still working on the order.
    Scheduled,
    /// A new certificate is stored.
    Issued,
    /// The order failed.
    Failed,
    /// The order failed because this node could not use the CA at all.
    CaUnavailable,
}

impl Attempt {
    /// Prepares an attempt for the certificate `name` that uses http-01 and shares nothing with other
    /// attempts.
    #[must_use]
    pub fn new(environment: Arc<dyn Environment>, name: String, acme: Acme) -> Self {
        let (accounts, dns01) = Default::default();
        Self {
            environment,
            accounts,
            dns01,
            name,
            acme,
            challenges: vec![Challenge::Http01],
            reusable: None,
            skips_backoff: false,
        }
    }

    /// Obtains or renews the certificate if it is due, and saves the outcome.
    ///
    /// # Errors
    /// Fails only if the certificate's record cannot be read or saved.
    pub async fn run(&self) -> Result<AttemptOutcome, String> {
        let mut stored =
            StoredRecord::read_from(&*self.environment, &self.name).map_err(|error| error.to_string())?;
        self.advance(&mut stored).await.map_err(|failure| failure.reason)
    }

    async fn advance(&self, stored: &mut StoredRecord) -> Result<AttemptOutcome, OrderFailure> {
        let environment = &*self.environment;
        self.restart_if_reconfigured_or_requested(stored).await?;
        let record = &mut stored.record;
        if !self.skips_backoff && !record.is_due(&record.settings, environment.now()) {
            return Ok(AttemptOutcome::Scheduled);
        }
        let current = record.issued.as_ref().and_then(IssuedCertificate::parse);
        if let Some(issued) = &self.reusable
            && let Some(parsed) = issued.parse()
        {
            self.install(stored, issued.clone(), &parsed).await?;
            info!(
                certificate = self.name,
                "using a stored or imported certificate instead of ordering a new one"
            );
            return Ok(AttemptOutcome::Scheduled);
        }
        if record.order.is_none()
            && !record.is_requested
            && let Some(current) = &current
            && record.issued.as_ref().is_some_and(|issued| issued.fits(current, &self.acme))
            && let Some(seconds) =
                renewal::seconds_until_next_check(environment, &self.acme, record, current).await
        {
            record.reset_failures();
            record.next_step = environment.now() + seconds;
            stored.save(environment).await?;
            return Ok(AttemptOutcome::Scheduled);
        }
        let directory = self.retry_policy(current.as_ref()).select_ca(record);
        match self.obtain_certificate(&directory, current.as_ref(), stored).await {
            Err(failure) if failure.kind != FailureKind::NotSaved => {
                self.save_failure(&directory, &failure, current.as_ref(), stored).await
            }
            outcome => outcome,
        }
    }

    fn retry_policy<'a>(&'a self, current: Option<&'a ValidatedCertificate>) -> RetryPolicy<'a> {
        RetryPolicy {
            directories: self.acme.directories(),
            current,
            name: &self.name,
            now: self.environment.now(),
        }
    }

    async fn save_failure(
        &self,
        directory: &Directory,
        failure: &OrderFailure,
        current: Option<&ValidatedCertificate>,
        stored: &mut StoredRecord,
    ) -> Result<AttemptOutcome, OrderFailure> {
        let (record, policy) = (&mut stored.record, self.retry_policy(current));
        policy.record_failure(record, &directory.to_string(), failure);
        let retry_in_s = record.next_step - policy.now;
        warn!(certificate = self.name, %directory, reason = failure.reason, retry_in_s, "certificate order failed; retrying later");
        if record.order.is_none() || failure.kind == FailureKind::ChallengeNotPublished {
            remove_txt_records(&self.dns01, record, policy.now).await;
        }
        stored.save(&*self.environment).await?;
        Ok(if failure.kind == FailureKind::Unavailable {
            AttemptOutcome::CaUnavailable
        } else {
            AttemptOutcome::Failed
        })
    }

    /// Discards the pending order and all backoff if the ACME settings have changed or an operator has
    /// requested a renewal.
    async fn restart_if_reconfigured_or_requested(
        &self,
        stored: &mut StoredRecord,
    ) -> Result<(), SecretError> {
        let (record, settings) = (&mut stored.record, fingerprint(&self.acme));
        let request_name = format!("{RENEWAL_REQUEST_PREFIX}{}", self.name);
        let request = self.environment.read(&request_name);
        // Ignore a renewal request for a certificate that has already been replaced.
        let is_requested =
            request.as_ref().is_some_and(|(_, replaced)| *replaced == record.issued_fingerprint());
        if is_requested || record.settings != settings {
            record.reset_failures();
            (record.settings, record.order, record.next_step) = (settings, None, 0);
            remove_txt_records(&self.dns01, record, self.environment.now()).await;
        }
        if is_requested {
            record.is_requested = true;
            stored.save(&*self.environment).await?;
        }
        let Some((revision, _)) = request else { return Ok(()) };
        match self.environment.remove(&request_name, revision).await {
            // A conflict means that an operator has requested another renewal, which the next attempt
            // handles.
            Err(SecretError::Conflict { .. }) => Ok(()),
            removed => removed,
        }
    }

    /// Replaces the record's certificate. The next renewal check is due immediately, and fetches the CA's
    /// renewal information.
    async fn install(
        &self,
        stored: &mut StoredRecord,
        issued: IssuedCertificate,
        parsed: &ValidatedCertificate,
    ) -> Result<(), SecretError> {
        let record = &mut stored.record;
        if let Some(old) =
            record.issued.replace(IssuedCertificate { after_revision: stored.revision, ..issued })
        {
            self.retain_if_useful(old, parsed).await?;
        }
        record.reset_failures();
        (record.order, record.is_requested, record.advice_failures) = (None, false, 0);
        (record.next_step, record.renew_at) = (0, Some(renewal::due_at(parsed, None)));
        remove_txt_records(&self.dns01, record, self.environment.now()).await;
        stored.save(&*self.environment).await
    }

    /// Moves a replaced certificate to a record of its own if it is valid for a name for which its successor
    /// is not.
    async fn retain_if_useful(
        &self,
        old: IssuedCertificate,
        successor: &ValidatedCertificate,
    ) -> Result<(), SecretError> {
        let now = self.environment.now();
        let is_useful = |old: ValidatedCertificate| {
            old.is_valid_at(now)
                && (!successor.is_valid_at(now) || old.covered_names().any(|name| !successor.covers(&name)))
        };
        if old.parse().is_some_and(is_useful)
            && let Ok(mut retained) = StoredRecord::read_from(
                &*self.environment,
                &format!("replaced/{:.32}", sha256_hex(&old.chain)),
            )
        {
            retained.record.issued = Some(old);
            retained.save(&*self.environment).await?;
        }
        Ok(())
    }

    async fn obtain_certificate(
        &self,
        directory: &Directory,
        current: Option<&ValidatedCertificate>,
        stored: &mut StoredRecord,
    ) -> Result<AttemptOutcome, OrderFailure> {
        let environment = &*self.environment;
        let (chain, key, ca_now) = match directory {
            Directory::Internal => {
                let (chain, key) = internal::issue(environment, &self.acme).await?;
                (chain, key, environment.now())
            }
            Directory::Url(url) => match self.order_from(url, current, stored).await? {
                OrderProgress::Issued { chain, key, ca_now } => (chain, key, ca_now),
                OrderProgress::Waiting { retry_after } => {
                    self.retry_policy(current).schedule_poll(&mut stored.record, retry_after)?;
                    stored.save(environment).await?;
                    return Ok(AttemptOutcome::Scheduled);
                }
            },
        };
        let parsed = self.validate_issued_certificate(&chain, &key, ca_now)?;
        let issued = IssuedCertificate {
            chain,
            key,
            directory: Some(directory.to_string()),
            domains: self.acme.domains.clone(),
            at: environment.now(),
            after_revision: stored.revision,
            short_lived: renewal::count_short_lived_certificates(&stored.record, current),
            profile: self.acme.profile.clone(),
            preferred_chain: self.acme.preferred_chain.clone(),
        };
        self.install(stored, issued, &parsed).await?;
        info!(certificate = self.name, %directory, "a certificate was issued");
        Ok(AttemptOutcome::Issued)
    }

    /// Advances the order at the CA `url`, and starts over with a new account if the CA rejects the stored
    /// account.
    async fn order_from(
        &self,
        url: &str,
        current: Option<&ValidatedCertificate>,
        stored: &mut StoredRecord,
    ) -> Result<OrderProgress, OrderFailure> {
        let client = Client::connect(&*self.environment, url, stored.record.failures).await?;
        let slot = AccountSlot::new(&client, &self.acme);
        let account = self.accounts.open(&slot, None).await?;
        let progress = self.advance_order(&client, &account, current, stored).await;
        let Err(failure) = &progress else { return progress };
        let is_forced = stored.record.is_requested && stored.record.failures == 0;
        if (!is_forced && slot.is_recent_replacement(&account)) || !slot.is_rejected(&account, failure).await
        {
            return progress;
        }
        warn!(
            account = account.url,
            reason = failure.reason,
            "the CA rejects the ACME account; replacing it"
        );
        let account = self.accounts.open(&slot, Some(&account)).await?;
        if stored.record.order.as_ref().is_some_and(|order| !order.url.is_empty()) {
            // The pending order belongs to the rejected account, and must be counted as failed.
            return progress;
        }
        self.advance_order(&client, &account, current, stored).await
    }

    async fn advance_order(
        &self,
        client: &Client<'_>,
        account: &Account,
        current: Option<&ValidatedCertificate>,
        stored: &mut StoredRecord,
    ) -> Result<OrderProgress, OrderFailure> {
        let issuer = stored.record.issued.as_ref().and_then(|issued| issued.directory.as_deref());
        // Every third attempt omits `replaces`, in case that is what the CA cannot handle.
        let sends_replaces = client.directory.renewal_info.is_some()
            && issuer == Some(client.url)
            && stored.record.failures % 3 != 2;
        // Try one challenge type with every CA before moving on to the next type.
        let mut challenges = self.challenges.clone();
        let turn = stored.record.refusals as usize / self.acme.directories().len();
        challenges.rotate_left(turn % self.challenges.len().max(1));
        let order = OrderContext {
            dns01: &self.dns01,
            name: &self.name,
            acme: &self.acme,
            client,
            account,
            challenges: &challenges,
            replaces: current.filter(|_| sends_replaces).and_then(renewal::ari_identifier),
            is_urgent: current
                .is_some_and(|current| current.not_after() - client.now() < current.lifetime() / 6),
            stored,
        };
        order.advance().await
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

/// Removes the record's TXT records from DNS, and schedules a retry for those that remain.
pub(super) async fn remove_txt_records(dns01: &Dns01, record: &mut Record, now: i64) {
    dns01.clean_up(&mut record.txt_records).await;
    record.cleanup_at = now + CLEANUP_BACKOFF.delay(record.cleanup_failures).as_secs().cast_signed();
    record.cleanup_failures += 1;
    if record.txt_records.is_empty() || record.cleanup_failures >= CLEANUP_ATTEMPTS_MAX {
        (record.txt_records, record.cleanup_failures, record.cleanup_at) = (Vec::new(), 0, 0);
    }
}
