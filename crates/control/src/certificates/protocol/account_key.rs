//! The key of an ACME account, which signs requests as JSON Web Signatures (RFC 7515).
//!
//! New keys use P-256. P-384 and RSA are supported for accounts that were created by other programs.

use aws_lc_rs::{
    encoding::AsDer,
    error::Unspecified,
    hmac,
    rand::SystemRandom,
    rsa::{KeyPairComponents, PublicKeyComponents},
    signature::{
        ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair, KeyPair,
        RSA_PKCS1_SHA256, RsaKeyPair,
    },
};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use gogate_config::{document::ExternalAccount, pem, saved_text::without_mark, sha256};
use serde_json::{Value, json};

pub(crate) enum AccountKey {
    P256(EcdsaKeyPair),
    P384(EcdsaKeyPair),
    Rsa(RsaKeyPair),
}

pub(crate) fn base64url(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

impl AccountKey {
    pub(crate) fn generate() -> Result<Self, Unspecified> {
        EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).map(Self::P256)
    }

    /// Parses a key in PKCS #8, SEC 1 or PKCS #1.
    pub(crate) fn from_der(der: &[u8]) -> Option<Self> {
        EcdsaKeyPair::from_private_key_der(&ECDSA_P256_SHA256_FIXED_SIGNING, der)
            .map(Self::P256)
            .or_else(|_| {
                EcdsaKeyPair::from_private_key_der(&ECDSA_P384_SHA384_FIXED_SIGNING, der).map(Self::P384)
            })
            .or_else(|_| RsaKeyPair::from_pkcs8(der).or_else(|_| RsaKeyPair::from_der(der)).map(Self::Rsa))
            .ok()
    }

    /// Parses a key in PEM, or an RSA JSON Web Key as certbot stores it.
    pub(crate) fn from_text(text: &str) -> Option<Self> {
        let Ok(jwk) = serde_json::from_str::<Value>(without_mark(text)) else {
            return Self::from_der(pem::private_key(text).ok()?.secret_der());
        };
        let number = |name: &str| BASE64_URL_SAFE_NO_PAD.decode(jwk[name].as_str()?).ok();
        let components = KeyPairComponents {
            public_key: PublicKeyComponents { n: number("n")?, e: number("e")? },
            d: number("d")?,
            p: number("p")?,
            q: number("q")?,
            dP: number("dp")?,
            dQ: number("dq")?,
            qInv: number("qi")?,
        };
        RsaKeyPair::from_components(&components).ok().map(Self::Rsa)
    }

    pub(crate) fn to_pkcs8(&self) -> Result<Vec<u8>, Unspecified> {
        Ok(match self {
            Self::P256(key) | Self::P384(key) => key.to_pkcs8v1()?.as_ref().to_vec(),
            Self::Rsa(key) => key.as_der()?.as_ref().to_vec(),
        })
    }

    /// Returns the public key, with its members in the alphabetical order that the thumbprint requires.
    pub(crate) fn jwk(&self) -> Value {
        let elliptic = |curve: &str, key: &EcdsaKeyPair| {
            let point = &key.public_key().as_ref()[1..];
            let (x, y) = point.split_at(point.len() / 2);
            json!({ "crv": curve, "kty": "EC", "x": base64url(x), "y": base64url(y) })
        };
        match self {
            Self::P256(key) => elliptic("P-256", key),
            Self::P384(key) => elliptic("P-384", key),
            Self::Rsa(key) => {
                let public = PublicKeyComponents::<Vec<u8>>::from(key.public_key());
                json!({ "e": base64url(&public.e), "kty": "RSA", "n": base64url(&public.n) })
            }
        }
    }

    /// Returns the thumbprint of the public key (RFC 7638).
    pub(crate) fn thumbprint(&self) -> String {
        base64url(sha256(self.jwk().to_string()))
    }

    /// Signs a request. `header` is the protected header without `alg`.
    pub(crate) fn sign(&self, mut header: Value, payload: Option<&Value>) -> Result<Value, Unspecified> {
        header["alg"] = Value::from(match self {
            Self::P256(_) => "ES256",
            Self::P384(_) => "ES384",
            Self::Rsa(_) => "RS256",
        });
        signed_message(&header, payload, |input| match self {
            Self::P256(key) | Self::P384(key) => key.sign(&SystemRandom::new(), input).map(base64url),
            Self::Rsa(key) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), input, &mut signature)?;
                Ok(base64url(signature))
            }
        })
    }

    /// Returns the binding of this key to an external account (RFC 8555, section 7.3.4).
    pub(crate) fn bind(&self, external: &ExternalAccount, url: &str) -> Result<Value, Unspecified> {
        let header = json!({ "alg": "HS256", "kid": external.key_id, "url": url });
        let key = hmac::Key::new(hmac::HMAC_SHA256, &external.key());
        signed_message(&header, Some(&self.jwk()), |input| Ok(base64url(hmac::sign(&key, input))))
    }
}

fn signed_message(
    header: &Value,
    payload: Option<&Value>,
    sign: impl FnOnce(&[u8]) -> Result<String, Unspecified>,
) -> Result<Value, Unspecified> {
    let protected = base64url(header.to_string());
    let payload = base64url(payload.map(Value::to_string).unwrap_or_default());
    let signature = sign(format!("{protected}.{payload}").as_bytes())?;
    Ok(json!({ "protected": protected, "payload": payload, "signature": signature }))
}
