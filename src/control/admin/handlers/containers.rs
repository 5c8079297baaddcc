//! What the nodes have to say about containers, for `GET /v1/config/status`.

use std::collections::BTreeMap;

use gogate_api as api;
use tokio::time::{Instant, timeout_at};

use crate::control::{
    admin::{context::Context, views::Nodes},
    docker::status::{NOTICES, Notice},
};

/// Of the nodes that respond in time. Those that follow one engine say the same of its containers: it is there once.
pub(crate) async fn notices(context: &Context, deadline: Instant) -> Vec<api::ContainerNotice> {
    let nodes = timeout_at(deadline, Nodes::<Vec<Notice>>::ask(&context.cluster, NOTICES)).await;
    let mut all = BTreeMap::new();
    for (node, notices) in nodes.map(|nodes| nodes.said).unwrap_or_default() {
        for notice in notices {
            let own = notice.container.is_empty().then(|| node.clone());
            all.entry((notice, own)).or_insert_with(|| node.clone());
        }
    }
    let json =
        |((Notice { container, text }, _), node)| api::ContainerNotice { container, node, problem: text };
    all.into_iter().map(json).collect()
}
