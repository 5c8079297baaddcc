//! The cluster's own CA, for names that no public one issues for.
//!
//! Invariants: there is one root, made when it is first needed; its key is a sealed secret and leaves in no other way.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};
use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime};

use super::failure::OrderFailure;
use crate::control::secrets::{SecretError, Secrets};

/// The name of its secret.
const AUTHORITY: &str = "authority";

const ROOT_LIFE: Duration = Duration::days(20 * 365);
/// Long enough to outlast a time without a quorum.
const LIFE: Duration = Duration::days(30);
/// For clients whose clocks are behind.
const BACKDATED: Duration = Duration::hours(1);

#[derive(Serialize, Deserialize)]
struct Authority {
    /// Its common name. Trust stores tell the roots of two clusters apart by it.
    name: String,
    /// In PEM, both.
    root: String,
    key: String,
}

/// Its certificate in PEM; none: it has issued nothing yet.
pub(super) fn root(secrets: &Secrets) -> Option<String> {
    Authority::read(secrets).map(|authority| authority.root)
}

/// A certificate and its key, in PEM.
pub(super) async fn issue(secrets: &Secrets, domains: &[String]) -> Result<(String, String), OrderFailure> {
    let authority = Authority::open(secrets).await?;
    let issuer = Issuer::new(root_params(&authority.name), KeyPair::from_pem(&authority.key)?);
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::new(domains)?;
    describe(&mut params, "gogate", LIFE);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    Ok((params.signed_by(&key, &issuer)?.pem(), key.serialize_pem()))
}

fn root_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    describe(&mut params, name, ROOT_LIFE);
    // It outlasts a clock that is wrong when it is made.
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn describe(params: &mut CertificateParams, name: &str, life: Duration) {
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let now = OffsetDateTime::now_utc();
    (params.not_before, params.not_after) = (now - BACKDATED, now + life);
}

// === impl Authority ===

impl Authority {
    fn read(secrets: &Secrets) -> Option<Self> {
        serde_json::from_slice(&secrets.get(AUTHORITY)?.1).ok()
    }

    async fn open(secrets: &Secrets) -> Result<Self, OrderFailure> {
        if let Some(authority) = Self::read(secrets) {
            return Ok(authority);
        }
        let (name, key) = (format!("gogate internal CA {:08x}", rand::random::<u32>()), KeyPair::generate()?);
        let new = Self { root: root_params(&name).self_signed(&key)?.pem(), key: key.serialize_pem(), name };
        match secrets.put(AUTHORITY, &serde_json::to_vec(&new).expect("its keys are text"), Some(0)).await {
            Ok(_) => Ok(new),
            // Another certificate needed it at the same time.
            Err(error @ SecretError::Conflict { .. }) => Self::read(secrets).ok_or_else(|| error.into()),
            Err(error) => Err(error.into()),
        }
    }
}
