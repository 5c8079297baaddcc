//! Computes a certificate's renewal time from the CA's renewal information (ARI, RFC 9773), or else from its
//! lifetime.
//!
//! The jitter is derived from the certificate, so all leaders compute the same time while different
//! certificates are spread out. Renewal is never postponed into the last tenth of the lifetime. Times are
//! Unix seconds by the CA's clock.

use instant_acme::CertificateIdentifier;
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use x509_parser::prelude::{FromDer, ParsedExtension, X509Certificate};

use super::{client::Client, record::ATTEMPT_DELAY_SECONDS_MAX};
use crate::config::{certificates::ValidatedCertificate, sha256};

/// Certificates with a shorter lifetime than this, in seconds, are renewed halfway through.
const SHORT_LIFETIME_SECONDS: i64 = 10 * 24 * 3600;
/// Seconds between requests for renewal information if the CA sends no `Retry-After`.
pub(super) const ARI_POLL_SECONDS_DEFAULT: i64 = 6 * 3600;
const ARI_POLL_SECONDS_MIN: i64 = 5;

/// The CA's renewal information for a certificate.
pub(super) struct RenewalAdvice {
    /// The start and end of the suggested renewal window.
    pub(super) window: Option<(i64, i64)>,
    /// Seconds until the renewal information should be fetched again.
    pub(super) refetch_after: i64,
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
pub(super) fn ari_identifier(certified: &ValidatedCertificate) -> Option<CertificateIdentifier<'static>> {
    let (_, parsed) = X509Certificate::from_der(certified.key.cert.first()?).ok()?;
    let issuer = parsed.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(issuer) => issuer.key_identifier.as_ref(),
        _ => None,
    })?;
    Some(CertificateIdentifier::new(issuer.0.into(), parsed.raw_serial().into()))
}

/// Fetches renewal information. Returns `None` if the CA is unreachable or does not support ARI.
pub(super) async fn fetch_renewal_advice(
    client: &Client,
    certified: &ValidatedCertificate,
) -> Option<RenewalAdvice> {
    let base = client.directory_info().await.ok()?.renewal_info?;
    let url = format!("{}/{}", base.trim_end_matches('/'), ari_identifier(certified)?);
    let info = client.get::<RenewalInfo>(&url).await.ok();
    let refetch_after = client
        .retry_after()
        .unwrap_or(ARI_POLL_SECONDS_DEFAULT)
        .clamp(ARI_POLL_SECONDS_MIN, ATTEMPT_DELAY_SECONDS_MAX);
    let time = |text: &str| OffsetDateTime::parse(text, &Rfc3339).ok().map(OffsetDateTime::unix_timestamp);
    let window =
        info.and_then(|info| time(&info.suggested_window.start).zip(time(&info.suggested_window.end)));
    Some(RenewalAdvice { window: window.filter(|(start, end)| start <= end), refetch_after })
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
