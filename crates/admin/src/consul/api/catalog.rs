//! The read calls of Consul's agent, catalog, health and status APIs.
//!
//! A read of instances is linearizable unless it has the `stale` parameter. A read with `index` is a blocking
//! query, which waits up to `wait` for a change. Long responses are streamed in chunks, and yield to other
//! calls in between.

pub(super) mod nodes;

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use gogate_cluster::state::{CheckStatus, InstanceHealth, Refusal, State};
use gogate_config::problem::shown;
use gogate_control::watch::{Notification, Watcher};
use http::{HeaderValue, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use serde_json::{Value, json};

use super::{
    filter::Filter,
    ownership::{callers_agent, is_foreign_namesake, is_listed_for},
    parameters::{Parameters, parse_go_duration, rest_of_path},
    shapes,
};
use crate::{
    auth::Caller,
    call::{Request, query::TIMEOUT_DEFAULT},
    consul::{DATACENTER, host_and_port, is_datacenter},
    context::Context,
    error::ApiError,
    resources::services::instances::render_list,
    response::{Body, Response, json, json_bytes, json_text, text},
    work::acquire_full_scan_permit,
};

/// The default wait time of a blocking query.
const BLOCKING_QUERY_WAIT_DEFAULT: Duration = Duration::from_secs(300);
const BLOCKING_QUERY_WAIT_MAX: Duration = Duration::from_secs(600);

/// Timeout for a stale read to catch up with the leader when the client's index is ahead of this node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of instances in one chunk of a streamed response.
const INSTANCES_PER_CHUNK: usize = 64;

/// The number of segments before the name in a path such as `/v1/catalog/service/{name}`.
const PATH_SEGMENTS_BEFORE_NAME: usize = 3;

/// The number of segments before the name in `/v1/agent/health/service/name/{name}`.
const AGENT_HEALTH_PATH_SEGMENTS: usize = 5;

struct ReadRequest<'a> {
    context: &'a Context,
    parameters: Parameters<'a>,
    filter: Option<Filter>,
    /// The value for `X-Consul-Index`, set when the state is read.
    index: u64,
}

/// `GET /v1/agent/self`
pub(super) async fn agent_self(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let status = context.cluster.status();
    let own = status.members.iter().find(|member| member.id == status.node);
    let own = own.ok_or_else(|| ApiError::Unavailable("this node is no member of its cluster yet".into()))?;
    Ok(json(StatusCode::OK, &shapes::agent_json(own, context.build)))
}

/// `GET /v1/agent/members`
pub(super) async fn agent_members(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    Ok(json(
        StatusCode::OK,
        &context.cluster.status().members.iter().map(shapes::member_json).collect::<Value>(),
    ))
}

/// `GET /v1/agent/services`
pub(super) async fn agent_services(request: Request<'_>) -> Result<Response, ApiError> {
    let mut read = ReadRequest::new(&request)?;
    let all = read.query_agent_instances(request.caller, None).await?;
    read.respond_with_instances(all, Some("ID"), |listed| vec![shapes::service_json(listed)])
}

/// `GET /v1/agent/service/{id}`
pub(super) async fn agent_service(request: Request<'_>) -> Result<Response, ApiError> {
    let (id, mut read) =
        (rest_of_path(request.head, PATH_SEGMENTS_BEFORE_NAME)?, ReadRequest::new(&request)?);
    let found = read.query_instance(request.caller, &id).await?;
    Ok(read.with_consul_headers(json(StatusCode::OK, &shapes::service_json(&found))))
}

/// `GET /v1/agent/checks`
pub(super) async fn agent_checks(request: Request<'_>) -> Result<Response, ApiError> {
    let mut read = ReadRequest::new(&request)?;
    let all = read.query_agent_instances(request.caller, None).await?;
    read.respond_with_instances(all, Some("CheckID"), shapes::checks_json)
}

/// `GET /v1/agent/health/service/name/{name}`
pub(super) async fn agent_health_by_name(request: Request<'_>) -> Result<Response, ApiError> {
    let name = rest_of_path(request.head, AGENT_HEALTH_PATH_SEGMENTS)?;
    let all = ReadRequest::new(&request)?.query_agent_instances(request.caller, Some(&name)).await?;
    let worst = all.iter().map(InstanceHealth::status).max();
    let worst =
        worst.ok_or_else(|| ApiError::NotFound(format!("this agent has no service `{}`", shown(&name))))?;
    Ok(health_response(&request, worst, &all.iter().map(shapes::agent_health_json).collect()))
}

/// `GET /v1/agent/health/service/id/{id}`
pub(super) async fn agent_health_by_id(request: Request<'_>) -> Result<Response, ApiError> {
    let id = rest_of_path(request.head, AGENT_HEALTH_PATH_SEGMENTS)?;
    let found = ReadRequest::new(&request)?.query_instance(request.caller, &id).await?;
    Ok(health_response(&request, found.status(), &shapes::agent_health_json(&found)))
}

/// Reports `status` in the status code too, for load balancers that read nothing else.
fn health_response(request: &Request<'_>, status: CheckStatus, details: &Value) -> Response {
    let code = match status {
        CheckStatus::Passing => StatusCode::OK,
        CheckStatus::Warning => StatusCode::TOO_MANY_REQUESTS,
        CheckStatus::Critical => StatusCode::SERVICE_UNAVAILABLE,
    };
    let wants_text = Parameters::from_request(request.head).get("format").as_deref() == Some("text")
        || request.head.headers.get(http::header::ACCEPT).is_some_and(|accept| accept == "text/plain");
    if wants_text { text(code, shapes::status_name(status)) } else { json(code, details) }
}

/// `GET /v1/catalog/services` without a token. It never blocks, so that anonymous callers hold no watcher.
pub(super) async fn list_no_services(request: Request<'_>) -> Result<Response, ApiError> {
    let read = ReadRequest {
        context: request.context,
        parameters: Parameters::from_request(request.head),
        filter: None,
        index: 1,
    };
    Ok(read.with_consul_headers(json(StatusCode::OK, &json!({}))))
}

/// `GET /v1/catalog/datacenters`
pub(super) async fn list_datacenters() -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &[DATACENTER]))
}

/// `GET /v1/catalog/nodes` lists the members of the gogate cluster.
pub(super) async fn list_nodes(request: Request<'_>) -> Result<Response, ApiError> {
    let mut read = ReadRequest::new(&request)?;
    read.run_blocking_query(None, |_| ()).await?;
    let members = read.context.cluster.status().members;
    let mut nodes: Vec<Value> =
        members.iter().map(|own| shapes::node_json(&own.name, host_and_port(&own.peer).0)).collect();
    if let Some(filter) = &read.filter {
        filter.validate_selectors(nodes.first())?;
        nodes.retain(|node| filter.matches(node));
    }
    Ok(read.with_consul_headers(json(StatusCode::OK, &nodes)))
}

/// `GET /v1/catalog/services`
pub(super) async fn list_services(request: Request<'_>) -> Result<Response, ApiError> {
    let mut read = ReadRequest::new(&request)?;
    let (all, filter) = (read.query_instances(None).await?, read.filter.take());
    if let Some(filter) = &filter {
        filter.validate_selectors(all.first().map(shapes::catalog_service_json).as_ref())?;
    }
    let _permit = acquire_full_scan_permit().await;
    let tags = render_list(all.len(), move || {
        let mut tags: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
        for listed in &all {
            if filter.as_ref().is_none_or(|filter| filter.matches(&shapes::catalog_service_json(listed))) {
                tags.entry(&listed.instance.name).or_default().extend(&listed.instance.tags);
            }
        }
        json_bytes(&tags)
    });
    Ok(read.with_consul_headers(json_text(tags.await.into())))
}

/// `GET /v1/catalog/service/{name}`
pub(super) async fn list_service_instances(request: Request<'_>) -> Result<Response, ApiError> {
    let (name, mut read) =
        (rest_of_path(request.head, PATH_SEGMENTS_BEFORE_NAME)?, ReadRequest::new(&request)?);
    let all = read.query_instances(Some(&name)).await?;
    read.respond_with_instances(all, None, |listed| vec![shapes::catalog_service_json(listed)])
}

/// `GET /v1/health/service/{name}`
pub(super) async fn list_service_health(request: Request<'_>) -> Result<Response, ApiError> {
    let (name, mut read) =
        (rest_of_path(request.head, PATH_SEGMENTS_BEFORE_NAME)?, ReadRequest::new(&request)?);
    let only_passing = read.parameters.flag("passing")?;
    let mut all = read.query_instances(Some(&name)).await?;
    all.retain(|listed| !only_passing || listed.status() == CheckStatus::Passing);
    read.respond_with_instances(all, None, |listed| vec![shapes::health_json(listed)])
}

/// `GET /v1/health/checks/{name}`
pub(super) async fn list_service_checks(request: Request<'_>) -> Result<Response, ApiError> {
    let (name, mut read) =
        (rest_of_path(request.head, PATH_SEGMENTS_BEFORE_NAME)?, ReadRequest::new(&request)?);
    let all = read.query_instances(Some(&name)).await?;
    read.respond_with_instances(all, None, shapes::checks_json)
}

/// `GET /v1/health/state/{state}`
pub(super) async fn list_checks_in_state(request: Request<'_>) -> Result<Response, ApiError> {
    let (state, mut read) =
        (rest_of_path(request.head, PATH_SEGMENTS_BEFORE_NAME)?, ReadRequest::new(&request)?);
    if !matches!(&*state, "any" | "unknown") && shapes::parse_status(&state).is_none() {
        let state = shown(&state);
        return Err(ApiError::Malformed(format!(
            "`{state}` is no state: use any, passing, warning or critical"
        )));
    }
    let all = read.query_instances(None).await?;
    read.respond_with_instances(all, None, move |listed| {
        let mut checks = shapes::checks_json(listed);
        checks.retain(|check| state == "any" || check["Status"] == *state);
        checks
    })
}

/// `GET /v1/status/leader` returns an empty string while there is no leader.
pub(super) async fn get_leader_address(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let status = context.cluster.status();
    let leader = status.members.iter().find(|member| Some(member.id) == status.leader);
    Ok(json(StatusCode::OK, &leader.map_or("", |leader| &leader.peer)))
}

/// `GET /v1/status/peers`
pub(super) async fn list_peer_addresses(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let voters = context.cluster.status().members.into_iter().filter(|member| member.voter);
    Ok(json(StatusCode::OK, &voters.map(|voter| json!(voter.peer)).collect::<Value>()))
}

/// Waits up to `wait` for an instance to change after `client_index`. Also returns true if changes may have
/// been missed.
async fn wait_for_change(mut watcher: Watcher, client_index: u64, wait: Duration) -> Result<bool, ApiError> {
    if !watcher.resume_with_checks(client_index) {
        return Ok(true);
    }
    let changed = async {
        loop {
            match watcher.next().await {
                Notification::Events(events) if events.iter().any(|event| event.instance().is_some()) => {
                    return Ok(true);
                }
                Notification::Events(_) | Notification::Heartbeat(_) => {}
                Notification::Reset | Notification::TooSlow | Notification::Stopping => return Ok(true),
                Notification::Leaderless => return Err(ApiError::no_leader_error()),
            }
        }
    };
    tokio::time::timeout(wait, changed).await.unwrap_or(Ok(false))
}

impl<'a> ReadRequest<'a> {
    fn new(request: &Request<'a>) -> Result<Self, ApiError> {
        let (context, parameters) = (request.context, Parameters::from_request(request.head));
        let other = parameters.get("dc").filter(|name| !is_datacenter(name, &context.cluster_name));
        if let Some(other) = other.or_else(|| parameters.get("peer")) {
            return Err(ApiError::Malformed(format!(
                "No path to datacenter `{}`: this cluster is `{DATACENTER}`, or `{}`",
                shown(&other),
                context.cluster_name
            )));
        }
        let filter = parameters.get("filter").map(|text| Filter::parse(&text)).transpose()?;
        Ok(Self { context, parameters, filter, index: 0 })
    }

    /// Applies `select` to the replicated state. A blocking query first waits for a change of `service`, or
    /// of any service if that is `None`.
    async fn run_blocking_query<T>(
        &mut self,
        service: Option<&str>,
        select: impl FnOnce(&State) -> T,
    ) -> Result<T, ApiError> {
        let (cluster, parameters) = (&self.context.cluster, self.parameters);
        let client_index = parameters.read("index", "a whole number", |text| text.parse::<u64>().ok())?;
        let client_index = client_index.filter(|client_index| *client_index > 0);
        let wait = parameters.read("wait", "a duration such as 30s", parse_go_duration)?;
        let wait = wait
            .filter(|wait| !wait.is_zero())
            .unwrap_or(BLOCKING_QUERY_WAIT_DEFAULT)
            .min(BLOCKING_QUERY_WAIT_MAX);
        let is_stale = parameters.flag("stale")?;
        // Subscribe before reading the state, so that no change is missed.
        let watcher = client_index.map(|_| self.context.watches.join_ignoring_case(service)).transpose()?;
        let is_ahead =
            || client_index.is_some_and(|client_index| client_index > cluster.read(State::index).max(1));
        let is_up_to_date = match is_stale {
            true => is_ahead() && cluster.linearizable(CATCH_UP_TIMEOUT).await.is_ok(),
            false => cluster.linearizable(TIMEOUT_DEFAULT).await.map(|()| true)?,
        };
        let mut unchanged = None;
        // Wait for a change after the client's index, unless that index is higher than any in this cluster.
        // Such an index comes from another cluster, such as the Consul that gogate replaced.
        if let Some((client_index, watcher)) =
            client_index.zip(watcher).filter(|_| !(is_up_to_date && is_ahead()))
            && !wait_for_change(watcher.stale(is_stale), client_index, wait).await?
        {
            unchanged = Some(client_index);
        }
        let _permit = acquire_full_scan_permit().await;
        let (index, found) = cluster.read(|state| (state.index(), select(state)));
        // The index is at least 1, because clients treat 0 as missing.
        self.index = unchanged.map_or(index, |client_index| client_index.min(index)).max(1);
        Ok(found)
    }

    async fn query_instance(&mut self, caller: &Caller, id: &str) -> Result<InstanceHealth, ApiError> {
        let agent = callers_agent(self.context, caller);
        let found =
            self.run_blocking_query(None, |state| state.registry().resolve_instance(id, &agent)).await?;
        let found = found.filter(|listed| !is_foreign_namesake(self.context, listed, &agent));
        Ok(found.ok_or_else(|| Refusal::UnknownInstance { id: id.into() })?)
    }

    /// Like [`Self::query_instances`], but returns only the instances of the caller's agent.
    async fn query_agent_instances(
        &mut self,
        caller: &Caller,
        service: Option<&str>,
    ) -> Result<Vec<InstanceHealth>, ApiError> {
        let agent = callers_agent(self.context, caller);
        let mut all = self.query_instances(service).await?;
        all.retain(|listed| is_listed_for(listed, &agent));
        Ok(all)
    }

    /// Returns the instances that have all tags in the query. If `service` is given, returns only instances
    /// of that service, matching its name case-insensitively.
    async fn query_instances(&mut self, service: Option<&str>) -> Result<Vec<InstanceHealth>, ApiError> {
        let select = |state: &State| -> Vec<InstanceHealth> {
            let registry = state.registry();
            match service {
                Some(name) => registry.listed_ignoring_case(name).collect(),
                None => registry.all_listed().collect(),
            }
        };
        let mut all = self.run_blocking_query(service, select).await?;
        let tags: BTreeSet<String> = self.parameters.all("tag").filter(|tag| !tag.is_empty()).collect();
        let node_metadata: BTreeSet<String> =
            self.parameters.all("node-meta").filter(|pair| !pair.is_empty()).collect();
        all.retain(|listed| {
            let has_metadata = |pair: &String| {
                let (key, value) = pair.split_once(':').unwrap_or((pair, ""));
                shapes::instance_node_json(listed)["Meta"][key] == value
            };
            node_metadata.iter().all(has_metadata)
                && tags.iter().all(|tag| listed.instance.tags.iter().any(|own| own.eq_ignore_ascii_case(tag)))
        });
        Ok(all)
    }

    /// Renders the instances with `shape` and applies the filter. The response is a JSON array or, with
    /// `key`, an object keyed by that field.
    fn respond_with_instances(
        mut self,
        all: Vec<InstanceHealth>,
        key: Option<&'static str>,
        shape: impl Fn(&InstanceHealth) -> Vec<Value> + Send + 'static,
    ) -> Result<Response, ApiError> {
        let filter = self.filter.take();
        if let Some(filter) = &filter {
            filter
                .validate_selectors(all.iter().take(INSTANCES_PER_CHUNK).flat_map(&shape).next().as_ref())?;
        }
        let [open, close] = if key.is_some() { *b"{}" } else { *b"[]" };
        let is_short = all.len() < INSTANCES_PER_CHUNK;
        let (mut rest, mut before) = (Some(all.into_iter()), open);
        let mut chunks = std::iter::from_fn(move || {
            let (mut chunk, some) =
                (Vec::new(), rest.as_mut()?.take(INSTANCES_PER_CHUNK).collect::<Vec<_>>());
            let passes = |item: &Value| filter.as_ref().is_none_or(|filter| filter.matches(item));
            for item in some.iter().flat_map(&shape).filter(passes) {
                chunk.push(std::mem::replace(&mut before, b','));
                if let Some(key) = key {
                    chunk.extend(json_bytes(&item[key]));
                    chunk.push(b':');
                }
                chunk.extend(json_bytes(&item));
            }
            if some.len() < INSTANCES_PER_CHUNK {
                rest = None;
                chunk.extend((before == open).then_some(open));
                chunk.push(close);
            }
            Some(Bytes::from(chunk))
        });
        if is_short {
            return Ok(self.with_consul_headers(json_text(chunks.next().unwrap_or_default())));
        }
        let frames = stream::iter(chunks).filter_map(|chunk| async move {
            tokio::task::yield_now().await;
            (!chunk.is_empty()).then(|| Ok::<_, Infallible>(Frame::data(chunk)))
        });
        let body = Body::Stream(StreamBody::new(frames).boxed_unsync());
        Ok(self.with_consul_headers(json_text(Bytes::new()).map(|_| body)))
    }

    /// Adds the `X-Consul-*` headers that Consul clients require.
    fn with_consul_headers(&self, mut response: Response) -> Response {
        let has_leader = if self.context.cluster.leader().is_some() { "true" } else { "false" };
        let headers = response.headers_mut();
        headers.insert("x-consul-index", HeaderValue::from(self.index));
        headers.insert("x-consul-knownleader", HeaderValue::from_static(has_leader));
        headers.insert("x-consul-lastcontact", HeaderValue::from(self.context.watches.without_leader_ms()));
        response
    }
}
