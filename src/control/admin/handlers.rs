//! The handlers of the admin API, one file for each resource.

pub(crate) mod backends;
pub(crate) mod backup;
pub(crate) mod budgets;
pub(crate) mod cache;
pub(crate) mod certificates;
pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod console;
mod containers;
pub(crate) mod disabled;
mod dry_run;
pub(crate) mod explain;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod instances;
pub(crate) mod members;
pub(crate) mod metrics;
pub(crate) mod named_parts;
pub(crate) mod observed;
pub(crate) mod page;
pub(crate) mod routes;
pub(crate) mod services;
pub(crate) mod stats;
mod store_size;
pub(crate) mod watch;
