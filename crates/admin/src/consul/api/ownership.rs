//! Decides which Consul agent a call comes from, and which instances that agent lists.

use gogate_cluster::state::{Agent, InstanceHealth, Ownership};

use crate::{
    auth::Caller, consul::host_and_port, context::Context, resources::services::registry::is_unspecified,
};

/// The prefix of the ids that Nomad registers.
const NOMAD_ID_PREFIX: &str = "_nomad-";

pub(super) fn callers_agent(context: &Context, caller: &Caller) -> Agent {
    Agent::Client { node: context.node.clone(), host: callers_host(context, caller) }
}

/// Returns the host at which other machines reach the caller. For a caller on loopback, this is the node's
/// own host.
pub(super) fn callers_host(context: &Context, caller: &Caller) -> String {
    let from = caller.address();
    if !from.is_loopback() {
        return from.to_string();
    }
    let status = context.cluster.status();
    let own = status.members.iter().find(|member| member.id == status.node && !is_unspecified(&member.peer));
    own.map_or_else(|| from.to_string(), |own| host_and_port(&own.peer).0.to_owned())
}

/// Returns whether an instance belongs to a machine at another node, although the caller's machine has registered the same id. The
/// caller then means its own instance, which was removed.
pub(super) fn is_foreign_namesake(context: &Context, listed: &InstanceHealth, caller: &Agent) -> bool {
    let Agent::Client { host, .. } = caller else { return false };
    listed.ownership(caller) == Ownership::Foreign
        && context.views.consul_registrants.has_registered(host, listed.plain_id(&listed.instance.id))
}

/// Like [`is_foreign_namesake`], but also returns true if the caller's machine has registered a check with the id `check`.
pub(super) fn is_foreign_check(
    context: &Context,
    listed: &InstanceHealth,
    check: &str,
    caller: &Agent,
) -> bool {
    let Agent::Client { host, .. } = caller else { return false };
    is_foreign_namesake(context, listed, caller)
        || (listed.ownership(caller) == Ownership::Foreign
            && context.views.consul_registrants.has_registered_check(host, listed.plain_id(check)))
}

/// Records the ids of the instance and its checks for the caller's machine, if that machine has registered the instance.
/// This node may not have seen the registration, because it has restarted since or the caller used another node.
pub(super) fn remember_own_instance(context: &Context, listed: &InstanceHealth, caller: &Agent) {
    let owner = listed.consul().and_then(|details| details.agent.as_ref());
    if let (Agent::Client { host, .. }, Some(Agent::Client { host: owners_host, .. })) = (caller, owner)
        && host == owners_host
    {
        context.views.consul_registrants.record(host, listed.plain_id(&listed.instance.id));
        for check in listed.checks() {
            context.views.consul_registrants.record_check(host, listed.plain_id(&check.definition.id));
        }
    }
}

/// Returns whether `agent/services` and similar calls list the instance for `caller`.
pub(super) fn is_listed_for(listed: &InstanceHealth, caller: &Agent) -> bool {
    // Nomad deregisters every such id that it does not run, and several of its machines may share one node.
    let is_nomads = listed.instance.id.starts_with(NOMAD_ID_PREFIX);
    listed.ownership(caller) >= if is_nomads { Ownership::SameMachine } else { Ownership::Unowned }
}
