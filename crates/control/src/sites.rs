//! Published sites: directories of static files that the cluster stores and every node serves.
//!
//! The replicated state holds only a small `record` for each site. Manifests and files are in each node's
//! `store`, and `sync` copies them from the node's `peers`. `integrity` finds damaged files, which are then copied again.
//!
//! A version becomes current in two writes (`switch`). The first announces it, so that every node fetches it and
//! serves the paths that it adds. The second makes it current. A page from a node that has switched therefore
//! finds its scripts on a node that has not switched yet.

mod fetcher;
mod integrity;
mod node;
pub mod pack_writer;
mod peers;
pub mod record;
mod serving;
pub mod store;
pub mod switch;
pub mod sync;

pub use self::node::Sites;
