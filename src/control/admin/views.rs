//! What the nodes of the cluster see, asked for once for all who look.
//!
//! Invariants: however many look at this node, it asks the others for a view once in half a second; what takes long is done
//! beside the thread that other calls need. Neighbours: `observation` on every node says what it sees; `observed`,
//! `backends` and `history` put it together.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_cluster::{Cluster, Member};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};

use super::response::json_bytes;
use crate::{
    control::observation::{FAILURES, Fresh, endpoints::Selection},
    telemetry::failures::FailedRequest,
};

/// How long a node may take to say what it sees.
const OBSERVE_TIMEOUT: Duration = Duration::from_millis(500);

/// Selections of endpoints whose responses are shared; beyond, the one that was asked for least recently is forgotten.
const SELECTIONS_MAX: usize = 8;

/// The number and the hash of a version of the document, and its routes.
type Routes = ((u64, String), Bytes);

/// What the nodes said last. Bytes are responses, as they are sent.
#[derive(Debug, Default)]
pub struct Views {
    failures: Fresh<Nodes<Vec<FailedRequest>>>,
    backends: Mutex<VecDeque<(Selection, Arc<Fresh<Bytes>>)>>,
    pub(crate) traffic: Fresh<Bytes>,
    pub(crate) history: Fresh<Bytes>,
    pub(crate) routes: Arc<tokio::sync::Mutex<Option<Routes>>>,
}

/// What each node said.
#[derive(Debug)]
pub(crate) struct Nodes<T> {
    /// By name.
    pub(crate) said: Vec<(String, T)>,
    pub(crate) missing: Vec<String>,
}

/// Computes and serializes a response on a blocking thread, so that other calls are not delayed.
pub(crate) async fn beside<T: Serialize>(work: impl FnOnce() -> T + Send + 'static) -> Bytes {
    let made = tokio::task::spawn_blocking(|| Bytes::from(json_bytes(&work()))).await;
    made.expect("it does not panic, and the runtime outlives its calls")
}

impl Views {
    pub(crate) async fn failures(&self, cluster: &Cluster) -> Arc<Nodes<Vec<FailedRequest>>> {
        self.failures.get(Nodes::ask(cluster, FAILURES)).await
    }

    /// The response for all who make this selection.
    pub(crate) fn backends(&self, selection: &Selection) -> Arc<Fresh<Bytes>> {
        let mut kept = self.backends.lock();
        let known =
            kept.iter().position(|(known, _)| known == selection).and_then(|place| kept.remove(place));
        let (selection, shared) = known.unwrap_or_else(|| (selection.clone(), Arc::default()));
        kept.push_front((selection, Arc::clone(&shared)));
        kept.truncate(SELECTIONS_MAX);
        shared
    }
}

impl<T: DeserializeOwned + Send + 'static> Nodes<T> {
    pub(crate) async fn ask(cluster: &Cluster, view: &str) -> Self {
        let observations = cluster.member_observations(view, OBSERVE_TIMEOUT).await;
        // Of many endpoints or routes this takes longer than other calls should wait.
        let read = tokio::task::spawn_blocking(|| Self::read(observations));
        read.await.unwrap_or_else(|_| Self { said: Vec::new(), missing: Vec::new() })
    }

    fn read(observations: Vec<(Member, Option<Bytes>)>) -> Self {
        let mut nodes = Self { said: Vec::new(), missing: Vec::new() };
        for (member, json) in observations {
            match json.and_then(|json| serde_json::from_slice(&json).ok()) {
                Some(said) => nodes.said.push((member.name, said)),
                None => nodes.missing.push(member.name),
            }
        }
        nodes
    }
}
