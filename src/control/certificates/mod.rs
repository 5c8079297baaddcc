//! Orders and renews certificates automatically (ACME, RFC 8555).
//!
//! A certificate goes through these steps:
//! 1. The document declares it. Nodes serve a self-signed placeholder, so applying the document does not wait
//!    for a CA.
//! 2. [`leader`] finds that its `record` is due and starts an `attempt`, which prefers an `imported`
//!    certificate.
//! 3. `order` contacts the CA. It saves the key, the order's URL and the challenge responses in the record,
//!    each before the step that needs it. Alternatively, the `internal` CA issues the certificate.
//! 4. On every node, `serving` passes the record to the proxy. The CA is asked to validate once all live
//!    nodes have the challenge responses, or `dns01` has published them.
//! 5. The certificate is saved in the record and so reaches every node. A `failure` is saved with its retry
//!    time.
//! 6. `renewal` determines when the certificate is replaced.
//!
//! The encrypted record holds everything that another leader needs to continue. It is written by
//! compare-and-swap, so that a deposed leader cannot overwrite newer state. A certificate is replaced only by
//! a validated one.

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
