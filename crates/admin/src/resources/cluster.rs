//! The cluster: its status, its members and its backups.

pub(crate) mod backup;
mod backup_syntax;
pub(crate) mod members;
mod restore_losses;
mod restore_report;
pub(crate) mod status;
