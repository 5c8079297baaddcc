//! Compares the protections that listeners provide by themselves.

use std::{collections::BTreeSet, net::IpAddr};

use super::{
    addresses::Addresses,
    conditions::includes_hosts,
    credentials::client_cas,
    opening::{Loss, Opening, Subject},
};
use crate::document::{ClientAuth, Document, HostPattern, Listener, PolicyKind};

pub(super) const CLIENT_AUTH_KEY: &str = "client_auth";

/// Returns the name of the listener in `before` whose clients a new listener receives. The port decides, and otherwise the name.
pub(super) fn predecessor<'a>(before: &'a Document, name: &str, new: &Listener) -> Option<&'a str> {
    let closeness = |own: &str, old: &Listener| {
        (old.address == new.address, old.address.port() == new.address.port(), own == name)
    };
    let all = before.listeners.iter().filter(|(_, old)| old.is_udp() == new.is_udp());
    let (closest, name) = all.map(|(own, old)| (closeness(own, old), own)).max()?;
    (closest != (false, false, false)).then_some(name)
}

pub(super) fn requires_certificate(listener: &Listener, host: &HostPattern) -> bool {
    let names =
        listener.server_names.iter().filter(|name| includes_hosts((&name.host, false), (host, false)));
    let closest = names.max_by_key(|name| (name.host == *host, name.host.to_string().len()));
    let required = match closest {
        Some(name) => name.tls.as_ref().map(|tls| tls.client_auth),
        None => listener.tls.as_ref().map(|tls| tls.client_auth),
    };
    required == Some(ClientAuth::Required)
}

/// Returns an opening if `new` accepts clients without a certificate for a host for which `old` did not.
pub(super) fn lost_client_auth(name: &str, old: &Listener, new: &Listener) -> Option<Opening> {
    let mut hosts =
        old.server_names.iter().chain(&new.server_names).map(|name| &name.host).chain([&HostPattern::Any]);
    let is_lost = hosts.any(|host| requires_certificate(old, host) && !requires_certificate(new, host));
    is_lost.then(|| Opening::new(Subject::Listener(name.to_owned()), CLIENT_AUTH_KEY, Loss::Removed))
}

/// The clients that can connect to a listener, from the fewest to the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Exposure {
    Loopback,
    PrivateInterface,
    PublicInterface,
    AllInterfaces,
}

pub(super) fn exposure(listener: &Listener) -> Exposure {
    match listener.address.ip().to_canonical() {
        ip if ip.is_loopback() => Exposure::Loopback,
        ip if ip.is_unspecified() => Exposure::AllInterfaces,
        IpAddr::V4(ip) if ip.is_private() || ip.is_link_local() => Exposure::PrivateInterface,
        IpAddr::V6(ip) if ip.is_unique_local() || ip.is_unicast_link_local() => Exposure::PrivateInterface,
        _ => Exposure::PublicInterface,
    }
}

/// Returns an opening if a listener becomes more exposed, or moves to an equally exposed interface, which may have other clients.
pub(super) fn widened_address(name: &str, old: &Listener, new: &Listener) -> Option<Opening> {
    let is_widened = match exposure(new) {
        own @ (Exposure::Loopback | Exposure::AllInterfaces) => own > exposure(old),
        own => own >= exposure(old) && old.address.ip() != new.address.ip(),
    };
    is_widened.then(|| Opening::new(Subject::Listener(name.to_owned()), "address", Loss::Reach))
}

/// Returns an opening for each port that `active` has closed to other machines since `base`, and that `next` opens again.
pub(super) fn reopened_ports(base: &Document, active: &Document, next: &Document) -> Vec<Opening> {
    let reopened = next.listeners.iter().filter(|(name, own)| {
        exposure(own) > Exposure::Loopback
            && predecessor(base, name, own).is_some()
            && predecessor(active, name, own).is_none()
    });
    reopened
        .map(|(name, _)| Opening::new(Subject::Listener(name.clone()), "address", Loss::Reopened))
        .collect()
}

/// Returns an opening for each further CA of a listener that already verified its clients.
pub(super) fn added_client_cas(name: &str, old: &Listener, new: &Listener) -> Vec<Opening> {
    let known: BTreeSet<_> = client_cas(old).collect();
    let added = client_cas(new).filter(|own| !known.is_empty() && !known.contains(own));
    added
        .map(|own| Opening::new(Subject::Listener(name.to_owned()), CLIENT_AUTH_KEY, Loss::Credential(own)))
        .collect()
}

/// Returns the openings that result if policies see other client addresses. A further trusted proxy can claim any address, and all
/// clients of a proxy that is no longer trusted get the address of that proxy.
pub(super) fn changed_trusted_proxies(before: &Document, after: &Document) -> Vec<Opening> {
    let kinds = before.policies.values().flat_map(|policy| &policy.kinds);
    let mut checks =
        kinds.filter(|kind| matches!(kind, PolicyKind::IpAllow(_) | PolicyKind::IpDeny(_))).peekable();
    if before.trusted_proxies == after.trusted_proxies || checks.peek().is_none() {
        return Vec::new();
    }
    let [old, new] =
        [before, after].map(|own| Addresses::of(own.trusted_proxies.iter().map(|proxy| &proxy.address)));
    let (added, removed) = (new.without(&old), old.without(&new));
    let admits_removed = checks.any(|kind| match kind {
        PolicyKind::IpAllow(networks) => removed.without(&Addresses::of(networks)) != removed,
        _ => !removed.is_empty(),
    });
    let [old_forwarded, new_forwarded] = [(before, &removed), (after, &added)].map(|(own, unshared)| {
        let proxies = own.trusted_proxies.iter().filter(|proxy| {
            let sets = |header: &str| proxy.sets.iter().flatten().any(|name| name == header);
            sets("forwarded") && !sets("x-forwarded-for")
        });
        Addresses::of(proxies.map(|proxy| &proxy.address)).without(unshared)
    });
    let losses = [
        (!added.is_empty()).then_some(Loss::Addresses(added)),
        admits_removed.then_some(Loss::Reach),
        (old_forwarded != new_forwarded).then_some(Loss::Relaxed("sets")),
    ];
    losses
        .into_iter()
        .flatten()
        .map(|loss| Opening::new(Subject::Document, "trusted_proxies", loss))
        .collect()
}
