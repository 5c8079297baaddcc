//! Reports the files and JWKS URLs that a node could not reload, for `GET /v1/config/status` and the metrics.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use gogate_api as api;
use gogate_cluster::Cluster;
use gogate_proxy::{
    Proxy,
    reloading::{ReloadProblem, ReloadStatus},
};
use gogate_telemetry::{access_log::date_and_time, metrics};
use prometheus::proto::MetricFamily;
use serde_json::json;

use crate::{credentials::WatchedCredentialFiles, node_certificate::NodeCertificate};

const TOPIC: &str = "reload problems";

/// Maximum number of problems in a node's report. The metric has all of them.
const REPORTED_PROBLEMS_MAX: usize = 100;

/// Collects the reload problems of this node's credential files and of its active routing table.
pub struct ReloadProblems {
    proxy: Arc<Proxy>,
    /// The status of each group of credential files, with the key of the node file that names it.
    credentials: Vec<(&'static str, Arc<ReloadStatus>)>,
    /// The certificates among the credential files.
    pub(crate) certificates: Vec<Arc<NodeCertificate>>,
}

impl ReloadProblems {
    /// Creates the collector, and lets all nodes query it.
    pub fn start(cluster: &Cluster, proxy: Arc<Proxy>, credentials: &[WatchedCredentialFiles]) -> Arc<Self> {
        let certificates = credentials.iter().filter_map(WatchedCredentialFiles::certificate).collect();
        let credentials = credentials.iter().map(WatchedCredentialFiles::key_and_status).collect();
        let problems = Arc::new(Self { proxy, credentials, certificates });
        let served = Arc::clone(&problems);
        cluster.serve_calls(TOPIC, move |_| {
            let problems = Arc::clone(&served);
            async move { json!(problems.report()).to_string().into() }
        });
        problems
    }

    /// Returns a gauge with a sample for each source that has a problem, or `None` if no source has one.
    pub(crate) fn metric_family(&self) -> Option<MetricFamily> {
        let sources: BTreeSet<String> = self.collect().map(|(source, _)| source).collect();
        let samples = sources.iter().map(|source| (vec![("source", source.as_str())], 1.0));
        let help = "1 for each file or JWKS URL whose latest reload failed or skipped unusable entries.";
        (!sources.is_empty()).then(|| metrics::gauge(metrics::RELOAD_FAILED, help, samples))
    }

    /// Returns each problem with the name of its source.
    fn collect(&self) -> impl Iterator<Item = (String, Arc<ReloadProblem>)> {
        let credentials = self.credentials.iter();
        let credentials =
            credentials.filter_map(|(key, status)| Some(((*key).to_owned(), status.problem()?)));
        credentials.chain(self.proxy.reload_problems())
    }

    fn report(&self) -> Vec<api::ReloadProblem> {
        let describe = |(source, problem): (String, Arc<ReloadProblem>)| api::ReloadProblem {
            source,
            problem: problem.reason.clone(),
            keeps_previous: problem.keeps_previous,
            since: format!("{}Z", date_and_time(problem.since_ms / 1000)),
        };
        self.collect().take(REPORTED_PROBLEMS_MAX).map(describe).collect()
    }
}

/// Returns the reload problems of the nodes that respond in time, by node name.
pub(crate) async fn query(cluster: &Cluster, timeout: Duration) -> BTreeMap<String, Vec<api::ReloadProblem>> {
    let replies = cluster.call_live_members(TOPIC, Bytes::new(), timeout).await.into_iter();
    replies.filter_map(|(member, reply)| Some((member.name, serde_json::from_slice(&reply?).ok()?))).collect()
}
