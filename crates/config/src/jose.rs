//! The JWT signature algorithms that a document may name, and validation of their keys.

use jsonwebtoken::{AlgorithmFamily, DecodingKey, crypto::aws_lc::DEFAULT_PROVIDER};

use super::problem::Refusal;

pub use jsonwebtoken::Algorithm;

/// Every algorithm, in the order in which messages list them.
pub const ALGORITHMS: &[(&str, Algorithm)] = &[
    ("HS256", Algorithm::HS256),
    ("HS384", Algorithm::HS384),
    ("HS512", Algorithm::HS512),
    ("RS256", Algorithm::RS256),
    ("RS384", Algorithm::RS384),
    ("RS512", Algorithm::RS512),
    ("PS256", Algorithm::PS256),
    ("PS384", Algorithm::PS384),
    ("PS512", Algorithm::PS512),
    ("ES256", Algorithm::ES256),
    ("ES384", Algorithm::ES384),
    ("EdDSA", Algorithm::EdDSA),
];

/// Minimum RSA key size (RFC 7518, section 3.3).
const RSA_BITS_MIN: usize = 2048;
/// Maximum RSA key size, which bounds the cost of verification.
const RSA_BITS_MAX: usize = 8192;

/// An alternative name for [`Algorithm::EdDSA`] (RFC 9864).
pub const ED25519: &str = "Ed25519";

/// Looks up an algorithm by name.
#[must_use]
pub fn algorithm(name: &str) -> Option<Algorithm> {
    let name = if name == ED25519 { "EdDSA" } else { name };
    ALGORITHMS.iter().find(|(known, _)| *known == name).map(|(_, algorithm)| *algorithm)
}

/// The name of an algorithm.
#[must_use]
pub fn name(algorithm: Algorithm) -> &'static str {
    ALGORITHMS.iter().find(|(_, known)| *known == algorithm).map_or("", |(name, _)| name)
}

/// Whether the algorithm's key is a shared secret.
#[must_use]
pub fn is_symmetric(algorithm: Algorithm) -> bool {
    algorithm.family() == AlgorithmFamily::Hmac
}

/// Returns the first algorithm for which a secret of `bytes` is too short, with the required length (RFC
/// 7518, section 3.2). A short secret can be brute-forced from a single token.
#[must_use]
pub fn requires_more(bytes: usize, algorithms: &[Algorithm]) -> Option<(&'static str, usize)> {
    let needed = |algorithm: Algorithm| match algorithm {
        Algorithm::HS384 => 48,
        Algorithm::HS512 => 64,
        _ => 32,
    };
    let asking = algorithms.iter().find(|algorithm| bytes < needed(**algorithm))?;
    Some((name(*asking), needed(*asking)))
}

/// Checks that an HMAC secret is long enough for all `algorithms`.
///
/// # Errors
/// Returns the required length, and how to generate such a secret.
pub fn check_secret_length(secret: &str, algorithms: &[Algorithm]) -> Result<(), Refusal> {
    let Some((name, needed)) = requires_more(secret.len(), algorithms) else { return Ok(()) };
    let problem = format!("{} bytes are fewer than the {needed} that {name} requires", secret.len());
    Err((problem, Some("`openssl rand -hex 32` makes one that is long enough".into())))
}

/// Parses a PEM public key, and returns it with the subset of `algorithms` that it can verify.
///
/// # Errors
/// Fails if the text is not a public key for any of `algorithms`. The message does not contain the key.
pub fn parse_public_key(
    pem: &str,
    algorithms: &[Algorithm],
) -> Result<(DecodingKey, Vec<Algorithm>), Refusal> {
    let refuse = |problem: &str, suggestion: &str| Err((problem.into(), Some(suggestion.into())));
    if pem.contains("PRIVATE KEY-----") {
        return refuse(
            "this is a private key, which only the issuer may have",
            "openssl pkey -in FILE -pubout prints its public key",
        );
    }
    if pem.contains("BEGIN CERTIFICATE-----") {
        return refuse("this is a certificate", "openssl x509 -in FILE -pubkey -noout prints its public key");
    }
    if !pem.contains("BEGIN PUBLIC KEY-----") && !pem.contains("BEGIN RSA PUBLIC KEY-----") {
        return refuse("this is not a PEM", "a public key begins with -----BEGIN PUBLIC KEY-----");
    }
    let bytes = pem.as_bytes();
    let read = DecodingKey::from_rsa_pem(bytes)
        .or_else(|_| DecodingKey::from_ec_pem(bytes))
        .or_else(|_| DecodingKey::from_ed_pem(bytes));
    let Ok(key) = read else {
        return refuse("this PEM holds no RSA, EC or Ed25519 public key", "check that it is whole");
    };
    let may = supported_algorithms(&key).map_err(|problem| (problem, None))?;
    let usable: Vec<_> = algorithms.iter().copied().filter(|known| may.contains(known)).collect();
    if usable.is_empty() {
        let may: Vec<_> = may.iter().map(|algorithm| name(*algorithm)).collect();
        return Err((
            "none of the policy's algorithms can be verified with this key".into(),
            Some(format!("it is for {}", may.join(", "))),
        ));
    }
    Ok((key, usable))
}

/// Returns the algorithms that a key of this type and size can verify.
///
/// # Errors
/// Fails if the key's size or curve is not supported.
pub fn supported_algorithms(key: &DecodingKey) -> Result<Vec<Algorithm>, String> {
    let bytes = key.try_get_as_bytes().unwrap_or_default();
    match (key.family(), bytes.len()) {
        (AlgorithmFamily::Hmac, 0) => Err("it is empty".into()),
        (family @ AlgorithmFamily::Hmac, _) => Ok(family.algorithms().to_vec()),
        (family @ AlgorithmFamily::Rsa, _) => {
            let bits = modulus_bits(key).ok_or("it is not an RSA public key")?;
            if !(RSA_BITS_MIN..=RSA_BITS_MAX).contains(&bits) {
                return Err(format!(
                    "the RSA key has {bits} bits; {RSA_BITS_MIN} to {RSA_BITS_MAX} are required"
                ));
            }
            Ok(family.algorithms().to_vec())
        }
        (AlgorithmFamily::Ec, 65) => Ok(vec![Algorithm::ES256]),
        (AlgorithmFamily::Ec, 97) => Ok(vec![Algorithm::ES384]),
        (AlgorithmFamily::Ec, _) => Err("its curve is neither P-256 nor P-384".into()),
        (family @ AlgorithmFamily::Ed, 32) => Ok(family.algorithms().to_vec()),
        (AlgorithmFamily::Ed, _) => Err("it is not an Ed25519 public key".into()),
    }
}

fn modulus_bits(key: &DecodingKey) -> Option<usize> {
    use jsonwebtoken::DecodingKeyKind::{RsaModulusExponent, SecretOrDer};
    let modulus = match key.kind() {
        RsaModulusExponent { n, .. } => n.clone(),
        SecretOrDer(der) => (DEFAULT_PROVIDER.key_utils.rsa_pub_components_from_public_key)(der).ok()?.0,
    };
    let first = modulus.iter().position(|byte| *byte != 0)?;
    Some((modulus.len() - first) * 8 - modulus[first].leading_zeros() as usize)
}
