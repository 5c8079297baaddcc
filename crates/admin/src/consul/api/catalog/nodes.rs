//! The calls that read the services and checks of one Consul node.
//!
//! A node is the host of an instance, a name given to `catalog/register`, or a member of the gogate cluster.

use gogate_cluster::state::{InstanceHealth, State};
use serde_json::{Map, Value, json};

use super::{PATH_SEGMENTS_BEFORE_NAME, ReadRequest};
use crate::{
    call::Request,
    consul::{
        api::{filter::Filter, parameters::rest_of_path, shapes},
        host_and_port,
    },
    error::ApiError,
    resources::services::instances::render_list,
    response::{Response, json_bytes, json_text},
    work::acquire_full_scan_permit,
};

/// `GET /v1/catalog/node/{name}` returns `null` for an unknown node.
pub(in crate::consul::api) async fn get_node(request: Request<'_>) -> Result<Response, ApiError> {
    respond_with_node(request, |node, instances, filter| {
        let Some(node) = node else { return Ok(Value::Null) };
        let services = apply_filter(instances.iter().map(shapes::service_json).collect(), filter)?;
        let services: Map<String, Value> = services
            .into_iter()
            .map(|service| (service["ID"].as_str().unwrap_or_default().to_owned(), service))
            .collect();
        Ok(json!({ "Node": node, "Services": services }))
    })
    .await
}

/// `GET /v1/health/node/{name}` returns an empty list for an unknown node.
pub(in crate::consul::api) async fn list_node_checks(request: Request<'_>) -> Result<Response, ApiError> {
    respond_with_node(request, |node, instances, filter| {
        let own = node.and_then(|node| node["Node"].as_str()).map(shapes::node_check_json);
        let checks = own.into_iter().chain(instances.iter().flat_map(shapes::checks_json)).collect();
        apply_filter(checks, filter).map(Value::Array)
    })
    .await
}

type RenderNode = fn(Option<&Value>, &[InstanceHealth], Option<&Filter>) -> Result<Value, ApiError>;

/// Finds the node in the path, without regard to case, and responds with the JSON that `render` makes of the
/// node and its instances.
async fn respond_with_node(request: Request<'_>, render: RenderNode) -> Result<Response, ApiError> {
    let (name, mut read) =
        (rest_of_path(request.head, PATH_SEGMENTS_BEFORE_NAME)?, ReadRequest::new(&request)?);
    let select = |state: &State| -> Vec<InstanceHealth> {
        let all = state.registry().all_listed();
        all.filter(|listed| shapes::node_name(listed).eq_ignore_ascii_case(&name)).collect()
    };
    let instances = read.run_blocking_query(None, select).await?;
    let node = instances.first().map(shapes::instance_node_json).or_else(|| {
        let members = read.context.cluster.status().members;
        let member = members.iter().find(|member| member.name.eq_ignore_ascii_case(&name))?;
        Some(shapes::node_json(&member.name, host_and_port(&member.peer).0))
    });
    let filter = read.filter.take();
    let _permit = acquire_full_scan_permit().await;
    let body = render_list(instances.len(), move || {
        render(node.as_ref(), &instances, filter.as_ref()).map(|body| json_bytes(&body))
    });
    let body = body.await?;
    Ok(read.with_consul_headers(json_text(body.into())))
}

fn apply_filter(mut items: Vec<Value>, filter: Option<&Filter>) -> Result<Vec<Value>, ApiError> {
    if let Some(filter) = filter {
        filter.validate_selectors(items.first())?;
        items.retain(|item| filter.matches(item));
    }
    Ok(items)
}
