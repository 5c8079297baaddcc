//! Queries all nodes for their traffic, failures and endpoints, and caches the results.
//!
//! Each result is shared by all callers for half a second. Parsing and merging run on blocking threads, so
//! that they do not delay other calls.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use bytes::Bytes;
use gogate_cluster::{Cluster, Member};
use gogate_config::document::SecretReference;
use gogate_control::{
    change_priority::ChangePriority,
    observation::{FAILURES, Fresh, endpoints::Selection},
    rollouts::measurements::Measurements,
};
use gogate_telemetry::failures::FailedRequest;
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};

use super::{peer_capacity::PeerCapacity, registrants::Registrants};
use crate::response::json_bytes;

/// Timeout for a node's report.
const NODE_REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of distinct `/v1/backends` queries whose responses are cached. At the limit, the least
/// recently used response is evicted.
const CACHED_ENDPOINT_QUERIES_MAX: usize = 8;

/// The number and hash of a document version, the revision of the containers' routes, and all routes as JSON.
type CachedRoutes = ((u64, String, u64), Bytes);

/// The hashes of the documents in use, and their references to secrets.
type CachedSecretReferences = (Vec<String>, Arc<[SecretReference]>);

/// Caches of the nodes' latest reports. The `Bytes` values are serialized response bodies.
#[derive(Debug, Default)]
pub struct Views {
    /// The newest revision of the state that a reachable peer serves, or 0 while changes reach this node.
    pub(crate) peers_revision: AtomicU64,
    pub(crate) peer_capacity: PeerCapacity,
    pub(crate) change_priority: ChangePriority,
    pub(crate) consul_registrants: Registrants,
    failures: Fresh<NodeReports<Vec<FailedRequest>>>,
    backends: Mutex<VecDeque<(Selection, Arc<Fresh<Bytes>>)>>,
    pub(crate) traffic: Fresh<Bytes>,
    pub(crate) measurements: Fresh<Measurements>,
    pub(crate) history: Fresh<Bytes>,
    pub(crate) routes: Arc<tokio::sync::Mutex<Option<CachedRoutes>>>,
    pub(crate) secret_references: Arc<tokio::sync::Mutex<Option<CachedSecretReferences>>>,
}

/// The reports of the nodes that responded, and the names of the nodes that did not.
#[derive(Debug)]
pub(crate) struct NodeReports<T> {
    /// Pairs of a node name and that node's report.
    pub(crate) reports: Vec<(String, T)>,
    pub(crate) missing: Vec<String>,
}

/// Computes and serializes a response on a blocking thread, so that other calls are not delayed.
pub(crate) async fn serialize_blocking<T: Serialize>(work: impl FnOnce() -> T + Send + 'static) -> Bytes {
    let made = tokio::task::spawn_blocking(|| Bytes::from(json_bytes(&work()))).await;
    made.expect("the task does not panic, and the runtime outlives its calls")
}

impl Views {
    pub(crate) async fn failures(&self, cluster: &Cluster) -> Arc<NodeReports<Vec<FailedRequest>>> {
        self.failures.get(NodeReports::query(cluster, FAILURES)).await
    }

    /// Returns the response cache that all `/v1/backends` requests with this filter and limit share.
    pub(crate) fn backends(&self, selection: &Selection) -> Arc<Fresh<Bytes>> {
        let mut cache = self.backends.lock();
        let cached =
            cache.iter().position(|(cached, _)| cached == selection).and_then(|index| cache.remove(index));
        let (selection, shared) = cached.unwrap_or_else(|| (selection.clone(), Arc::default()));
        cache.push_front((selection, Arc::clone(&shared)));
        cache.truncate(CACHED_ENDPOINT_QUERIES_MAX);
        shared
    }
}

impl<T: DeserializeOwned + Send + 'static> NodeReports<T> {
    pub(crate) async fn query(cluster: &Cluster, view: &str) -> Self {
        let observations = cluster.member_observations(view, NODE_REPORT_TIMEOUT).await;
        // Parse on a blocking thread, because reports with many endpoints or routes would delay other calls.
        let read = tokio::task::spawn_blocking(|| Self::parse_reports(observations));
        read.await.unwrap_or_else(|_| Self { reports: Vec::new(), missing: Vec::new() })
    }

    fn parse_reports(observations: Vec<(Member, Option<Bytes>)>) -> Self {
        let mut nodes = Self { reports: Vec::new(), missing: Vec::new() };
        for (member, json) in observations {
            match json.and_then(|json| serde_json::from_slice(&json).ok()) {
                Some(report) => nodes.reports.push((member.name, report)),
                None => nodes.missing.push(member.name),
            }
        }
        nodes
    }
}
