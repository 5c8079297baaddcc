//! The kinds of the reasons for which nodes have refused versions of the document. The cluster's log stores only a message.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_cluster::Cluster;
use gogate_config::{Problem, problem::Cause};
use parking_lot::Mutex;

use crate::degraded_config::PrepareError;

const TOPIC: &str = "document-refusals";
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// The author of a version queries its refusals at once, so few are enough.
const RETAINED_MAX: usize = 8;

/// The version, the cause and the message of each refusal, newest first.
type Refusals = VecDeque<(u64, Cause, String)>;

/// The latest refusals of this node.
#[derive(Debug, Clone, Default)]
pub struct RecentRefusals(Arc<Mutex<Refusals>>);

impl RecentRefusals {
    pub(crate) fn record(&self, version: u64, failure: &PrepareError) {
        let mut refusals = self.0.lock();
        refusals.push_front((version, failure.cause(), failure.to_string()));
        refusals.truncate(RETAINED_MAX);
    }

    /// Lets all nodes query the refusals.
    pub fn serve(self, cluster: &Cluster) {
        cluster.serve_calls(TOPIC, move |_| {
            std::future::ready(Bytes::from(serde_json::to_vec(&*self.0.lock()).unwrap_or_default()))
        });
    }
}

/// Returns a problem for each node that has refused `version`, with the node's name as its source. Releases before 0.6.0 report none.
pub async fn query(cluster: &Cluster, version: u64) -> Vec<Problem> {
    let replies = cluster.call_live_members(TOPIC, Bytes::new(), QUERY_TIMEOUT).await;
    let problems = replies.into_iter().filter_map(|(member, json)| {
        let refusals: Refusals = serde_json::from_slice(&json?).ok()?;
        let (_, cause, message) = refusals.into_iter().find(|(refused, ..)| *refused == version)?;
        Some(Problem { source: Some(member.name), ..Problem::general(message, None).with_cause(cause) })
    });
    problems.collect()
}
