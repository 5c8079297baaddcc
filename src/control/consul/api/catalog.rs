//! The calls of Consul that read: the agent's, the catalog, health and status.
//!
//! Invariants: a read is linearizable unless it says `stale`; one that names an index waits for a change of what it reads, no
//! longer than it said; a long response is written as its client takes it, and other calls have their turn in between.
//! Neighbours: `shapes` has the JSON, `filter` selects from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use gogate_cluster::state::{CheckStatus, Listed, Refusal, State};
use http::{HeaderValue, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use serde_json::{Value, json};

use super::{
    filter::Filter,
    parameters::{Parameters, duration, rest_of_path},
    shapes,
};
use crate::{
    config::problem::shown,
    control::{
        admin::{
            call::Request,
            context::Context,
            error::ApiError,
            handlers::instances::rendered,
            query::TIMEOUT_DEFAULT,
            response::{Body, Response, json, json_bytes, json_text},
            work::turn,
        },
        consul::{DATACENTER, host_and_port, is_datacenter},
        watch::{Notification, Watcher},
    },
};

/// How long a call waits that names an index and no time, and the longest that it may.
const WAIT_DEFAULT: Duration = Duration::from_secs(300);
const WAIT_MAX: Duration = Duration::from_secs(600);

/// How long a stale read asks the leader about an index that this node has not reached.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// Instances in one piece of a response.
const PIECE: usize = 64;

/// Segments of a path before the name.
const BEFORE_NAME: usize = 3;

/// A call that reads.
struct Read<'a> {
    context: &'a Context,
    parameters: Parameters<'a>,
    filter: Option<Filter>,
    /// For `X-Consul-Index`, once the state was read.
    index: u64,
}

/// `GET /v1/agent/self`
pub(super) async fn agent_self(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let status = context.cluster.status();
    let own = status.members.iter().find(|member| member.id == status.node);
    let own = own.ok_or_else(|| ApiError::Unavailable("this node is no member of its cluster yet".into()))?;
    Ok(json(StatusCode::OK, &shapes::agent(own, context.build)))
}

/// `GET /v1/agent/members`
pub(super) async fn agent_members(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &context.cluster.status().members.iter().map(shapes::member).collect::<Value>()))
}

/// `GET /v1/agent/services`
pub(super) async fn agent_services(request: Request<'_>) -> Result<Response, ApiError> {
    let mut read = Read::new(&request)?;
    let all = read.instances(None).await?;
    read.respond(all, Some("ID"), |listed| vec![shapes::service(listed)])
}

/// `GET /v1/agent/service/{id}`
pub(super) async fn agent_service(request: Request<'_>) -> Result<Response, ApiError> {
    let (id, mut read) = (rest_of_path(request.head, BEFORE_NAME)?, Read::new(&request)?);
    let found = read.state(None, |state| state.registry().listed(&id)).await?;
    let found = found.ok_or(Refusal::UnknownInstance { id: id.into() })?;
    Ok(read.indexed(json(StatusCode::OK, &shapes::service(&found))))
}

/// `GET /v1/agent/checks`
pub(super) async fn agent_checks(request: Request<'_>) -> Result<Response, ApiError> {
    let mut read = Read::new(&request)?;
    let all = read.instances(None).await?;
    read.respond(all, Some("CheckID"), shapes::checks)
}

/// `GET /v1/catalog/datacenters`
pub(super) async fn datacenters() -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &[DATACENTER]))
}

/// `GET /v1/catalog/nodes`: those of gogate.
pub(super) async fn nodes(request: Request<'_>) -> Result<Response, ApiError> {
    let mut read = Read::new(&request)?;
    read.state(None, |_| ()).await?;
    let members = read.context.cluster.status().members;
    let mut nodes: Vec<Value> =
        members.iter().map(|own| shapes::node(&own.name, host_and_port(&own.peer).0)).collect();
    if let Some(filter) = &read.filter {
        filter.check(nodes.first())?;
        nodes.retain(|node| filter.matches(node));
    }
    Ok(read.indexed(json(StatusCode::OK, &nodes)))
}

/// `GET /v1/catalog/services`
pub(super) async fn services(request: Request<'_>) -> Result<Response, ApiError> {
    let mut read = Read::new(&request)?;
    let (all, filter) = (read.instances(None).await?, read.filter.take());
    if let Some(filter) = &filter {
        filter.check(all.first().map(shapes::catalog_service).as_ref())?;
    }
    let _turn = turn().await;
    let tags = rendered(all.len(), move || {
        let mut tags: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
        for listed in &all {
            if filter.as_ref().is_none_or(|filter| filter.matches(&shapes::catalog_service(listed))) {
                tags.entry(&listed.instance.name).or_default().extend(&listed.instance.tags);
            }
        }
        json_bytes(&tags)
    });
    Ok(read.indexed(json_text(tags.await.into())))
}

/// `GET /v1/catalog/service/{name}`
pub(super) async fn service(request: Request<'_>) -> Result<Response, ApiError> {
    let (name, mut read) = (rest_of_path(request.head, BEFORE_NAME)?, Read::new(&request)?);
    let all = read.instances(Some(&name)).await?;
    read.respond(all, None, |listed| vec![shapes::catalog_service(listed)])
}

/// `GET /v1/health/service/{name}`
pub(super) async fn health(request: Request<'_>) -> Result<Response, ApiError> {
    let (name, mut read) = (rest_of_path(request.head, BEFORE_NAME)?, Read::new(&request)?);
    let only_passing = read.parameters.flag("passing")?;
    let mut all = read.instances(Some(&name)).await?;
    all.retain(|listed| !only_passing || listed.status() == CheckStatus::Passing);
    read.respond(all, None, |listed| vec![shapes::health(listed)])
}

/// `GET /v1/health/checks/{name}`
pub(super) async fn checks(request: Request<'_>) -> Result<Response, ApiError> {
    let (name, mut read) = (rest_of_path(request.head, BEFORE_NAME)?, Read::new(&request)?);
    let all = read.instances(Some(&name)).await?;
    read.respond(all, None, shapes::checks)
}

/// `GET /v1/health/state/{state}`
pub(super) async fn state(request: Request<'_>) -> Result<Response, ApiError> {
    let (state, mut read) = (rest_of_path(request.head, BEFORE_NAME)?, Read::new(&request)?);
    if !matches!(&*state, "any" | "unknown") && shapes::status_of(&state).is_none() {
        let state = shown(&state);
        return Err(ApiError::Malformed(format!(
            "`{state}` is no state: use any, passing, warning or critical"
        )));
    }
    let all = read.instances(None).await?;
    read.respond(all, None, move |listed| {
        let mut checks = shapes::checks(listed);
        checks.retain(|check| state == "any" || check["Status"] == *state);
        checks
    })
}

/// `GET /v1/status/leader`: empty while there is none.
pub(super) async fn leader(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let status = context.cluster.status();
    let leader = status.members.iter().find(|member| Some(member.id) == status.leader);
    Ok(json(StatusCode::OK, &leader.map_or("", |leader| &leader.peer)))
}

/// `GET /v1/status/peers`
pub(super) async fn peers(Request { context, .. }: Request<'_>) -> Result<Response, ApiError> {
    let voters = context.cluster.status().members.into_iter().filter(|member| member.voter);
    Ok(json(StatusCode::OK, &voters.map(|voter| json!(voter.peer)).collect::<Value>()))
}

/// Waits up to `wait` for a change of an instance after `known`; also true when nobody can say that there was none.
async fn has_changed(mut watcher: Watcher, known: u64, wait: Duration) -> Result<bool, ApiError> {
    if !watcher.resume_with_checks(known) {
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
                Notification::Leaderless => return Err(ApiError::leaderless()),
            }
        }
    };
    tokio::time::timeout(wait, changed).await.unwrap_or(Ok(false))
}

// === impl Read ===

impl<'a> Read<'a> {
    fn new(request: &Request<'a>) -> Result<Self, ApiError> {
        let (context, parameters) = (request.context, Parameters::of(request.head));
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

    /// What `look` finds, once `service`, or any, has changed if the call waits for that.
    async fn state<T>(
        &mut self,
        service: Option<&str>,
        look: impl FnOnce(&State) -> T,
    ) -> Result<T, ApiError> {
        let (cluster, parameters) = (&self.context.cluster, self.parameters);
        let known = parameters.read("index", "a whole number", |text| text.parse::<u64>().ok())?;
        let known = known.filter(|known| *known > 0);
        let wait = parameters.read("wait", "a duration such as 30s", duration)?;
        let wait = wait.filter(|wait| !wait.is_zero()).unwrap_or(WAIT_DEFAULT).min(WAIT_MAX);
        let is_stale = parameters.flag("stale")?;
        // Before the state is looked at, so that no change comes in between.
        let watcher = known.map(|_| self.context.watches.join(service)).transpose()?;
        let is_ahead = || known.is_some_and(|known| known > cluster.read(State::index).max(1));
        let is_certain = match is_stale {
            true => is_ahead() && cluster.linearizable(ASK_TIMEOUT).await.is_ok(),
            false => cluster.linearizable(TIMEOUT_DEFAULT).await.map(|()| true)?,
        };
        let mut unchanged = None;
        // An index that the leader has not given is another cluster's, such as the Consul that was here before.
        if let Some((known, watcher)) = known.zip(watcher).filter(|_| !(is_certain && is_ahead()))
            && !has_changed(watcher.stale(is_stale), known, wait).await?
        {
            unchanged = Some(known);
        }
        let _turn = turn().await;
        let (index, found) = cluster.read(|state| (state.index(), look(state)));
        // Clients take 0 for none.
        self.index = unchanged.map_or(index, |known| known.min(index)).max(1);
        Ok(found)
    }

    /// Those of `service` in any case, or all, that have the tags which the call names.
    async fn instances(&mut self, service: Option<&str>) -> Result<Vec<Listed>, ApiError> {
        let look = |state: &State| -> Vec<Listed> {
            let registry = state.registry();
            match service {
                Some(name) => registry.listed_of(registry.spelled(name)).collect(),
                None => registry.all_listed().collect(),
            }
        };
        let cluster = &self.context.cluster;
        let watched = service.map(|name| cluster.read(|state| state.registry().spelled(name).to_owned()));
        let mut all = self.state(watched.as_deref(), look).await?;
        let tags: BTreeSet<String> = self.parameters.all("tag").filter(|tag| !tag.is_empty()).collect();
        // No node has metadata.
        let has_node = self.parameters.get("node-meta").is_none();
        all.retain(|listed| {
            has_node
                && tags.iter().all(|tag| listed.instance.tags.iter().any(|own| own.eq_ignore_ascii_case(tag)))
        });
        Ok(all)
    }

    /// What `shape` makes of these instances and the filter lets pass: a list, or an object by the field `key` of each.
    fn respond(
        mut self,
        all: Vec<Listed>,
        key: Option<&'static str>,
        shape: impl Fn(&Listed) -> Vec<Value> + Send + 'static,
    ) -> Result<Response, ApiError> {
        let filter = self.filter.take();
        if let Some(filter) = &filter {
            filter.check(all.iter().take(PIECE).flat_map(&shape).next().as_ref())?;
        }
        let [open, close] = if key.is_some() { *b"{}" } else { *b"[]" };
        let is_short = all.len() < PIECE;
        let (mut rest, mut before) = (Some(all.into_iter()), open);
        let mut pieces = std::iter::from_fn(move || {
            let (mut piece, some) = (Vec::new(), rest.as_mut()?.take(PIECE).collect::<Vec<_>>());
            let passes = |item: &Value| filter.as_ref().is_none_or(|filter| filter.matches(item));
            for item in some.iter().flat_map(&shape).filter(passes) {
                piece.push(std::mem::replace(&mut before, b','));
                if let Some(key) = key {
                    piece.extend(json_bytes(&item[key]));
                    piece.push(b':');
                }
                piece.extend(json_bytes(&item));
            }
            if some.len() < PIECE {
                rest = None;
                piece.extend((before == open).then_some(open));
                piece.push(close);
            }
            Some(Bytes::from(piece))
        });
        if is_short {
            return Ok(self.indexed(json_text(pieces.next().unwrap_or_default())));
        }
        let frames = stream::iter(pieces).filter_map(|piece| async move {
            tokio::task::yield_now().await;
            (!piece.is_empty()).then(|| Ok::<_, Infallible>(Frame::data(piece)))
        });
        let body = Body::Stream(StreamBody::new(frames).boxed_unsync());
        Ok(self.indexed(json_text(Bytes::new()).map(|_| body)))
    }

    /// With the headers without which Consul's clients take no response.
    fn indexed(&self, mut response: Response) -> Response {
        let has_leader = if self.context.cluster.leader().is_some() { "true" } else { "false" };
        let headers = response.headers_mut();
        headers.insert("x-consul-index", HeaderValue::from(self.index));
        headers.insert("x-consul-knownleader", HeaderValue::from_static(has_leader));
        headers.insert("x-consul-lastcontact", HeaderValue::from(self.context.watches.without_leader_ms()));
        response
    }
}
