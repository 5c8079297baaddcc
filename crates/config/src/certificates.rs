//! Parsing and validation of a certificate chain with its private key. Error messages never contain key material.

use std::{collections::HashSet, net::IpAddr, sync::Arc};

use tokio_rustls::rustls::{self, crypto::aws_lc_rs, pki_types::CertificateDer, sign::CertifiedKey};
use x509_parser::prelude::{ASN1Time, FromDer, GeneralName, X509Certificate};

use super::{
    pem,
    problem::Refusal,
    weak_cache::{WeakCache, source_hash},
};

/// A certificate that expires within this many days causes a warning. Automatic renewal replaces certificates
/// before then.
const EXPIRY_WARNING_DAYS: i64 = 14;

/// A validated certificate chain and private key for a TLS listener.
#[derive(Debug)]
pub struct ValidatedCertificate {
    /// The chain and signing key that rustls uses in handshakes.
    pub key: Arc<CertifiedKey>,
    /// The subject alternative names without a wildcard, in lower case.
    exact: HashSet<String>,
    /// The wildcard names, without the leading `*.`.
    wildcards: HashSet<String>,
    /// Start of the validity period, in Unix seconds.
    not_before: i64,
    not_after: i64,
    /// Whether each certificate of the chain is followed by its issuer's.
    is_in_order: bool,
}

/// Deprecated alias of [`ValidatedCertificate`].
#[deprecated(since = "0.4.0", note = "renamed to `ValidatedCertificate`")]
pub type Certified = ValidatedCertificate;

impl ValidatedCertificate {
    /// Parses a PEM certificate chain and its PEM private key.
    ///
    /// # Errors
    /// Fails if either is invalid or the key does not match the certificate.
    pub fn new(cert: &str, key: &str) -> Result<Self, Refusal> {
        static LOADED: WeakCache<CertifiedKey> = WeakCache::new();
        let key = LOADED.get_or_build(source_hash([cert, key]), || load_key_pair(cert, key))?;
        let chain = &key.cert;
        let own = &chain[0];
        let parsed = parse_x509(own)?;
        let names = names(own).into_iter().map(|name| name.to_ascii_lowercase());
        let (wildcards, exact): (Vec<_>, Vec<_>) = names.partition(|name| name.starts_with("*."));
        let is_in_order = chain.windows(2).all(|pair| is_issued_by(&pair[0], &pair[1]));
        Ok(Self {
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            exact: exact.into_iter().chain(ip_addresses(&parsed)).collect(),
            wildcards: wildcards.into_iter().map(|name| name[2..].to_owned()).collect(),
            is_in_order,
            key,
        })
    }

    /// Returns whether the certificate covers `host`, which must be in lower case.
    #[must_use]
    pub fn covers(&self, host: &str) -> bool {
        self.exact.contains(host)
            || host.split_once('.').is_some_and(|(_, parent)| self.wildcards.contains(parent))
    }

    /// Returns the certificate's subject alternative names.
    #[must_use]
    pub fn domains(&self) -> Vec<String> {
        self.key.cert.first().map(names).unwrap_or_default()
    }

    /// Returns the covered names, wildcards and IP addresses, in lower case and in no particular order.
    pub fn covered_names(&self) -> impl Iterator<Item = String> {
        self.exact.iter().cloned().chain(self.wildcards.iter().map(|parent| format!("*.{parent}")))
    }

    /// Returns whether the Unix time `now` lies in the validity period.
    #[must_use]
    pub fn is_valid_at(&self, now: i64) -> bool {
        (self.not_before..self.not_after).contains(&now)
    }

    /// Returns the length of the validity period in seconds.
    #[must_use]
    pub fn lifetime(&self) -> i64 {
        self.not_after - self.not_before
    }

    /// Returns the expiry time, in Unix seconds.
    #[must_use]
    pub fn not_after(&self) -> i64 {
        self.not_after
    }

    /// Returns the start of the validity period, in Unix seconds.
    #[must_use]
    pub fn not_before(&self) -> i64 {
        self.not_before
    }

    /// Returns the remaining fraction of the validity period, from 0 to 1.
    #[must_use]
    pub fn life_left(&self) -> f64 {
        (self.seconds_left() as f64 / (self.not_after - self.not_before).max(1) as f64).clamp(0.0, 1.0)
    }

    /// Returns the seconds until expiry, or a negative number after expiry.
    #[must_use]
    pub fn seconds_left(&self) -> i64 {
        self.not_after.saturating_sub(ASN1Time::now().timestamp())
    }

    /// Describes a problem that does not prevent serving the certificate, such as imminent expiry.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        if self.exact.is_empty() && self.wildcards.is_empty() {
            let remedy = "make it with `-addext subjectAltName=DNS:HOST`";
            return Some(format!("the certificate names no host (subjectAltName): {remedy}"));
        }
        if self.seconds_left() < 0 {
            return Some("the certificate has expired: clients refuse it".into());
        }
        let is_out_of_date = |one| parse_x509(one).is_ok_and(|one| !one.validity().is_valid());
        match self.key.cert.iter().position(is_out_of_date) {
            Some(0) => return Some("the certificate is not valid yet: check this machine's clock".into()),
            Some(_) => {
                return Some(
                    "an issuer in the chain has expired or is not valid yet: clients may refuse it".into(),
                );
            }
            None => {}
        }
        let days = self.seconds_left() / 86_400;
        if days < EXPIRY_WARNING_DAYS {
            return Some(format!("the certificate expires in {days} days: renew it"));
        }
        (!self.is_in_order).then(|| "the chain is not in order: some clients refuse it".into())
    }
}

/// Parses a chain and its private key, and checks that they belong together.
fn load_key_pair(cert: &str, key: &str) -> Result<CertifiedKey, Refusal> {
    let chain = pem::certificates(cert)?;
    // Discard the library's error, because it may quote key material.
    let key = aws_lc_rs::sign::any_supported_type(&pem::private_key(key)?)
        .map_err(|_| ("the private key cannot be used: it is of no known kind, or damaged".into(), None))?;
    let certified = CertifiedKey::new(chain.clone(), key);
    if certified.keys_match() == Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::KeyMismatch)) {
        let fits = |other: &CertificateDer<'static>| {
            CertifiedKey::new(vec![other.clone()], Arc::clone(&certified.key)).keys_match().is_ok()
        };
        return Err(if chain.iter().skip(1).any(fits) {
            let suggestion = "put the certificate of this key first, then each one's issuer";
            ("the chain is in the wrong order".into(), Some(suggestion.into()))
        } else {
            ("the private key does not belong to the certificate".into(), None)
        });
    }
    Ok(certified)
}

fn parse_x509<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Refusal> {
    let (_, parsed) = X509Certificate::from_der(certificate)
        .map_err(|error| (format!("the certificate cannot be read: {error}"), None))?;
    Ok(parsed)
}

fn ip_addresses(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return Vec::new() };
    let address = |name: &GeneralName<'_>| {
        let GeneralName::IPAddress(bytes) = name else { return None };
        let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
        v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok()
    };
    names.value.general_names.iter().filter_map(address).map(|address| address.to_string()).collect()
}

fn is_issued_by(certificate: &CertificateDer<'_>, issuer: &CertificateDer<'_>) -> bool {
    let (Ok(certificate), Ok(issuer)) = (parse_x509(certificate), parse_x509(issuer)) else { return false };
    certificate.issuer().as_raw() == issuer.subject().as_raw()
}

/// Returns the ways in which a file of client CAs admits more clients than its author may expect.
#[doc(hidden)]
#[must_use]
pub fn client_ca_warnings(text: &str, now_s: i64) -> Vec<&'static str> {
    let has_expired = |ca: &CertificateDer<'_>| {
        parse_x509(ca).is_ok_and(|parsed| parsed.validity().not_after.timestamp() < now_s)
    };
    let expired = pem::certificates(text).unwrap_or_default().iter().any(has_expired);
    [
        (
            text.contains("-----BEGIN X509 CRL"),
            "the revocation list in this file is ignored, so revoked clients are admitted; replace the CA",
        ),
        (expired, "a CA in this file has expired, but its clients are still admitted; remove that CA"),
    ]
    .into_iter()
    .filter_map(|(applies, warning)| applies.then_some(warning))
    .collect()
}

/// The names that a certificate is for: its subject alternative names that are DNS names or URIs.
#[must_use]
pub fn names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok(parsed) = parse_x509(certificate) else { return Vec::new() };
    let Ok(Some(names)) = parsed.subject_alternative_name() else { return Vec::new() };
    let text = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) | GeneralName::URI(name) => Some((*name).to_owned()),
        _ => None,
    };
    names.value.general_names.iter().filter_map(text).collect()
}
