//! Encrypted values in the replicated state, such as ACME accounts and orders, private keys and session
//! ticket keys.
//!
//! Only [`Secrets`] encrypts and decrypts them. All values use one random key, which the cluster stores
//! wrapped by each secret in each node's [`KeyFiles`]. Neither the values nor the key are replicated or
//! stored in plaintext.

mod keeper;
mod key;
mod key_files;
pub mod response_ids;
mod store;
pub mod stored;
pub mod tickets;

pub(crate) use self::store::{decode_secret, unreadable_secret};
pub use self::{
    keeper::keep,
    key_files::{KeyFiles, KeySource},
    store::{SecretError, Secrets},
};
