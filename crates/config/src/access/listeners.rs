//! Compares the protections that listeners provide by themselves.

use std::{collections::BTreeSet, net::IpAddr, path::PathBuf};

use super::{
    addresses::Addresses,
    conditions::includes_hosts,
    counterparts::Counterparts,
    credentials::{client_ca_files, client_cas},
    opening::{Loss, Opening, Subject},
};
use crate::document::{ClientAuth, Document, HostPattern, Listener, Match, PolicyKind, ServerName};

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

/// Returns the entry of `server_names` that applies to `host`.
fn server_name_for<'a>(listener: &'a Listener, host: &HostPattern) -> Option<&'a ServerName> {
    let names =
        listener.server_names.iter().filter(|name| includes_hosts((&name.host, false), (host, false)));
    names.max_by_key(|name| (name.host == *host, name.host.to_string().len()))
}

/// Returns one host for each case in which two versions of a listener can differ.
fn distinct_hosts<'a>(old: &'a Listener, new: &'a Listener) -> impl Iterator<Item = &'a HostPattern> {
    let names = [old, new].into_iter().flat_map(|own| &own.server_names);
    let has_changed = old.server_names != new.server_names || old.tls != new.tls;
    names.map(|name| &name.host).chain([&HostPattern::Any]).filter(move |_| has_changed)
}

/// Returns the CAs of which the clients of `host` must have a certificate.
fn required_client_cas<'a>(listener: &'a Listener, host: &HostPattern) -> Option<&'a PathBuf> {
    let (client_auth, file) = match server_name_for(listener, host) {
        Some(name) => name.tls.as_ref().map(|tls| (tls.client_auth, &tls.client_ca_file)),
        None => listener.tls.as_ref().map(|tls| (tls.client_auth, &tls.client_ca_file)),
    }?;
    file.as_ref().filter(|_| client_auth == ClientAuth::Required)
}

pub(super) fn requires_certificate(listener: &Listener, host: &HostPattern) -> bool {
    required_client_cas(listener, host).is_some()
}

/// Compares the certificates that a host of `old` and a host of `new` require. CAs that `old` does not know are like a new key.
fn client_auth_loss(
    (old, old_host): (&Listener, &HostPattern),
    (new, new_host): (&Listener, &HostPattern),
) -> Option<Loss> {
    let former = required_client_cas(old, old_host)?;
    let Some(file) = required_client_cas(new, new_host) else { return Some(Loss::Removed) };
    (file != former && client_ca_files(old).any(|known| known == file))
        .then_some(Loss::Relaxed("client_ca_file"))
}

/// Returns an opening if, for some host, `new` accepts clients without a certificate or the clients of another host.
pub(super) fn lost_client_auth(name: &str, old: &Listener, new: &Listener) -> Option<Opening> {
    let loss =
        distinct_hosts(old, new).filter_map(|host| client_auth_loss((old, host), (new, host))).min()?;
    Some(Opening::new(Subject::Listener(name.to_owned()), CLIENT_AUTH_KEY, loss))
}

/// Returns the routes that move from a host for which a listener requires a client certificate to a host that accepts other clients.
pub(super) fn routes_that_leave_client_auth(before: &Document, after: &Document) -> Vec<Opening> {
    let mut openings = Vec::new();
    for (name, listener) in
        after.listeners.iter().filter(|(_, own)| own.is_http() && !own.server_names.is_empty())
    {
        let Some(former) = predecessor(before, name, listener) else { continue };
        let mut successors = Counterparts::new(before, after);
        for old in before.routes.iter().filter(|old| {
            old.is_on(former) && requires_certificate(&before.listeners[former], &old.matches.host)
        }) {
            let moved = successors
                .of(old)
                .into_iter()
                .filter(|new| new.is_on(name) && new.matches.host != old.matches.host);
            let losses = moved.filter_map(|new| {
                client_auth_loss(
                    (&before.listeners[former], &old.matches.host),
                    (listener, &new.matches.host),
                )
            });
            openings.extend(
                losses.map(|loss| Opening::new(Subject::Route(old.name.clone()), CLIENT_AUTH_KEY, loss)),
            );
        }
        openings.extend(successors.is_exhausted().then(Opening::unknown));
    }
    openings
}

/// Returns a test of whether `new` forwards whole connections for some of the hosts of a route, where `old` did not. Returns `None`
/// if that holds for no host.
pub(super) fn newly_forwarded_hosts<'a>(
    old: &'a Listener,
    new: &'a Listener,
) -> Option<impl Fn(&Match) -> bool + 'a> {
    let is_new = move |host: &HostPattern| {
        [old, new].map(|own| server_name_for(own, host).is_some_and(|name| !name.split.is_empty()))
            == [false, true]
    };
    let hosts: Vec<_> = distinct_hosts(old, new).filter(|host| is_new(host)).collect();
    (!hosts.is_empty()).then_some(move |route: &Match| {
        is_new(&route.host) || hosts.iter().any(|host| includes_hosts(route.hosts(), (host, false)))
    })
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
