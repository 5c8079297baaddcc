//! What is secret in the replicated state: accounts, orders, private keys and the keys of session tickets.
//!
//! Job: [`Secrets`] is the one place that encrypts and decrypts them. All are encrypted with one random key, which the
//! cluster stores wrapped by each secret of each node ([`KeyFiles`]). Invariant: neither a secret nor that key leaves the
//! process in clear text. Neighbours: the cluster's `state::sealed` stores the bytes.

mod keeper;
mod key;
mod key_files;
mod store;
pub mod tickets;

pub use self::{
    keeper::keep,
    key_files::{KeyFiles, KeySource},
    store::{SecretError, Secrets},
};
