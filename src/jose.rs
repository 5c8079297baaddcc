//! Verifies JWT signatures with a shared secret, a PEM public key or a JWK set.
//!
//! The algorithms of each key are fixed when it is loaded, from the policy's list, the key type and the key's `alg`. A token can
//! only choose among them (RFC 8725, section 3.1), so a public key is never used as an HMAC secret. Key material never appears in
//! error messages, logs or `Debug` output.

use std::fmt;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use gogate_config::{
    jose::{Algorithm, algorithm, is_symmetric, name, parse_public_key, supported_algorithms},
    problem::{Refusal, shown},
};
use jsonwebtoken::DecodingKey;
use serde::Deserialize;

/// Keys of a set that are kept; what is beyond is left out.
const KEYS_MAX: usize = 64;
/// Keys that a token without a key id is tried with: each try costs a verification.
const TRIED_MAX: usize = 4;

/// The keys of a policy.
#[derive(Debug, Clone)]
pub struct KeySet {
    keys: Vec<Key>,
    /// From a JWK set: a token's key id must be one of these, unless a key has none. A single key has no id, and a token's is not
    /// looked at.
    named: bool,
    /// Keys of the set that the policy's algorithms have no use for.
    unusable: usize,
}

/// One key and what it may verify.
#[derive(Clone)]
pub struct Key {
    id: Option<String>,
    algorithms: Vec<Algorithm>,
    key: DecodingKey,
}

/// A JWK (RFC 7517, section 4) as far as verification needs it. Whatever else a key says is not looked at.
#[derive(Deserialize)]
struct Jwk {
    kty: String,
    kid: Option<String>,
    alg: Option<String>,
    #[serde(rename = "use")]
    usage: Option<String>,
    key_ops: Option<Vec<String>>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
    k: Option<String>,
}

#[derive(Deserialize)]
struct JwkSet {
    keys: Vec<serde_json::Value>,
}

// === impl KeySet ===

impl KeySet {
    /// A shared secret.
    ///
    /// # Errors
    /// What is wrong, without the secret.
    pub fn of_secret(secret: &[u8], algorithms: &[Algorithm]) -> Result<KeySet, Refusal> {
        if secret.is_empty() {
            return Err(("the secret is empty".into(), None));
        }
        let algorithms: Vec<_> = algorithms.iter().copied().filter(|known| is_symmetric(*known)).collect();
        let key = Key { id: None, algorithms, key: DecodingKey::from_secret(secret) };
        Ok(KeySet { keys: vec![key], named: false, unusable: 0 })
    }

    /// A public key in PEM.
    ///
    /// # Errors
    /// What is wrong, without the key.
    pub fn of_pem(pem: &str, algorithms: &[Algorithm]) -> Result<KeySet, Refusal> {
        let (key, usable) = parse_public_key(pem, algorithms)?;
        Ok(KeySet { keys: vec![Key { id: None, algorithms: usable, key }], named: false, unusable: 0 })
    }

    /// A JWK set (RFC 7517, section 5). Keys that the algorithms have no use for are left out.
    ///
    /// # Errors
    /// What is wrong, without any key.
    pub fn of_jwks(json: &[u8], algorithms: &[Algorithm]) -> Result<KeySet, Refusal> {
        let set: JwkSet = serde_json::from_slice(json).map_err(|error| {
            let form = "a JWK set is JSON: {\"keys\": [{\"kty\": \"RSA\", …}]}";
            ("this is not a JWK set".to_owned(), Some(format!("see line {}; {form}", error.line())))
        })?;
        let mut keys = Vec::new();
        let (all, mut why) = (set.keys.len(), None);
        for value in set.keys.into_iter().take(KEYS_MAX) {
            match Key::of_jwk(value, algorithms) {
                Ok(key) => keys.push(key),
                Err(reason) => why = why.or(Some(reason)),
            }
        }
        if keys.is_empty() {
            let names: Vec<_> = algorithms.iter().map(|algorithm| name(*algorithm)).collect();
            let problem = format!("the JWK set has no key for {}", names.join(", "));
            return Err((problem, why.map(|why| format!("its first key: {why}"))));
        }
        let unusable = all - keys.len();
        Ok(KeySet { keys, named: true, unusable })
    }

    /// Keys of the set that were left out.
    #[must_use]
    pub fn unusable(&self) -> usize {
        self.unusable
    }

    /// How many keys there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Whether a key of this id is here; any id is where keys have none.
    #[must_use]
    pub fn has(&self, id: &str) -> bool {
        !self.named || self.keys.iter().any(|key| key.may_be(id))
    }

    /// The keys that may verify a token of this key id and algorithm.
    pub fn candidates(&self, id: Option<&str>, algorithm: Algorithm) -> impl Iterator<Item = &Key> {
        let id = id.filter(|_| self.named);
        let fits =
            move |key: &&Key| key.algorithms.contains(&algorithm) && id.is_none_or(|id| key.may_be(id));
        self.keys.iter().filter(fits).take(TRIED_MAX)
    }
}

// === impl Key ===

impl Key {
    /// Whether a token with this key id may mean it.
    fn may_be(&self, id: &str) -> bool {
        self.id.as_deref().is_none_or(|own| own == id)
    }

    /// Whether `signature`, base64url, is this key's for `message`.
    #[must_use]
    pub fn verifies(&self, algorithm: Algorithm, message: &[u8], signature: &str) -> bool {
        // The caller has asked `candidates`; a key is held to its own list all the same.
        self.algorithms.contains(&algorithm)
            && jsonwebtoken::crypto::verify(signature, message, &self.key, algorithm).unwrap_or(false)
    }

    /// The reason says what the key is for, never what it is.
    fn of_jwk(value: serde_json::Value, algorithms: &[Algorithm]) -> Result<Key, String> {
        let jwk: Jwk = serde_json::from_value(value).map_err(|_| "it is not a JWK".to_owned())?;
        if jwk.usage.as_deref().is_some_and(|usage| usage != "sig") {
            return Err("its `use` is not `sig`".into());
        }
        if jwk.key_ops.as_ref().is_some_and(|operations| operations.iter().all(|name| name != "verify")) {
            return Err("its `key_ops` have no `verify`".into());
        }
        let part = |part: &Option<String>, name: &str| {
            let text = part.as_deref().filter(|text| !text.is_empty());
            let bytes = text.and_then(|text| URL_SAFE_NO_PAD.decode(text).ok());
            bytes.ok_or_else(|| format!("its `{name}` is not there or not base64url"))
        };
        let key = match (jwk.kty.as_str(), jwk.crv.as_deref()) {
            ("oct", _) => DecodingKey::from_secret(&part(&jwk.k, "k")?),
            ("RSA", _) => {
                let (modulus, exponent) = (part(&jwk.n, "n")?, part(&jwk.e, "e")?);
                DecodingKey::from_rsa_raw_components(&modulus, &exponent)
            }
            ("EC", Some("P-256" | "P-384")) => {
                // Uncompressed (SEC 1, section 2.3.3), as the verifier takes it.
                let point = [vec![4], part(&jwk.x, "x")?, part(&jwk.y, "y")?].concat();
                DecodingKey::from_ec_der(&point)
            }
            ("OKP", Some("Ed25519")) => DecodingKey::from_ed_der(&part(&jwk.x, "x")?),
            (kind, curve) => {
                return Err(format!("its kind is {} {}", shown(kind), shown(curve.unwrap_or_default())));
            }
        };
        let may = supported_algorithms(&key)?;
        let own = jwk.alg.as_deref();
        let usable =
            |known: &Algorithm| may.contains(known) && own.is_none_or(|own| algorithm(own) == Some(*known));
        let algorithms: Vec<_> = algorithms.iter().copied().filter(usable).collect();
        if algorithms.is_empty() {
            let what = own.map_or_else(|| format!("of the kind {}", shown(&jwk.kty)), shown);
            return Err(format!("it is for other algorithms, {what}"));
        }
        Ok(Key { id: jwk.kid, algorithms, key })
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Key")
            .field("id", &self.id)
            .field("algorithms", &self.algorithms)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
