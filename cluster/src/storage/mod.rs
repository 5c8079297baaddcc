//! A node's persistent storage.
//!
//! A data directory contains:
//! - `identity`, which names the node and its cluster
//! - `format`, which records the newest format in use
//! - `catching-up`, until the node has caught up with its cluster for the first time
//! - `clone`, while the directory is known to be a copy of a running member's
//! - `removed`, once a peer has reported that the node was removed
//! - `log/`, a sled database with the Raft log and the vote
//! - `snapshots/`, with the latest snapshot of the state
//!
//! This layer knows nothing of Raft's rules. It stores bytes and reports when they are durable. A record that
//! fails its checksum is reported as damage and is never returned.

mod catch_up_marker;
mod checked_text;
pub mod codec;
mod data_dir;
mod disk;
mod error;
mod files;
mod formats;
mod frame;
mod guard;
mod identity;
mod log;
pub(crate) mod marker;
mod memory;
mod os_files;
mod renewable;
mod renewal;
mod sled;
mod snapshot;

pub(crate) use catch_up_marker::exists as is_catching_up;
pub use data_dir::{DataDir, Owner};
pub use disk::{Disk, install_disk};
pub use error::StorageError;
pub use files::{DirectoryLock, Files, OpenFile, TemporaryDirectory};
pub use formats::Formats;
pub(crate) use identity::new_uuid;
pub use identity::{ConfirmedMove, Identity};
pub use log::{LogStore, Meta};
pub use memory::MemoryLog;
pub use os_files::SITES_DIRECTORY;
pub(crate) use renewable::{LogCopy, RenewableLog};
pub use snapshot::{Snapshot, Snapshots};

pub use self::sled::SledLog;
