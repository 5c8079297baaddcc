//! `/v1/services`: register, list, get, deregister, heartbeat.
//!
//! Invariants: what is proposed was checked and is bounded; a heartbeat costs no log entry and gets what
//! the leader says; a call that waits for a change waits no longer than it said. Neighbours:
//! `heartbeats` carries the heartbeats to the leader, `control::watch` says when something changed.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use gogate_api as api;
use gogate_cluster::state::{Command, Instance, Outcome, Refusal, Registration, State};
use http::{HeaderValue, StatusCode};

use super::{
    instances,
    page::{Page, PageRequest},
};
use crate::{
    config::{check_name, parse_duration, problem::shown, reach},
    control::{
        admin::{
            body::Fields,
            call::{Request, TEXT_MAX},
            context::Context,
            error::ApiError,
            invocation::Invocation,
            once::Once,
            query::left,
            response::{Response, json, with_index},
            server::{audit::Subject, auth::Caller},
            work::turn,
        },
        heartbeats::Renewal,
        watch::{Event, Form, Notification, Watcher},
    },
};

/// Bytes of a registration.
pub(crate) const BODY_MAX: usize = 64 << 10;

/// Tags of an instance, and entries of its metadata.
const LABELS_MAX: usize = 64;

/// How long a call waits for something newer than the index that it names, unless it says so itself.
const WAIT_DEFAULT: Duration = Duration::from_secs(30);

/// The longest that it may wait.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(600);

/// The life without a heartbeat unless it is given.
const TTL_DEFAULT: Duration = Duration::from_secs(30);

/// The longest life without a heartbeat: a day.
const TTL_MAX: Duration = Duration::from_secs(24 * 3600);

/// The shortest: below it, a heartbeat a second would be too slow.
const TTL_MIN: Duration = Duration::from_secs(1);

/// The format of the cluster that has [`Command::RegisterLimited`]: until all nodes are updated it has an older one.
const REGISTRARS_SINCE: u8 = 5;

/// The format that has [`Command::DeregisterEpoch`].
const EPOCHS_SINCE: u8 = 6;

/// What has an id that a limited caller asks for.
pub(crate) struct Owned {
    pub(crate) instance: Arc<Instance>,
    /// As [`Registrar::is_checked`](gogate_cluster::state::Registrar::is_checked) said.
    pub(crate) is_checked: bool,
}

/// The result of a registration.
pub(crate) struct RegisteredInstance {
    pub(crate) instance: Arc<Instance>,
    pub(crate) created: bool,
    pub(crate) expires_in_ms: Option<u64>,
}

impl RegisteredInstance {
    /// Adds the index header and the subject for the audit log.
    pub(crate) fn annotate(&self, mut response: Response) -> Response {
        response.extensions_mut().insert(Subject(format!("{} of {}", self.instance.id, self.instance.name)));
        with_index(response, self.instance.epoch)
    }
}

/// `POST /v1/services`. `fields` contains the problems that were found while decoding the request.
pub(crate) async fn register(
    call: Invocation<'_>,
    request: api::Registration,
    fields: Fields,
    once: Option<Once>,
) -> Result<RegisteredInstance, ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    let registration = validate(request, fields, once.as_ref())?;
    caller.check_service(&registration.name)?;
    let was = check_owner(context, caller, &registration.id, left(deadline)).await?;
    let command = register_as(context, caller, registration, was)?;
    match context.cluster.propose(Once::command(once, command), left(deadline)).await? {
        Outcome::Registered { instance, created, expires_in_ms } => {
            Ok(RegisteredInstance { instance, created, expires_in_ms })
        }
        outcome => Err(unexpected(outcome)),
    }
}

/// The command that registers an instance for this caller. One with few rights could have the gateway's own requests reach
/// what trusts them for where they come from: it may only renew what leads there, `was` being what has the id, or register
/// again what it had before such was checked.
pub(crate) fn register_as(
    context: &Context,
    caller: &Caller,
    registration: Registration,
    was: Option<Owned>,
) -> Result<Command, ApiError> {
    if !caller.is_limited() {
        return Ok(Command::Register(registration));
    }
    let Registration { name, address, .. } = &registration;
    let is_allowed = context.proxy.table().allows_loopback(name);
    let reason = context.proxy.forbidden().reason(address).filter(|_| !is_allowed);
    let renewed = was.filter(|was| (&was.instance.name, &was.instance.address) == (name, address));
    let is_checked = match (reason, renewed) {
        (None, _) => true,
        (Some(_), Some(was)) => was.is_checked,
        (Some(_), None) if context.cluster.read(|state| state.was_there(name, address)) => false,
        (Some(reason), None) => {
            return Err(caller.refusal(&format!(
                "it may not register `{address}`, because {reason}, unless the service has `allow_loopback: true`"
            )));
        }
    };
    let knows_registrars = context.cluster.read(State::format) >= REGISTRARS_SINCE;
    Ok(match caller.registrar(is_checked).filter(|_| knows_registrars) {
        Some(registrar) => Command::RegisterLimited { registration, registrar },
        None => Command::Register(registration),
    })
}

/// `GET /v1/services`. The response is encoded here, in `form`, because a long list is streamed.
pub(crate) async fn list(
    call: Invocation<'_>,
    form: Form,
    page: PageRequest,
    known: Option<u64>,
    wait: Option<Duration>,
) -> Result<Response, ApiError> {
    let Invocation { context, stale, .. } = call;
    let (page, wait) = (Page::new(page)?, wait.unwrap_or(WAIT_DEFAULT));
    // Before the state is looked at, so that no change comes in between.
    let watcher = known.map(|_| context.watches.join(page.name.as_deref())).transpose()?;
    let watcher = watcher.map(|watcher| watcher.stale(stale));
    call.consistent().await?;
    let mut unchanged = None;
    if let Some((known, watcher)) = known.zip(watcher) {
        // An index that the leader has not given is another cluster's; one that this node may only not have
        // heard of yet is waited for.
        let foreign = !stale && known > context.cluster.read(State::index);
        if !foreign && !newer(watcher, known, page.tag.as_deref(), wait).await? {
            unchanged = Some(known);
        }
    }
    let turn = turn().await;
    let (index, (instances, total)) = context.cluster.read(|state| (state.index(), page.select(state)));
    drop(turn);
    // Nothing that was asked for has changed: the same index says so.
    let index = unchanged.map_or(index, |known| known.min(index));
    let mut response = match form {
        Form::Grpc => instances::message(index, total, instances).await?,
        Form::Json => instances::json(instances),
    };
    response.headers_mut().insert("x-gogate-total", HeaderValue::from(total));
    Ok(with_index(response, index))
}

/// Waits up to `wait` for something newer than `known`; also true when nobody can say that there was nothing.
async fn newer(
    mut watcher: Watcher,
    known: u64,
    tag: Option<&str>,
    wait: Duration,
) -> Result<bool, ApiError> {
    if !watcher.resume(known) {
        return Ok(true);
    }
    let concerns = |event: &Arc<Event>| tag.is_none_or(|tag| event.has_tag(tag));
    let happened = async {
        loop {
            match watcher.next().await {
                Notification::Events(events) if events.iter().any(concerns) => return Ok(true),
                Notification::Events(_) | Notification::Heartbeat(_) => {}
                Notification::Reset | Notification::TooSlow | Notification::Stopping => return Ok(true),
                Notification::Leaderless => return Err(ApiError::leaderless()),
            }
        }
    };
    tokio::time::timeout(wait, happened).await.unwrap_or(Ok(false))
}

/// `GET /v1/services/{id}`
pub(crate) async fn get(request: Request<'_>) -> Result<Response, ApiError> {
    let (context, id) = (request.context, request.id()?);
    request.invocation.consistent().await?;
    let (index, found) = context.cluster.read(|state| {
        let found = state.registry().get(&id).cloned();
        (state.index(), found.map(|instance| (state.expires_in_ms(&id), instance)))
    });
    let (expires_in_ms, instance) = found.ok_or_else(|| unknown(&id))?;
    Ok(with_index(json(StatusCode::OK, &instances::describe(&instance, expires_in_ms, None)), index))
}

/// `DELETE /v1/services/{id}`. Returns the index of the change.
pub(crate) async fn deregister(call: Invocation<'_>, id: &str, epoch: Option<u64>) -> Result<u64, ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    check_owner(context, caller, id, left(deadline)).await?;
    let command = match epoch {
        None => Command::Deregister { id: id.into() },
        Some(epoch) if context.cluster.read(State::format) >= EPOCHS_SINCE => {
            Command::DeregisterEpoch { id: id.into(), epoch }
        }
        Some(epoch) => {
            // Until all nodes are updated, a registration in this moment may still be lost.
            context.cluster.linearizable(left(deadline)).await?;
            context.cluster.read(|state| state.registry().registration(id, epoch).map(drop))?;
            Command::Deregister { id: id.into() }
        }
    };
    let meant = epoch.map(|epoch| epoch.to_string()).unwrap_or_default();
    let command = Once::command(call.once(meant.as_bytes())?, command);
    match context.cluster.propose(command, left(deadline)).await? {
        Outcome::Deregistered { index } => Ok(index),
        outcome => Err(unexpected(outcome)),
    }
}

/// `PUT /v1/services/{id}/heartbeat`
pub(crate) async fn heartbeat(
    call: Invocation<'_>,
    id: &str,
    epoch: Option<u64>,
) -> Result<api::Heartbeat, ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    // An older registration than the caller's: this node is behind, or a backup was restored.
    let is_older = |instance: &Instance| epoch.is_some_and(|epoch| instance.epoch < epoch);
    let look = || {
        let found = context.cluster.read(|state| Some((state.registry().get(id)?.clone(), state.index())));
        found.filter(|(instance, _)| !is_older(instance))
    };
    let mut seen = look();
    let (instance, index) = loop {
        if seen.is_none() {
            // This node may only be behind: it says 404 when it knows that nobody has it.
            context.cluster.linearizable(left(deadline)).await?;
            seen = look();
        }
        let (instance, index) = seen.ok_or_else(|| unknown(id))?;
        caller.check_service(&instance.name)?;
        if epoch.is_some_and(|epoch| instance.epoch > epoch) {
            return Err(Refusal::Replaced { id: id.into(), epoch: instance.epoch }.into());
        }
        match context.heartbeats.renew(&instance, deadline).await? {
            Renewal::Lives => break (instance, index),
            // Or it was registered anew, and this node is behind.
            Renewal::Gone => seen = None,
        }
    };
    let expires_in_ms = (instance.ttl_ms > 0).then_some(instance.ttl_ms);
    Ok(api::Heartbeat { epoch: instance.epoch, expires_in_ms, held_back: None, index })
}

/// Refuses a limited caller what would replace or remove an instance of somebody else's service. Between this look
/// and the change another caller may give the id to another service; ids are to be their owner's. Returns what has the id.
pub(crate) async fn check_owner(
    context: &Context,
    caller: &Caller,
    id: &str,
    timeout: Duration,
) -> Result<Option<Owned>, ApiError> {
    if !caller.is_limited() {
        return Ok(None);
    }
    context.cluster.linearizable(timeout).await?;
    let found = context.cluster.read(|state| {
        // One that has expired and may be revived keeps its id.
        let listed = state.registry().listed(id)?;
        Some(Owned { instance: listed.instance, is_checked: listed.is_checked })
    });
    if let Some(found) = &found {
        caller.check_service(&found.instance.name)?;
    }
    Ok(found)
}

pub(crate) fn unknown(id: &str) -> ApiError {
    let problem = format!("no instance has the id `{id}`; it may have expired or been deregistered");
    ApiError::NotFound(format!("{problem}: `gogate service list` shows those that are there"))
}

/// A refusal, or an outcome of another command, which would be a defect of the cluster's codec.
pub(crate) fn unexpected(outcome: Outcome) -> ApiError {
    match outcome {
        Outcome::Refused(refusal) => refusal.into(),
        other => ApiError::Unknown(format!("unexpected response from the cluster: {other:?}")),
    }
}

/// Parses a JSON registration. Fields that are missing or have the wrong type are recorded as problems.
pub(crate) fn parse_registration(body: &[u8]) -> Result<(api::Registration, Fields), ApiError> {
    let mut fields = Fields::new(body, &["id", "name", "address", "ttl", "weight", "metadata", "tags"])?;
    let request = api::Registration {
        id: fields.text("id"),
        name: fields.needed("name").unwrap_or_default(),
        address: fields.needed("address").unwrap_or_default(),
        weight: fields.number("weight").map(|weight| u32::try_from(weight).unwrap_or(u32::MAX)),
        ttl: fields.text("ttl"),
        metadata: Some(fields.texts_by_name("metadata")),
        tags: Some(fields.texts("tags")),
    };
    Ok((request, fields))
}

/// Validates a registration and fills in its defaults. The error lists all problems, including those already in `fields`.
fn validate(
    request: api::Registration,
    mut fields: Fields,
    once: Option<&Once>,
) -> Result<Registration, ApiError> {
    let api::Registration { name, address, id, ttl, weight, metadata, tags } = request;
    let name = (!fields.has_problem("name")).then_some(name);
    let address = (!fields.has_problem("address")).then_some(address);
    let (metadata, tags) = (metadata.unwrap_or_default(), tags.unwrap_or_default());

    if let Some(id) = &id {
        check_text(&mut fields, "id", id, false);
    }
    for (key, value) in &metadata {
        check_text(&mut fields, "metadata", key, false);
        check_text(&mut fields, &format!("metadata.{}", shown(key)), value, true);
    }
    for tag in &tags {
        check_text(&mut fields, "tags", tag, false);
    }
    if metadata.len() > LABELS_MAX || tags.len() > LABELS_MAX {
        fields.wrong("metadata", format!("more than {LABELS_MAX} entries of metadata or tags"), "");
    }
    if let Some(name) = &name
        && let Err(rule) = check_name(name)
    {
        fields.wrong("name", format!("`{}` cannot name a service", shown(name)), rule);
    }
    let address = address.and_then(|written| match reach(&written) {
        Ok(address) if is_unspecified(&address) => {
            let problem = format!("`{address}` says where a service listens, and not where others reach it");
            fields.wrong("address", problem, "write the address of its machine, as in 10.0.0.5:9000");
            None
        }
        Ok(address) => Some(address),
        Err((problem, suggestion)) => {
            let usual = "write host:port, as in 10.0.0.5:9000 or [::1]:9000";
            fields.wrong("address", problem, suggestion.as_deref().unwrap_or(usual));
            None
        }
    });
    let weight = weight.or(Some(1)).filter(|weight| (1..=65535).contains(weight));
    if weight.is_none() {
        fields.wrong("weight", "is not a valid weight".into(), "use 1 to 65535");
    }
    let ttl = ttl.map_or(Some(TTL_DEFAULT), |written| {
        let ttl = parse_duration(&written).ok();
        let ttl = ttl.filter(|ttl| ttl.is_zero() || (TTL_MIN..=TTL_MAX).contains(ttl));
        if ttl.is_none() {
            let problem = format!("`{}` is not a valid TTL", shown(&written));
            fields.wrong("ttl", problem, "use 1s to 24h, or 0s to never expire");
        }
        ttl
    });
    fields.checked()?;
    let (Some(name), Some(address), Some(weight), Some(ttl)) = (name, address, weight, ttl) else {
        return Err(ApiError::Malformed("the body is not an instance".into()));
    };
    // With a key, the same call makes the same instance at whichever node it is repeated.
    let id =
        id.unwrap_or_else(|| format!("{name}-{:016x}", once.map_or_else(rand::random::<u64>, Once::number)));
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    Ok(Registration { id: id.into(), name: name.into(), address, ttl_ms, weight, metadata, tags })
}

/// Whether each node would take the address for its own machine.
pub(crate) fn is_unspecified(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().to_canonical().is_unspecified())
}

fn check_text(fields: &mut Fields, path: &str, value: &str, may_be_empty: bool) {
    if value.len() > TEXT_MAX {
        fields.wrong(path, format!("has {} bytes, more than {TEXT_MAX}", value.len()), "");
    } else if value.chars().any(char::is_control) || (value.is_empty() && !may_be_empty) {
        fields.wrong(path, "is empty or has control characters".into(), "use printable characters");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registration(body: &[u8]) -> Result<Registration, ApiError> {
        parse_registration(body).and_then(|(request, fields)| validate(request, fields, None))
    }

    #[track_caller]
    fn problems_of(body: &str) -> Vec<String> {
        match registration(body.as_bytes()) {
            Ok(_) => Vec::new(),
            Err(ApiError::Invalid(problems)) => problems.into_iter().map(|problem| problem.path).collect(),
            Err(other) => panic!("{other}"),
        }
    }

    #[test]
    fn an_instance_needs_a_name_and_an_address_only() {
        let registration = registration(br#"{"name":"api","address":"10.0.0.1:80"}"#).unwrap();
        assert_eq!((registration.ttl_ms, registration.weight), (30_000, 1));
        assert!(registration.id.starts_with("api-"));
    }

    #[test]
    fn every_problem_is_listed() {
        let body = r#"{"id":"","name":"a\nb","address":"nowhere","ttl":"soon","weight":0}"#;
        assert_eq!(problems_of(body), ["id", "name", "address", "weight", "ttl"]);
        let body = r#"{"adress":"h:1","id":7,"ttl":30,"weight":-1,"tags":["a",1],"metadata":[]}"#;
        let wrong = ["adress", "id", "name", "address", "weight", "ttl", "metadata", "tags"];
        assert_eq!(problems_of(body), wrong);
        assert_eq!(problems_of(r#"["a","api","h:1"]"#)[0], "", "a list is no instance");
    }

    #[test]
    fn where_a_service_listens_is_no_address_to_register() {
        for address in ["0.0.0.0:80", "[::]:80", "[0:0::0]:80", "[::ffff:0.0.0.0]:80"] {
            assert_eq!(problems_of(&format!(r#"{{"name":"a","address":"{address}"}}"#)), ["address"]);
        }
    }

    #[test]
    fn a_life_has_bounds() {
        for (ttl, good) in
            [("0s", true), ("1s", true), ("24h", true), ("10ms", false), ("25h", false), ("-1s", false)]
        {
            let body = format!(r#"{{"name":"a","address":"h:1","ttl":"{ttl}"}}"#);
            assert_eq!(problems_of(&body).is_empty(), good, "{ttl}");
        }
    }
}
