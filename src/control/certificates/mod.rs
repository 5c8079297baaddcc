//! Certificates that the cluster orders and renews by itself (ACME, RFC 8555).
//!
//! The life of one:
//! 1. A document names it. Every node shows a self-signed one; applying the document waits for no CA.
//! 2. [`leader`] finds its [`record`] due, and starts an [`attempt`], which takes one that was [`imported`] if it can.
//! 3. [`order`] asks the CA, as the [`account`] and by the [`client`], and writes the order's address, the key and the
//!    answers to the challenges into the record, each before the step that needs it. Or [`internal`] issues it.
//! 4. [`serving`] on every node hands what the record has to the proxy. The CA is told once all live nodes have the answers,
//!    or [`dns01`] has put them into DNS.
//! 5. The certificate goes into the record, and so to every node; or the [`failure`] does, with when to try again.
//! 6. [`renewal`] says when it is replaced.
//!
//! Invariants: all that another leader needs to go on is in the record, which is sealed and written by compare-and-swap, so
//! that a deposed leader changes nothing; a certificate is replaced only by one that was checked.

mod account;
mod attempt;
mod client;
mod dns01;
mod failure;
mod imported;
mod internal;
pub mod leader;
mod order;
mod record;
mod renewal;
mod serving;

pub use self::{
    imported::{ImportError, import},
    serving::{Certificates, Progress, Renewing},
};
