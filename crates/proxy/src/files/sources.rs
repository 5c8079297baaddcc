//! The node-wide state of `files` routes, which the control plane supplies.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
};

use arc_swap::ArcSwap;
use gogate_site::manifest::ContentHash;
use tokio::sync::watch;

use super::{hash_cache::HashCache, site::ServedSite};

/// The published sites and the protected paths, which the control plane supplies to `files` routes.
#[derive(Debug, Default)]
pub struct FileSources {
    /// The files and directories that no route may serve.
    pub protected: ArcSwap<Vec<PathBuf>>,
    /// The published sites by name.
    pub sites: ArcSwap<BTreeMap<Arc<str>, Arc<ServedSite>>>,
    /// Whether the node has just started and may lack versions of sites that other nodes already serve.
    pub is_catching_up: watch::Sender<bool>,
    /// The files of sites that requests have found missing or damaged. The control plane takes them out of the set.
    pub suspects: watch::Sender<BTreeSet<ContentHash>>,
    /// Notifies the requests that wait for a damaged file when this node has fetched files.
    pub repairs: watch::Sender<()>,
    pub(super) hashes: Arc<HashCache>,
}
