//! Orders and renews certificates automatically (ACME, RFC 8555).
//!
//! A certificate goes through these steps:
//! 1. The document declares it, or `on_demand` approves it. Nodes serve any valid certificate of the
//!    `inventory` or a self-signed placeholder, so applying the document does not wait for a CA.
//! 2. [`leader`] finds that its `record` is due and starts an `attempt`, which prefers a stored or `imported`
//!    certificate.
//! 3. `order` contacts the CA. It saves the key, the order's URL and the challenge responses in the record,
//!    each before the step that needs it. Alternatively, the `internal` CA issues the certificate.
//! 4. On every node, `serving` passes the record to the proxy. The CA is asked to validate once all live
//!    nodes have the challenge responses, or `dns01` has published them.
//! 5. The certificate is saved in the record and so reaches every node. A `failure` is saved with the time
//!    that `retry` chooses.
//! 6. `renewal` determines when the certificate is replaced.
//!
//! The encrypted record holds everything that another leader needs to continue. It is written by
//! compare-and-swap, so that a deposed leader cannot overwrite newer state. A certificate is replaced only by
//! a validated one.

mod account;
mod account_admin;
mod attempt;
mod dns01;
mod environment;
mod failure;
mod handover;
mod imported;
mod internal;
mod inventory;
mod job;
mod keys;
pub mod leader;
mod node_environment;
mod on_demand;
mod order;
mod protocol;
mod record;
mod renewal;
mod retry;
mod serving;

pub use self::{
    account_admin::{import_account, list_accounts},
    attempt::{Attempt, AttemptOutcome},
    environment::Environment,
    imported::{ImportError, import},
    serving::{Certificates, Progress, Renewing},
};
