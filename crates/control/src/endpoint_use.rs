//! Reports how the nodes use one endpoint, so that a deployment can wait until it is healthy or drained.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_api as api;
use gogate_cluster::Cluster;
use gogate_proxy::Proxy;
use serde_json::json;

const TOPIC: &str = "endpoint use";

/// Timeout for a node's report. It is long, because a node that is left out may still have requests in flight.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Lets other nodes query this node.
pub fn serve(cluster: &Cluster, proxy: Arc<Proxy>) {
    cluster.serve_calls(TOPIC, move |request| {
        let proxy = Arc::clone(&proxy);
        async move {
            let Ok([service, address]) = serde_json::from_slice::<[String; 2]>(&request) else {
                return Bytes::new();
            };
            json!(local_use(&proxy, &service, &address).await).to_string().into()
        }
    });
}

/// Queries all live nodes.
pub async fn query(cluster: &Cluster, service: &str, address: &str) -> api::EndpointUse {
    let request = json!([service, address]).to_string().into();
    let mut all = api::EndpointUse::default();
    for (member, reply) in cluster.call_live_members(TOPIC, request, REPORT_TIMEOUT).await {
        match reply.and_then(|reply| serde_json::from_slice(&reply).ok()) {
            Some(report) => all.nodes.extend([(member.name, report)]),
            None => all.missing.push(member.name),
        }
    }
    all
}

async fn local_use(proxy: &Proxy, service: &str, address: &str) -> api::NodeEndpointUse {
    // Read the routing table first. If it lacks the endpoint, the count that follows can only decrease.
    let readiness = proxy.endpoint_readiness(service, address);
    api::NodeEndpointUse {
        listed: readiness.is_some(),
        unavailable: readiness
            .map_or_else(|| Some("the node does not have the endpoint".to_owned()), Result::err),
        in_flight: proxy.requests_in_flight_to(address).await,
    }
}
