//! The leader's tasks for one certificate: running an attempt with up-to-date state, and cleaning up after an
//! order.

use std::time::Duration;

use gogate_telemetry::clock::wall_clock_s;
use tokio::{sync::watch, time::sleep};

use super::{
    attempt::{Attempt, AttemptOutcome, remove_txt_records},
    dns01::Dns01,
    imported,
    node_environment::NodeEnvironment,
    on_demand,
    record::{IssuedCertificate, RENEWAL_REQUEST_PREFIX, StoredRecord},
    renewal::CLOCK_SKEW_SECONDS_MAX,
    serving::Certificates,
};

pub(super) const CLUSTER_CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Delay after a record could not be saved. It replaces the record's retry time, so that retries do not flood
/// the CA.
const UNSAVED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Runs an attempt, and sends the certificate's name to `unavailable` if this node cannot use the CA.
pub(super) async fn attempt(
    certificates: Certificates,
    mut attempt: Attempt,
    unavailable: watch::Sender<String>,
) {
    // Catch up with the Raft log, because a new leader may not yet have applied its predecessor's writes.
    if certificates.cluster().linearizable(CLUSTER_CALL_TIMEOUT).await.is_err() {
        return sleep(RETRY_DELAY).await;
    }
    let name = attempt.name.clone();
    let Ok(mut stored) = StoredRecord::read(certificates.secrets(), &name) else {
        return sleep(UNSAVED_RETRY_DELAY).await;
    };
    let is_requested = stored.record.is_requested
        || certificates.secrets().revision(&format!("{RENEWAL_REQUEST_PREFIX}{name}")).is_some();
    let outcome = if is_approval_withdrawn(&attempt, &stored, is_requested).await {
        tracing::info!(
            certificate = name,
            "`on_demand.ask` no longer approves the host; its certificate is not renewed"
        );
        stored.record.approved_at = None;
        stored
            .save(&*attempt.environment)
            .await
            .map(|()| AttemptOutcome::Scheduled)
            .map_err(|error| error.to_string())
    } else {
        let inventory = certificates.inventory_with(&name).await;
        let better =
            inventory.better_certificate(&name, &attempt.acme, wall_clock_s()).filter(|_| !is_requested);
        attempt.reusable = better.or_else(|| imported_certificate(&certificates, &attempt, &stored));
        attempt.run().await
    };
    match &outcome {
        Ok(AttemptOutcome::Scheduled) => {}
        Ok(outcome) => certificates.count_order_outcome(&name, *outcome == AttemptOutcome::Issued),
        Err(reason) => {
            tracing::warn!(
                certificate = name,
                reason,
                "cannot save the state of a certificate order in the cluster; retrying"
            );
            // A changed revision shows that the cluster accepts writes, and that this one conflicted with
            // another.
            sleep(if certificates.stored_revision(&name) == stored.revision {
                UNSAVED_RETRY_DELAY
            } else {
                RETRY_DELAY
            })
            .await;
        }
    }
    certificates.inventory_with(&name).await;
    if outcome == Ok(AttemptOutcome::CaUnavailable) {
        unavailable.send_replace(name);
    }
}

/// Calls the `ask` URL again before an on-demand certificate is renewed or retried. An error does not count
/// as a denial, so that an outage of that URL lets no certificate expire.
async fn is_approval_withdrawn(
    attempt: &Attempt,
    StoredRecord { record, .. }: &StoredRecord,
    is_requested: bool,
) -> bool {
    let Some(settings) = &attempt.acme.on_demand else { return false };
    // The margin allows for the CA's clock, by which the renewal time is measured.
    let is_renewal = record.renew_at.is_some_and(|at| at <= wall_clock_s() + CLOCK_SKEW_SECONDS_MAX);
    record.order.is_none()
        && (is_requested || is_renewal || record.failures > 0)
        && on_demand::is_allowed(settings, &attempt.name).await == Ok(false)
}

/// Returns an imported certificate for a record that has no valid certificate for its domains.
fn imported_certificate(
    certificates: &Certificates,
    attempt: &Attempt,
    stored: &StoredRecord,
) -> Option<IssuedCertificate> {
    let current = stored.record.issued.as_ref().and_then(IssuedCertificate::parse);
    if current.is_some_and(|current| imported::is_valid_for(&current, &attempt.acme.domains)) {
        return None;
    }
    let found = imported::find_certificate_for_domains(certificates.secrets(), &attempt.acme.domains)?;
    Some(IssuedCertificate {
        chain: found.chain,
        key: found.key,
        at: wall_clock_s(),
        ..IssuedCertificate::default()
    })
}

/// Discards the order and removes the TXT records of a certificate, unless its record has changed since
/// `revision`.
pub(super) async fn clean_up(certificates: Certificates, dns01: Dns01, name: String, revision: u64) {
    if let Ok(mut stored) = StoredRecord::read(certificates.secrets(), &name)
        && stored.revision == revision
    {
        stored.record.order = None;
        remove_txt_records(&dns01, &mut stored.record, wall_clock_s()).await;
        if stored.save(&NodeEnvironment::new(&certificates, None)).await.is_err() {
            sleep(UNSAVED_RETRY_DELAY).await;
        }
    }
    certificates.inventory_with(&name).await;
}
