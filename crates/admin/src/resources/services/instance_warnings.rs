//! Finds the reasons why a registered instance may not get the requests that its owner expects.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use gogate_cluster::state::{HoldReason, Instance};
use gogate_config::problem::nearest;

use crate::context::Context;

/// Maximum number of service names that are compared with an unused name, which bounds the cost of a registration.
const SUGGESTION_CANDIDATES_MAX: usize = 200;

/// Returns all warnings as one text. `registrant` is the client that has just registered the instance.
pub(crate) fn find(context: &Context, instance: &Instance, registrant: Option<IpAddr>) -> Option<String> {
    let warnings = [
        unused_service(context, &instance.name),
        foreign_loopback(context, instance, registrant),
        ignored_weight(context, instance),
        lost_address(instance),
        registrant.and_then(|_| shared_address(context, &instance.name, &instance.address)),
    ];
    warnings.into_iter().flatten().reduce(|all, next| format!("{all}. Also, {next}"))
}

/// Logs the warning about a shared address for a client of Consul's API, whose responses cannot carry warnings.
pub(crate) async fn log_shared_address(
    context: &Context,
    id: &str,
    name: &str,
    address: &str,
    timeout: Duration,
) {
    if shared_address(context, name, address).is_none() {
        return;
    }
    // The warning depends on the effect of the registration, which a follower may not have applied yet. Ignore a failure,
    // because the registration has succeeded.
    let _ = context.cluster.linearizable(timeout).await;
    if let Some(problem) = shared_address(context, name, address) {
        tracing::warn!(%id, problem, "a new instance has the address of another service's instance");
    }
}

/// Returns a warning if the instance has lost its address, and sends no heartbeats that would return the address to it.
fn lost_address(instance: &Instance) -> Option<String> {
    let has_lost_address = instance.held.is_some_and(|hold| hold.reason == HoldReason::AddressTaken);
    (has_lost_address && instance.ttl_ms == 0).then(|| lost_address_warning(instance))
}

fn lost_address_warning(Instance { id, name, .. }: &Instance) -> String {
    format!(
        "the instance `{id}` of `{name}` gets no requests, because another service registered its address while its check was \
         failing; if both services run there, run `gogate service enable {id}`"
    )
}

/// Returns a warning if the gateway document has services, but none called `name`.
fn unused_service(context: &Context, name: &str) -> Option<String> {
    let known = context.published.services();
    if known.is_empty() || known.contains(name) {
        return None;
    }
    let declared = known.iter().map(String::as_str).filter(|own| gogate_config::written_name(own) == *own);
    let similar = nearest(name, declared.take(SUGGESTION_CANDIDATES_MAX));
    let suggestion = similar.map(|similar| format!("; did you mean `{similar}`?")).unwrap_or_default();
    Some(format!(
        "no service or route of the gateway document uses `{name}`, so the instance gets no requests{suggestion}"
    ))
}

/// A service with `allow_loopback` is exempt, because it is meant to run beside every node.
fn foreign_loopback(context: &Context, instance: &Instance, registrant: Option<IpAddr>) -> Option<String> {
    if remote_host(&instance.address).is_some() || context.proxy.table().allows_loopback(&instance.name) {
        return None;
    }
    let members = context.cluster.status().members;
    spans_machines(members.iter().map(|member| member.peer.as_str()), registrant).then(|| {
        format!(
            "`{}` is a loopback address, at which each node reaches only its own machine or container; register an address that \
             all nodes can reach",
            instance.address
        )
    })
}

/// Returns whether the nodes at `peers` and the registering client are on more than one machine.
fn spans_machines<'a>(peers: impl Iterator<Item = &'a str>, registrant: Option<IpAddr>) -> bool {
    peers.map(remote_host).collect::<BTreeSet<_>>().len() > 1
        || registrant.is_some_and(|client| !client.to_canonical().is_loopback())
}

/// An instance without a TTL sends no heartbeats, so the cluster cannot know whether it shares a process with the new instance or has
/// left its address to that instance.
fn shared_address(context: &Context, name: &str, address: &str) -> Option<String> {
    let other =
        context.cluster.read(|state| state.registry().neighbour_without_ttl(name, address).cloned())?;
    let excluded =
        context.cluster.read(|state| state.registry().excluded_neighbour_without_ttl(name, address).cloned());
    if let Some(excluded) = excluded {
        return Some(lost_address_warning(&excluded));
    }
    Some(format!(
        "the instance `{}` of `{}` has the same address and no TTL; deregister it if it has stopped, or its requests will reach this instance",
        other.id, other.name
    ))
}

fn ignored_weight(context: &Context, instance: &Instance) -> Option<String> {
    (instance.weight != 1 && context.proxy.table().ignores_weights(&instance.name)).then(|| {
        format!("the weight has no effect with `round_robin`; give the service `{}` balance: weighted_round_robin", instance.name)
    })
}

/// Returns the host of an address, or `None` if that is the local machine.
fn remote_host(address: &str) -> Option<&str> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let is_loopback =
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback());
    (!is_loopback && host != "localhost" && !host.ends_with(".localhost")).then_some(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loopback_address_is_foreign_only_if_several_machines_are_involved() {
        for (peers, registrant, expected) in [
            (["127.0.0.1:7071", "localhost:7072"], "127.0.0.1", false),
            (["10.0.0.1:7071", "10.0.0.1:7072"], "::ffff:127.0.0.1", false),
            (["n1:7071", "n2:7071"], "127.0.0.1", true),
            (["127.0.0.1:7071", "[::1]:7072"], "10.0.0.9", true),
        ] {
            assert_eq!(
                spans_machines(peers.into_iter(), registrant.parse().ok()),
                expected,
                "{peers:?} {registrant}"
            );
        }
    }
}
