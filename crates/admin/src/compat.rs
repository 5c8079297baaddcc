//! Code that exists only for earlier releases.

pub(crate) mod backup_syntax;
