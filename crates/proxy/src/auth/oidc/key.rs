//! Encrypts the values that browsers store, such as sessions and pending logins.
//!
//! An encrypted value is the base64url encoding of a random salt and an AES-256-GCM ciphertext. Each value has
//! its own key, derived from the salt, so the number of values is not limited by nonce collisions.

use std::{fmt, io::Read};

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hmac,
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use flate2::{
    Compression,
    read::{DeflateDecoder, DeflateEncoder},
};
use serde::{Serialize, de::DeserializeOwned};

const SALT_BYTES: usize = 16;
/// Only values that would not fit into one cookie are compressed.
const UNCOMPRESSED_BYTES_MAX: usize = 2800;
/// The first byte of a compressed value. No JSON text begins with this byte.
const COMPRESSED_MARK: u8 = 0;

/// The key that all nodes of a cluster use for sessions.
pub struct SessionKey(hmac::Key);

impl SessionKey {
    /// Creates the key from the secret that all nodes share.
    pub fn new(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// Encrypts a value, which can then be decrypted only for the same `purpose`.
    pub fn encrypt(&self, purpose: &str, value: &impl Serialize) -> String {
        let mut bytes = serde_json::to_vec(value).expect("the encrypted types have only string keys");
        if bytes.len() > UNCOMPRESSED_BYTES_MAX {
            let mut compressed = vec![COMPRESSED_MARK];
            let read = DeflateEncoder::new(&bytes[..], Compression::default()).read_to_end(&mut compressed);
            read.expect("compressing in memory cannot fail");
            bytes = compressed;
        }
        let salt: [u8; SALT_BYTES] = rand::random();
        let (key, nonce) = self.derive(&salt);
        key.seal_in_place_append_tag(nonce, Aad::from(purpose), &mut bytes)
            .expect("the value is smaller than 64 GiB");
        URL_SAFE_NO_PAD.encode([&salt[..], &bytes[..]].concat())
    }

    /// Returns `None` if the value was changed, or was encrypted with another key or for another purpose.
    pub fn decrypt<T: DeserializeOwned>(&self, purpose: &str, text: &[u8]) -> Option<T> {
        let mut bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (salt, ciphertext) = bytes.split_at_mut_checked(SALT_BYTES)?;
        let (key, nonce) = self.derive(salt);
        match &*key.open_in_place(nonce, Aad::from(purpose), ciphertext).ok()? {
            [COMPRESSED_MARK, compressed @ ..] => {
                let mut json = Vec::new();
                DeflateDecoder::new(compressed).read_to_end(&mut json).ok()?;
                serde_json::from_slice(&json).ok()
            }
            json => serde_json::from_slice(json).ok(),
        }
    }

    fn derive(&self, salt: &[u8]) -> (LessSafeKey, Nonce) {
        let key =
            UnboundKey::new(&AES_256_GCM, hmac::sign(&self.0, salt).as_ref()).expect("SHA-256 has 32 bytes");
        (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; NONCE_LEN]))
    }
}

impl fmt::Debug for SessionKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SessionKey(…)")
    }
}
