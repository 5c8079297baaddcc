//! The checks that a request must pass on one route, and what is lost if other checks replace them.

use super::{
    addresses::Addresses,
    conditions::has_exclusions,
    credentials::{credentials_of, fingerprints, relaxed_keys},
    files::serves_files,
    listeners::requires_certificate,
    opening::Loss,
};
use crate::document::{Document, PolicyKind, Route, SkipPath};

/// Each loss with the name of its policy.
pub(super) type Losses<'a> = Vec<(&'a str, Loss)>;

/// Everything that can refuse a request on one route.
pub(super) struct Protection<'a> {
    checks: Vec<Check<'a>>,
    /// The status with which the route refuses every request.
    refusal: Option<u16>,
    /// All authentication methods, including optional ones, each with the name of its policy.
    pub(super) methods: Vec<(&'a str, &'a PolicyKind)>,
}

/// One check, which a client passes by its address or by any of the authentication methods.
#[derive(PartialEq)]
struct Check<'a> {
    policy: &'a str,
    addresses: Addresses,
    /// Each method with the name of its own policy.
    methods: Vec<(&'a str, &'a PolicyKind)>,
}

/// Returns the status with which a route refuses all requests of clients.
pub(super) fn refusal_of(route: &Route) -> Option<u16> {
    if route.matches.is_internal() { Some(404) } else { route.refusal() }
}

/// Returns whether a route refuses some clients on any of its listeners, or limits them to some files.
pub(crate) fn is_protected(document: &Document, route: &Route) -> bool {
    let names = document.listeners.values().flat_map(|listener| &listener.policies).chain(&route.policies);
    let mut kinds = names.filter_map(|name| document.policies.get(name)).flat_map(|policy| &policy.kinds);
    let mut with_names = document.listeners.values().filter(|listener| !listener.server_names.is_empty());
    with_names.any(|listener| requires_certificate(listener, &route.matches.host))
        || serves_files(route)
        || refusal_of(route).is_some()
        || has_exclusions(&route.matches)
        || kinds.any(PolicyKind::restricts_access)
}

fn includes_path(outer: &SkipPath, inner: &SkipPath) -> bool {
    let (SkipPath::Exact(path) | SkipPath::Below(path)) = inner;
    outer == inner || (matches!(outer, SkipPath::Below(_)) && outer.matches(path))
}

impl<'a> Check<'a> {
    /// Returns `None` if the policy lets every client pass.
    fn new(policy: &'a str, kind: &'a PolicyKind, document: &'a Document) -> Option<Self> {
        let mut check = Self { policy, addresses: Addresses::default(), methods: Vec::new() };
        for (name, way) in kind.ways(policy, &document.policies) {
            match way {
                PolicyKind::IpAllow(networks) => {
                    check.addresses = check.addresses.union(&Addresses::of(networks));
                }
                PolicyKind::IpDeny(networks) => check.addresses = Addresses::of(networks).complement(),
                PolicyKind::Jwt(jwt) if jwt.optional => return None,
                _ if way.restricts_access() => check.methods.push((name, way)),
                _ => return None,
            }
        }
        Some(check)
    }

    fn skip_paths(&self) -> &'a [SkipPath] {
        if let [(_, PolicyKind::Jwt(jwt))] = self.methods[..] { &jwt.skip_paths } else { &[] }
    }

    /// Returns how the methods of `new` accept more clients than the methods of this check.
    fn method_losses(&self, new: &Self) -> Losses<'a> {
        let mut losses = Vec::new();
        for (name, method) in &new.methods {
            let peers = self.methods.iter().map(|(_, own)| *own).filter(|own| own.name() == method.name());
            let relaxed = peers.clone().map(|own| relaxed_keys(own, method)).min_by_key(Vec::len);
            losses.extend(
                relaxed
                    .unwrap_or_else(|| vec![method.name()])
                    .into_iter()
                    .map(|key| (self.policy, Loss::Relaxed(key))),
            );
            let known = fingerprints(peers);
            let added = credentials_of(method).into_iter().filter(|own| !known.contains(&own.fingerprint));
            losses.extend(added.map(|credential| (*name, Loss::Credential(credential))));
        }
        losses
    }
}

impl<'a> Protection<'a> {
    pub(super) fn new(
        document: &'a Document,
        policies: impl IntoIterator<Item = &'a String>,
        refusal: Option<u16>,
    ) -> Self {
        let policies = policies.into_iter().filter_map(|name| document.policies.get_key_value(name));
        let kinds: Vec<_> =
            policies.flat_map(|(name, policy)| policy.kinds.iter().map(move |kind| (name, kind))).collect();
        let checks = kinds.iter().filter_map(|(name, kind)| Check::new(name, kind, document)).collect();
        let ways = kinds.into_iter().flat_map(|(name, kind)| kind.ways(name, &document.policies));
        Self { checks, refusal, methods: ways.filter(|(_, way)| way.effects().identifies_caller).collect() }
    }

    /// Returns whether there is nothing to lose. Optional authentication refuses no anonymous client, but it vouches for identities.
    pub(super) fn is_open(&self) -> bool {
        self.checks.is_empty() && self.refusal.is_none() && self.methods.is_empty()
    }

    /// Returns the credentials that this protection accepts, selected by policy and fingerprint.
    pub(super) fn credentials(&self, is_selected: impl Fn(&str, u64) -> bool) -> Losses<'a> {
        let all = self
            .methods
            .iter()
            .flat_map(|(policy, method)| credentials_of(method).into_iter().map(|own| (*policy, own)));
        all.filter(|(policy, own)| is_selected(policy, own.fingerprint))
            .map(|(policy, own)| (policy, Loss::Credential(own)))
            .collect()
    }

    /// Returns the addresses that pass all selected checks without a credential.
    fn addresses(&self, is_selected: impl Fn(&Check<'a>) -> bool) -> Addresses {
        let selected = self.checks.iter().filter(|check| is_selected(check));
        selected.fold(Addresses::all(), |passing, check| passing.without(&check.addresses.complement()))
    }

    /// Returns what is lost if a request that had to pass this protection must pass `new` instead.
    pub(super) fn losses(&self, new: &Self) -> Losses<'a> {
        if new.refusal.is_some() {
            return Vec::new();
        }
        let of_checks = self.checks.iter().flat_map(|check| self.losses_of_check(check, new));
        let mut losses: Losses<'a> =
            of_checks.chain(self.refusal.map(|status| ("respond", Loss::Refusal(status)))).collect();
        // A further check only narrows the access, unless another protection gives way to it.
        let is_optional =
            |(_, method): &(_, &PolicyKind)| matches!(method, PolicyKind::Jwt(jwt) if jwt.optional);
        if !losses.is_empty() || self.methods.iter().any(is_optional) {
            let known = fingerprints(self.methods.iter().map(|(_, method)| *method));
            losses.extend(new.credentials(|_, fingerprint| !known.contains(&fingerprint)));
        }
        losses
    }

    fn losses_of_check(&self, old: &Check<'a>, new: &Self) -> Losses<'a> {
        let with_credentials = new.addresses(|check| check.methods.is_empty());
        if new.checks.contains(old) || with_credentials.without(&old.addresses).is_empty() {
            return Vec::new();
        }
        let passing = if old.methods.is_empty() { with_credentials } else { new.addresses(|_| true) };
        let added = passing.without(&old.addresses);
        let successors = new.checks.iter().filter(|check| check.methods.is_empty() == old.methods.is_empty());
        let mut losses = Vec::new();
        if !added.is_empty() {
            if successors.clone().all(|check| self.checks.contains(check)) {
                return vec![(old.policy, if new.checks.is_empty() { Loss::Public } else { Loss::Removed })];
            }
            losses.push((old.policy, Loss::Addresses(added)));
        }
        if !old.methods.is_empty() {
            losses.extend(new.newly_skipped_paths(old).map(|path| (old.policy, Loss::SkippedPath(path))));
            losses.extend(self.authentication_losses(old, successors));
        }
        losses
    }

    fn newly_skipped_paths(&self, old: &Check<'a>) -> impl Iterator<Item = String> {
        // Another policy's authentication does not make up for the skipped one.
        let still_applies = |check: &Check<'a>| {
            check.skip_paths().is_empty() && (check.methods.is_empty() || check.policy == old.policy)
        };
        let is_reachable = !self.addresses(still_applies).without(&old.addresses).is_empty();
        let paths = self.checks.iter().flat_map(Check::skip_paths);
        let added = paths.filter(move |path| {
            is_reachable && !old.skip_paths().iter().any(|known| includes_path(known, path))
        });
        added.map(|path| match path {
            SkipPath::Exact(path) => path.clone(),
            SkipPath::Below(prefix) => format!("{prefix}*"),
        })
    }

    /// Compares a check that authenticates with the closest of the new checks that do.
    fn authentication_losses<'b>(
        &self,
        old: &Check<'a>,
        successors: impl Iterator<Item = &'b Check<'a>>,
    ) -> Losses<'a>
    where
        'a: 'b,
    {
        let compared = successors.map(|check| (check, old.method_losses(check)));
        let compared = compared.filter(|(check, losses)| losses.is_empty() || !self.checks.contains(check));
        let Some((check, mut losses)) = compared
            .min_by_key(|(check, losses)| (!losses.is_empty(), check.policy != old.policy, losses.len()))
        else {
            return vec![(old.policy, Loss::Removed)];
        };
        let is_new_member =
            |name: &str| name != old.policy && old.methods.iter().all(|(own, _)| *own != name);
        if check.policy != old.policy && !losses.is_empty() {
            losses.retain(|(_, loss)| matches!(loss, Loss::Credential(_)));
            losses.push((old.policy, Loss::Replaced(check.policy.to_owned())));
        } else if losses.iter().any(|(name, _)| is_new_member(name)) {
            losses.push((old.policy, Loss::Relaxed("any_of")));
        }
        losses
    }
}
