//! The handlers of the admin API, one file for each resource.

pub(crate) mod budgets;
pub(crate) mod cache;
pub(crate) mod certificates;
pub(crate) mod cluster;
pub(crate) mod common;
pub(crate) mod config;
pub(crate) mod consumers;
pub(crate) mod login;
pub(crate) mod node;
pub(crate) mod rollouts;
pub(crate) mod secrets;
pub(crate) mod services;
pub(crate) mod sites;
pub(crate) mod traffic;
