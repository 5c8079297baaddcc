//! Compares the protections that listeners provide by themselves.

use std::collections::BTreeSet;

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

/// Returns an opening if a listener leaves the loopback interface, or moves from one interface to all.
pub(super) fn widened_address(name: &str, old: &Listener, new: &Listener) -> Option<Opening> {
    let [old, new] =
        [old, new].map(|own| (!own.address.ip().is_loopback(), own.address.ip().is_unspecified()));
    (new > old).then(|| Opening::new(Subject::Listener(name.to_owned()), "address", Loss::Reach))
}

/// Returns an opening for each further CA of a listener that already verified its clients.
pub(super) fn added_client_cas(name: &str, old: &Listener, new: &Listener) -> Vec<Opening> {
    let known: BTreeSet<_> = client_cas(old).collect();
    let added = client_cas(new).filter(|own| !known.is_empty() && !known.contains(own));
    added
        .map(|own| Opening::new(Subject::Listener(name.to_owned()), CLIENT_AUTH_KEY, Loss::Credential(own)))
        .collect()
}

/// Returns an opening if further proxies are trusted, because they can claim any address that a policy allows.
pub(super) fn added_trusted_proxies(before: &Document, after: &Document) -> Option<Opening> {
    let [old, new] =
        [before, after].map(|own| Addresses::of(own.trusted_proxies.iter().map(|proxy| &proxy.address)));
    let mut kinds = before.policies.values().flat_map(|policy| &policy.kinds);
    let checks_addresses = kinds.any(|kind| matches!(kind, PolicyKind::IpAllow(_) | PolicyKind::IpDeny(_)));
    let added = Some(new.without(&old)).filter(|added| checks_addresses && !added.is_empty())?;
    Some(Opening::new(Subject::Document, "trusted_proxies", Loss::Addresses(added)))
}
