//! The node-wide state of `files` routes, which the control plane supplies.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use arc_swap::ArcSwap;
use tokio::sync::watch;

use super::site::ServedSite;

/// The published sites and the protected paths, which the control plane supplies to `files` routes.
#[derive(Debug, Default)]
pub struct FileSources {
    /// The files and directories that no route may serve.
    pub protected: ArcSwap<Vec<PathBuf>>,
    /// The published sites by name.
    pub sites: ArcSwap<BTreeMap<Arc<str>, Arc<ServedSite>>>,
    /// Whether the node has just started and may lack versions of sites that other nodes already serve.
    pub is_catching_up: watch::Sender<bool>,
}
