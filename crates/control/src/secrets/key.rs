//! The key that encrypts the cluster's secrets.
//!
//! Values are encrypted with AES-256-GCM, using a random nonce and their name as associated data. The key
//! itself is stored encrypted with AES key wrap (RFC 3394), which is deterministic, so a node can check
//! whether the stored copy matches its key files. For transfer to another node (a grant), the key is wrapped
//! with a secret agreed by X25519.

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey},
    agreement::{self, PrivateKey, UnparsedPublicKey, X25519},
    hmac,
    key_wrap::{AES_256, AesKek, KeyWrap},
};
use bytes::Bytes;

const KEY_BYTES: usize = 32;
const WRAPPED_KEY_BYTES: usize = KEY_BYTES + 8;

/// The cluster's encryption key. It does not implement `Debug`, so that it cannot be logged.
#[derive(Clone)]
pub(super) struct Key {
    id: u64,
    bytes: [u8; KEY_BYTES],
}

impl Key {
    pub(super) fn generate() -> Self {
        Self { id: rand::random(), bytes: rand::random() }
    }

    /// Returns the key's random, public identifier.
    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn encrypt(&self, name: &str, clear: &[u8]) -> Bytes {
        let mut bytes = clear.to_vec();
        let nonce = self.cipher().seal_in_place_append_tag(Aad::from(name), &mut bytes);
        let nonce = nonce.expect("the plaintext is within the size limit of AES-GCM");
        [&nonce.as_ref()[..], &bytes].concat().into()
    }

    /// Returns `None` if the value was modified, or was not encrypted with this key and name.
    pub(super) fn decrypt(&self, name: &str, sealed: &[u8]) -> Option<Bytes> {
        let (nonce, rest) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let (nonce, mut bytes) = (Nonce::assume_unique_for_key(*nonce), rest.to_vec());
        let len = self.cipher().open_in_place(nonce, Aad::from(name), &mut bytes).ok()?.len();
        bytes.truncate(len);
        Some(bytes.into())
    }

    pub(super) fn wrap(&self, secret: &[u8]) -> Bytes {
        let mut wrap = vec![0; WRAPPED_KEY_BYTES];
        key_encryption_key(secret, self.id)
            .wrap(&self.bytes, &mut wrap)
            .expect("the buffer sizes match AES key wrap");
        wrap.into()
    }

    /// Unwraps a key. Returns `None` if it was not wrapped with `secret`.
    pub(super) fn from_wrapped_key(id: u64, wrap: &[u8], secret: &[u8]) -> Option<Self> {
        let wrap: &[u8; WRAPPED_KEY_BYTES] = wrap.try_into().ok()?;
        let mut bytes = [0; KEY_BYTES];
        key_encryption_key(secret, id).unwrap(wrap, &mut bytes).ok()?;
        Some(Self { id, bytes })
    }

    /// Wraps the key for the owner of an X25519 public key. Returns `None` if `public` is invalid.
    pub(super) fn wrap_for_public_key(&self, public: &[u8]) -> Option<Bytes> {
        let ephemeral: [u8; KEY_BYTES] = rand::random();
        Some([derive_public_key(&ephemeral), self.wrap(&shared_secret(&ephemeral, public)?)].concat().into())
    }

    pub(super) fn unwrap_key_sent_by_peer(id: u64, grant: &[u8], secret: &[u8]) -> Option<Self> {
        let (public, wrap) = grant.split_at_checked(KEY_BYTES)?;
        Self::from_wrapped_key(id, wrap, &shared_secret(secret, public)?)
    }

    fn cipher(&self) -> RandomizedNonceKey {
        RandomizedNonceKey::new(&AES_256_GCM, &self.bytes).expect("an AES-256 key has 32 bytes")
    }
}

/// Derives the X25519 public key that a node sends when it requests the cluster's key.
pub(super) fn derive_public_key(secret: &[u8]) -> Bytes {
    let public =
        derive_private_key(secret).compute_public_key().expect("every X25519 private key has a public key");
    Bytes::copy_from_slice(public.as_ref())
}

fn derive_private_key(secret: &[u8]) -> PrivateKey {
    PrivateKey::from_private_key(&X25519, derive_key(secret, "request").as_ref())
        .expect("any 32 bytes are a valid X25519 key")
}

fn shared_secret(secret: &[u8], public: &[u8]) -> Option<Vec<u8>> {
    let public = UnparsedPublicKey::new(&X25519, public);
    agreement::agree(&derive_private_key(secret), public, (), |shared| Ok(shared.to_vec())).ok()
}

fn key_encryption_key(secret: &[u8], id: u64) -> AesKek {
    let key = derive_key(secret, &format!("wrap {id}"));
    AesKek::new(&AES_256, key.as_ref()).expect("an AES-256 key has 32 bytes")
}

/// Derives a key from `secret` with HMAC-SHA256, using `purpose` for domain separation.
///
/// `secret` is deliberately the HMAC message and not the HMAC key. Peer authentication may use the same
/// secret as an HMAC key, and must never be able to output a derived key.
fn derive_key(secret: &[u8], purpose: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, format!("gogate secrets: {purpose}").as_bytes()), secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_requires_the_same_key_and_name_and_intact_ciphertext() {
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
    fn wraps_and_grants_require_the_matching_secret() {
        let key = Key::generate();
        let (wrap, grant) = (key.wrap(b"one"), key.wrap_for_public_key(&derive_public_key(b"one")).unwrap());
        assert_eq!(Key::from_wrapped_key(key.id, &wrap, b"one").unwrap().bytes, key.bytes);
        assert_eq!(Key::unwrap_key_sent_by_peer(key.id, &grant, b"one").unwrap().bytes, key.bytes);
        assert!(Key::from_wrapped_key(key.id, &wrap, b"two").is_none());
        assert!(Key::unwrap_key_sent_by_peer(key.id, &grant, b"two").is_none());
        assert!(
            Key::from_wrapped_key(key.id, b"", b"one").is_none()
                && Key::unwrap_key_sent_by_peer(key.id, b"", b"one").is_none()
        );
        assert!(key.wrap_for_public_key(b"short").is_none() && key.wrap_for_public_key(&[0; 32]).is_none());
    }
}
