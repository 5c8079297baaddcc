//! Tests rate limits, quotas and billing, for requests and for the tokens of language models.

mod billing;
mod budgets;
pub(crate) mod consumers;
pub(crate) mod models;
mod token_quotas;
