//! The write calls of Consul's catalog API, for machines without an agent such as a managed database.
//!
//! Nothing runs the checks of such a machine. Each check keeps its status until a later registration updates or replaces it.

use std::sync::Arc;

use gogate_cluster::state::{
    Agent, CheckChange, CheckDefinition, CheckKind, CheckStatus, Command, InstanceHealth, NewCheck,
    Ownership, Registration, STATIC_CHECK_TTL_MS,
};

use super::{
    agent::{BODY_BYTES_MAX, WriteRequest},
    registration::{self, Object, ParsedService, invalid_field},
    shapes::node_name,
};
use crate::{
    call::{Request, TEXT_BYTES_MAX, audit::AuditSubject, body::read_body, query::time_left},
    error::ApiError,
    response::{Response, json},
    work::acquire_full_scan_permit,
};

/// `PUT /v1/catalog/register`
pub(super) async fn register(request: Request<'_>) -> Result<Response, ApiError> {
    let write = WriteRequest::new(&request);
    let body = read_body(request.body, BODY_BYTES_MAX, write.deadline).await?;
    let parsed = registration::parse_json_object(&body)?;
    let entry = Object::new(&parsed);
    let (name, address) = (entry.required_text("Node")?, entry.required_text("Address")?);
    let service = entry.object_field("Service")?;
    let service = service
        .ok_or_else(|| invalid_field("Service", "is missing: gogate stores no nodes without services"))?;
    let (registration, mut details) = registration::parse_instance(service, "Service", address)?;
    let bodies = entry.check_bodies()?.into_iter().enumerate();
    let mut checks: Vec<NewCheck> = bodies
        .map(|(index, check)| static_check(check, &registration.id, index))
        .collect::<Result<_, _>>()?;
    let metadata = entry.string_map("NodeMeta")?;
    if write.caller.is_limited() && !metadata.is_empty() {
        return Err(invalid_field("NodeMeta", "requires a token with the role write"));
    }
    // A limited token may not describe a node, which the services of others can share.
    if !write.caller.is_limited() {
        details.tagged_addresses.node = entry.string_map("TaggedAddresses")?;
    }
    let agent = Agent::External { name: name.to_owned(), address: address.to_owned(), metadata };
    // A list of checks replaces all earlier ones, which is the only way to remove a check.
    if checks.len() == usize::from(entry.object_field("Check")?.is_some()) {
        let cluster = &write.context.cluster;
        cluster.linearizable(time_left(write.deadline)).await?;
        let previous = cluster.read(|state| state.registry().resolve_instance(&registration.id, &agent));
        if let Some(previous) = previous.filter(|listed| listed.ownership(&agent) == Ownership::SameMachine) {
            let update = checks.pop();
            checks = retained_checks(&previous, &registration);
            update.inspect(|update| merge_check(&mut checks, update, &registration.id));
        }
    }
    let subject = format!("{} of {} at {name}", registration.id, registration.name);
    write.register(ParsedService { registration, checks, details }, agent, false, &body).await?;
    Ok(success(subject))
}

/// `PUT /v1/catalog/deregister` removes one service of a node, or all of them.
pub(super) async fn deregister(request: Request<'_>) -> Result<Response, ApiError> {
    let write = WriteRequest::new(&request);
    let parsed =
        registration::parse_json_object(&read_body(request.body, BODY_BYTES_MAX, write.deadline).await?)?;
    let entry = Object::new(&parsed);
    let (node, id) = (entry.required_text("Node")?, entry.text("ServiceID", TEXT_BYTES_MAX)?);
    if id.is_none() && entry.text("CheckID", TEXT_BYTES_MAX)?.is_some() {
        return Err(invalid_field(
            "CheckID",
            "cannot be removed alone: register the service again with its other checks in `Checks`, or deregister the service",
        ));
    }
    let is_meant = |listed: &InstanceHealth| {
        node_name(listed) == node && id.is_none_or(|id| listed.plain_id(&listed.instance.id) == id)
    };
    let cluster = &write.context.cluster;
    cluster.linearizable(time_left(write.deadline)).await?;
    let permit = acquire_full_scan_permit().await;
    let found: Vec<_> = cluster.read(|state| state.registry().all_listed().filter(is_meant).collect());
    drop(permit);
    found.iter().try_for_each(|listed| write.caller.check_may_change_service(&listed.instance.name))?;
    for listed in found {
        // A refusal means that the instance has just been removed, which is what the caller wants.
        let change = CheckChange::Deregister { id: listed.instance.id.clone() };
        cluster.propose(Command::Check(change), time_left(write.deadline)).await?;
    }
    Ok(success(format!("{} at {node}", id.unwrap_or("all services"))))
}

/// Returns the id of an instance's check. Ids are generated, because those of TTL checks must be unique in the cluster.
fn check_id(instance: &str, index: usize) -> String {
    if index == 0 { format!("service:{instance}") } else { format!("service:{instance}:{}", index + 1) }
}

/// Parses a check. Without a `Name`, its `CheckID` becomes the name, by which a later update finds the check.
fn static_check(body: Object<'_>, instance: &str, index: usize) -> Result<NewCheck, ApiError> {
    let id = check_id(instance, index);
    let name = body.text("Name", TEXT_BYTES_MAX)?.or(body.text("CheckID", TEXT_BYTES_MAX)?);
    let definition = CheckDefinition {
        name: name.unwrap_or(&id).to_owned(),
        id: id.into(),
        notes: body.text("Notes", TEXT_BYTES_MAX)?.unwrap_or_default().to_owned(),
        kind: CheckKind::Ttl(STATIC_CHECK_TTL_MS),
        deregister_after_ms: None,
    };
    Ok(NewCheck { definition: Arc::new(definition), status: body.status()?.or(Some(CheckStatus::Critical)) })
}

/// Replaces the check that has the name of `update`, or adds `update`. A sole check is also replaced if either one has no name.
fn merge_check(checks: &mut Vec<NewCheck>, update: &NewCheck, instance: &str) {
    let has_no_name = |check: &NewCheck| check.definition.name == check_id(instance, 0);
    let index = match &checks[..] {
        [sole] if has_no_name(sole) || has_no_name(update) => 0,
        all => all.iter().position(|own| own.definition.name == update.definition.name).unwrap_or(all.len()),
    };
    let definition = CheckDefinition {
        id: check_id(instance, index).into(),
        ..CheckDefinition::clone(&update.definition)
    };
    let update = NewCheck { definition: Arc::new(definition), status: update.status };
    match checks.get_mut(index) {
        Some(replaced) => *replaced = update,
        None => checks.push(update),
    }
}

/// Returns the static checks of `previous`, for a registration that replaces it and has no list of checks.
fn retained_checks(previous: &InstanceHealth, registration: &Registration) -> Vec<NewCheck> {
    // The registry passes on a status only if the name and address are unchanged. Rely on that where possible, so that a
    // concurrent change of the status is not overwritten.
    let has_moved =
        previous.instance.name != registration.name || previous.instance.address != registration.address;
    let checks =
        previous.checks().iter().filter(|check| check.definition.ttl_ms() == Some(STATIC_CHECK_TTL_MS));
    checks
        .map(|check| {
            let id = previous.plain_id(&check.definition.id).into();
            let definition = Arc::new(CheckDefinition { id, ..CheckDefinition::clone(&check.definition) });
            NewCheck { definition, status: has_moved.then_some(check.status) }
        })
        .collect()
}

fn success(subject: String) -> Response {
    let mut response = json(http::StatusCode::OK, &true);
    response.extensions_mut().insert(AuditSubject(subject));
    response
}
