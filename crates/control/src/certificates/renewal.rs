//! Computes a certificate's renewal time from the CA's renewal information (ARI, RFC 9773), or else from its
//! lifetime.
//!
//! The jitter is derived from the certificate, so all leaders compute the same time while different
//! certificates are spread out. Renewal is never postponed into the last tenth of the lifetime. Times are
//! Unix seconds by the CA's clock.

use std::time::Duration;

use gogate_backoff::Backoff;
use gogate_config::{
    certificates::ValidatedCertificate,
    document::{Acme, Directory},
    sha256,
};
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use x509_parser::prelude::{FromDer, ParsedExtension, X509Certificate};

use super::{
    environment::Environment,
    failure::OrderFailure,
    protocol::{account_key::base64url, client::Client},
    record::{ATTEMPT_DELAY_SECONDS_MAX, Record},
    retry::refusal_backoff,
};

/// Certificates with a shorter lifetime than this, in seconds, are renewed halfway through.
const SHORT_LIFETIME_SECONDS: i64 = 10 * 24 * 3600;
/// Seconds between requests for renewal information if the CA sends no `Retry-After`.
const ARI_POLL_SECONDS_DEFAULT: i64 = 6 * 3600;
const ARI_POLL_SECONDS_MIN: i64 = 5;
/// The backoff after temporary errors of renewal information (RFC 9773, section 4.3.3).
const ARI_BACKOFF: Backoff = Backoff::unbounded(Duration::from_secs(ARI_POLL_SECONDS_MIN.unsigned_abs()));
/// Maximum delay after a temporary error of renewal information. It limits both [`ARI_BACKOFF`] and `Retry-After`.
const ARI_BACKOFF_SECONDS_MAX: i64 = 3600;
/// Timeout for fetching renewal information, which must not hold up a renewal.
const ARI_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of seconds by which a new certificate's `notBefore` may lie in the future.
pub(super) const CLOCK_SKEW_SECONDS_MAX: i64 = 300;

/// The CA's renewal information for a certificate.
struct RenewalAdvice {
    /// The start and end of the suggested renewal window.
    window: Option<(i64, i64)>,
    /// Seconds until the renewal information should be fetched again.
    refetch_after: i64,
    /// The number of seconds by which the CA's clock is ahead of this machine's.
    clock_offset: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RenewalInfo {
    suggested_window: RenewalWindow,
}

#[derive(Deserialize)]
struct RenewalWindow {
    start: String,
    end: String,
}

/// Returns the certificate's ARI identifier (RFC 9773, section 4.1).
pub(super) fn ari_identifier(certified: &ValidatedCertificate) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certified.key.cert.first()?).ok()?;
    let issuer = parsed.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(issuer) => issuer.key_identifier.as_ref(),
        _ => None,
    })?;
    Some(format!("{}.{}", base64url(issuer.0), base64url(parsed.raw_serial())))
}

/// Updates the planned renewal time. Returns the seconds until the next check, or `None` if the certificate
/// must be renewed now.
pub(super) async fn seconds_until_next_check(
    environment: &dyn Environment,
    acme: &Acme,
    record: &mut Record,
    current: &ValidatedCertificate,
) -> Option<i64> {
    let issuer =
        record.issued.as_ref()?.directory.clone().unwrap_or_else(|| acme.directories()[0].to_string());
    let (is_internal, began) = (issuer == Directory::Internal.to_string(), environment.now());
    let mut advice = RenewalAdvice { window: None, refetch_after: ARI_POLL_SECONDS_DEFAULT, clock_offset: 0 };
    if !is_internal && record.available_at(&issuer, began) == began {
        let fetched = tokio::time::timeout(ARI_TIMEOUT, advice.fetch(environment, &issuer, current)).await;
        match fetched.unwrap_or_else(|elapsed| Err(OrderFailure::no_response(elapsed))) {
            Err(failure) if !failure.is_permanent() => {
                let backoff = ARI_BACKOFF.delay(record.advice_failures).as_secs().cast_signed();
                advice.refetch_after =
                    backoff.max(failure.retry_after.unwrap_or(0)).min(ARI_BACKOFF_SECONDS_MAX);
                record.advice_failures = record.advice_failures.saturating_add(1);
            }
            Ok(()) | Err(_) => record.advice_failures = 0,
        }
    }
    let (now, mut due_at) = (environment.now(), due_at(current, advice.window));
    if advice.window.is_none() {
        // Do not postpone the stored renewal time, because the CA may have requested an early renewal of a
        // revoked certificate.
        due_at = due_at.min(record.renew_at.unwrap_or(due_at));
    }
    if is_internal && current.not_before() > now + CLOCK_SKEW_SECONDS_MAX {
        // The certificate is not valid yet, because it was issued on a node whose clock was ahead.
        due_at = now;
    }
    record.renew_at = Some(due_at);
    // Enforce a growing minimum delay between issuance and renewal. Otherwise, a CA whose new certificates
    // are immediately due for renewal would receive orders in a tight loop.
    let issued = record.issued.as_ref()?;
    let usable_for = current.not_after() - advice.clock_offset - issued.at;
    let delay = refusal_backoff(issued.short_lived.saturating_add(1))
        .min((usable_for * 2 / 3).max(refusal_backoff(1)));
    let rest = Some(issued.at + delay - now).filter(|rest| *rest <= ATTEMPT_DELAY_SECONDS_MAX);
    let left = (due_at - advice.clock_offset - now).max(rest.unwrap_or(0));
    (left > 0).then(|| left.min(advice.refetch_after))
}

impl RenewalAdvice {
    /// Fills in as much as the CA provides. The CA's clock is recorded even if a later step fails.
    async fn fetch(
        &mut self,
        environment: &dyn Environment,
        issuer: &str,
        certified: &ValidatedCertificate,
    ) -> Result<(), OrderFailure> {
        let client = Client::connect(environment, issuer, 0).await?;
        self.clock_offset = client.now() - environment.now();
        let Some((base, id)) = client.directory.renewal_info.as_ref().zip(ari_identifier(certified)) else {
            return Ok(());
        };
        let reply = client.get(&format!("{}/{id}", base.trim_end_matches('/'))).await?;
        let RenewalWindow { start, end } = reply.json::<RenewalInfo>()?.suggested_window;
        let time =
            |text: &str| OffsetDateTime::parse(text, &Rfc3339).ok().map(OffsetDateTime::unix_timestamp);
        self.window = time(&start).zip(time(&end)).filter(|(start, end)| start <= end);
        self.refetch_after = reply
            .retry_after()
            .unwrap_or(ARI_POLL_SECONDS_DEFAULT)
            .clamp(ARI_POLL_SECONDS_MIN, ATTEMPT_DELAY_SECONDS_MAX);
        Ok(())
    }
}

/// Counts the consecutive certificates, including the current one, that were due for renewal soon after
/// issuance.
pub(super) fn count_short_lived_certificates(record: &Record, current: Option<&ValidatedCertificate>) -> u32 {
    let (Some(issued), Some(current)) = (&record.issued, current) else { return 0 };
    let soon = ATTEMPT_DELAY_SECONDS_MAX.min(current.lifetime() / 4);
    let was_due = record.renew_at.is_some_and(|due_at| due_at < issued.at + soon);
    if was_due && !record.is_requested { issued.short_lived.saturating_add(1) } else { 0 }
}

/// Returns the Unix time at which the certificate should be renewed.
pub(super) fn due_at(certified: &ValidatedCertificate, window: Option<(i64, i64)>) -> i64 {
    let hash = sha256(certified.key.cert.first().map_or(&[][..], |own| &own[..]));
    renewal_time(
        (certified.not_before(), certified.not_after()),
        window,
        u16::from_be_bytes([hash[0], hash[1]]),
    )
}

/// Picks a time in the renewal window, from its start for a `jitter` of 0 to its end for `u16::MAX`.
fn renewal_time((not_before, not_after): (i64, i64), window: Option<(i64, i64)>, jitter: u16) -> i64 {
    let lifetime = not_after - not_before;
    let latest = not_after - lifetime / if lifetime < SHORT_LIFETIME_SECONDS { 2 } else { 3 };
    let (start, end) = window.unwrap_or((latest - lifetime / 50, latest));
    (start + (end - start) * i64::from(jitter) / i64::from(u16::MAX)).min(not_after - lifetime / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 3600;

    #[test]
    fn default_renewal_is_after_two_thirds_of_a_long_lifetime_or_half_of_a_short_one() {
        assert_eq!(renewal_time((0, 90 * DAY), None, u16::MAX), 60 * DAY);
        assert_eq!(renewal_time((0, 90 * DAY), None, 0), 60 * DAY - 90 * DAY / 50);
        assert_eq!(renewal_time((0, 6 * DAY), None, u16::MAX), 3 * DAY);
    }

    #[test]
    fn the_suggested_window_is_used_except_in_the_last_tenth_of_the_lifetime() {
        assert_eq!(renewal_time((0, 90 * DAY), Some((DAY, 3 * DAY)), 0), DAY);
        assert_eq!(renewal_time((0, 90 * DAY), Some((70 * DAY, 72 * DAY)), u16::MAX), 72 * DAY);
        assert_eq!(renewal_time((0, 90 * DAY), Some((100 * DAY, 3_000_000 * DAY)), u16::MAX), 81 * DAY);
    }
}
