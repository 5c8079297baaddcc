//! Collects the nodes' problems with Docker containers for `GET /v1/config/status`.

use std::collections::BTreeMap;

use gogate_api as api;
use gogate_control::sources::docker::status::{NOTICES, Notice};
use tokio::time::{Instant, timeout_at};

use crate::context::{Context, views::NodeReports};

/// Returns the container problems of all nodes that respond in time. Duplicates are removed, because nodes
/// that watch the same Docker engine report the same problems.
pub(crate) async fn collect_container_warnings(
    context: &Context,
    deadline: Instant,
) -> Vec<api::ContainerNotice> {
    let nodes = timeout_at(deadline, NodeReports::<Vec<Notice>>::query(&context.cluster, NOTICES)).await;
    let mut all = BTreeMap::new();
    for (node, notices) in nodes.map(|nodes| nodes.reports).unwrap_or_default() {
        for notice in notices {
            let own = notice.container.is_empty().then(|| node.clone());
            all.entry((notice, own)).or_insert_with(|| node.clone());
        }
    }
    let json =
        |((Notice { container, text }, _), node)| api::ContainerNotice { container, node, problem: text };
    all.into_iter().map(json).collect()
}
