//! The calls about the node that is called.

pub(crate) mod console;
pub(crate) mod health;
pub(crate) mod metrics;
mod scrape_size;
pub(crate) mod stats;
mod store_size;
