//! `/v1/services/{name}/instances`: replaces a service's instance set in one step.

use std::collections::BTreeMap;

use gogate_api::{self as api, SET_INSTANCES_MAX};
use gogate_cluster::state::{Command, INSTANCE_SETS_SINCE, InstanceSet, Outcome, SetMember, State};
use gogate_control::state_memory::{for_instance, for_record};

use super::registry::{
    check_may_register_address, metadata_with_zone, validate_address, validate_labels, validate_service_name,
    validate_weight,
};
use crate::{
    call::{
        TEXT_BYTES_MAX, audit::AuditSubject, body::Fields, invocation::Invocation, once::IdempotencyKey,
        query::time_left,
    },
    error::ApiError,
    resources::common::{
        outcome_to_error, required_format::require_format, state_growth::check_state_growth,
    },
    response::{Response, with_index_header},
};

/// Maximum size of a request in bytes. It keeps the command within one log entry.
pub(crate) const BODY_BYTES_MAX: usize = 2 << 20;

/// `PUT /v1/services/{name}/instances`. `fields` contains the problems that were found while decoding the request.
pub(crate) async fn replace(
    call: Invocation<'_>,
    name: &str,
    request: api::InstanceSet,
    fields: Fields,
    once: Option<IdempotencyKey>,
) -> Result<api::SetReplacement, ApiError> {
    let Invocation { context, caller, deadline, .. } = call;
    caller.check_may_change_service(name)?;
    let set = validate(name, request, fields)?;
    if caller.is_limited() {
        set.members
            .keys()
            .try_for_each(|address| check_may_register_address(context, caller, name, address))?;
    }
    if context.cluster.read(State::format) < INSTANCE_SETS_SINCE {
        require_format(call, INSTANCE_SETS_SINCE, "instance sets").await?;
    }
    check_state_growth(context, |state| {
        let before =
            state.registry().of_service(name).take(SET_INSTANCES_MAX).map(|own| for_instance(own)).sum();
        set.members
            .values()
            .map(|member| for_record(&member.metadata, &member.tags))
            .sum::<usize>()
            .saturating_sub(before)
    })
    .await?;
    // Propose even a set that equals the stored set. An earlier call that timed out may still be in the log, and would
    // otherwise overwrite this one.
    let command = Command::ReplaceInstances { set, registrar: caller.registration_quota(true) };
    match context.cluster.propose(IdempotencyKey::wrap_command(once, command), time_left(deadline)).await? {
        Outcome::InstancesReplaced { registered, removed, index } => {
            Ok(api::SetReplacement { registered, removed, index })
        }
        outcome => Err(outcome_to_error(outcome)),
    }
}

/// Adds the `X-Gogate-Index` header to the response, and summarizes the change for the audit log.
pub(crate) fn add_index_and_audit_subject(mut response: Response, result: &api::SetReplacement) -> Response {
    let api::SetReplacement { registered, removed, index } = result;
    response.extensions_mut().insert(AuditSubject(format!("{registered} registered, {removed} removed")));
    with_index_header(response, *index)
}

fn validate(name: &str, request: api::InstanceSet, mut fields: Fields) -> Result<InstanceSet, ApiError> {
    validate_service_name(&mut fields, name);
    if request.instances.len() > SET_INSTANCES_MAX {
        let problem = format!("has {} items, more than {SET_INSTANCES_MAX}", request.instances.len());
        fields.add_problem("instances", problem, "divide the instances among several services");
    }
    fields.into_result()?;
    let (mut set, mut fields) =
        (InstanceSet { name: name.into(), members: BTreeMap::new() }, Fields::default());
    for (index, member) in request.instances.into_iter().enumerate() {
        fields.within_item("instances", index, |item| add_member(&mut set, member, item));
    }
    fields.into_result().map(|()| set)
}

/// Adds a member to the set, or records its problems. An exact duplicate is ignored.
fn add_member(set: &mut InstanceSet, member: api::SetMember, fields: &mut Fields) {
    let (metadata, tags) =
        (metadata_with_zone(fields, member.metadata, member.zone), member.tags.unwrap_or_default());
    validate_labels(fields, &metadata, &tags);
    let (address, weight) =
        (validate_address(fields, &member.address), validate_weight(fields, member.weight));
    let (Some(address), Some(weight)) = (address, weight) else { return };
    let member = SetMember { weight, metadata, tags };
    if set.member_id(&address).len() > TEXT_BYTES_MAX {
        let problem = format!("makes the instance's id longer than {TEXT_BYTES_MAX} bytes");
        fields.add_problem("address", problem, "use a shorter host name or service name");
    } else if set.members.get(&address).is_some_and(|earlier| *earlier != member) {
        fields.add_problem(
            "address",
            format!("`{address}` is listed twice with different settings"),
            "list it once",
        );
    } else {
        set.members.insert(address, member);
    }
}
