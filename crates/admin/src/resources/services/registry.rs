//! `/v1/services`: registers, lists and deregisters instances, and accepts their heartbeats.
//!
//! Registrations are validated and bounded in size before they are proposed. A heartbeat is acknowledged by
//! the leader and needs no log entry of its own. A blocking query waits no longer than the caller specified.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use gogate_api as api;
use gogate_cluster::state::{Command, Instance, Outcome, Refusal, Registration, State, ZONE_KEY};
use gogate_config::{check_name, parse_duration, problem::shown, reach};
use gogate_control::{
    heartbeats::Renewal,
    state_memory::{for_instance, for_record},
    watch::{Event, Form, Notification, Watcher},
};
use http::{HeaderValue, StatusCode};

use super::{
    instance_warnings, instances,
    page::{Page, PageRequest},
};
use crate::{
    auth::Caller,
    call::{
        Request, TEXT_BYTES_MAX, audit::AuditSubject, body::Fields, invocation::Invocation,
        once::IdempotencyKey, query::time_left,
    },
    context::Context,
    error::ApiError,
    resources::common::{outcome_to_error, state_growth::check_state_growth},
    response::{Response, json, with_index_header},
    work::acquire_full_scan_permit,
};

/// Maximum size of a registration body in bytes.
pub(crate) const BODY_BYTES_MAX: usize = 64 << 10;

/// Maximum number of tags, and of metadata entries, per instance.
const TAGS_OR_METADATA_ENTRIES_MAX: usize = 64;

/// Default time that a blocking query waits for a change.
const BLOCKING_QUERY_WAIT_DEFAULT: Duration = Duration::from_secs(30);

/// Maximum time that a blocking query waits for a change.
pub(crate) const BLOCKING_QUERY_WAIT_MAX: Duration = Duration::from_secs(600);

/// Default time after which an instance without heartbeats expires.
const TTL_DEFAULT: Duration = Duration::from_secs(30);

const TTL_MAX: Duration = Duration::from_secs(24 * 3600);

/// Minimum TTL. With a shorter TTL, one heartbeat per second would not keep an instance alive.
const TTL_MIN: Duration = Duration::from_secs(1);

/// The first storage format version that supports registrations with per-token quotas.
const MIN_STORAGE_FORMAT_FOR_TOKEN_QUOTAS: u8 = 5;

/// The first storage format version that can atomically deregister an instance only if it has not been
/// registered again.
const MIN_STORAGE_FORMAT_FOR_CONDITIONAL_DEREGISTER: u8 = 6;

/// An existing instance that a caller with limited permissions is allowed to change.
pub(crate) struct OwnedInstance {
    pub(crate) instance: Arc<Instance>,
    /// Whether nodes must check the instance's address against forbidden addresses, such as loopback, before
    /// connecting.
    pub(crate) is_checked: bool,
}

/// The result of a registration.
pub(crate) struct RegisteredInstance {
    pub(crate) instance: Arc<Instance>,
    pub(crate) created: bool,
    pub(crate) expires_in_ms: Option<u64>,
}

impl RegisteredInstance {
    /// Adds the `X-Gogate-Index` header to the response, and names the instance for the audit log.
    pub(crate) fn add_index_and_audit_subject(&self, mut response: Response) -> Response {
        response
            .extensions_mut()
            .insert(AuditSubject(format!("{} of {}", self.instance.id, self.instance.name)));
        with_index_header(response, self.instance.epoch)
    }
}

/// `POST /v1/services`. `fields` contains the problems that were found while decoding the request.
pub(crate) async fn register(
    call: Invocation<'_>,
    request: api::Registration,
    fields: Fields,
    once: Option<IdempotencyKey>,
) -> Result<RegisteredInstance, ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    let registration = validate_registration(request, fields, once.as_ref())?;
    caller.check_may_change_service(&registration.name)?;
    let was = authorize_instance_change(context, caller, &registration.id, time_left(deadline)).await?;
    let command = registration_command(context, caller, registration, was).await?;
    match context.cluster.propose(IdempotencyKey::wrap_command(once, command), time_left(deadline)).await? {
        Outcome::Registered { instance, created, expires_in_ms } => {
            Ok(RegisteredInstance { instance, created, expires_in_ms })
        }
        outcome => Err(outcome_to_error(outcome)),
    }
}

/// Builds the Raft command that registers an instance for `caller`. `was` is the existing instance with the
/// same id.
///
/// A caller with a restricted token must not register a forbidden address, such as loopback, because the
/// server there may trust requests from the gateway. Such an address is accepted only if the service allows
/// it, if the caller renews an existing registration, or if the address was registered under an older
/// release.
pub(crate) async fn registration_command(
    context: &Context,
    caller: &Caller,
    registration: Registration,
    was: Option<OwnedInstance>,
) -> Result<Command, ApiError> {
    check_state_growth(context, |state| {
        let before = state.registry().get(&registration.id).map_or(0, |own| for_instance(own));
        for_record(&registration.metadata, &registration.tags).saturating_sub(before)
    })
    .await?;
    if !caller.is_limited() {
        return Ok(Command::Register(registration));
    }
    let Registration { name, address, .. } = &registration;
    let renewed = was.filter(|was| (&was.instance.name, &was.instance.address) == (name, address));
    let is_checked = match (check_may_register_address(context, caller, name, address), renewed) {
        (Ok(()), _) => true,
        (Err(_), Some(was)) => was.is_checked,
        (Err(_), None) if context.cluster.read(|state| state.is_legacy_loopback(name, address)) => false,
        (Err(denied), None) => return Err(denied),
    };
    let knows_registrars = context.cluster.read(State::format) >= MIN_STORAGE_FORMAT_FOR_TOKEN_QUOTAS;
    Ok(match caller.registration_quota(is_checked).filter(|_| knows_registrars) {
        Some(registrar) => Command::RegisterLimited { registration, registrar },
        None => Command::Register(registration),
    })
}

/// Refuses an address that is forbidden to restricted tokens, unless the service `name` allows it.
pub(super) fn check_may_register_address(
    context: &Context,
    caller: &Caller,
    name: &str,
    address: &str,
) -> Result<(), ApiError> {
    match context.proxy.forbidden().reason(address) {
        Some(reason) if !context.proxy.table().allows_loopback(name) => Err(caller.permission_denied_error(&format!(
            "it may not register `{address}`, because {reason}, unless the service has `allow_loopback: true`"
        ))),
        _ => Ok(()),
    }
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
    let (page, wait) = (Page::new(page)?, wait.unwrap_or(BLOCKING_QUERY_WAIT_DEFAULT));
    // Subscribe before reading the state, so that no change is missed.
    let watcher = known.map(|_| context.watches.join(page.name.as_deref())).transpose()?;
    let watcher = watcher.map(|watcher| watcher.stale(stale));
    call.ensure_consistent().await?;
    let mut unchanged = None;
    if let Some((known, watcher)) = known.zip(watcher) {
        // Do not block if the client's index is higher than this node's after a linearizable read, because
        // that index must come from another cluster. With `stale`, this node may merely be lagging, so the
        // query blocks as usual.
        let foreign = !stale && known > context.cluster.read(State::index);
        if !foreign && !wait_for_change(watcher, known, page.tag.as_deref(), wait).await? {
            unchanged = Some(known);
        }
    }
    let permit = acquire_full_scan_permit().await;
    let (index, (instances, total)) = context.cluster.read(|state| (state.index(), page.select(state)));
    drop(permit);
    // If the blocking query timed out without a change, return the client's own index, so that the client can
    // see that nothing has changed.
    let index = unchanged.map_or(index, |known| known.min(index));
    let mut response = match form {
        Form::Grpc => instances::grpc_list_response(index, total, instances).await?,
        Form::Json => instances::json_list_response(instances),
    };
    response.headers_mut().insert("x-gogate-total", HeaderValue::from(total));
    Ok(with_index_header(response, index))
}

/// Waits up to `wait` for a change after the index `known`. Returns true if there was a change, or if a
/// change cannot be ruled out.
async fn wait_for_change(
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
                Notification::Leaderless => return Err(ApiError::no_leader_error()),
            }
        }
    };
    tokio::time::timeout(wait, happened).await.unwrap_or(Ok(false))
}

/// `GET /v1/services/{id}`
pub(crate) async fn get(request: Request<'_>) -> Result<Response, ApiError> {
    let (context, id) = (request.context, request.path_parameter()?);
    request.invocation.ensure_consistent().await?;
    let (index, found) = context.cluster.read(|state| {
        let found = state.registry().get(&id).cloned();
        (state.index(), found.map(|instance| (state.expires_in_ms(&id), instance)))
    });
    if found.is_none()
        && context.cluster.read(|state| state.registry().listed(&id).is_some_and(|own| own.is_lapsed))
    {
        return Err(ApiError::NotFound(format!(
            "the instance `{id}` has expired, and is retained because a report of its Consul check can restore it: \
             `gogate service deregister {id}` removes it"
        )));
    }
    let (expires_in_ms, instance) = found.ok_or_else(|| match context.published.services().contains(&*id) {
        true => ApiError::NotFound(format!(
            "`{id}` is the name of a service, not the id of an instance: `gogate service list {id}` shows its instances, and \
             `gogate backends {id}` all its endpoints"
        )),
        false => instance_not_found(&id),
    })?;
    let warning = instance_warnings::find(context, &instance, None);
    let shown = api::Instance { warning, ..instances::to_api_instance(&instance, expires_in_ms, None) };
    Ok(with_index_header(json(StatusCode::OK, &shown), index))
}

/// `DELETE /v1/services/{id}`. Returns the index of the change.
pub(crate) async fn deregister(call: Invocation<'_>, id: &str, epoch: Option<u64>) -> Result<u64, ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    authorize_instance_change(context, caller, id, time_left(deadline)).await?;
    let command = match epoch {
        None => Command::Deregister { id: id.into() },
        Some(epoch)
            if context.cluster.read(State::format) >= MIN_STORAGE_FORMAT_FOR_CONDITIONAL_DEREGISTER =>
        {
            Command::DeregisterEpoch { id: id.into(), epoch }
        }
        Some(epoch) => {
            // Older nodes do not support conditional deregistration, so check the registration's epoch first
            // and then deregister unconditionally. An instance that registers again between the two steps is
            // removed too.
            context.cluster.linearizable(time_left(deadline)).await?;
            context.cluster.read(|state| state.registry().registration(id, epoch).map(drop))?;
            Command::Deregister { id: id.into() }
        }
    };
    let meant = epoch.map(|epoch| epoch.to_string()).unwrap_or_default();
    let command = IdempotencyKey::wrap_command(call.idempotency_key(meant.as_bytes())?, command);
    match context.cluster.propose(command, time_left(deadline)).await? {
        Outcome::Deregistered { index } => Ok(index),
        outcome => Err(outcome_to_error(outcome)),
    }
}

/// `PUT /v1/services/{id}/heartbeat`
pub(crate) async fn heartbeat(
    call: Invocation<'_>,
    id: &str,
    epoch: Option<u64>,
) -> Result<api::Heartbeat, ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    // Ignore a stored registration that is older than the one (`epoch`) that the heartbeat is for. That
    // happens if this node's replica is lagging or a backup was restored.
    let is_older = |instance: &Instance| epoch.is_some_and(|epoch| instance.epoch < epoch);
    let lookup = || {
        let found = context.cluster.read(|state| Some((state.registry().get(id)?.clone(), state.index())));
        found.filter(|(instance, _)| !is_older(instance))
    };
    let mut seen = lookup();
    let (instance, index) = loop {
        if seen.is_none() {
            // Catch up with the leader before returning 404, because this node may be behind.
            context.cluster.linearizable(time_left(deadline)).await?;
            seen = lookup();
        }
        let (instance, index) = seen.ok_or_else(|| instance_not_found(id))?;
        caller.check_may_change_service(&instance.name)?;
        if epoch.is_some_and(|epoch| instance.epoch > epoch) {
            return Err(Refusal::Replaced { id: id.into(), epoch: instance.epoch }.into());
        }
        match context.heartbeats.renew(&instance, deadline).await? {
            Renewal::Lives => break (instance, index),
            // The leader no longer has this registration. Look the instance up again, because it may have a
            // newer registration that this node has not applied yet.
            Renewal::Gone => seen = None,
        }
    };
    let expires_in_ms = (instance.ttl_ms > 0).then_some(instance.ttl_ms);
    Ok(api::Heartbeat { epoch: instance.epoch, expires_in_ms, held_back: None, index })
}

/// For a token that is restricted to certain services, checks that the instance `id` belongs to one of them.
/// Returns the instance, or `None` if it does not exist or the token is unrestricted.
///
/// The check is not atomic with the caller's subsequent write, so different token holders should not share
/// instance ids.
pub(crate) async fn authorize_instance_change(
    context: &Context,
    caller: &Caller,
    id: &str,
    timeout: Duration,
) -> Result<Option<OwnedInstance>, ApiError> {
    if !caller.is_limited() {
        return Ok(None);
    }
    context.cluster.linearizable(timeout).await?;
    let found = context.cluster.read(|state| {
        // Include expired instances that can still be reactivated, so that another token cannot take over
        // their ids.
        let listed = state.registry().listed(id)?;
        Some(OwnedInstance { instance: listed.instance, is_checked: listed.is_checked })
    });
    if let Some(found) = &found {
        caller.check_may_change_service(&found.instance.name)?;
    }
    Ok(found)
}

pub(crate) fn instance_not_found(id: &str) -> ApiError {
    let problem = format!("no instance has the id `{id}`; it may have expired or been deregistered");
    ApiError::NotFound(format!("{problem}: `gogate service list` shows those that are there"))
}

/// Validates a registration and fills in its defaults. The error lists all problems, including those already in `fields`.
fn validate_registration(
    request: api::Registration,
    mut fields: Fields,
    once: Option<&IdempotencyKey>,
) -> Result<Registration, ApiError> {
    let api::Registration { name, address, id, ttl, weight, metadata, tags, zone } = request;
    let name = (!fields.has_problem("name")).then_some(name);
    let address = (!fields.has_problem("address")).then_some(address);
    let (metadata, tags) = (metadata_with_zone(&mut fields, metadata, zone), tags.unwrap_or_default());

    if let Some(id) = &id {
        validate_text_field(&mut fields, "id", id, false);
    }
    validate_labels(&mut fields, &metadata, &tags);
    if let Some(name) = &name {
        validate_service_name(&mut fields, name);
    }
    let address = address.and_then(|written| validate_address(&mut fields, &written));
    let weight = validate_weight(&mut fields, weight);
    let ttl = ttl.map_or(Some(TTL_DEFAULT), |written| {
        let ttl = parse_duration(&written).ok();
        let ttl = ttl.filter(|ttl| ttl.is_zero() || (TTL_MIN..=TTL_MAX).contains(ttl));
        if ttl.is_none() {
            let problem = format!("`{}` is not a valid TTL", shown(&written));
            fields.add_problem("ttl", problem, "use 1s to 24h, or 0s to never expire");
        }
        ttl
    });
    fields.into_result()?;
    let (Some(name), Some(address), Some(weight), Some(ttl)) = (name, address, weight, ttl) else {
        return Err(ApiError::Malformed("the body is not an instance".into()));
    };
    // Derive the id from the idempotency key, so that a retry on any node registers the same instance.
    let id = id.unwrap_or_else(|| {
        format!("{name}-{:016x}", once.map_or_else(rand::random::<u64>, IdempotencyKey::number))
    });
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    Ok(Registration { id: id.into(), name: name.into(), address, ttl_ms, weight, metadata, tags })
}

pub(super) fn validate_service_name(fields: &mut Fields, name: &str) {
    if let Err(rule) = check_name(name) {
        fields.add_problem("name", format!("`{}` cannot name a service", shown(name)), rule);
    }
}

/// Returns the metadata of an instance, including its zone.
pub(super) fn metadata_with_zone(
    fields: &mut Fields,
    metadata: Option<BTreeMap<String, String>>,
    zone: Option<String>,
) -> BTreeMap<String, String> {
    let mut metadata = metadata.unwrap_or_default();
    let Some(zone) = zone else { return metadata };
    if let Err(rule) = check_name(&zone) {
        fields.add_problem("zone", format!("`{}` cannot name a zone", shown(&zone)), rule);
    } else if metadata.insert(ZONE_KEY.to_owned(), zone.clone()).is_some_and(|other| other != zone) {
        fields.add_problem("zone", format!("`metadata.{ZONE_KEY}` names another zone"), "remove one of them");
    }
    metadata
}

pub(super) fn validate_labels(fields: &mut Fields, metadata: &BTreeMap<String, String>, tags: &[String]) {
    for (key, value) in metadata {
        validate_text_field(fields, "metadata", key, false);
        validate_text_field(fields, &format!("metadata.{}", shown(key)), value, true);
    }
    for tag in tags {
        validate_text_field(fields, "tags", tag, false);
    }
    if metadata.len() > TAGS_OR_METADATA_ENTRIES_MAX || tags.len() > TAGS_OR_METADATA_ENTRIES_MAX {
        fields.add_problem(
            "metadata",
            format!("more than {TAGS_OR_METADATA_ENTRIES_MAX} entries of metadata or tags"),
            "",
        );
    }
}

/// Returns the normalized address, or records a problem.
pub(super) fn validate_address(fields: &mut Fields, written: &str) -> Option<String> {
    match reach(written) {
        Ok(address) if is_unspecified(&address) => {
            let problem = format!("`{address}` says where a service listens, and not where others reach it");
            fields.add_problem("address", problem, "write the address of its machine, as in 10.0.0.5:9000");
            None
        }
        Ok(address) => Some(address),
        Err((problem, suggestion)) => {
            let usual = "write host:port, as in 10.0.0.5:9000 or [::1]:9000";
            fields.add_problem("address", problem, suggestion.as_deref().unwrap_or(usual));
            None
        }
    }
}

/// Returns the weight or its default, or records a problem.
pub(super) fn validate_weight(fields: &mut Fields, weight: Option<u32>) -> Option<u32> {
    let weight = weight.or(Some(1)).filter(|weight| (1..=65535).contains(weight));
    if weight.is_none() {
        fields.add_problem("weight", "is not a valid weight".into(), "use 1 to 65535");
    }
    weight
}

/// Returns whether the address is `0.0.0.0` or `::`, which each node would treat as its own machine.
pub(crate) fn is_unspecified(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().to_canonical().is_unspecified())
}

fn validate_text_field(fields: &mut Fields, path: &str, value: &str, may_be_empty: bool) {
    if value.len() > TEXT_BYTES_MAX {
        fields.add_problem(path, format!("has {} bytes, more than {TEXT_BYTES_MAX}", value.len()), "");
    } else if value.chars().any(char::is_control) || (value.is_empty() && !may_be_empty) {
        fields.add_problem(path, "is empty or has control characters".into(), "use printable characters");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registration(body: &[u8]) -> Result<Registration, ApiError> {
        Fields::from_json(body).and_then(|(request, fields)| validate_registration(request, fields, None))
    }

    #[track_caller]
    fn invalid_fields(body: &str) -> Vec<String> {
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
    fn validation_reports_every_invalid_field() {
        let body = r#"{"id":"","name":"a\nb","address":"nowhere","ttl":"soon","weight":0}"#;
        assert_eq!(invalid_fields(body), ["id", "name", "address", "weight", "ttl"]);
        let body = r#"{"adress":"h:1","id":7,"ttl":30,"weight":-1,"tags":["a",1],"metadata":[]}"#;
        let wrong = ["adress", "name", "address", "id", "ttl", "weight", "metadata", "tags"];
        assert_eq!(invalid_fields(body), wrong);
        assert_eq!(invalid_fields(r#"["a","api","h:1"]"#)[0], "", "a JSON array must be rejected");
    }

    #[test]
    fn an_unspecified_address_is_rejected() {
        for address in ["0.0.0.0:80", "[::]:80", "[0:0::0]:80", "[::ffff:0.0.0.0]:80"] {
            assert_eq!(invalid_fields(&format!(r#"{{"name":"a","address":"{address}"}}"#)), ["address"]);
        }
    }

    #[test]
    fn a_ttl_outside_its_range_is_rejected() {
        for (ttl, good) in
            [("0s", true), ("1s", true), ("24h", true), ("10ms", false), ("25h", false), ("-1s", false)]
        {
            let body = format!(r#"{{"name":"a","address":"h:1","ttl":"{ttl}"}}"#);
            assert_eq!(invalid_fields(&body).is_empty(), good, "{ttl}");
        }
    }
}
