//! Sources of instances and configuration other than the admin API.

pub mod docker;
