//! The cluster's internal CA, for names that public CAs do not accept.
//!
//! The single root certificate is created on first use. Its private key is stored only as an encrypted
//! secret.

use gogate_config::document::Acme;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};
use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime};

use super::{environment::Environment, failure::OrderFailure, keys};
use crate::{
    records::{RecordValue, Unreadable},
    secrets::{SecretError, Secrets, decode_secret},
};

/// The name of the secret that holds the root certificate and key.
const CA_SECRET_NAME: &str = "authority";

const ROOT_LIFETIME: Duration = Duration::days(20 * 365);
/// Lifetime of issued certificates, long enough to outlast a loss of quorum.
const CERTIFICATE_LIFETIME: Duration = Duration::days(30);
/// How far `notBefore` is backdated, for clients whose clocks are behind.
const NOT_BEFORE_MARGIN: Duration = Duration::hours(1);

#[derive(Serialize, Deserialize)]
struct Authority {
    /// The root's common name, by which trust stores distinguish the roots of different clusters.
    name: String,
    /// The root certificate in PEM.
    root: String,
    key: String,
}

/// Returns the root certificate in PEM, or `None` if the CA has not been used yet or its record is unreadable.
pub(super) fn root_certificate_pem(secrets: &Secrets) -> Option<String> {
    Some(secrets.read::<Authority>(CA_SECRET_NAME).ok().flatten()?.value.root)
}

/// Issues a certificate for the configured domains, and returns it with its key in PEM.
pub(super) async fn issue(
    environment: &dyn Environment,
    acme: &Acme,
) -> Result<(String, String), OrderFailure> {
    let authority = Authority::load_or_create(environment).await?;
    let issuer = Issuer::new(root_params(&authority.name), KeyPair::from_pem(&authority.key)?);
    let key = keys::generate(acme.key_type).await?;
    let mut params = CertificateParams::new(acme.domains.clone())?;
    set_name_and_validity(&mut params, "gogate", CERTIFICATE_LIFETIME);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    Ok((params.signed_by(&key, &issuer)?.pem(), key.serialize_pem()))
}

fn root_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    set_name_and_validity(&mut params, name, ROOT_LIFETIME);
    // A fixed start date keeps the root valid even if the clock was ahead when it was created.
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn set_name_and_validity(params: &mut CertificateParams, name: &str, life: Duration) {
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let now = OffsetDateTime::now_utc();
    (params.not_before, params.not_after) = (now - NOT_BEFORE_MARGIN, now + life);
}

impl Authority {
    fn read(environment: &dyn Environment) -> Result<Option<Self>, Unreadable> {
        Ok(decode_secret::<Self>(CA_SECRET_NAME, environment.read(CA_SECRET_NAME))?
            .map(|stored| stored.value))
    }

    async fn load_or_create(environment: &dyn Environment) -> Result<Self, OrderFailure> {
        if let Some(authority) = Self::read(environment)? {
            return Ok(authority);
        }
        let (name, key) = (
            format!("gogate internal CA {:08x}", rand::random::<u32>()),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        );
        let new = Self { root: root_params(&name).self_signed(&key)?.pem(), key: key.serialize_pem(), name };
        match environment.write(CA_SECRET_NAME, &new.encode(), 0).await {
            Ok(_) => Ok(new),
            // Another task has stored a root certificate first, so use that root instead of the one generated
            // here.
            Err(error @ SecretError::Conflict { .. }) => Self::read(environment)?.ok_or_else(|| error.into()),
            Err(error) => Err(error.into()),
        }
    }
}
