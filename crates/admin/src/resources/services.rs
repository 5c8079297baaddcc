//! Registered instances and their changes.

pub(crate) mod disabled;
pub(crate) mod instance_sets;
pub(crate) mod instance_warnings;
pub(crate) mod instances;
pub(crate) mod page;
pub(crate) mod registry;
pub(crate) mod watch;
