//! What lies on the disk: the log, the vote, the snapshots, the identity.
//!
//! Invariants: nothing here knows Raft's rules, it keeps bytes and says when they are durable; a record that does not
//! check is reported, never served. Layout of a data folder: `identity` (which node of which cluster), `format` (who
//! can read it), `log/` (sled), `snapshots/` (our own files). Neighbours: `raft::log_store` decides what to write and
//! in which order, `codec` alone turns types into bytes.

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
mod memory;
mod os_files;
mod renewal;
mod sled;
mod snapshot;

pub use data_dir::{DataDir, Owner};
pub use disk::{Disk, install_disk};
pub use error::StorageError;
pub use files::{DirectoryLock, Files, OpenFile, TemporaryDirectory};
pub use formats::Formats;
pub(crate) use identity::new_uuid;
pub use identity::{ConfirmedMove, Identity};
pub use log::{LogStore, Meta};
pub use memory::MemoryLog;
pub use snapshot::{Snapshot, Snapshots};

pub use self::sled::SledLog;
