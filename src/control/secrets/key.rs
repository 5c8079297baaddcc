//! The key that the cluster's secrets are encrypted with, and how it is wrapped.
//!
//! Values: AES-256-GCM with a random nonce, bound to their name. Wraps: AES key wrap (RFC 3394), which gives the same bytes
//! for the same secret, so that a node sees whether its wraps are current. Grants: the same, with a secret agreed by X25519.

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey},
    agreement::{self, PrivateKey, UnparsedPublicKey, X25519},
    hmac,
    key_wrap::{AES_256, AesKek, KeyWrap},
};
use bytes::Bytes;

const KEY_BYTES: usize = 32;
const WRAP_BYTES: usize = KEY_BYTES + 8;

/// No `Debug`: nothing may print it.
#[derive(Clone)]
pub(super) struct Key {
    id: u64,
    bytes: [u8; KEY_BYTES],
}

// === impl Key ===

impl Key {
    pub(super) fn generate() -> Self {
        Self { id: rand::random(), bytes: rand::random() }
    }

    /// Random, and no secret.
    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn encrypt(&self, name: &str, clear: &[u8]) -> Bytes {
        let mut bytes = clear.to_vec();
        let nonce = self.cipher().seal_in_place_append_tag(Aad::from(name), &mut bytes);
        let nonce = nonce.expect("what fits into memory can be encrypted");
        [&nonce.as_ref()[..], &bytes].concat().into()
    }

    /// None: it was not encrypted with this key and this name.
    pub(super) fn decrypt(&self, name: &str, sealed: &[u8]) -> Option<Bytes> {
        let (nonce, rest) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let (nonce, mut bytes) = (Nonce::assume_unique_for_key(*nonce), rest.to_vec());
        let len = self.cipher().open_in_place(nonce, Aad::from(name), &mut bytes).ok()?.len();
        bytes.truncate(len);
        Some(bytes.into())
    }

    pub(super) fn wrap(&self, secret: &[u8]) -> Bytes {
        let mut wrap = vec![0; WRAP_BYTES];
        wrapper(secret, self.id).wrap(&self.bytes, &mut wrap).expect("the lengths are the algorithm's");
        wrap.into()
    }

    /// None: `secret` did not wrap it.
    pub(super) fn from_wrap(id: u64, wrap: &[u8], secret: &[u8]) -> Option<Self> {
        let wrap: &[u8; WRAP_BYTES] = wrap.try_into().ok()?;
        let mut bytes = [0; KEY_BYTES];
        wrapper(secret, id).unwrap(wrap, &mut bytes).ok()?;
        Some(Self { id, bytes })
    }

    /// Wrapped for whoever has the secret of this [`public_key`]; none: it is not one.
    pub(super) fn grant(&self, public: &[u8]) -> Option<Bytes> {
        let once: [u8; KEY_BYTES] = rand::random();
        Some([public_key(&once), self.wrap(&agreed(&once, public)?)].concat().into())
    }

    pub(super) fn from_grant(id: u64, grant: &[u8], secret: &[u8]) -> Option<Self> {
        let (public, wrap) = grant.split_at_checked(KEY_BYTES)?;
        Self::from_wrap(id, wrap, &agreed(secret, public)?)
    }

    fn cipher(&self) -> RandomizedNonceKey {
        RandomizedNonceKey::new(&AES_256_GCM, &self.bytes).expect("the length is the algorithm's")
    }
}

/// For which a node with this secret requests the key.
pub(super) fn public_key(secret: &[u8]) -> Bytes {
    let public = private_key(secret).compute_public_key().expect("every key of X25519 has one");
    Bytes::copy_from_slice(public.as_ref())
}

fn private_key(secret: &[u8]) -> PrivateKey {
    PrivateKey::from_private_key(&X25519, derived(secret, "request").as_ref()).expect("any 32 bytes are one")
}

fn agreed(secret: &[u8], public: &[u8]) -> Option<Vec<u8>> {
    let public = UnparsedPublicKey::new(&X25519, public);
    agreement::agree(&private_key(secret), public, (), |shared| Ok(shared.to_vec())).ok()
}

fn wrapper(secret: &[u8], id: u64) -> AesKek {
    let key = derived(secret, &format!("wrap {id}"));
    AesKek::new(&AES_256, key.as_ref()).expect("the length is the algorithm's")
}

/// The peers' secret is a key of other MACs, too: here it is the message, so that none of those yields this.
fn derived(secret: &[u8], purpose: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, format!("gogate secrets: {purpose}").as_bytes()), secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_opens_with_its_key_and_its_name_and_unchanged() {
        let key = Key::generate();
        let sealed = key.encrypt("a", b"clear");
        assert_eq!(key.decrypt("a", &sealed).unwrap(), "clear");
        assert_ne!(sealed, key.encrypt("a", b"clear"));
        assert!(key.decrypt("b", &sealed).is_none() && Key::generate().decrypt("a", &sealed).is_none());
        for at in 0..sealed.len() {
            let mut changed = sealed.to_vec();
            changed[at] ^= 1;
            assert!(key.decrypt("a", &changed).is_none() && key.decrypt("a", &sealed[..at]).is_none());
        }
    }

    #[test]
    fn a_wrap_and_a_grant_open_with_their_secret_only() {
        let key = Key::generate();
        let (wrap, grant) = (key.wrap(b"one"), key.grant(&public_key(b"one")).unwrap());
        assert_eq!(Key::from_wrap(key.id, &wrap, b"one").unwrap().bytes, key.bytes);
        assert_eq!(Key::from_grant(key.id, &grant, b"one").unwrap().bytes, key.bytes);
        assert!(Key::from_wrap(key.id, &wrap, b"two").is_none());
        assert!(Key::from_grant(key.id, &grant, b"two").is_none());
        assert!(
            Key::from_wrap(key.id, b"", b"one").is_none() && Key::from_grant(key.id, b"", b"one").is_none()
        );
        assert!(key.grant(b"short").is_none() && key.grant(&[0; 32]).is_none());
    }
}
