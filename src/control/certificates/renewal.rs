//! When a certificate is replaced: by its CA's advice (ARI, RFC 9773), or else by how much of its life is left.
//!
//! Invariants: every leader comes to the same time for one certificate, and certificates that were issued together come to
//! different ones; no advice puts it off to the last tenth of a life. Times are in seconds since 1970, by the CA's clock.

use instant_acme::CertificateIdentifier;
use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use x509_parser::prelude::{FromDer, ParsedExtension, X509Certificate};

use super::{client::Client, record::WAIT_MAX};
use crate::config::{certificates::Certified, sha256};

/// A life that is shorter is renewed at its half.
const SHORT_LIFE: i64 = 10 * 24 * 3600;
/// Until the CA is asked again, if it does not say, and at the least.
pub(super) const ASK_AGAIN: i64 = 6 * 3600;
const ASK_AGAIN_MIN: i64 = 5;

/// What a CA says of a certificate.
pub(super) struct Advice {
    /// From when to when it is to be replaced.
    pub(super) window: Option<(i64, i64)>,
    /// Seconds until it is asked again.
    pub(super) again: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RenewalInfo {
    suggested_window: Window,
}

#[derive(Deserialize)]
struct Window {
    start: String,
    end: String,
}

/// How a CA knows the certificate (RFC 9773, section 4.1).
pub(super) fn identifier(certified: &Certified) -> Option<CertificateIdentifier<'static>> {
    let (_, parsed) = X509Certificate::from_der(certified.key.cert.first()?).ok()?;
    let issuer = parsed.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(issuer) => issuer.key_identifier.as_ref(),
        _ => None,
    })?;
    Some(CertificateIdentifier::new(issuer.0.into(), parsed.raw_serial().into()))
}

/// None: the CA does not respond, or gives no advice.
pub(super) async fn advice(client: &Client, certified: &Certified) -> Option<Advice> {
    let base = client.offers().await.ok()?.renewal_info?;
    let url = format!("{}/{}", base.trim_end_matches('/'), identifier(certified)?);
    let info = client.get::<RenewalInfo>(&url).await.ok();
    let again = client.retry_after().unwrap_or(ASK_AGAIN).clamp(ASK_AGAIN_MIN, WAIT_MAX);
    let time = |text: &str| OffsetDateTime::parse(text, &Rfc3339).ok().map(OffsetDateTime::unix_timestamp);
    let window =
        info.and_then(|info| time(&info.suggested_window.start).zip(time(&info.suggested_window.end)));
    Some(Advice { window: window.filter(|(start, end)| start <= end), again })
}

/// When it is to be replaced.
pub(super) fn due_at(certified: &Certified, window: Option<(i64, i64)>) -> i64 {
    let hash = sha256(certified.key.cert.first().map_or(&[][..], |own| &own[..]));
    time_in((certified.not_before(), certified.not_after()), window, u16::from_be_bytes([hash[0], hash[1]]))
}

/// `lot` chooses among the times that will do.
fn time_in((not_before, not_after): (i64, i64), window: Option<(i64, i64)>, lot: u16) -> i64 {
    let life = not_after - not_before;
    let latest = not_after - life / if life < SHORT_LIFE { 2 } else { 3 };
    let (start, end) = window.unwrap_or((latest - life / 50, latest));
    (start + (end - start) * i64::from(lot) / i64::from(u16::MAX)).min(not_after - life / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 3600;

    #[test]
    fn without_advice_it_is_at_a_third_of_a_long_life_and_half_of_a_short_one() {
        assert_eq!(time_in((0, 90 * DAY), None, u16::MAX), 60 * DAY);
        assert_eq!(time_in((0, 90 * DAY), None, 0), 60 * DAY - 90 * DAY / 50);
        assert_eq!(time_in((0, 6 * DAY), None, u16::MAX), 3 * DAY);
    }

    #[test]
    fn advice_is_followed_but_not_to_the_end_of_the_life() {
        assert_eq!(time_in((0, 90 * DAY), Some((DAY, 3 * DAY)), 0), DAY);
        assert_eq!(time_in((0, 90 * DAY), Some((70 * DAY, 72 * DAY)), u16::MAX), 72 * DAY);
        assert_eq!(time_in((0, 90 * DAY), Some((100 * DAY, 3_000_000 * DAY)), u16::MAX), 81 * DAY);
    }
}
